"""The example applications that tests/languages.rs does not run. Each exits with status 1 if a result is wrong."""

import re
import runpy
import sys

import pytest

from support import ROOT

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def run_example(program):
    def run(name):
        command = [sys.executable, "-u", str(ROOT / "examples" / name)]
        example = program(f"import os; os.execv({command[0]!r}, {command!r})", addr="")
        assert example.wait(280) == 0
        return example.output

    return run


@pytest.mark.full
def test_a_frozen_worker_cannot_credit_twice(run_example):
    # A log message that interrupts a printed line also leaves an empty line.
    before_write, after_write = re.split(r"(?<=balance: 500)\n\n", run_example("exactly_once").strip())
    assert "the database rejected the write" in before_write
    assert "already credited" in after_write
    for output in (before_write, after_write):
        assert output.count(": credited") == 1
        assert output.endswith("balance: 500")


def test_orders_that_are_not_shipped_are_refunded(run_example):
    output = run_example("steps")
    for line in ("order-1: shipped", "order-2: rolled back: not approved", "order-3: rolled back: no label"):
        assert line in output
    assert "order-4: rolled back: cancelled gracefully: the customer withdrew" in output


def test_the_ledger_rejects_a_stale_fence_before_the_successor_writes():
    module = runpy.run_path(ROOT / "examples/exactly_once/ledger.py")
    ledger = module["Ledger"](":memory:")
    assert [ledger.claim("p", fence) for fence in (1, 2, 1)] == [None] * 3
    with pytest.raises(module["StaleFence"]):
        ledger.credit("p", 1, "ann", 100)
    ledger.credit("p", 2, "ann", 500)
    assert (ledger.claim("p", 3), ledger.balance("ann")) == (500, 500)
    ledger.close()
