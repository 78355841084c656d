"""The outboxes of both libraries behind one interface, for the tests and the processes that they start."""

import os
from contextlib import contextmanager
from functools import partial

import django
import sqlalchemy as sa
from django.db import connections, transaction
from sqlalchemy.orm import Session

import wharf.django
import wharf.sqlalchemy

django.setup()
DIRECTORY = os.environ["SHOP_DIRECTORY"]


class Django:
    def __init__(self, using):
        self.using = using
        self.relay = partial(wharf.django.Relay, using=using)

    @contextmanager
    def transaction(self):
        with transaction.atomic(self.using):
            yield partial(wharf.django.enqueue, using=self.using)

    def sql(self, statement):
        with connections[self.using].cursor() as cursor:
            cursor.execute(statement)
            return cursor.description and [row[0] for row in cursor.fetchall()]


class SQLAlchemy:
    def __init__(self, url):
        self.engine, self.outbox = sa.create_engine(url), wharf.sqlalchemy.Outbox(sa.MetaData())
        self.relay = partial(wharf.sqlalchemy.Relay, self.outbox, self.engine)

    @contextmanager
    def transaction(self):
        with Session(self.engine) as session, session.begin():
            yield partial(self.outbox.enqueue, session)

    def sql(self, statement):
        with self.engine.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.returns_rows and list(result.scalars())


OUTBOXES = {
    "django": Django("default"),
    "django-sqlite": Django("sqlite"),
    "django-mariadb": Django("mariadb"),
    "sqlalchemy-mariadb": SQLAlchemy(f"mysql+pymysql://root@/sqlalchemy?unix_socket={DIRECTORY}/mariadb/socket"),
    "sqlalchemy": SQLAlchemy(f"postgresql+psycopg://postgres@/sqlalchemy?host={DIRECTORY}&port=5432"),
    "sqlalchemy-sqlite": SQLAlchemy(f"sqlite:///{DIRECTORY}/sqlalchemy.db"),
}
relay = OUTBOXES["sqlalchemy"].relay()
mariadb_relay = OUTBOXES["sqlalchemy-mariadb"].relay()
