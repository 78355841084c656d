"""What a handler does once the connection has given up on recording a step."""

import asyncio
from concurrent.futures import Future
from contextlib import suppress
from unittest.mock import Mock

import pytest

from wharf import _offline, errors, proto
from wharf.testing import run_handler


@pytest.fixture
def refuse(monkeypatch):
    def start(reason="MEMORY_BUDGET", code="RESOURCE_EXHAUSTED", status=proto.Step.COMPLETED):
        store, refused = _offline._Attempt._store, Future()
        refused.set_exception(errors._create(code, reason, "refused"))

        def refusing(self, kind, fence, data):
            return refused if proto.StepRecord.FromString(data).status == status else store(self, kind, fence, data)

        monkeypatch.setattr(_offline._Attempt, "_store", refusing)

    return start


@pytest.mark.parametrize("reason", ["MEMORY_BUDGET", "QUOTA_EXCEEDED", "DISK_FULL"])
def test_lack_of_capacity_snoozes_whatever_the_handler_catches(refuse, caplog, reason):
    refund = Mock()

    def handler(package):
        with suppress(BaseException):
            try:
                package.step("charge", int)
            except Exception:
                refund()
        with suppress(BaseException):
            package.step("refund", refund)
        return "refunded"

    refuse(reason)
    outcome = run_handler(handler)
    assert (outcome.snoozed, outcome.result, refund.called) == (60, None, False)
    (warning,) = caplog.records
    assert (warning.levelname, "'charge'" in warning.message, reason in warning.message) == ("WARNING", True, True)


def test_the_snooze_replaces_concurrent_waits_and_warns_once(refuse, caplog):
    async def handler(package):
        steps = (package.step(name, asyncio.sleep, 0) for name in "ab")
        await asyncio.gather(package.wait_signal("go"), *steps, return_exceptions=True)

    refuse()
    assert (run_handler(handler).snoozed, len(caplog.records)) == (60, 1)


@pytest.mark.parametrize("status", [proto.Step.PENDING, proto.Step.FAILED])
def test_an_unrecorded_failure_is_not_compensated(refuse, status):
    refund = Mock()

    def handler(package):
        with suppress(KeyError):
            package.step("ship", Mock(side_effect=KeyError))
        package.step("refund", refund)

    refuse(status=status)
    assert (run_handler(handler).snoozed, refund.called) == (60, False)


@pytest.mark.parametrize(
    ("reason", "code"),
    [("STEP_LIMIT", "FAILED_PRECONDITION"), ("DENIED", "PERMISSION_DENIED"), ("", "RESOURCE_EXHAUSTED")],
)
def test_other_refusals_fail_the_attempt(refuse, reason, code):
    refuse(reason, code)
    with pytest.raises(Exception, match="refused"):
        run_handler(lambda package: package.step("charge", int))
