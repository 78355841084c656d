"""Tasks that are enqueued inside a transaction, without the outbox."""

import contextvars
import importlib
import uuid
from contextlib import contextmanager, suppress

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, transaction
from django.tasks import signals
from django.test import TestCase

import wharf
from wharf.django.backend import WharfBackend

tenant = contextvars.ContextVar("tenant", default="none")


@contextmanager
def add_tenant(packages):
    packages[0].options["labels"]["tenant"] = tenant.get()
    yield


app = wharf.App(submit_middleware=[add_tenant])


@pytest.fixture
def enqueuer(outboxes, wharf_client):
    """Returns `enqueue` of a new backend with these options."""
    wharf_client.create_queue("default")
    add = importlib.import_module("shop.tasks").add

    def create(**options):
        backend = WharfBackend(uuid.uuid4().hex, {"OPTIONS": options})
        return lambda *args: backend.enqueue(add, args, {})

    return create


@pytest.fixture
def submitted(wharf_client):
    return lambda: [f"default:{each.id}" for each in wharf_client.list_packages("default")]


def test_a_task_is_submitted_when_its_database_commits(enqueuer, submitted, caplog):
    enqueue, signalled = enqueuer(on_commit="sqlite"), []

    def record(task_result, **_):
        signalled.append(task_result.id)

    signals.task_enqueued.connect(record)
    with transaction.atomic("sqlite"):
        kept = enqueue(1, 2).id
        with suppress(KeyError), transaction.atomic("sqlite"):
            enqueue(3, 4)
            raise KeyError
        assert submitted() == signalled == []
    assert submitted() == signalled == [kept]
    with transaction.atomic("default"):
        at_once = enqueue(5, 6).id
        assert submitted() == [kept, at_once]
    assert "inside a transaction" not in caplog.text


def test_middleware_sees_the_context_of_the_enqueue(enqueuer, wharf_client):
    with transaction.atomic():
        token = tenant.set("acme")
        enqueuer(on_commit="default", app=f"{__name__}.app")(1, 2)
        tenant.reset(token)
    assert [each.labels["tenant"] for each in wharf_client.list_packages("default")] == ["acme"]


def test_a_refused_task_raises_after_the_commit(enqueuer, wharf_client):
    wharf_client.seal_queue("default")
    committed = []
    with pytest.raises(wharf.QueueSealed), transaction.atomic():
        transaction.on_commit(lambda: committed.append(True))
        enqueuer(on_commit="default")(1, 2)
    assert committed


@pytest.mark.parametrize(("options", "warnings"), [({}, 1), ({"on_commit": None}, 0), ({"outbox": "default"}, 0)])
def test_an_enqueue_inside_a_transaction_warns_once(enqueuer, caplog, options, warnings):
    enqueue = enqueuer(**options)
    enqueue(1, 2)
    atomics = TestCase._enter_atomics()
    enqueue(1, 2)
    TestCase._rollback_atomics(atomics)
    assert "inside a transaction" not in caplog.text
    with transaction.atomic("sqlite"):
        enqueue(1, 2)
        enqueue(1, 2)
    assert caplog.text.count("inside a transaction") == warnings


def test_an_unused_database_needs_no_driver(enqueuer, submitted, monkeypatch):
    monkeypatch.setitem(connections.settings, "legacy", {"ENGINE": "missing_driver"})
    assert [enqueuer()(1, 2).id] == submitted()


@pytest.mark.parametrize("options", [{"on_commit": True}, {"on_commit": "default", "outbox": "default"}])
def test_wrong_options(enqueuer, options):
    with pytest.raises(ImproperlyConfigured, match=r"DATABASES|both"):
        enqueuer(**options)
