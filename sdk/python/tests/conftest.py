import itertools
import os
import uuid
from contextlib import ExitStack

import pytest

import wharf
from support import Program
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
def program(tmp_path, stack):
    """Starts a script, with the address in WHARF_ADDR and other keywords in the environment."""
    numbers = itertools.count()

    def start(source, addr, **env):
        env = {"WHARF_ADDR": addr, **{name: str(value) for name, value in env.items()}}
        started = Program(tmp_path / f"program{next(numbers)}.py", source, env)
        stack.callback(started.close)
        return started

    return start
