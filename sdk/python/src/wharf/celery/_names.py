"""Maps AMQP's queues, exchanges and bindings to Wharf's queues, subjects and routes.

A message's subject is `NAMESPACE.EXCHANGE.ROUTING.KEY` for every type of exchange. Only the routes depend on the type,
so a producer does not have to know it.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from urllib.parse import quote

from ..errors import UsageError

MAX_KEY_WORDS = 16
_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,199}", re.ASCII)
_STEM_LENGTH = 160


def is_valid(name: str) -> bool:
    return bool(_NAME.fullmatch(name))


def digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]


def queue(namespace: str, name: str) -> str:
    """Keeps a valid name. Any other gets a hash, so that different names stay different."""
    if not is_valid(name):
        stem = re.sub(r"[^\w.-]", "_", name, flags=re.ASCII).lstrip("._-")[:_STEM_LENGTH]
        name = f"{stem or 'queue'}-{digest(name)}"
    return f"{namespace}/{name}" if namespace else name


def route_prefix(queue: str) -> str:
    namespace, slash, name = queue.rpartition("/")
    return f"{namespace}{slash}{name[:_STEM_LENGTH]}."


def binding_prefix(queue: str, exchange: str, key: str) -> str:
    """The start of the names of a binding's routes."""
    return f"{route_prefix(queue)}{digest(queue, exchange, key)}."


def subject(namespace: str, exchange: str, key: str) -> str:
    return ".".join([namespace or "celery", _escape(exchange).replace(".", ":"), *map(_escape, _words(key))])


def globs(namespace: str, exchange: str, type: str, key: str) -> list[str]:
    """The patterns of a binding's routes. A regular expression would need permission for all subjects."""
    if type == "direct":
        return [subject(namespace, exchange, key)]
    patterns = _expand(["#"] if type == "fanout" else _words(key), MAX_KEY_WORDS)
    return sorted({".".join([subject(namespace, exchange, ""), *words]) for words in patterns})


def _expand(words: list[str], limit: int) -> Iterator[list[str]]:
    """Replaces each `#`, which matches any number of words, in all ways that give at most `limit` words."""
    if words in ([], ["#"]):
        yield []
        if words and limit:
            yield [">"]
    elif words[0] == "#":
        yield from _expand(words[1:], limit)
        if limit and words[1] != "#":
            yield from (["*", *rest] for rest in _expand(words, limit - 1))
    elif limit:
        first = "*" if words[0] == "*" else _escape(words[0])
        yield from ([first, *rest] for rest in _expand(words[1:], limit - 1))


def _words(key: str) -> list[str]:
    words = key.split(".") if key else []
    if len(words) > MAX_KEY_WORDS:
        raise UsageError(f"the routing key {key!r} has {len(words)} words; the limit is {MAX_KEY_WORDS}")
    return words


def _escape(word: str) -> str:
    return quote(word, safe="@") or "%"
