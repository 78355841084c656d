"""The shop with typed tasks."""

from datetime import datetime
from typing import Any

from services import ISSUED, REPORT, Invoice, post, produce, request, save_invoice

import wharf

app = wharf.App(name="shop")


@app.task(queue="shop", name="receipt")
def receipt(job: str) -> dict[str, Any]:
    return post("send", job)


@app.task(queue="shop", name="webhook")
def webhook(job: str) -> Any:
    return request("notify", job)


@app.task(queue="shop", name="invoice")
def invoice(job: str) -> Invoice:
    return save_invoice(job)


@app.task(queue="shop", name="payment")
def payment(job: str, at: datetime) -> None:
    package = wharf.current_delivery()
    package.step("invoice", save_invoice, job)
    package.step("notify", lambda: request("notify", job))


@app.task(queue="shop", name="thumbnail", timeout=20)
def thumbnail(job: str) -> dict[str, Any]:
    return post("resize", job)


@app.task(queue="shop", name="lookup")
def lookup(job: str) -> dict[str, Any]:
    return post("lookup", job)


@app.task(queue="shop", name="order")
def order(job: str) -> dict[str, Any]:
    package = wharf.current_delivery()
    try:
        package.call("lookup", lookup.package(job))
    except Exception:
        post("apologize", job)
    package.step("charge", post, "charge", job)
    package.step("pack", post, "pack", job)
    return post("ship", job)


@app.task(queue="shop", name="booking")
def booking(job: str) -> dict[str, Any]:
    package = wharf.current_delivery()
    package.undo("refund", post, "refund", job)
    package.step("charge", post, "charge", job)
    package.sleep("cooling-off", 86400)
    return post("confirm", job)


@app.task(queue="shop", name="export")
def export(job: str) -> None:
    def render() -> None:
        while not post("render", job)["done"]:
            if package.wait_cancelled(0.5):
                post("abort", job)
                return

    package = wharf.current_delivery()
    package.call("lookup", lookup.package(job))
    package.step("render", render)


if REPORT:

    @app.task(queue="shop", name=REPORT, every=2)
    def report() -> dict[str, Any]:
        return post(REPORT, wharf.current_delivery().id)


def submit(kind: str, job: str, group: str | None = None, key: str | None = None) -> str:
    arguments = [job, ISSUED] if kind == "payment" else [job]
    handle = globals()[kind].options(id=job, group=group, unique_key=key).delay(*arguments)
    return "duplicate" if handle.duplicate else "accepted"


def cancel(job: str) -> str:
    order.job(job).cancel()
    return "accepted"


if __name__ == "__main__":
    produce(submit=submit, cancel=cancel)
