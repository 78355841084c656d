"""TLS, tokens and permissions, against a secured node."""

import json
import uuid

import pytest

import wharf
from proxies import Tunnel
from support import SOON
from wharf import NewPackage
from wharf.testing import Cluster


@pytest.fixture(scope="module")
def secure():
    with Cluster(secure=True) as cluster:
        yield cluster


@pytest.fixture
def client(secure, monkeypatch):
    """The admin. Every other client of the test finds the address and the CA in the environment."""
    monkeypatch.setenv("WHARF_ADDR", secure.addr)
    monkeypatch.setenv("WHARF_CA", secure.ca)
    with wharf.Client(token=secure.token) as client:
        yield client


@pytest.fixture
def name():
    return f"p-{uuid.uuid4().hex[:12]}"


@pytest.fixture
def token(secure):
    def create(allow, *flags, name=None):
        return secure.run("token", "create", name or uuid.uuid4().hex, "--allow", allow, *flags)

    return create


def test_least_privilege_is_enough(secure, client, new_queue, token, name, monkeypatch):
    queue, large = new_queue(max_result=2 << 20), bytes(1 << 20)
    monkeypatch.setenv("WHARF_TOKEN", token(f"work:{queue}", name=name))
    worker = wharf.Worker()

    @worker.handler(queue)
    def handle(package):
        package.save_checkpoint(b"half")
        return large if package.id == "large" else package.json() * 2

    producer = wharf.Client(token=token(f"submit:{queue}"))
    caller = wharf.Client(token=token(f"submit,read-payload:{queue}"))
    with worker.background():
        sent = [producer.submit(queue, 1), *producer.submit_many([NewPackage(queue, 2)])]
        assert [client.wait(queue, one.id, timeout=SOON).result() for one in sent] == [2, 4]
        assert caller.submit(queue, 21).result(SOON) == 42
        assert caller.call(queue, id="large") == large
    audit = [json.loads(line) for line in (secure.directory / "1" / "audit.log").read_text().splitlines()]
    assert [record for record in audit if record["principal"] == name] == []


def test_a_denial_names_the_permission(client, queue, new_queue, token):
    other, producer = new_queue(), wharf.Client(token=token(f"submit:{queue}"))
    with pytest.raises(wharf.PermissionDenied, match=f"read:{queue}") as caught:
        producer.submit(queue).result(SOON)
    assert (caught.value.reason, caught.value.outcome_unknown) == ("DENIED", False)
    with pytest.raises(wharf.BatchError, match=f"submit:{other}") as caught:
        producer.submit_many([NewPackage(queue), NewPackage(other)])
    assert {index: type(error) for index, error in caught.value.errors.items()} == {1: wharf.PermissionDenied}
    worker = wharf.Worker(token=token(f"work:{other}"))
    worker.handler(queue)(lambda _: None)
    with pytest.raises(wharf.PermissionDenied, match=f"work:{queue}"):
        worker.run()


def test_a_denied_child_fails_its_parent(client, new_queue, token):
    queue, other = new_queue(max_attempts=1), new_queue()
    worker = wharf.Worker(token=token(f"work:{queue}"))
    worker.handler(queue)(lambda package: package.add_child(other))
    with worker.background(), pytest.raises(wharf.PackageFailed, match=f"submit:{other}"):
        client.call(queue)


def test_redacted_content_is_an_error(secure, client, queue, token):
    worker = wharf.Worker(token=secure.token)
    worker.handler(queue)(lambda _: "secret")
    with worker.background():
        package = wharf.Client(token=token(f"submit,read:{queue}")).submit(queue, [1]).wait(SOON)
    assert (package.state, package.redacted) == ("COMPLETED", True)
    for read in (package.text, package.json, package.result):
        with pytest.raises(wharf.Redacted, match=f"read-payload:{queue}"):
            read()


def test_plaintext_on_a_tls_port_is_an_error(secure):
    with pytest.raises(wharf.TlsRequired, match="WHARF_CA"):
        wharf.Client(secure.addr).submit("jobs")
    worker = wharf.Worker(secure.addr)
    worker.handler("jobs")(lambda _: None)
    with pytest.raises(wharf.TlsRequired):
        worker.run()


def test_a_missing_wrong_or_expired_token_is_an_error(client, queue, token):
    with pytest.raises(wharf.Unauthenticated, match="WHARF_TOKEN"):
        wharf.Client().submit(queue)
    with pytest.raises(wharf.Unauthenticated, match="unknown"):
        wharf.Client(token="wrong").submit(queue)
    with pytest.raises(wharf.TokenExpired):
        wharf.Client(token=token(f"read:{queue}", "--expires", "1s")).watch(queue).next(SOON)


def test_a_token_file_overrides_the_token_and_may_come_from_windows(client, queue, token, tmp_path, monkeypatch):
    (file := tmp_path / "token").write_text(token(f"read:{queue}") + "\r\n", encoding="utf-8-sig")
    monkeypatch.setenv("WHARF_TOKEN", "overridden")
    monkeypatch.setenv("WHARF_TOKEN_FILE", str(file))
    assert wharf.Client().get_queue(queue).name == queue


@pytest.mark.parametrize("caller", ["client", "worker"])
def test_a_token_that_is_renewed_during_its_rejection_is_retried(secure, client, queue, tmp_path, caller):
    class Renewing(Tunnel):
        def serve(self, near):  # The caller has chosen its token before it connects.
            if renewals:
                file.write_text(renewals.pop(0))
            super().serve(near)

    file = tmp_path / "token"
    file.write_text("outdated")
    renewals = ["also-outdated", secure.token]  # A worker first looks for the leader, and ignores that rejection.
    with Renewing(secure.addr) as tunnel:
        if caller == "client":
            with wharf.Client(tunnel.addr, token_file=file) as producer:
                assert not producer.submit(queue).duplicate
        else:
            worker = wharf.Worker(tunnel.addr, token_file=file)
            worker.handler(queue)(lambda _: "done")
            with worker.background():
                assert client.submit(queue).result(SOON) == "done"
