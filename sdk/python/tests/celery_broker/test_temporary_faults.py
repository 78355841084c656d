"""A worker that has had a session waits for a renewed token or a failing proxy, as for an unreachable cluster."""

import os
import re
import signal
import ssl
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

import wharf
from proxies import Blackhole, ErrorPages
from support import SOON, STALL, children_of, until
from wharf.testing import Cluster

full = pytest.mark.full
POOLS = ["prefork", pytest.param("threads", marks=full)]
CELERY_TRIES = 16
"""Celery and kombu each try a publish four times by themselves, which covers only a moment."""


class Gateway(Blackhole):
    def switch_to(self, target):
        self.target = target
        self.hang_up()


class TokenFile:
    def __init__(self, cluster, path):
        self.cluster, self._path = cluster, path
        self.url = f"wharfs://{cluster.addr}?ca={cluster.ca}&token_file={path}"
        path.write_text(cluster.run("token", "create", "shop", "--allow=admin"))

    def expire(self):
        self._renewed = self.cluster.run("token", "rotate", "shop", "--overlap", "1s")
        with wharf.Client(self.cluster.addr, ca=self.cluster.ca, token=self._path.read_text().strip()) as client:
            with pytest.raises(wharf.TokenExpired):
                until(lambda: client.list_queues() is None)

    def refusals(self):
        context = ssl.create_default_context(cafile=self.cluster.ca)
        headers = {"Authorization": f"Bearer {self.cluster.token}"}
        with urlopen(Request(f"{self.cluster.admin_url(1)}/metrics", headers=headers), context=context) as metrics:
            return int(re.search(r"^wharf_auth_denials_total (\d+)", metrics.read().decode(), re.M)[1])

    def renew(self):
        self._path.write_text(self._renewed)


@pytest.fixture
def token(stack, tmp_path):
    return TokenFile(stack.enter_context(Cluster(secure=True)), tmp_path / "token")


@pytest.fixture
def chain_survives(new_app, worker, tmp_path):
    """Runs a chain whose first task sends the second between the two calls.

    `refusals` counts the tries, if the transport repeats a call by itself.
    """

    def run(url, pool, begin_fault, end_fault, refusals=None):
        def tries():
            return refusals() if refusals else running.output.count("<call ")

        app, gate = new_app(broker_url=url, result_backend=f"file://{tmp_path}"), tmp_path / "gate"
        running = worker(app, pool=pool)
        app.send_task("note_calls").get(SOON)
        result = (app.signature("gated", [str(gate), 1]) | app.signature("echo")).delay()
        running.expect("<start 1>")
        begin_fault()
        calls = running.output.count("<call ")
        gate.touch()
        until(lambda: running.output.count("<call ") > calls)
        before = tries()
        until(lambda: tries() > before + CELERY_TRIES or result.parent.ready())
        end_fault()
        assert result.parent.get(SOON) == result.get(SOON) == 1
        assert running.output.count("<start 1>") == 1

    return run


@pytest.mark.parametrize("pool", POOLS)
def test_a_chain_continues_after_a_late_renewal(chain_survives, token, pool):
    chain_survives(token.url, pool, token.expire, token.renew, token.refusals)


def test_a_chain_continues_after_the_pages_of_a_proxy(chain_survives, namespace, stack):
    node = stack.enter_context(Cluster())
    node.run("cluster", "set", "--session-grace=10m")  # The outage lasts for a number of tries, however long they take.
    gateway = stack.enter_context(Gateway(node.addr))
    pages = stack.enter_context(ErrorPages([404] * 1000, wharf.proto.GetStatusResponse()))
    url = f"wharf://{gateway.addr}/{namespace}?follow_leader=false"
    chain_survives(url, "prefork", lambda: gateway.switch_to(pages.addr), lambda: gateway.switch_to(node.addr))


@full
def test_a_worker_that_reconnects_waits_for_a_renewal(new_app, worker, token):
    app = new_app(broker_url=f"{token.url}&timeout={STALL}", task_ignore_result=True)
    running = worker(app, "--without-heartbeat", pool="prefork")
    token.expire()
    for pid in children_of(running.process.pid):
        if "_consumer" in Path(f"/proc/{pid}/cmdline").read_text():
            os.kill(pid, signal.SIGKILL)
    running.expect("Trying again")
    token.renew()
    app.send_task("echo", [1], ignore_result=True)
    running.expect("<echo 1>")


@full
def test_an_expired_token_at_startup_ends_the_worker(new_app, celery, token):
    token.expire()
    running = celery(new_app(broker_url=token.url), "worker", "-P", "solo")
    assert running.wait() != 0
    assert "has expired" in running.output


@full
def test_a_revoked_token_ends_the_worker(new_app, worker, token):
    running = worker(new_app(broker_url=token.url))
    token.cluster.run("token", "revoke", "shop")
    assert running.wait() != 0
    assert "revoked" in running.output
