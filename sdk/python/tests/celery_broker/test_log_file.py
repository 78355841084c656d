"""Which records of `--logfile` reach a task's log. Needs no server."""

import logging
from logging.handlers import WatchedFileHandler

import pytest

import wharf
from wharf.celery import _logs

logger = logging.getLogger("celery.task.shop")


@pytest.fixture
def set_up(tmp_path, monkeypatch, stack):
    """Call it in the test, or pytest adds its own handlers to the logger."""

    def set_up():
        stack.callback((handler := WatchedFileHandler(tmp_path / "log")).close)
        monkeypatch.setenv("CELERY_LOG_FILE", handler.baseFilename)
        monkeypatch.setattr(logging.getLogger("celery.task"), "handlers", [handler])
        monkeypatch.setattr(logging.getLogger("celery.task"), "propagate", False)
        return handler

    return set_up


def log_of_task(line):
    _, (log, _), _, _ = _logs.run_in_child(logger.critical, line)
    return log.decode()


def test_the_files_format_and_filters_apply(set_up, tmp_path):
    handler = set_up()
    handler.setFormatter(logging.Formatter("<%(message)s>"))
    assert log_of_task("first") == "<first>\n"
    handler.addFilter(lambda record: record.msg != "secret")
    assert [log_of_task("secret"), log_of_task("last")] == ["", "<last>\n"]
    assert (tmp_path / "log").read_text() == "<first>\n<last>\n"


@pytest.mark.parametrize("name", ["celery.task", "celery.task.shop"])
@pytest.mark.parametrize("stream", [wharf.job_log, None], ids=["job_log", "stderr"])
def test_a_record_that_another_handler_gets_is_stored_once(set_up, monkeypatch, name, stream):
    set_up()
    other = logging.getLogger(name)
    monkeypatch.setattr(other, "handlers", [*other.handlers, logging.StreamHandler(stream)])
    assert log_of_task("once") == "once\n"


def test_the_applications_own_file_is_not_copied(set_up, monkeypatch):
    set_up()
    monkeypatch.setenv("CELERY_LOG_FILE", "")
    assert log_of_task("private") == ""
