"""Transactional enqueue, with both libraries."""

import asyncio
import signal
from bisect import bisect_left
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import psycopg
import pymysql
import pytest
from django import db
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import wharf
from proxies import ONE_MEGABIT, Tunnel
from support import SOON, until
from wharf import NewPackage, _outbox, proto
from wharf._outbox import BATCH_ROWS
from wharf.testing import Cluster

ROWS = "SELECT package_id FROM wharf_outbox ORDER BY id"
REJECTED = "SELECT package_id FROM wharf_outbox WHERE error IS NOT NULL ORDER BY id"
INTERRUPTED_RELAY = """
submit = wharf.Client.rpc
def interrupted(*args, **kwargs):
    wharf.Client.rpc = submit
    response = submit(*args, **kwargs)
    print("submitted")
    signal.raise_signal({})
    return response
wharf.Client.rpc = interrupted
outbox.relay().run()
"""
SERVERS = ["django", "sqlalchemy", "django-mariadb", "sqlalchemy-mariadb"]
with_row_locks = pytest.mark.parametrize("name", SERVERS)
postgresql_only = pytest.mark.parametrize("name", ["django", "sqlalchemy"])


@pytest.fixture(params=[*SERVERS, "django-sqlite", "sqlalchemy-sqlite"])
def name(request):
    return request.param


@pytest.fixture
def outbox(outboxes, name):
    return outboxes[name]


@pytest.fixture
def script(wharf_node, program, name):
    prelude = f"import signal, wharf\nfrom shop.outboxes import OUTBOXES\noutbox = OUTBOXES[{name!r}]\n"
    return lambda source: program(prelude + source, wharf_node.addr)


@pytest.fixture
def start_relay(module, name):
    command = {
        "django": ("django", "wharf_relay"),
        "django-mariadb": ("django", "wharf_relay", "--database=mariadb"),
        "sqlalchemy": ("wharf", "relay", "shop.outboxes"),
        "sqlalchemy-mariadb": ("wharf", "relay", "shop.outboxes:mariadb_relay"),
    }[name]
    return lambda: module(*command)


def commit(outbox, *packages):
    with outbox.transaction() as enqueue:
        return [enqueue(package) for package in packages]


def ids(client, queue="q"):
    return [package.id for package in client.list_packages(queue)]


def test_only_a_commit_enqueues(outbox, wharf_client):
    tenant = "request"

    @contextmanager
    def label(packages):
        packages[0].options["labels"]["tenant"] = tenant
        yield

    app = wharf.App(queues={"q": {"max_attempts": 9}}, submit_middleware=[label])
    task = app.task(queue="q")(lambda n: n)
    with pytest.raises(KeyError), outbox.transaction() as enqueue:
        enqueue(task.package(1))
        raise KeyError
    [id] = commit(outbox, task.package(2))
    tenant = "relay"
    assert (outbox.relay(app).flush(), ids(wharf_client), outbox.sql(ROWS)) == (1, [id], [])
    package = task.job(id).get()
    assert (package.json(), package.labels, package.max_attempts) == ({"n": 2}, {"tenant": "request"}, 9)


@pytest.mark.parametrize("name", ["sqlalchemy-sqlite"])
def test_an_id_that_was_stored_with_an_unprefixed_key_can_be_repeated(outbox, wharf_client):
    wharf_client.create_queue("q")
    task = wharf.App().task(queue="q", name="t")(lambda n: None)
    for id, n in [("same", 1), ("changed", 2)]:
        wharf_client.submit("q", {"n": 1}, kind="t", id=id, unique_key=id)
        commit(outbox, task.options(id=id, unique_key=id).package(n))
    assert (outbox.relay().flush(), outbox.sql(REJECTED), ids(wharf_client)) == (1, ["changed"], ["same", "changed"])


def test_rejected_rows_are_set_aside(outbox, wharf_client):
    wharf_client.create_queue("q", max_payload=10)
    wharf_client.submit("q", 1, id="taken")
    bad = commit(
        outbox,
        NewPackage("q", "x" * 11, id="large"),
        NewPackage("q", bytes(20 << 20)),
        NewPackage("q", 2, id="taken"),
        NewPackage("not a name"),
        NewPackage("q", priority=10),
        NewPackage("q", after=["nothing"]),
        NewPackage("q", batch="nothing"),
        NewPackage("q", id="corrupt"),
    )
    outbox.sql("UPDATE wharf_outbox SET package = substr(package, 1, 2) WHERE package_id = 'corrupt'")
    commit(outbox, NewPackage("q", id="good"))
    assert (outbox.relay().flush(), outbox.sql(REJECTED)) == (1, bad)
    wharf_client.update_queue("q", max_payload=11)
    outbox.sql("UPDATE wharf_outbox SET error = NULL WHERE package_id = 'large'")
    assert (outbox.relay().flush(), ids(wharf_client)) == (1, ["taken", "good", "large"])


def test_a_full_or_sealed_queue_delays_only_its_own_rows_and_their_dependents(outbox, wharf_client):
    wharf_client.create_queue("q", max_packages=1)
    wharf_client.seal_queue(wharf_client.create_queue("sealed").name)
    ordered = commit(outbox, *[NewPackage("q", group="g")] * (BATCH_ROWS + 5))
    commit(outbox, NewPackage("sealed"), NewPackage("next", after=[("q", ordered[-1])]), NewPackage("other", id="free"))
    assert (outbox.relay().flush(), ids(wharf_client, "other"), outbox.sql(REJECTED)) == (2, ["free"], [])
    wharf_client.update_queue("q", max_packages=None)
    wharf_client.unseal_queue("sealed")
    outbox.relay().flush()
    assert (ids(wharf_client), outbox.sql(ROWS)) == (ordered, [])


def test_a_quota_delays_only_its_own_rows(outbox):
    with Cluster() as cluster:
        relay = outbox.relay(wharf.App(cluster.addr))
        cluster.run("quota", "set", "a/*", "--packages", "1")
        cluster.run("quota", "set", "b/*", "--queues", "0")
        _, *waiting, _ = commit(outbox, *map(NewPackage, ["a/q", "a/q", "b/q", "other"]))
        assert (relay.flush(), outbox.sql(ROWS), outbox.sql(REJECTED)) == (2, waiting, [])
        for pattern in ("a/*", "b/*"):
            cluster.run("quota", "delete", pattern)
        assert relay.flush() == 2


@postgresql_only
def test_a_running_relay_resumes_a_full_queue(outbox, start_relay, wharf_client):
    wharf_client.create_queue("q", max_packages=1)
    sent = commit(outbox, NewPackage("q"), NewPackage("q"))
    start_relay().expect("cannot relay to queue q")
    wharf_client.update_queue("q", max_packages=2)
    until(lambda: ids(wharf_client) == sent)


@postgresql_only
def test_missing_permissions_reject_no_row(outbox):
    with Cluster(secure=True) as cluster:
        token = cluster.run("token", "create", "relay", "--allow", "submit:q", "--allow", "submit:missing")
        cluster.run("queue", "create", "q")
        *waiting, _ = commit(outbox, NewPackage("denied"), NewPackage("missing"), NewPackage("q"))
        with pytest.raises(wharf.Unauthenticated):
            outbox.relay(wharf.App(cluster.addr, ca=cluster.ca, token="wrong")).flush()
        assert outbox.relay(wharf.App(cluster.addr, ca=cluster.ca, token=token)).flush() == 1
        assert outbox.sql(ROWS) == waiting
        assert outbox.relay(wharf.App(cluster.addr, ca=cluster.ca, token=cluster.token)).flush() == 2


@postgresql_only
def test_a_commit_survives_the_producer_the_cluster_and_the_database(
    outbox, script, start_relay, wharf_node, wharf_client, restart_postgres
):
    wharf_node.kill(1)
    producer = script("""
with outbox.transaction() as enqueue:
    enqueue(wharf.NewPackage("q", id="committed"))
with outbox.transaction() as enqueue:
    enqueue(wharf.NewPackage("q", id="uncommitted"))
    signal.raise_signal(signal.SIGKILL)
""")
    assert producer.wait() == -signal.SIGKILL
    relay = start_relay()
    relay.expect("cannot relay the outbox")
    restart_postgres()
    wharf_node.start(1)
    relay.expect("recovered")
    assert (ids(wharf_client), outbox.sql(ROWS)) == (["committed"], [])
    relay.process.terminate()
    assert relay.wait() == 0


@with_row_locks
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_relay_that_fails_before_deleting_repeats_nothing(outbox, script, wharf_client, number):
    wharf_client.create_queue("q", keep_finished_count=0, dedup_window=600)
    sent = commit(outbox, NewPackage("q", 1, ttl=600))
    script(INTERRUPTED_RELAY.format(int(number))).expect("submitted")
    if number == signal.SIGSTOP:
        assert outbox.sql(f"{ROWS} FOR UPDATE SKIP LOCKED") == []
    worker = wharf.Worker()
    worker.handler("q")(lambda _: None)
    with worker.background():
        until(lambda: not ids(wharf_client), "the package to finish and be removed")
    assert outbox.sql(ROWS) == sent
    assert (outbox.relay().flush(), outbox.sql(ROWS), ids(wharf_client)) == (1, [], [])


@with_row_locks
def test_a_relay_that_freezes_while_reading_locks_and_repeats_nothing(outbox, name, wharf_client, monkeypatch):
    sent = commit(outbox, NewPackage("q", b"payload"))
    driver = pymysql.cursors.Cursor if "mariadb" in name else psycopg.Cursor

    def take_over():
        try:
            assert outbox.sql(f"{ROWS} FOR UPDATE SKIP LOCKED") == sent
            assert outbox.relay().flush() == 1
            return commit(outbox, NewPackage("q"))
        finally:
            db.connections.close_all()

    def execute(cursor, *args, execute=driver.execute):
        result = execute(cursor, *args)
        if any(column[0] == "package" for column in cursor.description or ()):
            monkeypatch.setattr(driver, "execute", execute)
            with ThreadPoolExecutor() as other:
                sent.extend(other.submit(take_over).result())
        return result

    monkeypatch.setattr(driver, "execute", execute)
    assert (outbox.relay().flush(), len(sent), ids(wharf_client), outbox.sql(ROWS)) == (1, 2, sent, [])


@pytest.mark.parametrize("name", ["django", "sqlalchemy-mariadb"])
def test_an_upload_can_take_longer_than_the_lock_timeout(outbox, wharf_node, wharf_client):
    size = (_outbox.LOCK_SECONDS + 1) * 2 * ONE_MEGABIT
    wharf_client.create_queue("q", max_payload=size)
    sent = commit(outbox, NewPackage("q", bytes(size)))
    with Tunnel(wharf_node.addr, 2 * ONE_MEGABIT) as link:
        assert (outbox.relay(wharf.App(link.addr)).flush(), ids(wharf_client), outbox.sql(ROWS)) == (1, sent, [])


@pytest.mark.parametrize("name", ["django"])
def test_a_large_request_does_not_prolong_the_locks_of_a_frozen_relay(outbox, wharf_client):
    commit(outbox, NewPackage("q", bytes(1 << 20)))
    relay = outbox.relay()
    with relay._claim([]) as claim, db.connection.cursor() as cursor:
        relay._submit(claim, list(relay._parse(claim)))
        cursor.execute("SHOW idle_in_transaction_session_timeout")
        assert (len(claim.sent), cursor.fetchone()) == (1, ("30s",))


@pytest.mark.parametrize("name", ["sqlalchemy"])
def test_slow_requests_are_committed_one_by_one(outbox, wharf_client, monkeypatch):
    sent = commit(outbox, *[NewPackage("q", bytes(_outbox.REQUEST_BYTES))] * 3)
    monkeypatch.setattr(_outbox, "monotonic", lambda: len(ids(wharf_client)) * _outbox.LOCK_SECONDS)
    wharf_client.create_queue("q")
    assert (list(outbox.relay()._pass()), ids(wharf_client)) == ([1, 1, 1], sent)


@with_row_locks
def test_two_relays_keep_the_order(outbox, start_relay, wharf_client):
    for relay in [start_relay(), start_relay()]:
        relay.expect("relaying")
    ordered = commit(outbox, *[NewPackage("q", group="g")] * (20 * BATCH_ROWS))
    until(lambda: not outbox.sql(ROWS))
    assert ids(wharf_client) == ordered


@with_row_locks
def test_a_slow_transaction_is_not_skipped(outbox, script, start_relay, wharf_client):
    wharf_client.create_queue("q")
    start_relay()
    with outbox.transaction() as enqueue:
        enqueue(NewPackage("q", id="slow"))
        script("with outbox.transaction() as enqueue: enqueue(wharf.NewPackage('q', id='fast'))").wait(SOON)
        assert until(lambda: ids(wharf_client)) == ["fast"]
    until(lambda: ids(wharf_client) == ["fast", "slow"])


def test_an_asyncio_session(outboxes):
    blocking = outboxes["sqlalchemy"]

    async def enqueue():
        engine = create_async_engine(blocking.engine.url)
        async with AsyncSession(engine) as session:
            with pytest.raises(wharf.UsageError, match="enqueue_async"):
                blocking.outbox.enqueue(session, NewPackage("q"))
            for end in (session.rollback, session.commit):
                await blocking.outbox.enqueue_async(session, NewPackage("q", id=end.__name__))
                await end()
        await engine.dispose()

    asyncio.run(enqueue())
    assert blocking.sql(ROWS) == ["commit"]


@postgresql_only
def test_rows_that_can_never_be_accepted_do_not_block_their_queue(outbox):
    with Cluster(secure=True) as cluster:
        token = cluster.run("token", "create", "relay", "--allow", "submit:q")
        cluster.run("queue", "create", "q", "--max-bytes", "10000")
        bad = commit(outbox, *[NewPackage("q", reply_to="denied"), NewPackage("q", bytes(20_000))] * (BATCH_ROWS // 2))
        bad += commit(outbox, NewPackage("q", bytes(20_000), group="g"))
        commit(outbox, NewPackage("q", group="g"), NewPackage("default/denied", reply_to="q"))
        relay = outbox.relay(wharf.App(cluster.addr, ca=cluster.ca, token=token))
        assert (relay.flush() + relay.flush(), outbox.sql(REJECTED)) == (1, bad)


@pytest.mark.parametrize("name", ["sqlalchemy-sqlite"])
@pytest.mark.parametrize(
    ("limit", "options"),
    [
        ("quota set {} --bytes", {}),
        (
            "quota set default/{}* --bytes",
            {"labels": {"ä": "ö"}, "reply_to": "default/other", "forward_to": "default/other"},
        ),
        ("quota set *{} --ceiling", {"group": "g", "unique_key": "ü", "after": [("other", "input")]}),
        ("queue update {} --max-bytes", {"detached": True}),
    ],
)
def test_a_row_is_set_aside_exactly_if_an_empty_queue_refuses_it(outbox, wharf_node, wharf_client, limit, options):
    def fits(size):
        wharf_client.create_queue(queue := f"probe{size}x")
        wharf_node.run(*limit.format(queue).split(), "2000")
        with suppress(wharf.ResourceExhausted):
            return bool(wharf_client.submit(queue, "x" * size, id="probe", **options))
        return False

    wharf_client.submit(wharf_client.create_queue("other").name, id="input")
    too_large = bisect_left(range(2000), True, key=lambda size: not fits(size))
    wharf_client.submit(wharf_client.create_queue("q").name)
    wharf_node.run(*limit.format("q").split(), "2000")
    never = NewPackage("q", "x" * too_large, id="never", **options)
    commit(outbox, never, NewPackage("q", "x" * (too_large - 1), id="later", **options))
    assert (outbox.relay().flush(), outbox.sql(ROWS), outbox.sql(REJECTED)) == (0, ["never", "later"], ["never"])


@pytest.mark.parametrize("name", ["sqlalchemy-sqlite"])
@pytest.mark.parametrize("limit", ["queue update team/full --max-bytes 1000", "quota set team/* --bytes 1000"])
def test_the_limit_of_another_queue_sets_no_row_aside(outbox, wharf_node, wharf_client, limit):
    wharf_client.create_queue("q")
    wharf_client.submit(wharf_client.create_queue("team/full").name, bytes(1000))
    wharf_node.run(*limit.split())
    commit(outbox, NewPackage("team/full", id="input"), NewPackage("q", bytes(5000), after=[("team/full", "input")]))
    assert (outbox.relay().flush(), outbox.sql(REJECTED)) == (0, [])


@pytest.mark.parametrize("name", ["sqlalchemy-sqlite"])
def test_names_decide_on_one_cluster(outbox, wharf_client):
    billing = wharf.App(name="billing", queues={"q": {"max_attempts": 1}})
    commit(outbox, billing.task(queue="q")(lambda: None).package())
    assert [outbox.relay(app).flush() for app in (wharf.App(name="shop"), billing)] == [0, 1]
    assert wharf_client.get_queue("q").settings["max_attempts"] == 1


def test_a_group_stays_behind_a_row_that_waits_for_its_input(outbox, wharf_client):
    wharf_client.create_queue("q")
    commit(outbox, NewPackage("missing", id="input"))
    ordered = commit(outbox, NewPackage("q", group="g", after=[("missing", "input")]), NewPackage("q", group="g"))
    assert (outbox.relay().flush(), ids(wharf_client)) == (3, ordered)


def test_large_rows_are_read_a_few_at_a_time(outbox, monkeypatch):
    monkeypatch.setattr(_outbox, "monotonic", lambda: 0)
    commit(outbox, *[NewPackage("q", bytes(1 << 20))] * 6)
    assert list(outbox.relay()._pass()) == [3, 3]


def test_a_row_reaches_only_the_cluster_of_its_application(outbox, wharf_client, node, client, queue, caplog):
    shop, billing = wharf.App(), wharf.App(node.addr)
    order, invoice = (app.task(queue=queue)(lambda: None).package() for app in (shop, billing))
    *invoices, first = commit(outbox, *[invoice] * (BATCH_ROWS + 1), order)
    with outbox.transaction() as enqueue:
        invoices.append(enqueue(NewPackage(queue), app=billing))
    assert (outbox.relay(shop).flush(), ids(wharf_client, queue)) == (1, [first])
    assert caplog.text.count(f"leaving the rows of the application at {node.addr}") == 1
    waiting = commit(outbox, order)
    outbox.relay(billing).flush()
    assert (ids(client, queue), outbox.sql(ROWS)) == (invoices, waiting)


@pytest.mark.parametrize("name", ["sqlalchemy-sqlite"])
@pytest.mark.parametrize(("producer", "relay", "sent"), [(None, None, 1), ("a", "a", 1), ("a", "b", 0), ("a", None, 0)])
def test_names_decide_when_the_addresses_differ(outbox, monkeypatch, node, producer, relay, sent):
    with monkeypatch.context() as patch:
        patch.setenv("WHARF_ADDR", node.addr)
        [id] = commit(outbox, wharf.App(name=producer).task(lambda: None).package())
    assert proto.NewPackage.FromString(outbox.sql("SELECT package FROM wharf_outbox")[0]).id == id
    assert outbox.relay(wharf.App(name=relay)).flush() == sent


@pytest.mark.parametrize("name", ["django-mariadb", "sqlalchemy-mariadb"])
def test_the_relay_restores_the_settings_of_its_connection(outbox):
    outbox.relay().flush()
    assert outbox.sql("SELECT @@SESSION.wait_timeout") == outbox.sql("SELECT @@GLOBAL.wait_timeout")


@pytest.mark.parametrize("name", ["sqlalchemy-sqlite"])
@pytest.mark.parametrize(
    ("variable", "producer", "relay", "sent"),
    [("app", None, None, 1), ("app", None, "a", 1), ("app", "a", "b", 0), ("other", None, None, 0)],
)
def test_the_same_code_with_another_address(outbox, monkeypatch, node, wharf_node, variable, producer, relay, sent):
    monkeypatch.setitem(globals(), "app", first := wharf.App(node.addr, name=producer))
    commit(outbox, first.task(lambda: None).package())
    monkeypatch.setitem(globals(), variable, second := wharf.App(wharf_node.addr, name=relay))
    assert outbox.relay(second).flush() == sent
