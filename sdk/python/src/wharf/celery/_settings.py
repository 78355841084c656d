"""Reads the broker URL, `broker_transport_options` and `broker_use_ssl`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, cast
from urllib.parse import parse_qsl, unquote

from .._config import ConnectOptions
from ..errors import UsageError
from . import _names

_FLAGS = ("tls", "insecure_token", "follow_leader", "read_ahead", "reverse_priority")
_OPTIONS = {*ConnectOptions.__annotations__, *_FLAGS, "namespace", "timeout"}
_SSL_FILES = {"ca_certs": "ca", "certfile": "cert", "keyfile": "key"}


@dataclass(frozen=True)
class Settings:
    addresses: list[str]
    connect: ConnectOptions
    namespace: str
    timeout: float
    read_ahead: bool
    reverse_priority: bool


def split_token(url: str) -> tuple[str, str]:
    """Returns the URL without its credentials, and the token: the password, or else the user name."""
    scheme, separator, rest = url.partition("://")
    location, mark, query = rest.partition("?")
    credentials, _, location = location.rpartition("@")
    user, _, password = credentials.partition(":")
    return scheme + separator + location + mark + query, unquote(password or user)


def read(client: Any) -> Settings:
    """Takes a `kombu.Connection`. Its alternate URLs are nodes of the same cluster."""
    addresses = []
    values: dict[str, Any] = {"token": client.password, "namespace": client.virtual_host.strip("/")}
    for url in client.alt or [client.hostname or ""]:
        hosts, options = _parse(url)
        addresses.append(f"{hosts}:{client.port}" if client.port and hosts and ":" not in hosts else hosts)
        values.update(options)
    if client.ssl:
        values["tls"] = True
    if isinstance(client.ssl, dict):
        files = {name.removeprefix("ssl_"): path for name, path in client.ssl.items()}
        values.update({ours: files[theirs] for theirs, ours in _SSL_FILES.items() if theirs in files})
    values.update(client.transport_options)  # They also hold kombu's own options.
    if (namespace := values["namespace"]) and not _names.is_valid(namespace):
        raise UsageError(f"the broker's namespace is {namespace!r}; use letters, digits, `.`, `_` and `-`")
    return Settings(
        addresses=[address for address in addresses if address],
        connect=cast(ConnectOptions, {name: values.get(name) for name in ConnectOptions.__annotations__}),
        namespace="" if namespace in (None, "default") else namespace,
        timeout=float(values.get("timeout") or 15),
        read_ahead=values.get("read_ahead", True),
        reverse_priority=values.get("reverse_priority", False),
    )


def _parse(url: str) -> tuple[str, dict[str, Any]]:
    """`urlsplit` would reject a list of addresses."""
    url, token = split_token(url)
    location, _, query = url.split("://", 1)[-1].partition("?")
    hosts, _, path = location.partition("/")
    given = {"token": token, "namespace": path.strip("/"), "tls": url.startswith("wharfs:")}
    options = {name: value for name, value in given.items() if value}
    for name, value in parse_qsl(query):
        if name == "token":
            raise UsageError("Celery logs the options of the broker URL; give the token as wharf://:TOKEN@HOST")
        if name not in _OPTIONS:
            raise UsageError(f"the broker URL has the unknown option {name!r}; use {', '.join(sorted(_OPTIONS))}")
        if name in _FLAGS and value.lower() not in ("true", "false", "1", "0"):
            raise UsageError(f"{name} in the broker URL is {value!r}; use true or false")
        options[name] = value.lower() in ("true", "1") if name in _FLAGS else value
    return hosts, options
