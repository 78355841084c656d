"""A worker that cancels its handlers holds their packages until they have returned."""

import asyncio
import threading

import pytest

import wharf
from support import SOON, STALL, until
from wharf import proto
from wharf._worker import runtime


@pytest.mark.parametrize("kind", ["thread", "task", "batch"])
def test_a_cancelled_handler_keeps_its_package_while_it_cleans_up(node, client, queue, kind, monkeypatch):
    monkeypatch.setattr(runtime, "GIVE_UP_SECONDS", SOON)
    worker, started, states = wharf.Worker(node.addr), threading.Event(), []

    def lease():
        return client.rpc(proto.GetPackageRequest(queue=queue, id=job.id), proto.GetPackageResponse).package

    def clean_up():
        """Waits for the next extension of the lease, by which time a release would have arrived."""
        before = lease().lease_expire_time
        until(lambda: lease().lease_expire_time != before)
        states.append(job.get().state)

    def blocking(package):
        started.set()
        (package[0] if kind == "batch" else package).wait_cancelled()
        clean_up()

    async def awaited(_):
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.to_thread(clean_up)

    register = worker.batch_handler(queue, size=1) if kind == "batch" else worker.handler(queue)
    register(awaited if kind == "task" else blocking)
    client.update_queue(queue, lease=1.5 * STALL)
    job = client.submit(queue)
    with worker.background():
        assert started.wait(SOON)
        worker.stop(drain=False)
    assert (states, job.get().state, job.get().attempts) == (["LEASED"], "READY", 0)


@pytest.mark.full
def test_a_pool_process_keeps_its_package_while_it_cleans_up(node, client, queue, program):
    source = """
        import os, time, wharf
        from wharf._worker import processes, runtime
        runtime.GIVE_UP_SECONDS = processes.CANCEL_GRACE_SECONDS = 3600
        worker = wharf.Worker(pool="process", drain_timeout=0)

        @worker.handler(os.environ["QUEUE"])
        def handle(package):
            client = wharf.Client()
            print("started")
            package.wait_cancelled()
            request = wharf.proto.GetPackageRequest(queue=package.queue, id=package.id)
            lease = lambda: client.rpc(request, wharf.proto.GetPackageResponse).package.lease_expire_time
            before = lease()
            while before.seconds and lease() == before:
                time.sleep(0.02)
            print("cleaned up while", client.get(package.queue, package.id).state)

        if __name__ == "__main__":
            worker.run()
    """
    client.update_queue(queue, lease=1.5 * STALL)
    job, worker = client.submit(queue), program(source, node.addr, QUEUE=queue)
    worker.expect("started")
    worker.process.terminate()
    assert worker.wait() == 0
    assert "cleaned up while LEASED" in worker.output
    assert (job.get().state, job.get().attempts) == ("READY", 0)


def test_a_worker_gives_up_on_a_handler_that_does_not_return(node, client, queue, stack, monkeypatch, caplog):
    monkeypatch.setattr(runtime, "GIVE_UP_SECONDS", 0)
    worker, started, ended = wharf.Worker(node.addr), threading.Event(), threading.Event()
    stack.callback(ended.set)
    worker.handler(queue)(lambda _: started.set() or ended.wait())
    job = client.submit(queue)
    with worker.background():
        assert started.wait(SOON)
        worker.stop(drain=False)
    assert (job.get().state, job.get().attempts) == ("READY", 0)
    assert "ignored its cancellation" in caplog.text
