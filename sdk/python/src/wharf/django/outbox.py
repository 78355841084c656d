"""Transactional enqueue with Django's ORM."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from django import db
from django.apps import apps
from django.db import transaction
from django.db.models.functions import Length

from .. import _outbox
from .._tasks.app import App
from ..errors import UsageError
from ..types import NewPackage


def rows(using: str) -> Any:
    """The model is looked up late, because Django imports this module before models can be defined."""
    if not apps.is_installed("wharf.django"):
        raise UsageError('the outbox needs "wharf.django" in INSTALLED_APPS')
    return apps.get_model("wharf", "OutboxRow").objects.using(using)


def enqueue(package: NewPackage, *, using: str = db.DEFAULT_DB_ALIAS) -> str:
    """Adds the package to the database's current transaction, and returns its id. It does not contact the cluster."""
    id, row = _outbox.to_row(package)
    rows(using).create(**row)
    return id


class Relay(_outbox.BaseRelay):
    """Submits the committed rows of the outbox. `app` provides the connection and the settings of missing queues."""

    _database_error = db.Error

    def __init__(self, app: App | None = None, *, using: str = db.DEFAULT_DB_ALIAS) -> None:
        super().__init__(app)
        self._using = using

    @contextmanager
    def _claim(self, skipped_queues: list[str]) -> Iterator[_outbox.Claim]:
        connection, table = db.connections[self._using], rows(self._using)
        oldest = table.filter(error=None).exclude(queue__in=skipped_queues).order_by("id").select_for_update()
        outermost = not connection.in_atomic_block
        try:
            # SQLite has no row locks, and a transaction would block the application while the cluster is down.
            with nullcontext() if connection.vendor == "sqlite" else transaction.atomic(self._using):
                if connection.vendor == "postgresql" and outermost:
                    with connection.cursor() as cursor:
                        cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
                        cursor.execute(_outbox.POSTGRESQL_LOCK_LIMIT)
                ids = _outbox.first_batch(oldest.values_list("id", Length("package"))[: _outbox.BATCH_ROWS])
                claim = _outbox.Claim(list(oldest.filter(id__in=ids).values_list("id", "queue", "package")))
                yield claim
                if claim.sent:
                    table.filter(id__in=claim.sent).delete()
                for id, error in claim.rejected.items():
                    table.filter(id=id).update(error=error)
        except db.Error:
            if outermost:
                connection.close()
            raise
