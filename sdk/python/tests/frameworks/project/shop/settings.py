import os

import pymysql

pymysql.install_as_MySQLdb()

INSTALLED_APPS = ["wharf.django", "shop"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": os.environ["SHOP_DIRECTORY"],
        "PORT": 5432,
        "NAME": "postgres",
        "USER": "postgres",
        "CONN_MAX_AGE": None,
    },
    "mariadb": {
        "ENGINE": "django.db.backends.mysql",
        "HOST": os.environ["SHOP_DIRECTORY"] + "/mariadb/socket",
        "NAME": "django",
        "USER": "root",
        "OPTIONS": {"isolation_level": "repeatable read"},
    },
    "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_DIRECTORY"] + "/django.db"},
}
BACKEND = {"BACKEND": "wharf.django.backend.WharfBackend", "QUEUES": ["default", "mail"]}
TASKS = {
    "default": {**BACKEND, "OPTIONS": {"app": "shop.queues.app"}},
    "transactional": {**BACKEND, "OPTIONS": {"outbox": "default"}},
}
