"""Client certificates, and credential files that are replaced while a client runs."""

import shutil
import uuid
from collections.abc import Callable
from pathlib import Path

import pytest
from adapter import SOON, Adapter, ClientError
from cluster import Cluster

pytestmark = [pytest.mark.needs("results", "waits"), pytest.mark.quick_for_some]


@pytest.fixture
def queue(secure_node: Cluster) -> str:
    return secure_node.client.create_queue(f"q-{uuid.uuid4().hex[:12]}").name


def issue(cluster: Cluster, name: str, permissions: str) -> dict[str, str | None]:
    """Creates a principal, and returns the environment of a client that has only its certificate."""
    cluster.run("token", "create", name, "--certificate-only", "--allow", permissions)
    cluster.run("tls", "issue", "--client", name)
    files = f"{cluster.directory}/tls/client-{name}"
    return {"WHARF_CERT": f"{files}/tls.crt", "WHARF_KEY": f"{files}/tls.key", "WHARF_TOKEN_FILE": None}


def test_a_certificate_names_a_principal(connect: Callable[..., Adapter], secure_node: Cluster, queue: str) -> None:
    env = issue(secure_node, queue, f"submit,work,read-payload:{queue}")
    producer = connect(secure_node, env=env)
    connect(secure_node, env=env).work(queue)
    producer.submit(queue, "a")
    assert producer.begin("wait", queue=queue, id="a").result(SOON) == "COMPLETED"


@pytest.mark.needs("reloads_certificates")
def test_a_new_certificate_is_used_once_its_key_is_there(
    connect: Callable[..., Adapter], secure_node: Cluster, queue: str
) -> None:
    old = issue(secure_node, f"{queue}-old", f"read:{queue}")
    new = issue(secure_node, f"{queue}-new", f"submit,read:{queue}")
    client = connect(secure_node, env=old)
    connect(secure_node).work(queue)
    client.begin("watch", queue=queue)
    secure_node.client.submit(queue, {}, id="a")
    client.expect("completed", "a")
    shutil.copy(new["WHARF_CERT"], old["WHARF_CERT"])
    with pytest.raises(ClientError, match="DENIED"):
        client.submit(queue, "b")
    shutil.copy(new["WHARF_KEY"], old["WHARF_KEY"])
    assert not client.submit(queue, "b")
    secure_node.run("token", "revoke", f"{queue}-old")
    client.submit(queue, "c")
    client.expect("completed", "c")
    assert client.ids("completed") == ["a", "b", "c"]


@pytest.mark.needs("reloads_certificates")
def test_a_changed_ca_applies_to_the_next_call(
    connect: Callable[..., Adapter], secure_node: Cluster, queue: str, tmp_path: Path
) -> None:
    secure_node.run("tls", "init", "127.0.0.1", "--dir", str(tmp_path / "other"))
    ca, other = tmp_path / "ca.crt", tmp_path / "other/ca.crt"
    shutil.copy(other, ca)
    producer = connect(secure_node, env={"WHARF_CA": str(ca)})
    with pytest.raises(ClientError, match="TLS_FAILED"):
        producer.submit(queue, "a")
    shutil.copy(secure_node.credentials["ca"], ca)
    producer.submit(queue, "a")
    ca.write_text("")  # As in the middle of a write.
    producer.submit(queue, "b")
    shutil.copy(other, ca)
    with pytest.raises(ClientError, match=r"TLS_FAILED|UNREACHABLE"):
        producer.submit(queue, "c")
