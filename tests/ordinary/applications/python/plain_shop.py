"""The shop with plain handlers."""

import sys

from services import ISSUED, REPORT, post, produce, request, save_invoice

import wharf

client = wharf.Client()
worker = wharf.Worker()


@worker.handler("shop", kind="receipt")
def receipt(package: wharf.Delivery) -> object:
    return post("send", package.json()["job"])


@worker.handler("shop", kind="webhook")
def webhook(package: wharf.Delivery) -> object:
    return request("notify", package.id)


@worker.handler("shop", kind="invoice")
def invoice(package: wharf.Delivery) -> object:
    return save_invoice(package.id)


@worker.handler("shop", kind="payment")
def payment(package: wharf.Delivery) -> object:
    package.step("charge", lambda: {**post("charge", package.id), "at": ISSUED.timestamp()})
    return package.step("notify", request, "notify", package.id)


@worker.handler("shop", kind="thumbnail", timeout=20)
def thumbnail(package: wharf.Delivery) -> object:
    return post("resize", package.id)


@worker.handler("shop", kind="lookup")
def lookup(package: wharf.Delivery) -> object:
    return post("lookup", package.json()["job"])


@worker.handler("shop", kind="order")
def order(package: wharf.Delivery) -> object:
    try:
        package.call("lookup", "shop", {"job": package.id}, kind="lookup")
    except Exception:
        post("apologize", package.id)
    package.step("charge", post, "charge", package.id)
    package.step("pack", post, "pack", package.id)
    return post("ship", package.id)


@worker.handler("shop", kind="booking")
def booking(package: wharf.Delivery) -> object:
    package.undo("refund", post, "refund", package.id)
    package.step("charge", post, "charge", package.id)
    package.sleep("cooling-off", 86400)
    return post("confirm", package.id)


@worker.handler("shop", kind="export")
def export(package: wharf.Delivery) -> object:
    def render() -> object:
        while not post("render", package.id)["done"]:
            if package.wait_cancelled(0.5):
                return post("abort", package.id)
        return None

    package.call("lookup", "shop", {"job": package.id}, kind="lookup")
    return package.step("render", render)


if REPORT:

    @worker.handler("shop", kind=REPORT)
    def report(package: wharf.Delivery) -> object:
        return post(REPORT, package.id)


def submit(kind: str, job: str, group: str | None = None, key: str | None = None) -> str:
    handle = client.submit("shop", {"job": job}, kind=kind, id=job, group=group, unique_key=key)
    return "duplicate" if handle.duplicate else "accepted"


def cancel(job: str) -> str:
    client.cancel("shop", job)
    return "accepted"


if __name__ == "__main__":
    if sys.argv[1] == "producer":
        produce(submit=submit, cancel=cancel)
    else:
        client.create_queue("shop")
        if REPORT:
            client.create_schedule("report", "shop", kind=REPORT, every=2, replace=True)
        worker.run()
