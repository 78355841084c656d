"""What the original id and handle of a job do after its dead letter was redriven."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import wharf
from support import SOON
from wharf.testing import Cluster

FORGETFUL = {"keep_finished_count": 0, "dedup_window": 0}


def drain(node, queue, command):
    node.run("queue", "seal", queue)
    node.run("work", queue, "--exec", command)


@pytest.mark.parametrize("retention", [None, {"keep_finished_count": 0}, FORGETFUL], ids=["same", "removed", "gone"])
def test_handles_follow_a_redriven_job(node, client, new_queue, stack, retention):
    dead = new_queue()
    queue = new_queue(dead_letter_queue=dead, max_attempts=1, **retention or {})
    target = new_queue() if retention else queue
    kept, cancelled, cleaned = (client.submit(queue, b"x") for _ in range(3))
    drain(node, queue, "exit 1")
    assert client.redrive_queue(dead, to=target) == 3
    waiting = stack.enter_context(ThreadPoolExecutor()).submit(kept.result, SOON)
    for ended in (cancelled.cancel(), cancelled.cancel(), cancelled.wait(), cleaned.cancel(graceful=True)):
        assert (ended.queue, ended.state) == (target, "CANCELLED")
    drain(node, target, "cat")
    assert waiting.result() == kept.result(SOON) == b"x"
    with pytest.raises(wharf.AlreadyFinished, match="COMPLETED"):
        kept.cancel()


def test_a_job_and_its_dead_letter_do_not_stand_for_each_other(node, client, new_queue):
    dead = new_queue()
    queue = new_queue(dead_letter_queue=dead, max_attempts=1)
    job = client.submit(queue, b"x")
    drain(node, queue, "exit 1")
    original, letter = job.wait(SOON), client.get_job(queue, job.id)
    assert (original.id, original.state) == (job.id, "DEAD")
    with pytest.raises(wharf.AlreadyFinished):
        job.cancel()
    assert client.redrive_queue(dead) == 1
    assert client.cancel(dead, letter.id).queue == client.wait(dead, letter.id, timeout=SOON).queue == dead
    with pytest.raises(wharf.AlreadyFinished):
        client.cancel(queue, job.id, if_revision=original.revision)
    assert (job.get().moved_to, client.get_job(queue, job.id).state) == (f"{dead}/{letter.id}", "READY")
    drain(node, queue, "exit 1")
    assert job.wait(SOON).state == "DEAD"
    client.redrive_queue(dead)
    drain(node, queue, "cat")
    assert client.call(queue, b"x", id=job.id, timeout=SOON) == b"x"


def test_a_copy_in_another_queue_needs_permissions_there(stack):
    cluster = stack.enter_context(Cluster(secure=True))

    def connect(name, *more):
        token = cluster.run("token", "create", name, "--allow", "submit,manage,read-payload:jobs", *more)
        return stack.enter_context(wharf.Client(cluster.addr, ca=cluster.ca, token=token))

    owner, reader = connect("owner"), connect("reader", "--allow", "read:other")
    cluster.run("queue", "create", "other")
    owner.create_queue("jobs", max_attempts=1)
    job = owner.submit("jobs", b"x")
    drain(cluster, "jobs", "exit 1")
    cluster.run("queue", "redrive", "jobs", "--to", "other")
    assert job.wait(SOON).moved_to == f"other/{job.id}"
    for graceful in (False, True):
        with pytest.raises(wharf.AlreadyFinished):
            job.cancel(graceful=graceful)
        with pytest.raises(wharf.PermissionDenied):
            reader.cancel("jobs", job.id, graceful=graceful)
    drain(cluster, "other", "cat")
    assert reader.wait("jobs", job.id, timeout=SOON).state == "COMPLETED"
    with pytest.raises(wharf.Error, match="read-payload"):
        reader.call("jobs", b"x", id=job.id, timeout=SOON)
