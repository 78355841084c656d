"""Runs each scenario once for each adapter, and each scenario of the core tier once for each worker."""

import os
import shlex
import uuid
from collections import defaultdict
from pathlib import Path

import pytest
from adapter import BUILT_IN, Adapter
from cluster import Cluster
from core import BUILT_IN_WORKERS
from proxy import Proxy
from relay import Relay

QUICK_SEEDS = (0, 1, 8)  # Program 8 has a failure that TypeScript withholds.
FURTHER_SEEDS = (9, 11, 15, 21, 38, 39, 67, 74, 78)
"""With these, each client meets every kind of outcome, event and join that the first 90 programs have for it."""
FAMILY_SEEDS = (0, 9, 44)
"""Together they have every kind of call, with every way of handling its failure, and every ending."""
FRESH_SEEDS = 3
"""How many consecutive seeds WHARF_SEED stands for. Each has another set of joins."""
LONG_GRACE = "cluster set --session-grace=30s"
"""With the default of 5 seconds, a worker that has to reconnect on a busy machine could lose its leases."""
CORE_MODULES = ("test_core", "test_core_mutants")
# Celery's pools differ only in when they start a task, and Python's adapters only in how they run programs.
ONLY_IN = {"celery-threads": "test_leases", "python-asyncio": "test_steps", "python-uvloop": "test_steps"}
# These test only the connection, which Celery shares with the Python SDK.
NOT_IN = {"celery": ("test_addresses", "test_handshakes", "test_jwts")}
ONLY_IF_FULL = {"celery": ("test_credentials",), "celery-threads": ("test_leases",), "python-uvloop": ("test_steps",)}
# The slow variants of these scenarios differ only in the fault or its setting, so the clients take one each, in turn.
IN_TURN = (
    "test_a_failover_takes_one_handshake_per_node",
    "test_a_follower_serves_calls_until_the_leader_answers",
    "test_a_worker_keeps_its_lease",
    "test_retries_keep_the_order",
    "test_the_limit_for_a_handshake_grows_until_a_worker_connects",
    "test_the_move_to_the_leader_takes_one_handshake",
)
QUICK_FOR_SOME = ("python", "typescript")
# Where a client breaks the protocol, by the start of the scenario's name. The scenario must then fail.
KNOWN_FAILURES = {
    "test_the_limit_for_a_handshake_grows_until_a_worker_connects[rust-False": (
        "without TLS, tonic does not wait for the node's first frame, so the node seems connected and silent"
    ),
    "test_an_error_page_costs_no_job[rust-(413,)": "HTTP 413 in response to a reconnect ends the worker",
    "test_an_error_page_ends_a_worker_that_has_had_no_session[rust-": "the worker keeps reconnecting",
}


def pytest_addoption(parser):
    text = f"one of {', '.join(BUILT_IN)}, or the command of an adapter; can be repeated"
    parser.addoption("--adapter", action="append", help=text)
    text = f"run only the core tier, for one of {', '.join(BUILT_IN_WORKERS)}, or a command; can be repeated"
    parser.addoption("--worker", action="append", help=text)
    parser.addoption("--full", action="store_true", help="also run the slow scenarios")
    parser.addoption("--skip-quick", action="store_true", help="with --full, skip the scenarios that run without it")
    parser.addoption("--seed", action="append", type=int, help="run only this random program; can be repeated")


def pytest_configure(config):
    config.addinivalue_line("markers", "needs(*features): skipped for an adapter that does not support all of them")
    config.addinivalue_line("markers", "seeded: runs random programs, whose seeds WHARF_SEED replaces")
    config.addinivalue_line("markers", "full: runs only with --full")
    config.addinivalue_line("markers", f"quick_for_some: without --full, runs only for {' and '.join(QUICK_FOR_SOME)}")


def pytest_generate_tests(metafunc):
    module, option = metafunc.module.__name__, metafunc.config.getoption
    if module == "test_core":
        metafunc.parametrize("worker", option("worker") or (BUILT_IN_WORKERS if option("full") else ["minimal"]))
    if module in CORE_MODULES:
        return
    default = [name for name in BUILT_IN if ONLY_IN.get(name, module) == module and module not in NOT_IN.get(name, ())]
    if not option("full"):
        default = [name for name in default if module not in ONLY_IF_FULL.get(name, ())]
    if module == "test_http_life_cycle":  # It runs `wharf work`, which is built on the Rust client.
        default = ["rust"]
    metafunc.parametrize("adapter", option("adapter") or default)
    if "seed" in metafunc.fixturenames:
        metafunc.parametrize("seed", option("seed") or seeds(metafunc.function.__name__, option("full")))


def seeds(scenario, full):
    if first := os.environ.get("WHARF_SEED"):
        return range(int(first), int(first) + FRESH_SEEDS)
    if not full:
        return QUICK_SEEDS
    return FAMILY_SEEDS if "family" in scenario else QUICK_SEEDS + FURTHER_SEEDS


def is_quick(item):
    if item.get_closest_marker("quick_for_some") and item.callspec.params["adapter"] not in QUICK_FOR_SOME:
        return False
    return not item.get_closest_marker("full")


def is_same_without_full(item):
    """Whether a run without --full has this scenario too. A random program is interrupted in more ways with it."""
    params = item.callspec.params if hasattr(item, "callspec") else {}
    return (
        is_quick(item)
        and item.module.__name__ not in ONLY_IF_FULL.get(params.get("adapter"), ())
        and params.get("worker", "minimal") == "minimal"
        and "seed" not in params
    )


def out_of_turn(items):
    """The slow variants of the scenarios in `IN_TURN` that their client leaves to another."""
    for scenario in IN_TURN:
        by_client = defaultdict(list)
        for item in items:
            if item.originalname == scenario and item.get_closest_marker("full"):
                by_client[item.callspec.params["adapter"]].append(item)
        for turn, variants in enumerate(by_client.values()):
            del variants[turn % len(variants)]
            yield from variants


def repeats_asyncio(item):
    """uvloop runs the same code as asyncio, so the quick scenarios and programs suffice for it."""
    params = item.callspec.params if hasattr(item, "callspec") else {}
    is_slow = item.get_closest_marker("full") or params.get("seed") in FURTHER_SEEDS
    return is_slow and params.get("adapter") == "python-uvloop"


def pytest_collection_modifyitems(config, items):
    if not config.getoption("adapter"):
        repeated = {*out_of_turn(items), *filter(repeats_asyncio, items)}
        items[:] = [item for item in items if item not in repeated]
    if config.getoption("skip_quick"):
        items[:] = [item for item in items if not is_same_without_full(item)]
    if config.getoption("worker"):
        items[:] = [item for item in items if item.module.__name__ == "test_core"]
    elif not config.getoption("full"):
        items[:] = [item for item in items if is_quick(item)]
    if config.getoption("adapter"):
        items[:] = [item for item in items if item.module.__name__ not in CORE_MODULES]
    if config.getoption("seed"):
        items[:] = [item for item in items if "seed" in item.fixturenames]
    for name, reason in KNOWN_FAILURES.items():
        for item in items:
            if item.name.startswith(name):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=True))


@pytest.fixture(scope="session")
def unsupported():
    """By adapter."""
    return {}


@pytest.fixture(autouse=True)
def command(request, adapter, unsupported):
    """The adapter's command line. Skips the scenario if it needs a feature that the adapter lacks."""
    command = BUILT_IN.get(adapter) or shlex.split(adapter)
    if adapter not in unsupported:
        started = Adapter(command, None, addr="127.0.0.1:9", follow_leader=False, timeout=1)
        unsupported[adapter] = started.unsupported
        started.close()
    needed = {feature for marker in request.node.iter_markers("needs") for feature in marker.args}
    if missing := needed & unsupported[adapter]:
        pytest.skip(f"unsupported: {', '.join(sorted(missing))}")
    return command


@pytest.fixture
def connect(request, command):
    """Starts an adapter for a cluster. With an address, it does not follow the leader unless that is requested.

    A variable in `env` whose value is None is unset. `command` replaces the adapter under test.
    """

    def start(cluster, addr=None, *, follow_leader=None, timeout=30, env=None, prefix=(), command=command):
        settings = {"addr": addr or cluster.addr, "follow_leader": follow_leader or not addr, "timeout": timeout}
        variables = cluster.env | cluster.variables() | (env or {})
        variables = {name: value for name, value in variables.items() if value is not None}
        adapter = Adapter([*prefix, *command], variables, **settings)
        request.addfinalizer(lambda: print(adapter.close()))
        return adapter

    return start


@pytest.fixture
def new_cluster(request, tmp_path):
    """Starts a cluster with the queue `jobs`."""

    def create(size=1, started=True, directory=tmp_path, **options):
        cluster = Cluster(directory, size, **options)
        request.addfinalizer(cluster.close)
        if started:
            cluster.start_all().client.create_queue("jobs")
            cluster.wharf(LONG_GRACE)
        return cluster

    return create


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    """One node that scenarios share. Each uses its own `queue`."""
    with Cluster(tmp_path_factory.mktemp("node")) as cluster:
        cluster.start_all().wharf(LONG_GRACE)
        yield cluster


@pytest.fixture(scope="session")
def secure_node(tmp_path_factory):
    """Like `node`, with TLS and tokens. A disconnected worker keeps its leases, on a slow machine too."""
    with Cluster(tmp_path_factory.mktemp("secure"), secure=True) as cluster:
        cluster.start_all().run("cluster", "set", "--session-grace=10m")
        yield cluster


@pytest.fixture
def default_grace(node):
    """For a scenario in which the shared node must give up on a worker, or could do so by mistake."""
    node.wharf("cluster set --session-grace=5s")
    yield
    node.wharf(LONG_GRACE)


@pytest.fixture
def queue(node):
    return node.client.create_queue(f"q-{uuid.uuid4().hex[:12]}").name


@pytest.fixture
def producer(connect, node):
    return connect(node)


@pytest.fixture
def link(request, node):
    """The scenario's own link to the shared node."""
    proxy = Proxy(node.direct[1])
    request.addfinalizer(proxy.close)
    return proxy


@pytest.fixture
def relay(request, node):
    """Starts a gRPC proxy to the shared node, which passes each call to a function first. Returns its address."""

    def start(intercept):
        started = Relay(node.direct[1], intercept)
        request.addfinalizer(started.close)
        return started.addr

    return start


class Gate(str):
    """The path of a file. A job with a gate runs until it exists."""

    def open(self):
        Path(self).touch()


@pytest.fixture
def gate(tmp_path):
    return Gate(tmp_path / "gate")
