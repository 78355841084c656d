"""The ways to configure the transport."""

import json
import re

import pytest
from kombu import Connection

from support import ROOT, SOON
from wharf.celery import Disconnected, Refused, Transport, _settings


@pytest.mark.parametrize(
    ("broker", "options"),
    [
        ("wharf://{0},{0}/shop?timeout=30", {}),
        ("wharf://{0}/shop?timeout=30;wharf://{0}/shop?timeout=30", {}),
        (["wharf://{0},{0}/shop?timeout=30", "wharf://{0},{0}"], {}),
        (["wharf://{0}", "wharf://{0}"], {"namespace": "shop", "timeout": "30", "max_retries": "5"}),
        ("wharf://?namespace=shop", {"timeout": 30}),
    ],
)
def test_settings_survive_failed_connections(node, monkeypatch, broker, options):
    def fail_three_times(transport):
        seen.append(_settings.read(transport.client))
        if len(seen) <= 3:
            raise Disconnected
        return establish(transport)

    seen, establish = [], Transport.establish_connection
    monkeypatch.setattr(Transport, "establish_connection", fail_three_times)
    monkeypatch.setenv("WHARF_ADDR", node.addr)
    urls = broker.format(node.addr) if isinstance(broker, str) else [url.format(node.addr) for url in broker]
    options = {"interval_start": "0", "interval_step": "0.001", **options}
    with Connection(urls, transport_options=options, connect_timeout=SOON).clone() as connection:
        assert connection.default_channel
    assert seen == [seen[0]] * 4 and (seen[0].namespace, seen[0].timeout) == ("shop", 30)


@pytest.mark.parametrize("name", ["tls", "insecure_token", "follow_leader", "read_ahead", "reverse_priority"])
def test_flags_can_be_text(name):
    for value, expected in [("false", False), ("No", False), (0, False), (False, False), ("True", True), ("1", True)]:
        in_url, in_options = Connection(f"wharf://?{name}={value}"), Connection("", transport_options={name: value})
        for settings in map(_settings.read, (in_url, in_options)):
            assert {**vars(settings), **settings.connect}[name] is expected


@pytest.mark.parametrize(
    ("broker", "options", "message"),
    [
        ("wharf://{0}", {"read_ahead": "maybe"}, "read_ahead is 'maybe'"),
        ("wharf://{0}?timeout=5s", {}, "timeout is '5s'"),
        ("wharf://{0}?timeout=0", {}, "timeout is '0'"),
        ("wharf://{0}", {"timeout": 0}, "timeout is 0"),
        ("wharf://{0}", {"timeout": -1}, "timeout is -1"),
        ("wharf://{0}", {"max_retries": "many"}, "max_retries is 'many'"),
        ("wharf://{0}", {"ca": True}, "ca has the type bool"),
        ("wharf://{0}", {"schedules": "true"}, "use the application"),
        ("wharf://{0}?tls", {}, "has no value"),
        ("wharfs://{0}", {"tls": "false"}, "asks for TLS"),
        ("wharf://{0}/a;wharf://{0}/b", {}, "different namespaces"),
        ("wharf://{0};amqp://{0}", {}, "another broker"),
    ],
)
def test_a_wrong_value_is_an_error(node, broker, options, message):
    with pytest.raises(Refused, match=message):
        Connection(broker.format(node.addr), transport_options=options).connect()


@pytest.mark.full
def test_a_worker_with_a_wrong_value_exits(new_app, celery):
    worker = celery(new_app(broker_transport_options={"read_ahead": "maybe"}), "worker", "-P", "solo")
    assert worker.wait() != 0 and "read_ahead is 'maybe'" in worker.output


def test_an_unknown_option_gets_one_warning(new_app, caplog):
    app = new_app(broker_transport_options={"reverse_priorty": True, "confirm_publish": True})
    app.send_task("echo", [1], ignore_result=True)
    app.control.purge()
    assert re.findall(r"ignoring '(\w+)'", caplog.text) == ["reverse_priorty"]


def test_no_url_of_a_list_shows_the_token():
    info = Connection(["wharfs://:secret@a", "wharfs://:secret@b"]).clone().info()
    assert info.pop("password") == "secret" and "secret" not in str(info)


def test_an_application_needs_no_import(program, node, url, app, client, tasks):
    recipe = re.search(r"extra_celery_config = (.*)", (ROOT / "docs/guides/celery.md").read_text())[1]
    source = f"""
        from celery import Celery
        app = Celery(broker={url!r}, backend="rpc://")
        app.conf.update({json.loads(recipe)}, task_acks_late=True)
        @app.task(name="divide")
        def divide(a, b): return a / b
        app.worker_main(["worker", "-P", "solo", "--without-mingle"])
    """
    program(source, node.addr)
    assert app.send_task("divide", [6, 2]).get(SOON) == 3
    assert client.wait(tasks, app.send_task("divide", [1, 0]).id, timeout=SOON).state == "DEAD"
