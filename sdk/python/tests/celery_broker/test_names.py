"""AMQP's names of virtual hosts, exchanges, queues and routing keys."""

import random
import re
from urllib.parse import quote

import pytest
from kombu import Connection, Exchange, Queue

from support import SOON
from wharf.celery import Refused, _names

from .test_transport import bodies, declared

NAMES = ["my app", "/prod", "_x", "a..b.", "wharf", "private", "注文" * 42, "n" * 200, "n" * 255, "w." * 127, "#*>"]


@pytest.mark.parametrize("name", NAMES, ids=lambda name: ascii(name[:8]))
def test_any_name_works(node, name):
    with Connection(f"wharf://{node.addr}/{quote(name, safe='')}") as connection:
        queue = declared(connection, name, Exchange(name, "direct"), name, exclusive=True)
        for number, (exchange, key) in enumerate([(name, name), (name, name[:-1]), ("", name)]):
            task = {"task": name, "id": f"{name}{number}"}
            connection.Producer().publish(number, exchange=exchange, routing_key=key, headers=task)
        assert bodies(queue) == [0, 2]


def test_names_of_earlier_versions_keep_their_mapping():
    assert _names.queue("shop", "a.b-c") == "shop/a.b-c"
    assert _names.queue("", "w@host") == "w_host-13df5ca68ff5353d"
    for namespace, root in [("", "celery"), ("celery", "celery"), ("a.b", "a.b"), ("n" * 200, "n" * 200)]:
        assert _names.namespace(namespace) == namespace
        assert _names.subject(namespace, "x.y", "é..w@h") == f"{root}.x:y.%C3%A9.%.w@h"
        assert f"{root}.x.a.*" in _names.globs(namespace, "x", "topic", "a.*")


def test_topics_match_as_in_amqp_at_any_length():
    def matches(pattern, key, wildcard, repeat):
        parts = {"*": r"\.[^.]*", wildcard: rf"(\.[^.]*){repeat}"}
        return bool(re.fullmatch("".join(parts.get(w, re.escape(f".{w}")) for w in pattern.split(".")), f".{key}"))

    choose, words = random.Random(1), ["a", "é" * 30, "b" * 120]
    for _ in range(60):
        namespace, exchange = choose.choice(["", "n" * 200]), choose.choice(words)
        pattern = ".".join(choose.choices([*words, "*", "#"], k=choose.randint(1, 3)))
        globs = _names.globs(namespace, exchange, "topic", pattern)
        for key in (".".join(choose.choices(words, k=choose.randint(1, 3))) for _ in range(20)):
            subject = _names.subject(namespace, exchange, key)
            assert max(map(len, [subject, *globs])) <= 256
            assert any(matches(glob, subject, ">", "+") for glob in globs) == matches(pattern, key, "#", "*")


def test_a_topic_with_too_many_words_is_refused(url):
    with Connection(url) as connection:
        declared(connection, "q", Exchange("x", "topic"), "#.end")
        with pytest.raises(Refused, match="21 words"):
            connection.Producer().publish(1, exchange="x", routing_key="w." * 20 + "end")


@pytest.mark.parametrize("hosts", [("", "celery"), ("celery", ""), ("shop", "shop.{}")])
def test_namespaces_with_the_same_subjects_are_separate(node, stack, namespace, hosts):
    ours, theirs = (stack.enter_context(Connection(f"wharf://{node.addr}/{host.format(namespace)}")) for host in hosts)
    exchange, seen = Exchange(namespace, "fanout"), []
    polled = declared(ours, f"{namespace}-polled", exchange, exclusive=True)
    ours.Consumer([Queue(namespace, exchange, exclusive=True)], callbacks=[lambda body, _: seen.append(body)]).consume()
    theirs.Producer().publish("theirs", exchange=namespace)
    theirs.default_channel.exchange_delete(namespace)
    ours.Producer().publish("ours", exchange=namespace)
    while not seen:
        ours.drain_events(timeout=SOON)
    assert seen == bodies(polled) == ["ours"]
