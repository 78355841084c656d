"""Reads the broker URL, `broker_transport_options` and `broker_use_ssl`."""

import logging
import math
import os
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, cast
from urllib.parse import parse_qsl, unquote

from .._config import ConnectOptions
from ..errors import UsageError
from . import _names

_FLAGS = ("tls", "insecure_token", "follow_leader", "read_ahead", "reverse_priority")
_OPTIONS = {*ConnectOptions.__annotations__, *_FLAGS, "namespace", "schedules", "timeout"}
_SSL_FILES = {"ca_certs": "ca", "certfile": "cert", "keyfile": "key"}
_KOMBU_NUMBERS = ("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout")
_KOMBU_OPTIONS = {*_KOMBU_NUMBERS, "errback", "callback", "retry_errors", "confirm_publish"}
_TRUE, _FALSE = ("true", "yes", "on", "1"), ("false", "no", "off", "0")

log = logging.getLogger("wharf")


@dataclass(frozen=True)
class Settings:
    addresses: list[str]
    connect: ConnectOptions
    namespace: str
    timeout: float
    read_ahead: bool
    reverse_priority: bool
    schedules: str


def split_token(url: str) -> tuple[str, str]:
    """Returns the URL without its credentials, and the token: the password, or else the user name."""
    scheme, separator, rest = url.partition("://")
    location, mark, query = rest.partition("?")
    credentials, _, location = location.rpartition("@")
    user, _, password = credentials.partition(":")
    return scheme + separator + location + mark + query, unquote(password or user)


def prepare(client: Any) -> None:
    """Adjusts the parts of a `kombu.Connection` that kombu and Celery read themselves."""
    client.cycle = None  # The SDK chooses among the nodes. To switch URLs, kombu would parse them as AMQP's.
    urls = [split_token(url) for url in (client.hostname or "", *client.alt)]
    # `celery inspect stats` shows the URLs, but not the password.
    client.hostname, *client.alt = (url for url, _ in urls)
    client.password = next((token for _, token in reversed(urls) if token), client.password)
    for name in _KOMBU_NUMBERS:
        if isinstance(value := client.transport_options.get(name), str):
            with suppress(UsageError):  # `read` reports it.
                client.transport_options[name] = _number(name, value)


def read(client: Any) -> Settings:
    """Takes a `kombu.Connection`. Its alternate URLs are nodes of the same cluster."""
    urls = client.alt or [client.hostname or ""]
    if len({url.startswith(("wharf:", "wharfs:")) for url in urls if "://" in url}) > 1:
        raise UsageError("the list of broker URLs includes another broker; list only the nodes of one Wharf cluster")
    parsed = [_parse(url) for url in urls]
    if len(namespaces := {options["namespace"] for _, options in parsed if "namespace" in options}) > 1:
        raise UsageError(f"the broker URLs have different namespaces: {', '.join(sorted(namespaces))}")
    values: dict[str, Any] = {"token": client.password, "namespace": client.virtual_host.strip("/")}
    for _, options in parsed:
        values.update(options)
    values.update(_ssl_files(client.ssl) | client.transport_options)
    for name in values.keys() - _OPTIONS - _KOMBU_OPTIONS:
        _warn(f"ignoring {name!r} in broker_transport_options; Wharf's options are {', '.join(sorted(_OPTIONS))}")
    values = {name: _checked(name, values.get(name)) for name in (*_OPTIONS, *_KOMBU_NUMBERS)}
    use_ssl = client.ssl and (not isinstance(client.ssl, str) or _flag("broker_use_ssl", client.ssl))
    if use_ssl or any(url.startswith("wharfs:") for url in urls):
        if values["tls"] is False:
            raise UsageError("the broker option tls is false, but wharfs:// or broker_use_ssl asks for TLS")
        values["tls"] = True
    port = f":{client.port}" if client.port else ""
    return Settings(
        addresses=[hosts if ":" in hosts else hosts.replace(",", f"{port},") + port for hosts, _ in parsed if hosts],
        connect=cast(ConnectOptions, {name: values[name] for name in ConnectOptions.__annotations__}),
        namespace=_names.namespace(str(values["namespace"] or "")),
        timeout=values["timeout"] or 15.0,
        read_ahead=values["read_ahead"] is not False,
        reverse_priority=bool(values["reverse_priority"]),
        schedules=str(values["schedules"] or ""),
    )


def _parse(url: str) -> tuple[str, dict[str, str]]:
    """`urlsplit` would reject a list of addresses."""
    url, token = split_token(url)
    location, _, query = url.split("://", 1)[-1].partition("?")
    hosts, _, path = location.partition("/")
    given = {"token": token, "namespace": unquote(path.strip("/"))}
    options = {name: value for name, value in given.items() if value}
    if bare := [field for field in query.split("&") if field and "=" not in field]:
        raise UsageError(f"the option {bare[0]!r} in the broker URL has no value; write NAME=VALUE")
    for name, value in parse_qsl(query):
        if name == "token":
            raise UsageError("Celery logs the options of the broker URL; give the token as wharf://:TOKEN@HOST")
        if name not in _OPTIONS:
            raise UsageError(f"the broker URL has the unknown option {name!r}; use {', '.join(sorted(_OPTIONS))}")
        options[name] = value
    return hosts, options


def _ssl_files(ssl: object) -> dict[str, Any]:
    given = {name.removeprefix("ssl_"): value for name, value in ssl.items()} if isinstance(ssl, dict) else {}
    for name in given.keys() - _SSL_FILES.keys() - {"cert_reqs"}:
        _warn(f"ignoring {name!r} in broker_use_ssl; Wharf reads {', '.join(_SSL_FILES)}")
    return {ours: given[theirs] for theirs, ours in _SSL_FILES.items() if theirs in given}


def _checked(name: str, value: object) -> object:
    """Any value can be text, as it is in a URL, an INI file or the environment."""
    if value is None or value == "":
        return None
    if name in _FLAGS:
        return _flag(name, value)
    if name == "timeout":
        return _timeout(value)
    if name in _KOMBU_NUMBERS:
        return _number(name, value) if isinstance(value, str) else value
    if name == "schedules" and str(value).lower() in _TRUE + _FALSE:
        raise UsageError(f"the broker option schedules is {value!r}; use the application's name, or leave it out")
    if name == "namespace" and type(value) is int:  # Airflow converts digits.
        return str(value)
    if not isinstance(value, str | os.PathLike):
        raise UsageError(f"the broker option {name} has the type {type(value).__name__}; use a string")
    return value


def _flag(name: str, value: object) -> bool:
    if (text := str(value).strip().lower()) not in _TRUE + _FALSE:
        raise UsageError(f"the broker option {name} is {value!r}; use true or false")
    return text in _TRUE


def _number(name: str, value: object) -> float:
    with suppress(ValueError):
        if 0 <= (number := float(str(value))) < math.inf:
            return number
    raise UsageError(f"the broker option {name} is {value!r}; use a positive number")


def _timeout(value: object) -> float:
    if seconds := _number("timeout", value):
        return seconds
    raise UsageError(f"the broker option timeout is {value!r}; use a positive number")


@cache
def _warn(message: str) -> None:
    log.warning("%s", message)
