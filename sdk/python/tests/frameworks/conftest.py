import sys
import tempfile
from pathlib import Path

import pytest
from django import db
from django.core.management import call_command

from .mariadb import mariadb
from .postgres import Postgres

PROJECT = Path(__file__).with_name("project")


@pytest.fixture(scope="session")
def postgres():
    """Starts both database servers, sets up the project `shop`, and creates its tables."""
    with (
        tempfile.TemporaryDirectory(prefix="wharf-pg-") as directory,
        pytest.MonkeyPatch.context() as patch,
        mariadb(directory),
    ):
        server = Postgres(directory)
        try:
            server.start()
            patch.syspath_prepend(PROJECT)
            patch.setenv("PYTHONPATH", str(PROJECT))
            patch.setenv("SHOP_DIRECTORY", directory)
            patch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
            from shop.outboxes import OUTBOXES

            patch.delenv("DJANGO_SETTINGS_MODULE")
            OUTBOXES["django"].sql("CREATE DATABASE sqlalchemy")
            for alias in db.connections:
                call_command("migrate", database=alias)
            for name in ("sqlalchemy", "sqlalchemy-sqlite", "sqlalchemy-mariadb"):
                OUTBOXES[name].outbox.table.create(OUTBOXES[name].engine)
            yield server
        finally:
            server.crash()


@pytest.fixture
def outboxes(postgres, wharf_node, monkeypatch):
    from shop.outboxes import OUTBOXES

    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
    for outbox in OUTBOXES.values():
        outbox.sql("DELETE FROM wharf_outbox")
    return OUTBOXES


@pytest.fixture
def restart_postgres(postgres, outboxes):
    def restart():
        db.connections.close_all()
        outboxes["sqlalchemy"].engine.dispose()
        postgres.crash()
        postgres.start()

    return restart


@pytest.fixture
def module(wharf_node, program, tmp_path):
    """Starts `python -m ...` in the test's directory."""

    def start(*args):
        command = [sys.executable, "-u", "-m", *args]
        return program(f"import os; os.chdir({str(tmp_path)!r}); os.execv({command[0]!r}, {command})", wharf_node.addr)

    return start
