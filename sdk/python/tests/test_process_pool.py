import os
import signal

import pytest

import wharf
from support import SOON, children_of, is_running, until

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
