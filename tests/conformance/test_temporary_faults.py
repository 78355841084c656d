"""A proxy's error page or an expired token is fatal at startup, and like an outage afterwards."""

import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from adapter import SOON, Adapter, ClientError, until
from cluster import Cluster
from gateway import Gateway
from jobs import Interpreter
from programs import step

import wharf

pytestmark = pytest.mark.quick_for_some

Connect = Callable[..., Adapter]


@pytest.fixture
def cluster(new_cluster: Callable[..., Cluster]) -> Cluster:
    cluster = new_cluster()
    cluster.run(
        "cluster", "set", "--session-grace=10m"
    )  # A disconnected worker keeps its leases on a slow machine too.
    return cluster


@pytest.fixture
def gateway(cluster: Cluster) -> Iterator[Gateway]:
    with closing(Gateway(cluster.direct[1])) as gateway:
        yield gateway


def await_reconnects(gateway: Gateway, worker: Adapter) -> None:
    """Some workers open a stream only once the node has answered `GetStatus`."""
    count = gateway.refused.count
    until(lambda: count("Work") >= 2 or count("GetStatus") >= 3 or worker.ended.done(), "the second reconnect")
    assert not worker.ended.done(), worker.ended.exception()


@pytest.mark.parametrize(
    "statuses", [(401, 500), (413,), pytest.param((200, 302, 400, 403, 404), marks=pytest.mark.full)], ids=str
)
def test_an_error_page_costs_no_job(
    connect: Connect, cluster: Cluster, gateway: Gateway, tmp_path: Path, statuses: tuple[int, ...]
) -> None:
    producer, worker = connect(cluster), connect(cluster, gateway.addr).work("jobs", concurrency=2)
    for status in statuses:
        during, after = ids = f"during-{status}", f"after-{status}"
        for id in ids:
            producer.submit("jobs", id, gate=str(tmp_path / id))
            worker.expect("started", id)
        gateway.fail(status)
        (tmp_path / during).touch()
        until(lambda: len(gateway.refused) >= 3 or worker.ended.done(), "the third page")
        await_reconnects(gateway, worker)
        gateway.recover()
        (tmp_path / after).touch()
        for id in ids:
            package = cluster.client.wait("jobs", id, timeout=SOON)
            assert (package.state, package.attempts, worker.ids("started").count(id)) == ("COMPLETED", 1, 1), id


@pytest.mark.needs("steps")
def test_a_step_is_recorded_after_an_error_page(connect: Connect, cluster: Cluster, gateway: Gateway) -> None:
    worker = Interpreter(connect(cluster, gateway.addr), cluster.client, "jobs")
    for status in (200, 302, 401, 403, 404, 500):
        job = worker.submit(step("charge"))
        job.running("charge")
        gateway.fail(status)
        job.finish("charge")
        await_reconnects(gateway, worker.adapter)
        # A worker either repeats a refused record, or holds it back while it is disconnected.
        until(lambda: gateway.refused.count("RecordSteps") != 1 or len(gateway.refused) > 5, "further requests")
        gateway.recover()
        assert (job.result(), job.get().attempts, len(job.runs)) == ("charge", 1, 1), status


@pytest.mark.needs("fatal_errors")
@pytest.mark.parametrize(
    ("status", "code"), [(401, "UNAUTHENTICATED"), (403, "PERMISSION_DENIED"), (404, "UNIMPLEMENTED")]
)
def test_an_error_page_ends_a_worker_that_has_had_no_session(
    connect: Connect, node: Cluster, status: int, code: str
) -> None:
    with closing(Gateway(node.direct[1])) as gateway:
        gateway.fail(status)
        worker = connect(node, gateway.addr).work("jobs")
        with pytest.raises(ClientError, match=f"HTTP.* {status}") as caught:
            worker.ended.result(SOON)
    assert caught.value.code == code or "status_codes" in worker.unsupported


class Principal:
    """It has its own queue, and its token is in a file."""

    def __init__(self, cluster: Cluster, actions: str) -> None:
        self._cluster, self.name = cluster, f"p-{uuid.uuid4().hex[:12]}"
        self.queue = cluster.client.create_queue(self.name).name
        self.file = Path(cluster.token_file(self.name, f"{actions}:{self.queue}"))
        self.env = {"WHARF_TOKEN_FILE": str(self.file)}

    def expire(self) -> str:
        """Returns the next token, once the node rejects the one in the file."""
        renewed = self._cluster.run("token", "rotate", self.name, "--overlap", "1s")
        old = wharf.Client(self._cluster.direct[1], ca=self._cluster.credentials["ca"], token=self.file.read_text())

        def try_old() -> None:
            with suppress(wharf.PermissionDenied):
                old.get_queue(self.queue)

        with old, pytest.raises(wharf.TokenExpired):
            until(try_old, "the end of the overlap")
        return renewed


@pytest.mark.needs("fatal_errors", "steps")
def test_a_worker_waits_for_a_late_renewal_but_not_after_a_revocation(connect: Connect, secure_node: Cluster) -> None:
    principal = Principal(secure_node, "work")
    worker = Interpreter(connect(secure_node, env=principal.env), secure_node.client, principal.queue)
    during, after = jobs = [worker.submit(step("charge")) for _ in range(2)]
    for job in jobs:
        job.running("charge")
    renewed = principal.expire()
    worker.adapter.expect_log("expired")
    during.finish("charge")
    with pytest.raises(ClientError, match="TOKEN_EXPIRED"):
        connect(secure_node, env=principal.env).work(principal.queue).ended.result(SOON)
    principal.file.write_text(renewed)
    after.finish("charge")
    assert [(job.result(), job.get().attempts, len(job.runs)) for job in jobs] == [("charge", 1, 1)] * 2
    secure_node.run("token", "revoke", principal.name)
    with pytest.raises(ClientError, match="UNAUTHENTICATED"):
        worker.adapter.ended.result(SOON)


@pytest.mark.needs("fatal_errors")
def test_an_expired_token_without_a_file_ends_a_worker(connect: Connect, secure_node: Cluster) -> None:
    principal = Principal(secure_node, "work")
    env = {"WHARF_TOKEN_FILE": None, "WHARF_TOKEN": principal.file.read_text()}
    worker = connect(secure_node, env=env).work(principal.queue)
    secure_node.client.submit(principal.queue, {}).result(SOON)
    principal.expire()
    with pytest.raises(ClientError, match="TOKEN_EXPIRED"):
        worker.ended.result(SOON)


@pytest.mark.needs("bulk", "waits")
def test_only_an_accepted_client_waits_for_a_late_renewal(connect: Connect, secure_node: Cluster) -> None:
    principal = Principal(secure_node, "submit,read")
    queue = principal.queue
    single, bulk, new = (connect(secure_node, env=principal.env, timeout=600) for _ in range(3))
    hasty = connect(secure_node, env=principal.env, timeout=1)

    def submit_hastily() -> bool:
        """On a slow machine, the timeout can end before a response."""
        try:
            hasty.submit(queue, "hasty")
        except ClientError as error:
            if error.reason in ("DEADLINE", "UNREACHABLE"):
                return False
            raise
        return True

    single.submit(queue, "cancelled")
    secure_node.client.cancel(queue, "cancelled")
    bulk.submit_many(queue, 1, "before-")
    until(submit_hastily, "a first submit")
    renewed = principal.expire()
    calls = [
        single.begin("submit", queue=queue, id="single", job={}),
        single.begin("wait", queue=queue, id="cancelled"),
        bulk.begin("submit_many", queue=queue, id="during-", job={}, count=2),
    ]
    with pytest.raises(ClientError, match="TOKEN_EXPIRED"):
        new.submit(queue, "refused")
    with pytest.raises(ClientError, match="TOKEN_EXPIRED") as caught:
        until(submit_hastily, "the last refusal")
    assert caught.value.code == "UNAUTHENTICATED" or "status_codes" in hasty.unsupported
    principal.file.write_text(renewed)
    assert [call.result(SOON) for call in calls] == [False, "CANCELLED", 2]
    ready = secure_node.client.list_packages(queue, states=["READY"])
    assert sorted(package.id for package in ready) == ["before-0", "during-0", "during-1", "hasty", "single"]
