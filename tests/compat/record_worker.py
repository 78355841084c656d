"""The handler of the suspended packages that `record` creates. steps.rs resumes them.

Usage: record_worker.py NAMESPACE
"""

import sys
from contextlib import suppress
from datetime import UTC, datetime

import wharf

NAMESPACE = sys.argv[1]
worker = wharf.Worker(name="recorder")


def reserve() -> None:
    raise LookupError("sold out")


@worker.handler(f"{NAMESPACE}/orders")
def order(package: wharf.Delivery) -> None:
    package.step("charge", lambda: package.idempotency_key("charge"))
    with suppress(LookupError):
        package.step("reserve", reserve)
    package.progress(0.5, "charged")
    package.sleep("pause", 0.05)
    package.wait_signal("approved")
    if package.id == "waiting":
        package.wait_signal("paid")
    elif package.id == "sleeping":
        package.sleep_until("embargo", datetime(2099, 1, 1, tzinfo=UTC))
    else:
        package.call("label", f"{NAMESPACE}/labels", "address")


if __name__ == "__main__":
    worker.run()
