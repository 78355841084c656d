import json
import os
import re
import signal
from collections import Counter

import pytest

import wharf
from support import SOON, children_of, is_running, time_out, until

POOL = """
    import os, signal, time, wharf

    worker = wharf.Worker(pool="process", concurrency=2)
    queue = os.environ["QUEUE"]

    @worker.handler(queue, kind="hang", timeout=0.5)
    def hang(package):
        time.sleep(3600)

    @worker.handler(queue, kind="async")
    async def later(package):
        await package.save_checkpoint("async")
        return "async"

    @worker.handler(queue)
    def handle(package):
        if package.id == "exit":
            os._exit(7)
        if package.id == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        if package.id == "raises":
            raise ValueError("odd")
        if package.id == "waits":
            print("waiting")
            print("cancelled:", package.wait_cancelled())
        package.save_checkpoint("saved")
        return os.getpid()

    if __name__ == "__main__":
        worker.run()
"""


def test_a_crash_or_timeout_fails_one_package(node, client, new_queue, program):
    queue = new_queue(max_attempts=1)
    worker = program(POOL, node.addr, QUEUE=queue)
    bystander = client.submit(queue, id="waits")
    worker.expect("waiting")
    for id, code in {"exit": "exit:7", "killed": "signal:9", "hang": "timeout", "raises": "ValueError"}.items():
        assert client.submit(queue, id=id, kind=id).wait(SOON).last_failure.code == code
    assert client.call(queue, kind="async") == "async"
    assert client.call(queue) != worker.process.pid
    assert bystander.get().state == "LEASED"
    bystander.cancel()
    worker.expect("cancelled: True")
    os.killpg(worker.process.pid, signal.SIGTERM)
    assert worker.wait() == 0


def test_no_process_outlives_a_killed_worker(node, client, queue, program):
    worker = program(POOL, node.addr, QUEUE=queue)
    client.call(queue)
    children = children_of(worker.process.pid)
    assert len(children) >= 3
    worker.process.kill()
    until(lambda: not any(map(is_running, children)), "the children to exit")


def test_a_child_that_cannot_start_stops_the_worker(node, client, queue, program):
    source = """
        import os, sys, wharf
        worker = wharf.Worker(pool="process", initializer=sys.exit)
        worker.handler(os.environ["QUEUE"])(print)
        if __name__ == "__main__":
            worker.run()
    """
    submitted = client.submit(queue)
    worker = program(source, node.addr, QUEUE=queue)
    assert worker.wait() == 1
    assert "while starting" in worker.output
    assert submitted.get().fence == 0


def test_handlers_must_be_importable(node):
    worker = wharf.Worker(node.addr, pool="process")
    worker.handler("jobs")(lambda _: None)
    with pytest.raises(wharf.UsageError, match="top level"):
        worker.run()


SPAWNING = """
    import json, multiprocessing, os, subprocess, sys, time, wharf

    if os.path.exists(os.environ.get("BROKEN", "")):
        sys.exit("cannot start")
    worker = wharf.Worker(**{"pool": "process", **json.loads(os.environ.get("OPTIONS", "{}"))})
    queue, leaked = os.environ["QUEUE"], []

    @worker.handler(queue, kind="program", timeout=3600)
    def convert(package):
        print("program", package.id, subprocess.Popen(["sleep", "100"]).pid, "started")
        if package.id == "crash":
            os._exit(1)
        if package.id != "returns":
            package.wait_cancelled()

    def sleep(started):
        started.set()
        time.sleep(100)

    @worker.handler(queue, kind="fork")
    def fork(package):
        if (exits := os.fork()) == 0:
            sys.exit(3)
        if (returns := os.fork()) == 0:
            return "the fork's result"
        forking = multiprocessing.get_context("fork")
        helper = forking.Process(target=sleep, args=[started := forking.Event()])
        helper.start()
        started.wait()
        while helper.is_alive():
            helper.terminate()
            helper.join(0.1)
        return [*(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in (exits, returns)), helper.exitcode]

    @worker.handler(queue)
    def leak(package):
        leaked.append(b"x" * package.json())
        return os.getpid()

    if __name__ == "__main__":
        worker.run()
"""


@pytest.mark.parametrize(
    "ending", ["timeout", *(pytest.param(each, marks=pytest.mark.full) for each in ("crash", "cancel", "kill"))]
)
@pytest.mark.usefixtures("manual_timeouts")
def test_programs_end_with_their_attempt(node, client, new_queue, program, ending):
    queue = new_queue(max_attempts=1)
    worker = program("\n    import support; support.obey_time_out()" + SPAWNING, node.addr, QUEUE=queue)
    submitted = client.submit(queue, id=ending, kind="program")
    pid = int(until(lambda: re.search(r"(\d+) started", worker.output))[1])
    if ending == "timeout":
        time_out(submitted)
    elif ending == "cancel":
        submitted.cancel()
    elif ending == "kill":
        worker.process.kill()
    until(lambda: not is_running(pid), "the program to end")


@pytest.mark.full
def test_the_program_of_a_completed_attempt_keeps_running(node, client, queue, program):
    worker = program(SPAWNING, node.addr, QUEUE=queue, OPTIONS=json.dumps({"max_packages_per_child": 1}))
    client.call(queue, id="returns", kind="program")
    pid = int(until(lambda: re.search(r"(\d+) started", worker.output))[1])
    client.call(queue, 0)
    assert is_running(pid)
    os.kill(pid, signal.SIGKILL)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["thread", "process"])
def test_a_handler_can_fork(node, client, new_queue, program, pool):
    queue = new_queue(max_attempts=1)
    program(SPAWNING, node.addr, QUEUE=queue, OPTIONS=json.dumps({"pool": pool}))
    assert client.call(queue, kind="fork") == [3, 0, -signal.SIGTERM]


@pytest.mark.full
def test_children_are_recycled_by_count_and_memory(node, client, queue, program):
    options = {"max_packages_per_child": 3, "max_memory_per_child": 150 << 20}
    program(SPAWNING, node.addr, QUEUE=queue, OPTIONS=json.dumps(options))
    packages = [client.submit(queue, size).wait(SOON) for size in (0, 0, 0, 0, 150 << 20, 0)]
    assert list(Counter(package.result() for package in packages).values()) == [3, 2, 1]
    assert {package.attempts for package in packages} == {1}


def test_recycling_options_are_checked(node):
    with pytest.raises(wharf.UsageError, match="max_packages_per_child requires"):
        wharf.Worker(node.addr, max_packages_per_child=1)
    with pytest.raises(wharf.UsageError, match="max_memory_per_child is 0"):
        wharf.Worker(node.addr, pool="process", max_memory_per_child=0)


@pytest.mark.full
def test_a_failed_respawn_is_retried_and_holds_no_package(node, client, queue, program, tmp_path):
    worker = program(SPAWNING, node.addr, QUEUE=queue, BROKEN=tmp_path / "broken")
    child = client.call(queue, 0)
    (tmp_path / "broken").touch()
    os.kill(child, signal.SIGKILL)
    until(lambda: not is_running(child) and len(os.listdir(f"/proc/{child}/task")) == 1, "all its threads to exit")
    waiting = client.submit(queue, 0)
    worker.expect("cannot replace a pool process", count=2)
    until(lambda: waiting.get().state == "READY", "the release")
    (tmp_path / "broken").unlink()
    assert waiting.wait(SOON).attempts == 1


@pytest.mark.full
def test_the_initializer_precedes_the_imports_of_handlers(node, client, queue, program, tmp_path):
    (tmp_path / "models.py").write_text("from sys import configured\ndef handle(_): return configured")
    source = """
        import os, sys, wharf

        def configure():
            sys.configured = "yes"

        if __name__ == "__main__":
            configure()
            import models
            worker = wharf.Worker(pool="process", initializer=configure)
            worker.handler(os.environ["QUEUE"])(models.handle)
            worker.run()
    """
    program(source, node.addr, QUEUE=queue)
    assert client.call(queue) == "yes"
