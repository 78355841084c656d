"""The core tier. Each scenario is named after its rule in docs/reference/worker-protocol.md."""

import shlex
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from core import BUILT_IN_WORKERS, DELIVERY, FOREVER, Rig

from wharf import proto


@pytest.fixture
def command():
    """Replaces the automatic fixture that starts an adapter."""


@pytest.fixture
def rig(worker, node, new_cluster, tmp_path):
    with Rig(BUILT_IN_WORKERS.get(worker) or shlex.split(worker), node, new_cluster, tmp_path) as rig:
        yield rig
        print(rig.log())


def test_rule_1_each_process_has_its_own_session(rig):
    rig.create_queue()
    rig.start()
    rig.start()
    rig.until(lambda: len(rig.sessions()) >= 2, "a second session id")


def test_rule_2_a_busy_worker_leaves_packages_to_others(rig):
    rig.create_queue()
    rig.submit("long", FOREVER)
    rig.submit("short")
    rig.start()
    rig.leased("long")
    rig.start()
    rig.expect_completed("short")


def test_rule_3_a_lost_delivery_is_recovered(rig):
    rig.create_queue()
    link = rig.link()
    rig.start(link.addr)
    rig.session()
    link.break_at = DELIVERY.encode()
    rig.expect_working()
    assert not link.break_at, "the link saw no delivery; turn compression off"


def test_rule_4_the_largest_payload_is_received(rig):
    rig.create_queue(max_payload=8 << 20)
    rig.submit("large", b"x" * (8 << 20))
    rig.start()
    rig.expect_failed("large", "xxx")


@pytest.mark.full
def test_rule_5_a_handler_outlasts_its_lease(rig):
    rig.create_queue()
    rig.submit("long", b"21s")
    rig.start()
    rig.expect_completed("long", b"21s")


def test_rule_6_a_cancellation_stops_the_handler(rig):
    rig.create_queue()
    rig.submit("long", FOREVER)
    rig.start()
    await_extension(rig, "long")
    rig.client.cancel(rig.queue, "long")
    rig.expect_working()


def test_rule_7_results_and_errors_are_reported(rig):
    rig.create_queue()
    rig.submit("bad", b"nonsense")
    rig.start()
    rig.expect_failed("bad", "nonsense")
    rig.expect_working()


def test_rule_7_any_error_message_can_be_sent(rig):
    rig.create_queue(max_payload=8 << 20)
    # With a replacement character for each byte, the whole message would have 24 MiB.
    rig.submit("binary", b"nonsense" + b"\xff" * ((8 << 20) - 8))
    rig.start()
    rig.expect_failed("binary", "nonsense")
    rig.expect_working()


def test_rule_7_a_rejected_result_fails_the_package(rig):
    rig.create_queue(max_result=4)
    rig.client.update_queue(rig.queue, max_attempts=2)
    rig.submit("a")
    rig.start()
    rig.expect_failed("a")
    assert rig.get("a").attempts == 1, "the finished work was repeated"


def test_rule_8_a_lost_completion_is_sent_again(rig):
    rig.create_queue()
    link = rig.link()
    link.break_at = b"slept 0s"
    rig.start(link.addr)
    rig.expect_working()
    assert not link.break_at, "the link saw no completion; turn compression off"
    assert link.deliveries == 1, "the package was delivered again"


def test_rule_8_a_worker_waits_for_the_cluster(rig):
    rig.create_queue()
    link = rig.link()
    link.down = True
    rig.start(link.addr)
    rig.until(lambda: link.connections >= 2, "a second connection")
    link.down = False
    rig.expect_working()


@pytest.mark.full
def test_rule_8_a_silent_node_is_left(rig):
    rig.create_queue(lease=20)
    links = [rig.link(), rig.link()]
    rig.start(*(link.addr for link in links))
    rig.submit("first")
    rig.expect_completed("first")
    next(link for link in links if link.deliveries).silent = True
    rig.expect_working()


@pytest.mark.full
def test_rule_8_a_lease_survives_the_death_of_the_leader(rig):
    rig.use_three_nodes()
    rig.create_queue()
    rig.submit("long", b"15s")
    rig.start()
    await_extension(rig, "long")
    rig.cluster.kill(1)
    rig.expect_completed("long", b"15s")
    rig.expect_working()


def test_rule_8_a_superseded_poll_is_repeated(rig):
    rig.create_queue()
    rig.start()
    # This is how the cluster sees an earlier call of the worker that the network has delayed.
    delayed = proto.LeasePackagesRequest(session=rig.session(), queues=[rig.queue], max=1)
    with grpc.insecure_channel(rig.cluster.direct[1]) as channel:
        lease = channel.unary_unary("/wharf.v1.WorkerService/LeasePackages")
        # The worker's next call can supersede this one in turn.
        error = lease.future(delayed.SerializeToString()).exception()
        assert error is None or error.code() in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.UNAVAILABLE)
    rig.expect_working()


def test_rule_9_a_missing_queue_ends_the_worker(rig):
    assert rig.exit_status(rig.start()) > 0, "the worker did not report an error"


def test_rule_9_a_server_that_is_not_wharf_ends_the_worker(rig):
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    rig.callback(server.stop, None)
    assert rig.exit_status(rig.start(f"127.0.0.1:{port}")) > 0, "the worker did not report an error"


@pytest.mark.full
def test_rule_10_sigterm_lets_the_running_package_finish(rig):
    rig.create_queue()
    rig.submit("running", b"20s")
    rig.submit("waiting")
    worker = rig.start()
    await_extension(rig, "running")
    worker.terminate()
    rig.expect_completed("running", b"20s")
    assert rig.exit_status(worker) == 0
    assert rig.get("waiting").state == "READY", "the worker took another package"


def test_rule_10_a_drained_worker_exits(rig):
    rig.create_queue()
    worker = rig.start()
    rig.client.drain_worker(rig.session())
    assert rig.exit_status(worker) == 0


def test_rule_10_a_worker_exits_when_its_queue_has_ended(rig):
    rig.create_queue()
    rig.submit("last")
    rig.client.seal_queue(rig.queue)
    worker = rig.start()
    rig.expect_completed("last")
    assert rig.exit_status(worker) == 0


def await_extension(rig, id):
    """A lease alone does not show that the handler has started, but an extension does."""
    revision = rig.leased(id).revision
    rig.until(lambda: rig.get(id).revision != revision, f"an extension of package {id}")
    package = rig.get(id)
    assert package.state == "LEASED", f"package {id} is {package.state}: {package.last_failure}"
