"""A setting of the wrong type is refused where it is given, with an error that names it."""

from functools import partial

import pytest

import wharf
from wharf.types import PackageOptions, QueueSettings


def assert_refused(call, name, value):
    with pytest.raises(TypeError, match=name) as caught:
        call(**{name: value})
    assert isinstance(caught.value, wharf.UsageError)


def test_queue_settings(client, queue):
    cases = [(name, object()) for name in QueueSettings.__annotations__]
    cases += [("backoff", 0), ("backoff", "1s"), ("backoff", {"initial": "1s"}), ("groups", {"a": 1}), ("groups", "a")]
    for name, value in cases:
        assert_refused(partial(client.create_queue, queue), name, value)
        assert_refused(partial(client.update_queue, queue), name, value)
        assert_refused(lambda **settings: wharf.App(queues={queue: settings}), name, value)


def test_package_options(client, queue):
    for name in PackageOptions.__annotations__.keys() - {"debounce_max_wait"}:
        assert_refused(partial(client.submit, queue), name, object())


def test_task_options():
    for name, value in {"timeout": "30", "overlap": True, "every": "1h", "max_attempts": "3"}.items():
        assert_refused(partial(wharf.App().task, lambda: None, every=1), name, value)


def test_time_limits(node):
    worker = wharf.Worker(node.addr)
    assert_refused(lambda timeout: worker.handler("q", timeout=timeout)(print), "timeout", "30")
    assert_refused(partial(wharf.Client, node.addr), "timeout", "30")
    for name in ("max_silence", "drain_timeout", "connect_timeout"):
        assert_refused(partial(wharf.Worker, node.addr), name, "30")


def test_worker_limits(node):
    for name in ("concurrency", "max_in_flight", "max_in_flight_bytes"):
        for value in ("4", 4.5):
            assert_refused(partial(wharf.Worker, node.addr), name, value)
    assert_refused(partial(wharf.Worker, node.addr), "concurrency", None)


def test_a_delay_can_come_from_an_http_header():
    assert wharf.RetryAfter("30").delay == wharf.PauseGroup("30").duration == 30
