"""Transactional enqueue for SQLAlchemy 2. The guide is docs/guides/outbox.md in the Wharf repository."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa

from . import _outbox
from ._tasks.app import App
from .errors import UsageError
from .types import NewPackage

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
    from sqlalchemy.orm import Session, scoped_session

__all__ = ["Outbox", "Relay"]


class Outbox:
    """Adds the table `wharf_outbox` to the metadata, where `create_all` and Alembic find it."""

    def __init__(self, metadata: sa.MetaData) -> None:
        self.table = sa.Table(
            _outbox.TABLE,
            metadata,
            sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
            sa.Column("queue", sa.String(_outbox.MAX_QUEUE_LENGTH), nullable=False),
            sa.Column("package_id", sa.String(_outbox.MAX_ID_LENGTH), nullable=False),
            sa.Column("package", sa.LargeBinary, nullable=False),
            sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, default=sa.func.now()),
            sa.Column("error", sa.Text),
            sqlite_autoincrement=True,  # A relay must not delete a new row that has the id of one that it has sent.
        )

    def enqueue(self, session: Session | scoped_session[Any] | sa.Connection, package: NewPackage) -> str:
        """Adds the package to the session's transaction, and returns its id. It does not contact the cluster."""
        if inspect.iscoroutinefunction(session.execute):
            raise UsageError("with an asyncio session, use `await outbox.enqueue_async(session, package)`")
        id, row = _outbox.to_row(package)
        session.execute(self.table.insert().values(row))
        return id

    async def enqueue_async(self, session: AsyncSession | AsyncConnection, package: NewPackage) -> str:
        """Like `enqueue`, for SQLAlchemy's asyncio extension."""
        id, row = _outbox.to_row(package)
        await session.execute(self.table.insert().values(row))
        return id


class Relay(_outbox.BaseRelay):
    """Submits the committed rows of an outbox. `app` provides the connection and the settings of missing queues."""

    _database_error = sa.exc.SQLAlchemyError

    def __init__(self, outbox: Outbox, engine: sa.Engine, app: App | None = None) -> None:
        if engine.dialect.is_async:
            raise UsageError("the relay needs a blocking engine; create one with sqlalchemy.create_engine")
        super().__init__(app)
        self._table = outbox.table
        # SQLite has no row locks, and a transaction would block the application while the cluster is down.
        level = "AUTOCOMMIT" if engine.dialect.name == "sqlite" else "READ COMMITTED"
        self._engine = engine.execution_options(isolation_level=level)

    @contextmanager
    def _claim(self, skipped_queues: list[str]) -> Iterator[_outbox.Claim]:
        table, columns = self._table, self._table.c
        oldest = (
            sa.select(columns.id, sa.func.length(columns.package))
            .where(columns.error.is_(None), columns.queue.not_in(skipped_queues))
            .order_by(columns.id)
            .limit(_outbox.BATCH_ROWS)
            .with_for_update()
        )
        with self._engine.begin() as connection:
            if connection.dialect.name == "postgresql":
                connection.exec_driver_sql(_outbox.POSTGRESQL_LOCK_LIMIT)
            ids = _outbox.first_batch(connection.execute(oldest))
            rows = connection.execute(table.select().where(columns.id.in_(ids)).order_by(columns.id)) if ids else ()
            claim = _outbox.Claim([(row.id, row.queue, row.package) for row in rows])
            yield claim
            if claim.sent:
                connection.execute(table.delete().where(columns.id.in_(claim.sent)))
            for id, error in claim.rejected.items():
                connection.execute(table.update().where(columns.id == id).values(error=error))
