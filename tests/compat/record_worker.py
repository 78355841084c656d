"""The handlers of the suspended and parked packages that `record` creates. steps.rs, flows.rs and rollbacks.rs resume them.

Usage: record_worker.py PREFIX
"""

import sys
from contextlib import suppress
from datetime import UTC, datetime

import wharf

PREFIX = sys.argv[1]
NAMESPACE = f"{PREFIX}-team"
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


@worker.handler(f"{PREFIX}-full/reports")
def report(package: wharf.Delivery) -> None:
    # The first result reaches the quota's ceiling, so the second one parks the package.
    for step in ("first", "second"):
        package.step(step, lambda: "x" * 20_000)


@worker.handler(f"{PREFIX}-flows/carts")
def cart(package: wharf.Delivery) -> None:
    package.receive("item-0", "add")
    package.wait_signal("checkout")


def release() -> None:
    raise ConnectionError("the hotel is offline")


@worker.handler(f"{PREFIX}-saga/trips")
def trip(package: wharf.Delivery) -> None:
    decade = 10 * 365 * 86_400
    package.retrying(backoff=decade, max_backoff=decade).undo("release", release)
    package.step("book", lambda: "room 7")
    package.undo("refund", lambda: None)
    package.wait_signal("paid")
    raise wharf.RollBack("not paid")


@worker.handler(f"{PREFIX}-family/orders")
def family_order(package: wharf.Delivery) -> None:
    package.undo("refund", lambda: None)
    package.call("ship", f"{PREFIX}-family/parcels", package.payload)


@worker.handler(f"{PREFIX}-unwanted/orders")
def unwanted_order(package: wharf.Delivery) -> None:
    if package.id.startswith("undo-"):
        package.undo("refund", lambda: None)
    package.call("ship", f"{PREFIX}-unwanted/parcels", package.id)
    package.undo("return", lambda: None)
    package.wait_signal("paid")


@worker.handler(f"{PREFIX}-family/parcels")
@worker.handler(f"{PREFIX}-unwanted/parcels")
def parcel(package: wharf.Delivery) -> None:
    decade = 10 * 365 * 86_400
    package.retrying(backoff=decade, max_backoff=decade).undo("recall", release)
    package.wait_signal("delivered")


@worker.handler(f"{PREFIX}-hub/events")
def event(package: wharf.Delivery) -> None:
    if package.id == "parked":
        package.add_child(f"{PREFIX}-inbox/mail", "second")


if __name__ == "__main__":
    worker.run()
