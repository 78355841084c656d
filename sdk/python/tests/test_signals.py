"""A worker shares SIGTERM and SIGINT with its launcher and its application."""

import pytest


@pytest.mark.parametrize(
    ("name", "own_handler", "status"),
    [("SIGINT", "", 0), ("SIGTERM", "yes", 9), pytest.param("SIGTERM", "", 0, marks=pytest.mark.full)],
)
def test_a_forwarded_signal_lets_the_package_finish(node, client, queue, program, name, own_handler, status):
    source = """
        import asyncio, os, signal, sys, wharf
        from wharf._worker import signals
        signals.monotonic = lambda: 1  # The two signals arrive at the same time.
        worker, number = wharf.Worker(), signal.Signals[os.environ["NAME"]]
        if os.environ["OWN_HANDLER"]:
            signal.signal(number, lambda *_: sys.exit(9))

        @worker.handler(os.environ["QUEUE"])
        async def handle(package):
            signal.raise_signal(number)
            signal.raise_signal(number)
            for _ in range(2):  # The worker acts on a signal when it next hears from the cluster.
                await package.save_checkpoint("running")

        worker.run()
    """
    submitted = client.submit(queue)
    assert program(source, node.addr, QUEUE=queue, NAME=name, OWN_HANDLER=own_handler).wait() == status
    assert submitted.get().state == "COMPLETED"


def test_a_signal_reaches_the_application_and_all_its_workers(node, queue, program):
    source = """
        import asyncio, os, signal, wharf

        async def main():
            seen, tasks, workers = [], [], [wharf.Worker() for _ in range(3)]
            signal.signal(signal.SIGTERM, own := lambda *_: seen.append("own"))
            for worker in workers:
                worker.handler(os.environ["QUEUE"])(print)
                tasks.append(asyncio.create_task(worker.run_async()))
            await asyncio.sleep(0)
            signal.signal(signal.SIGINT, later := lambda *_: None)
            workers[0].stop()
            await tasks[0]
            signal.raise_signal(signal.SIGTERM)
            await asyncio.gather(*tasks)
            assert seen == ["own"]
            assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)) == (own, later)

        asyncio.run(main())
    """
    assert program(source, node.addr, QUEUE=queue).wait() == 0
