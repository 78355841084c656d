from django.apps import AppConfig


class WharfConfig(AppConfig):
    name = "wharf.django"
    label = "wharf"
