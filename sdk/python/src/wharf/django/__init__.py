"""The Django application. The guide is docs/guides/django.md in the Wharf repository."""

from ._options import task_options
from .outbox import Relay, enqueue

__all__ = ["Relay", "enqueue", "task_options"]
