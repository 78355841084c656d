"""A line goes to the job that made it or to no job, also if something that jobs share prints it. Needs no server."""

import asyncio
import logging
import logging.handlers
import subprocess
import sys
import textwrap
import weakref
from contextvars import copy_context
from unittest.mock import Mock

import pytest
import uvloop

import wharf
from wharf import proto
from wharf._worker import attempt, capture
from wharf._worker.delivery import AsyncDelivery
from wharf._worker.executor import DefaultExecutor
from wharf._worker.handlers import Handlers
from wharf._worker.reply import Reply
from wharf._worker.run_log import MAX_LOG_BYTES, RunLog


class Job:
    def __init__(self):
        self._context, self._log = copy_context(), RunLog()
        self.run = self._context.run
        self.run(capture.enter, self._log)

    def lines(self):
        return self._log.close()[0].decode().split()


class PrintingBuffer(logging.handlers.BufferingHandler):
    def flush(self):
        print(*(record.msg for record in self.buffer), file=sys.stderr)
        super().flush()


BUFFERS = {
    "stderr": lambda: logging.handlers.MemoryHandler(4, target=logging.StreamHandler()),
    "job_log": lambda: logging.handlers.MemoryHandler(4, target=logging.StreamHandler(wharf.job_log)),
    "subclass": lambda: PrintingBuffer(4),
}


@pytest.mark.parametrize("has_own_handler", [False, True])
@pytest.mark.parametrize("kind", BUFFERS)
def test_the_job_that_flushes_a_buffer_does_not_get_its_lines(capfd, kind, has_own_handler):
    logger, a, b = logging.Logger("app"), Job(), Job()
    logger.addHandler(buffer := BUFFERS[kind]())
    if has_own_handler:
        logger.addHandler(logging.StreamHandler(wharf.job_log))
    for job, line in [(a, "a1"), (b, "b1"), (a, "a2"), (b, "b2"), (b, "b3")]:
        job.run(logger.info, line)
    a.run(buffer.flush)
    assert (a.lines(), b.lines()) == ((["a1", "a2"], ["b1", "b2", "b3"]) if has_own_handler else ([], []))
    assert capfd.readouterr().err.split() == ([] if kind == "job_log" else ["a1", "b1", "a2", "b2", "b3"])


def test_another_method_named_flush_is_captured():
    class Report:
        def flush(self):
            print("own")

    (job := Job()).run(Report().flush)
    assert job.lines() == ["own"]


LISTENER = """
    import contextvars, logging, logging.handlers, queue, sys, threading, wharf
    from wharf._worker import capture, run_log

    library, has_own_handler = sys.argv[1], sys.argv[2] == "True"
    if library == "logging":
        logger, listener = logging.Logger("app"), logging.handlers.QueueListener(queue.Queue(), logging.StreamHandler())
        logger.addHandler(logging.handlers.QueueHandler(listener.queue))
        start, stop = listener.start, listener.stop
        if has_own_handler:
            logger.addHandler(logging.StreamHandler(wharf.job_log))
    else:
        from loguru import logger
        logger.remove()
        start, stop = lambda: logger.add(sys.stderr, format="{message}", enqueue=True), logger.remove
        if has_own_handler:
            logger.add(wharf.job_log, format="{message}")

    def print_in_own_thread():
        thread = threading.Thread(target=contextvars.copy_context().run, args=[print, "a2"])
        thread.start()
        thread.join()

    a, b, logs = contextvars.Context(), contextvars.Context(), [run_log.RunLog(), run_log.RunLog()]
    a.run(capture.enter, logs[0])
    b.run(capture.enter, logs[1])
    a.run(start)
    a.run(logger.info, "a1")
    b.run(logger.info, "b1")
    a.run(stop)
    a.run(print_in_own_thread)
    print([log.close()[0].decode().split() for log in logs])
"""


@pytest.mark.parametrize("inherits", [0, 1])
@pytest.mark.parametrize("has_own_handler", [False, True])
@pytest.mark.parametrize("library", ["logging", "loguru"])
def test_the_job_that_starts_a_logging_thread_does_not_get_its_lines(library, has_own_handler, inherits):
    python = [sys.executable, "-X", f"thread_inherit_context={inherits}", "-c", textwrap.dedent(LISTENER)]
    done = subprocess.run([*python, library, str(has_own_handler)], capture_output=True, text=True)
    assert done.stderr == "a1\nb1\n"
    assert done.stdout == f"a2\n{[['a1', 'a2'], ['b1']] if has_own_handler else [['a2'], []]}\n"


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run_jobs(request):
    """Runs async handlers concurrently, and returns the lines of each."""

    async def run_job(function):
        (handlers := Handlers()).add("q", None, function, None)
        delivery = AsyncDelivery(proto.Delivery(), Mock(side_effect=lambda *_: Reply().resolve(False)))
        delivery._log = RunLog()
        outcome = await attempt.run_async(handlers.prepared().find("q", ""), delivery, None)
        assert outcome[0] == attempt.DONE, outcome
        return delivery._log.close()[0].decode().split()

    async def main(functions):
        asyncio.get_running_loop().set_default_executor(DefaultExecutor())
        return await asyncio.gather(*map(run_job, functions))

    return lambda *functions: request.param(main(functions))


async def say(line):
    print(line)


async def say_in_callback(line):
    asyncio.get_running_loop().call_soon(print, line)
    await asyncio.sleep(0)


async def say_to_job_log(line):
    print(line)
    print(line, file=wharf.job_log)


@pytest.mark.parametrize(
    "serve",
    [
        say,
        say_in_callback,
        say_to_job_log,
        pytest.param(lambda line: asyncio.to_thread(print, line), id="thread"),
    ],
)
def test_the_job_that_starts_a_background_task_does_not_get_its_lines(run_jobs, capfd, serve):
    requests, served, tasks = asyncio.Queue(), asyncio.Event(), []

    async def background():
        while True:
            await serve(await requests.get())
            served.set()

    async def first(_):
        print("a")
        tasks.append(asyncio.create_task(background()))
        await served.wait()

    async def second(_):
        print("b")
        requests.put_nowait("for-b")

    assert run_jobs(first, second) == [["a"], ["b"]]
    assert capfd.readouterr().out.split() == ["a", "b", "for-b"]


def test_a_job_gets_the_lines_of_the_tasks_that_it_awaits(run_jobs):
    async def in_group():
        async with asyncio.TaskGroup() as group:
            group.create_task(say("group"))
            await asyncio.sleep(0)

    async def handle(_):
        await asyncio.create_task(say("task"))
        await asyncio.gather(say("gather"), in_group())
        await asyncio.wait([asyncio.create_task(say("wait"))])
        await asyncio.wait_for(asyncio.shield(say("shield")), None)
        for each in asyncio.as_completed([say("as_completed")]):
            await each
        await asyncio.create_task(asyncio.to_thread(print, "thread"))
        await asyncio.to_thread(asyncio.run, say("loop"))

    assert run_jobs(handle) == [["task", "gather", "group", "wait", "shield", "as_completed", "thread", "loop"]]


@pytest.mark.parametrize("is_eager", [False, True])
def test_a_job_gets_the_lines_of_tasks_that_end_before_it_in_order(run_jobs, is_eager):
    async def twice(name):
        print(f"{name}1")
        await asyncio.sleep(0)
        print(f"{name}2", file=wharf.job_log)

    async def handle(_):
        print("first")
        a, b = [asyncio.Task(twice(name), loop=asyncio.get_running_loop(), eager_start=is_eager) for name in "ab"]
        await a
        await b
        print("last")

    assert run_jobs(handle) == [["first", "a1", "b1", "a2", "b2", "last"]]


@pytest.mark.parametrize("waits", [False, True])
def test_a_job_gets_the_lines_of_the_consumers_that_it_cancels(run_jobs, waits):
    async def consume(items):
        while True:
            await asyncio.to_thread(print, await items.get())
            items.task_done()

    async def handle(_):
        items = asyncio.Queue()
        consumers = [asyncio.create_task(consume(items)) for _ in range(2)]
        for item in "abc":
            items.put_nowait(item)
            await items.join()
        for each in consumers:
            each.cancel()
        if waits:
            await asyncio.gather(*consumers, return_exceptions=True)

    assert run_jobs(handle) == [["a", "b", "c"]]


def test_a_background_task_does_not_displace_the_jobs_lines(run_jobs):
    tasks = []

    async def background():
        print("noise\n" * MAX_LOG_BYTES)
        await asyncio.Event().wait()

    async def handle(_):
        print("own")
        await asyncio.create_task(say("task"))
        tasks.append(asyncio.create_task(background()))
        await asyncio.sleep(0)

    assert run_jobs(handle) == [["own", "task"]]


def test_many_tasks_share_the_limit_and_are_not_retained(run_jobs):
    alive = weakref.WeakSet()

    async def handle(_):
        for number in range(1000):
            alive.add(task := asyncio.create_task(say(f"{number:063}")))
            await task
        assert len(alive) < 10

    assert run_jobs(handle) == [[f"{number:063}" for number in range(1000 - MAX_LOG_BYTES // 64, 1000)]]


def test_no_line_is_kept_from_before_those_that_a_task_has_lost(run_jobs):
    line = "x" * 99

    async def handle(_):
        print("early")
        await asyncio.create_task(say("\n".join([line] * 100)))

    assert run_jobs(handle) == [[line] * (MAX_LOG_BYTES // 100)]


def test_a_job_gets_the_lines_of_its_steps_and_branches_without_awaiting_them(run_jobs):
    async def handle(package):
        ran = asyncio.Event()
        step = asyncio.create_task(package.step("background", lambda: print("background") or ran.set()))
        await ran.wait()
        await step
        await package.first(lambda: print("branch") or package.step("step", print, "step"))

    assert run_jobs(handle) == [["background", "branch", "step"]]


def test_a_job_gets_the_lines_of_an_undo_that_a_branch_has_registered(run_jobs):
    async def handle(package):
        package._message.steps.add(type=proto.Step.ROLLBACK)
        await package.first(lambda: package.undo("undo", say, "undo"))

    assert run_jobs(handle) == [["undo"]]


def test_a_blocking_handler_gets_the_lines_of_its_own_event_loop():
    (job := Job()).run(asyncio.run, say("own"))
    assert job.lines() == ["own"]
