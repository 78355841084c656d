"""A worker freezes in the middle of a payment and resumes after another has taken over. The account is credited once.

sdk/python/run examples/exactly_once
"""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import wharf
from ledger import Ledger
from wharf.testing import Cluster


def pay_with_a_frozen_worker(point: str, database: str) -> None:
    with Cluster() as cluster, wharf.Client(cluster.addr) as client, ExitStack() as cleanup:

        def start_worker(*args: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, str(Path(__file__).with_name("worker.py")), database, *args]
            process = subprocess.Popen(command, env=dict(os.environ, WHARF_ADDR=cluster.addr))
            cleanup.callback(process.kill)
            return process

        client.create_queue("payments")
        payment = client.submit("payments", {"account": "ann", "cents": 500}, id="payment-1")
        client.seal_queue("payments")
        frozen = start_worker(point)
        os.waitpid(frozen.pid, os.WUNTRACED)
        print(f"the first worker is frozen {point}", flush=True)
        successor = start_worker()
        print(f"the second worker returned {payment.result(timeout=60)}", flush=True)
        frozen.send_signal(signal.SIGCONT)
        for process in (frozen, successor):
            process.wait(60)


if __name__ == "__main__":
    for point in ("before-write", "after-write"):
        with tempfile.TemporaryDirectory() as directory, closing(Ledger(f"{directory}/ledger.db")) as ledger:
            pay_with_a_frozen_worker(point, f"{directory}/ledger.db")
            print(f"balance: {ledger.balance('ann')}\n", flush=True)
            if ledger.balance("ann") != 500:
                sys.exit("FAILED: the account was not credited exactly once")
