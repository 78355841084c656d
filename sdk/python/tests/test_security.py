"""TLS and tokens, against a proxy that enforces them in front of a node."""

import grpc
import pytest
import trustme

import wharf
from proxies import Gateway
from support import GRPCIO


@pytest.fixture
def pki(tmp_path):
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    identity = ca.issue_cert("client")
    identity.cert_chain_pems[0].write_to_path(tmp_path / "cert.pem")
    identity.private_key_pem.write_to_path(tmp_path / "key.pem")

    def credentials(name="127.0.0.1", mutual=False):
        server = ca.issue_cert(name)
        pair = server.private_key_pem.bytes(), server.cert_chain_pems[0].bytes()
        return grpc.ssl_server_credentials([pair], ca.cert_pem.bytes() if mutual else None, mutual)

    return credentials


def test_mutual_tls_and_a_token_from_the_environment(node, queue, pki, tmp_path, monkeypatch):
    with Gateway(node.addr, pki(mutual=True), tokens={"good"}) as gateway:
        for name in ("ca", "cert", "key"):
            monkeypatch.setenv(f"WHARF_{name.upper()}", str(tmp_path / f"{name}.pem"))
        monkeypatch.setenv("WHARF_TOKEN", "good")
        worker = wharf.Worker(gateway.addr)
        worker.handler(queue)(lambda _: "ok")
        with worker.background():
            assert wharf.Client(gateway.addr).call(queue) == "ok"


@pytest.mark.parametrize(("name", "ca"), [("127.0.0.1", "other.pem"), ("other.invalid", "ca.pem")])
def test_an_untrusted_server_is_an_error(node, queue, pki, tmp_path, name, ca):
    with Gateway(node.addr, pki(name)) as gateway, pytest.raises(wharf.Unreachable) as caught:
        wharf.Client(gateway.addr, ca=tmp_path / ca, timeout=5).get_queue(queue)
    # Old versions of grpcio do not report why a handshake failed.
    assert isinstance(caught.value, wharf.TlsError) or GRPCIO < (1, 60)


def test_a_bad_token_is_not_retried(node, queue):
    with Gateway(node.addr, tokens={"good"}) as gateway:
        with pytest.raises(wharf.Unauthenticated):
            wharf.Client(gateway.addr).submit(queue)
        with pytest.raises(wharf.TokenExpired):
            wharf.Client(gateway.addr, token="expired").watch(queue)
        assert gateway.rejected == 2


def test_a_token_file_can_be_rotated(node, queue, tmp_path):
    (tmp_path / "token").write_text("old\r\n", encoding="utf-8-sig")
    with Gateway(node.addr, tokens={"old"}) as gateway:
        client = wharf.Client(gateway.addr, token_file=tmp_path / "token")
        client.submit(queue)
        (tmp_path / "next").write_text("new\n")
        (tmp_path / "next").rename(tmp_path / "token")
        gateway.tokens = {"new"}
        assert client.get_queue(queue).stats.ready == 1


def test_a_revoked_token_stops_the_worker(node, client, queue):
    client.submit(queue)
    with Gateway(node.addr, tokens={"good"}) as gateway:
        worker = wharf.Worker(gateway.addr, token="good")
        worker.handler(queue)(lambda _: gateway.tokens.clear())
        with pytest.raises(wharf.Unauthenticated):
            worker.run()
