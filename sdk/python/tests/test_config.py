import pytest

import wharf
from wharf._config import resolve


@pytest.mark.parametrize(
    ("text", "addresses", "tls"),
    [
        ("", ["127.0.0.1:7411"], False),
        ("a, b:1,", ["a:7411", "b:1"], False),
        ("http://a:1/", ["a:1"], False),
        ("https://a", ["a:7411"], True),
        ("[::1],[::1]:2", ["[::1]:7411", "[::1]:2"], False),
    ],
)
def test_addresses(monkeypatch, text, addresses, tls):
    monkeypatch.setenv("WHARF_ADDR", text)
    config = resolve(None, {})
    assert (list(config.addresses), config.tls) == (addresses, tls)


@pytest.mark.parametrize("text", ["a:b", "a:0", "a:70000", "a:1/x", "ftp://a", "a b"])
def test_invalid_addresses(text):
    with pytest.raises(wharf.UsageError, match="invalid address"):
        resolve(text, {})


def test_a_token_needs_tls_beyond_loopback(monkeypatch):
    monkeypatch.setenv("WHARF_TOKEN", "s3cret")
    assert "s3cret" not in repr(resolve("localhost,127.0.0.2,[::1]", {}))
    assert not resolve("localhost", {}).may_connect("leader.invalid:7411")
    with pytest.raises(wharf.UsageError, match="plaintext"):
        resolve("node.invalid", {})
    assert resolve("https://node.invalid", {}).token == "s3cret"
    monkeypatch.setenv("WHARF_INSECURE_TOKEN", "true")
    assert resolve("node.invalid", {}).token == "s3cret"


def test_errors_name_the_setting(tmp_path, monkeypatch):
    (tmp_path / "text").write_text("two words")
    for options, message in [
        ({"ca": tmp_path / "missing"}, "WHARF_CA.*cannot read"),
        ({"ca": tmp_path / "text"}, "not a PEM file"),
        ({"cert": tmp_path / "text"}, "WHARF_KEY"),
        ({"token_file": tmp_path / "text"}, "WHARF_TOKEN_FILE.*printable"),
    ]:
        with pytest.raises(wharf.UsageError, match=message):
            resolve("localhost", options)
    with pytest.raises(TypeError, match="concurency"):
        wharf.Worker("localhost", concurency=2)
    monkeypatch.setenv("WHARF_TLS", "maybe")
    with pytest.raises(wharf.UsageError, match="WHARF_TLS"):
        resolve("localhost", {})
