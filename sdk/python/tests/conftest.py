import itertools
import os
import uuid
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

import wharf
from support import Program, obey_time_out
from wharf._api import bulk, packages
from wharf._clock import monotonic
from wharf._transport import attempt, call
from wharf.testing import Cluster


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch):
    for name in [name for name in os.environ if name.startswith(("WHARF_", "TRACE")) and name != "WHARF_BIN"]:
        monkeypatch.delenv(name)


@pytest.fixture(scope="session")
def node():
    """One node that tests share. Each test uses its own queues."""
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def cluster():
    with Cluster(nodes=3) as cluster:
        yield cluster


@pytest.fixture
def client(node):
    with wharf.Client(node.addr) as client:
        yield client


@pytest.fixture
def new_queue(client):
    return lambda **settings: client.create_queue(f"q-{uuid.uuid4().hex[:12]}", **settings).name


@pytest.fixture
def queue(new_queue):
    return new_queue()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def clock(monkeypatch):
    """Stops the clock of calls. The test can move `now`, and a pause between attempts adds a second or more."""

    def sleep(seconds):
        clock.now += max(seconds, 1)
        yield from ()

    clock = SimpleNamespace(now=monotonic())
    for module in (attempt, bulk, call, packages):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    monkeypatch.setattr(call, "sleep", sleep)
    return clock


@pytest.fixture
def manual_timeouts(monkeypatch, tmp_path_factory):
    """Lets a handler with a long timeout call `time_out`. Programs can import `support`."""
    monkeypatch.setenv("TIMEOUT_REQUESTS", str(tmp_path_factory.mktemp("timeouts")))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
    obey_time_out(monkeypatch.setattr)


@pytest.fixture
def program(tmp_path, stack):
    """Starts a script, with the address in WHARF_ADDR and other keywords in the environment."""
    numbers = itertools.count()

    def start(source, addr, **env):
        env = {"WHARF_ADDR": addr, **{name: str(value) for name, value in env.items()}}
        started = Program(tmp_path / f"program{next(numbers)}.py", source, env)
        stack.callback(started.close)
        return started

    return start
