"""How records of the `logging` module reach a run's log, without a server."""

import copy
import logging
import re
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from logging.handlers import BufferingHandler
from unittest.mock import Mock

import pytest

from wharf import _frames, proto
from wharf._connection.leases import Lease, Leases
from wharf._transport.node import BATCH_BYTES
from wharf._worker import capture, run_report
from wharf._worker.attempt import MAX_COMPLETION_BYTES
from wharf._worker.delivery import Delivery
from wharf._worker.run_log import MAX_LOG_BYTES, RunLog

TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z "


@pytest.fixture
def logger():
    """It never reaches the root logger, and pytest adds no handler to it."""
    return logging.Logger("app", logging.INFO)


def captured(function):
    """The lines that the function logs, without their times."""
    context, log = copy_context(), RunLog()
    context.run(capture.enter, log)
    context.run(function)
    before, *lines = re.split(TIME, log.close()[0].decode())
    assert not before
    return lines


def redact(record):
    record.msg, record.args = record.getMessage().replace("hunter2", "***"), ()
    return True


def test_a_loggers_level_and_filters_apply(logger):
    logger.addFilter(redact)
    logger.addFilter(lambda record: "noise" not in record.msg)
    child = logging.Logger("app.child")
    child.parent = logger

    def handle():
        logger.debug("too low")
        logger.info("noise")
        logger.info("password %s", "hunter2")
        child.error("once")

    assert captured(handle) == ["INFO password ***\n", "ERROR once\n"]


def test_a_handlers_filter_is_called_once_and_never_bypassed(logger):
    handler, check = BufferingHandler(10), Mock(spec=["__call__"], side_effect=redact)
    handler.setLevel(logging.WARNING)
    handler.addFilter(check)
    logger.addHandler(handler)
    logger.addHandler(logging.NullHandler())
    assert captured(lambda: logger.warning("password %s", "hunter2")) == ["WARNING password ***\n"]
    assert captured(lambda: logger.info("password %s", "hunter2")) == []
    assert check.call_count == 1


def add_handler(logger, level=logging.NOTSET, filter=None):
    handler = BufferingHandler(10)
    handler.setLevel(level)
    if filter:
        handler.addFilter(filter)
    logger.addHandler(handler)


def test_a_record_that_every_handlers_filter_drops_is_left_out(logger):
    def drop(_record):
        logger.warning("dropping")
        return False

    add_handler(logger, filter=lambda record: record.msg != "secret" or drop(record))
    assert captured(lambda: logger.info("secret")) == []


def test_a_record_below_every_handlers_level_is_left_out(logger):
    logger.setLevel(logging.DEBUG)
    add_handler(logger, logging.INFO)
    assert captured(lambda: logger.debug("secret")) == []


def test_a_silenced_logger_is_left_out(logger):
    add_handler(logger)
    silenced = logging.Logger("app.library")
    silenced.parent, silenced.propagate = logger, False
    silenced.addHandler(logging.NullHandler())
    assert captured(lambda: silenced.error("secret")) == []


def test_a_record_is_captured_once_as_the_last_handler_to_accept_it_got_it(logger):
    def rewrite_and_drop(record):
        record.msg = "never shown"
        return False

    add_handler(logger)
    add_handler(logger, filter=redact)
    add_handler(logger, filter=rewrite_and_drop)
    assert captured(lambda: logger.info("password %s", "hunter2")) == ["INFO password ***\n"]


@pytest.mark.skipif(sys.version_info < (3, 12), reason="a filter can return a record since Python 3.12")
def test_the_copy_that_a_filter_returns_is_captured(logger):
    def redacted_copy(record):
        redact(result := copy.copy(record))
        return result

    add_handler(logger, filter=redacted_copy)
    assert captured(lambda: logger.info("password %s", "hunter2")) == ["INFO password ***\n"]


def test_a_record_that_a_handler_passes_on_is_captured_once(logger):
    other, forwarder = logging.Logger("other"), logging.Handler()
    forwarder.emit = other.handle
    logger.addHandler(forwarder)
    assert captured(lambda: logger.info("once")) == ["INFO once\n"]


def test_a_handler_still_finds_the_caller(logger):
    callers = []

    def emit(_record):
        frame = sys._getframe(1)
        while frame.f_code.co_filename == logging.__file__:
            frame = frame.f_back
        callers.append(frame.f_code.co_name)

    def handle():
        logger.info("here")

    logger.addHandler(handler := logging.Handler())
    handler.emit = emit
    captured(handle)
    assert callers == ["handle"]


def test_tracebacks_and_stacks(logger):
    def handle():
        try:
            raise ValueError("odd")
        except ValueError:
            logger.exception("failed")
        logger.info("here", stack_info=True)

    exception, stack = captured(handle)
    assert re.fullmatch(r"ERROR failed\nTraceback \(most recent call last\):\n.*\nValueError: odd\n", exception, re.S)
    assert stack.startswith("INFO here\nStack (most recent call last):\n")


def test_bad_records_do_not_fail_the_handler(logger):
    class Broken:
        def __str__(self):
            logger.info("%s", self)
            raise RuntimeError

    def handle():
        logger.info("lone \ud800")
        logger.info("%d of %d", 1)
        logger.info(Broken())
        logger.info("odd", exc_info=(1, 2, 3))

    assert captured(handle) == [
        "INFO lone \\ud800\n",
        "INFO %d of %d (cannot be formatted: TypeError)\n",
        "INFO <Broken> (cannot be formatted: RuntimeError)\n",
        "INFO odd\n",
    ]


def test_the_sdks_own_messages_are_left_out():
    assert captured(lambda: logging.getLogger("wharf").error("disconnected")) == []


def test_the_applications_configuration_and_output_are_unchanged():
    source = """
        import logging, logging.config, sys
        from wharf._worker import capture, run_log

        log, logger = run_log.RunLog(), logging.getLogger("app")
        if sys.argv[1] == "captured":
            capture.enter(log)
        logger.info("hidden")
        logger.warning("last resort")
        logging.basicConfig(level="INFO", format="basic: %(funcName)s %(message)s")
        logger.info("configured")
        logging.config.dictConfig({"version": 1, "disable_existing_loggers": False, "root": {"level": "DEBUG"}})
        logger.debug("replaced")
        print(log.close()[0].decode(), end="")
    """
    plain, with_log = (
        subprocess.run([sys.executable, "-c", textwrap.dedent(source), mode], capture_output=True, text=True)
        for mode in ("plain", "captured")
    )
    assert plain.stderr == with_log.stderr == "last resort\nbasic: <module> configured\n"
    assert re.sub(TIME, "", with_log.stdout) == "WARNING last resort\nINFO configured\nDEBUG replaced\n"


def test_a_long_line_keeps_its_end_at_a_character_boundary(logger):
    context, log = copy_context(), RunLog()
    context.run(capture.enter, log)
    context.run(logger.info, "first")
    context.run(logger.info, "€" * 5000)
    data, dropped = log.close()
    assert data.decode() == "€" * ((MAX_LOG_BYTES - 1) // 3) + "\n"
    assert len(data) + dropped == 2 * len("2027-01-05T02:41:10.123Z INFO \n") + len("first") + 15_000


@pytest.mark.parametrize("later", [[], ["next"]])
def test_a_long_record_loses_only_its_first_lines(logger, later):
    context, log, frame = copy_context(), RunLog(), "x" * 49 + "\r" + "x" * 12 + "\n"
    context.run(capture.enter, log)
    messages = ["first\n.", "failed\n" + frame * 200 + "end", *later]
    for message in messages:
        context.run(logger.info, message)
    data, dropped = log.close()
    assert re.fullmatch(f"({frame})+end\n" + f"{TIME}INFO next\n" * len(later), data.decode())
    assert MAX_LOG_BYTES - len(frame) < len(data) <= MAX_LOG_BYTES
    assert len(data) + dropped == sum(len(f"2027-01-05T02:41:10.123Z INFO {message}\n") for message in messages)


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
