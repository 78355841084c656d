"""Credits payments to accounts. Usage: worker.py DATABASE [before-write | after-write]

With the second argument, the process freezes at that point, as it would in a suspended virtual machine.
"""

import signal
import sys
from contextlib import closing

import wharf
from ledger import Ledger, StaleFence

worker = wharf.Worker()


@worker.handler("payments")
def pay(package: wharf.Delivery) -> int:
    payment = package.json()
    with closing(Ledger(sys.argv[1])) as ledger:
        if (credited := ledger.claim(package.id, package.fence)) is not None:
            print(f"fence {package.fence}: already credited", flush=True)
            return credited
        freeze("before-write")  # Slow work belongs here, outside any transaction.
        try:
            ledger.credit(package.id, package.fence, payment["account"], payment["cents"])
        except StaleFence:
            print(f"fence {package.fence}: the database rejected the write", flush=True)
            raise
        print(f"fence {package.fence}: credited", flush=True)
        freeze("after-write")
        return payment["cents"]


def freeze(point: str) -> None:
    if point in sys.argv[2:]:
        signal.raise_signal(signal.SIGSTOP)


if __name__ == "__main__":
    worker.run()
