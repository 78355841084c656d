"""How a handler's output reaches its run's log, without a server."""

import io
import logging
import re
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from contextvars import copy_context
from unittest.mock import Mock

import pytest

import wharf
from wharf import _frames, proto
from wharf._connection.leases import Lease, Leases
from wharf._transport.node import BATCH_BYTES
from wharf._worker import capture, run_report
from wharf._worker.attempt import MAX_COMPLETION_BYTES
from wharf._worker.delivery import Delivery
from wharf._worker.run_log import MAX_LOG_BYTES, RunLog


def run_with_log(function):
    """Returns the log and the number of dropped bytes."""
    context, log = copy_context(), RunLog()
    context.run(capture.enter, log)
    context.run(function)
    data, dropped = log.close()
    return data.decode(), dropped


def test_the_log_is_what_the_process_prints_and_that_is_unchanged():
    source = """
        import logging, sys
        from wharf._worker import capture, run_log

        class Redacting(logging.Formatter):
            def format(self, record):
                return super().format(record).replace("hunter2", "***")

        class Proxy:
            write, flush, fileno = (lambda _, text: sys.__stdout__.write(text)), sys.stdout.flush, sys.stdout.fileno

        handler = logging.StreamHandler()
        handler.setFormatter(Redacting("%(funcName)s: %(message)s for %(user)s"))
        handler.setLevel("INFO")
        logging.basicConfig(level="DEBUG", handlers=[handler])
        sys.stdout, log = Proxy(), run_log.RunLog()
        if sys.argv[1] == "captured":
            capture.enter(log)
        logging.debug("hidden", extra={"user": 7})
        logging.info("password %s", "hunter2", extra={"user": 7})
        print("printed", 1)
        sys.stderr.writelines(["in ", "parts\\n"])
        capture.enter(None)
        print("---")
        print(log.close()[0].decode(), end="")
    """
    command = [sys.executable, "-u", "-c", textwrap.dedent(source)]
    plain, captured = (
        subprocess.check_output([*command, mode], stderr=subprocess.STDOUT, text=True).split("---\n")
        for mode in ("plain", "captured")
    )
    printed = "<module>: password *** for 7\nprinted 1\nin parts\n"
    assert (plain, captured) == ([printed, ""], [printed, printed])


def test_output_that_is_collected_in_memory_is_not_printed():
    with redirect_stdout(io.StringIO()):
        assert run_with_log(lambda: print("secret")) == ("", 0)


def test_a_logger_that_prints_nothing_can_write_to_the_jobs_log(capfd):
    logger = logging.Logger("app")
    logger.addHandler(logging.StreamHandler(wharf.job_log))
    logger.info("outside a job")
    assert run_with_log(lambda: logger.info("lone \ud800")) == ("lone \\ud800\n", 0)
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("size", [100, 20_000])
def test_a_long_line_loses_its_middle_at_character_boundaries(size):
    whole = f"before\nERROR {'€' * 5000} end\nafter\n"
    text, dropped = run_with_log(lambda: [print(whole[at:][:size], end="") for at in range(0, len(whole), size)])
    assert re.search("^ERROR €{680}…€{680,} end\nafter\n", text, re.MULTILINE)
    assert size < len(whole) or text.startswith("before\n")
    assert len(text.encode()) + dropped == len(whole.encode())


@pytest.mark.parametrize("size", [7, 20_000])
def test_a_long_log_loses_only_whole_lines_however_it_is_written(size):
    frame = "x" * 49 + "\r" + "y" * 12 + "\n"
    whole = "first\n" + frame * 200 + "end\n"
    text, dropped = run_with_log(lambda: [wharf.job_log.write(whole[at:][:size]) for at in range(0, len(whole), size)])
    assert text == frame * ((MAX_LOG_BYTES - 4) // len(frame)) + "end\n"
    assert len(text) + dropped == len(whole)


def test_threads_share_a_bounded_log():
    log, line = RunLog(), b"x" * 99 + b"\n"
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(log.add, [line] * 2000))
    assert log.close() == (line * 81, 100 * (2000 - 81))
    log.add(b"late\n")
    assert log.close()[0] == line * 81


def finished(*lines):
    delivery = Delivery(proto.Delivery(), Mock())
    delivery._started, delivery._ended, delivery._log = 1.0, 1.5, RunLog()
    for line in lines:
        delivery._log.add(line)
    return delivery


def test_a_handler_that_never_started_has_no_report():
    assert run_report.appended(Delivery(proto.Delivery(), Mock()), _frames.FAIL, b"") == b""


def test_the_log_gives_way_to_the_largest_completion():
    body = proto.Completion(result=bytes(MAX_COMPLETION_BYTES - 12)).SerializeToString()
    report = proto.Completion.FromString(
        run_report.appended(finished(b"first\n", b"last\n"), _frames.DONE, body)
    ).report
    assert (report.duration_micros, report.log, report.dropped_log_bytes) == (500_000, b"last\n", 6)


def test_completions_are_split_by_the_size_of_their_logs():
    leases, body = Leases(Mock()), run_report.appended(finished(b"x" * MAX_LOG_BYTES), _frames.DONE, b"")
    leases.window.admit = lambda *_: True
    for fence in range(1, 1001):
        leases.add(lease := Lease("q", "id", fence, 10, 10))
        leases.settle(lease, _frames.DONE, 0, body)
    requests = list(leases.requests(0, Mock()))
    assert sum(len(request.done.completions) for request in requests) == 1000
    assert max(request.ByteSize() for request in requests) < BATCH_BYTES + 2 * MAX_LOG_BYTES
