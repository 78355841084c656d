"""The incidents. Each runs against every application, on both releases.

An incident asserts nothing about the outcome. It records facts, and must reach its end on any release.
"""

from collections.abc import Callable

from shop import ALL_RETRIES, Shop
from waiting import happens, pause, until

type Incident = Callable[[Shop], None]

INCIDENTS: dict[str, Incident] = {}
TIME_LIMIT_SECONDS = 20
"""Of the job `thumbnail`, in every application."""


def incident(function: Incident) -> Incident:
    INCIDENTS[function.__name__.replace("_", "-")] = function
    return function


@incident
def hung_job(shop: Shop) -> None:
    """The provider never answers one call of a job that has a time limit. Other jobs wait behind it."""
    shop.open()
    call = shop.provider.hold("resize")
    shop.submit("thumbnail", "thumbnail")
    shop.await_call(call)
    shop.submit("receipt", "receipt")
    shop.note("the worker continues", shop.settles())
    shop.observe("while the call hangs")

    call.release()
    shop.settle()
    shop.observe("after the call has returned")


@incident
def crashing_job(shop: Shop) -> None:
    """A job kills the worker in one of its steps, up to three times. A supervisor restarts the worker."""
    worker = shop.open()
    calls = [shop.provider.hold("pack") for _ in range(3)]
    shop.submit("order", "order")
    for call in calls:
        until(lambda call=call: call.arrived.is_set() or not shop.advance(), "the order to run or to end")
        if not call.arrived.is_set():
            break
        pause(3)  # The cluster blames a job only if the worker has lived to confirm its receipt.
        shop.kill(worker)
        call.release()
        worker = shop.start_worker()

    shop.submit("receipt", "receipt")
    shop.settle()
    shop.observe("at the end")


@incident
def cancel(shop: Shop) -> None:
    """Support cancels a dead job, jobs that wait for a retry, a child and a timer, and then one that is running."""
    shop.open()
    shop.provider.fail("ship")
    shop.submit("order", "dead-order")
    shop.settle(skip=ALL_RETRIES)
    shop.provider.fail("lookup", "waiting-order")
    shop.submit("order", "retrying-order")
    shop.submit("order", "waiting-order")
    shop.submit("booking", "booking")
    shop.settle()
    shop.observe("at first")

    shop.provider.recover()
    for job in ("dead-order", "retrying-order", "waiting-order", "booking"):
        shop.cancel(job)
    shop.settle(skip=ALL_RETRIES)

    shop.provider.keep_pending("render", "export")
    shop.submit("export", "export")
    until(lambda: shop.provider.callers("render"), "the export to start")
    shop.cancel("export")
    shop.note("the running step stops", happens(lambda: shop.provider.callers("abort")))
    shop.provider.recover()
    shop.settle()
    shop.observe("at the end")


@incident
def cluster_outage(shop: Shop) -> None:
    """The cluster goes away while a worker has a backlog. The running jobs finish meanwhile, within their limit."""
    shop.open()
    thumbnail, receipt = shop.provider.hold("resize"), shop.provider.hold("send")
    with shop.node.queue_paused():
        shop.submit("thumbnail", "thumbnail")
        for number in range(3):
            shop.submit("receipt", f"receipt-{number}")
    shop.await_call(thumbnail)
    if shop.application.slots > 1:
        shop.await_call(receipt)

    shop.node.kill(1)
    receipt.release()
    pause(3)  # The worker tries to fill the slot that has become free.
    thumbnail.release()
    pause(TIME_LIMIT_SECONDS)
    shop.node.boot()
    until(lambda: shop.node.sessions("ATTACHED"), "the worker to reconnect")
    shop.settle()
    shop.observe("at the end")


@incident
def network_cut(shop: Shop) -> None:
    """A worker is cut off until the cluster gives it up, and its running call succeeds meanwhile."""
    shop.open()
    call = shop.provider.hold("charge")
    shop.submit("order", "order")
    shop.await_call(call)

    shop.node.cut_link()
    call.release()
    until(lambda: shop.node.alerts()["worker-lost"], "the cluster to give up the worker")
    shop.node.restore_link()
    until(lambda: shop.node.sessions("ATTACHED"), "the worker to reconnect")
    shop.settle()
    shop.observe("at the end")


@incident
def deploy(shop: Shop) -> None:
    """A worker is replaced while it runs a slow step."""
    old = shop.open()
    call = shop.provider.hold("charge")
    shop.submit("order", "running-order")
    shop.await_call(call)

    shop.start_worker("v2")
    old.terminate()
    pause(10)  # The step is slow.
    call.release()
    until(lambda: old.poll() is not None, "the old worker to exit")
    shop.note("exit status", old.returncode)
    shop.submit("order", "later-order")
    shop.settle()
    shop.observe("at the end")


@incident
def deploy_schedule(shop: Shop) -> None:
    """A release replaces a periodic job, but one worker is deployed later than the rest."""
    late = shop.open(report="old-report")
    until(lambda: shop.provider.callers("old-report"), "the old periodic job to run")
    shop.start_scheduler("v2", report="new-report")
    shop.start_worker("v2", report="new-report")
    shop.note("the new job runs beside an old worker", happens(lambda: shop.provider.callers("new-report")))

    late.terminate()
    until(lambda: late.poll() is not None, "the old worker to exit")
    runs = len(shop.provider.callers("new-report"))
    shop.note("the new job runs afterwards", happens(lambda: len(shop.provider.callers("new-report")) > runs))


@incident
def failing_jobs(shop: Shop) -> None:
    """Jobs always fail: an occurrence of a schedule, the first of a group, and one whose unique key is needed again."""
    call = shop.provider.hold("report")
    shop.open(report="report")
    shop.await_call(call)
    shop.names[call.job] = "occurrence"
    for action, job in (("report", call.job), ("send", "first-in-group"), ("send", "misspelled")):
        shop.provider.fail(action, job)
    with shop.node.schedules_paused():
        call.release()
        shop.submit("receipt", "first-in-group", group="bob")
        shop.submit("receipt", "second-in-group", group="bob")
        shop.submit("receipt", "misspelled", key="ann")
        shop.settle()
    shop.note("later occurrences run", happens(lambda: set(shop.provider.callers("report")) != {call.job}))
    shop.observe("after four minutes")

    shop.submit("receipt", "corrected", key="ann")
    shop.settle(skip=ALL_RETRIES)
    shop.observe("at the end")


@incident
def provider_outage(shop: Shop) -> None:
    """Every job fails for four minutes, and then the provider is back."""
    shop.open()
    shop.provider.fail("send")
    for number in range(10):
        shop.submit("receipt", f"receipt-{number}")
    shop.settle()
    shop.observe("during the outage")

    shop.provider.recover()
    shop.settle(skip=ALL_RETRIES)
    shop.observe("after the outage")


@incident
def ordinary_day(shop: Shop) -> None:
    """Nothing goes wrong. An operator retries whatever has died all the same."""
    shop.open()
    for kind in ("receipt", "webhook", "invoice", "payment", "thumbnail", "order", "booking", "export"):
        shop.submit(kind, kind)
    shop.settle()
    shop.observe("at first")

    shop.node.wharf("queue redrive shop")
    shop.settle()
    shop.observe("after retrying the dead jobs")
