"""A worker declares its application's periodic tasks, and the leader keeps their schedules through deploys."""

import pytest
from adapter import SOON, Adapter, until
from cluster import Cluster

pytestmark = pytest.mark.needs("declarations")

OLD, NEW = "0 9 29 2 *", "0 10 29 2 *"


def crons(node: Cluster, queue: str) -> dict[str, str]:
    return {each.kind: each.cron for each in node.client.list_schedules(f"task.{queue}.")}


def stop(worker: Adapter) -> None:
    worker.terminate()
    worker.ended.result(SOON)


def test_schedules_follow_a_deploy(connect, node, queue):
    node.client.create_schedule(f"task.{queue}.manual", queue, kind="manual", cron=OLD)
    old = connect(node).declare(queue, {"changed": OLD, "removed": OLD})
    before = {"changed": OLD, "removed": OLD, "manual": OLD}
    until(lambda: crons(node, queue) == before, "the schedules of the old release")

    new = connect(node).declare(queue, {"changed": NEW, "added": NEW, "manual": NEW})
    notice = f"leaving schedule task.{queue}.manual alone"
    until(lambda: notice in new.log() and "added" in crons(node, queue), "the notice and the added schedule")
    assert crons(node, queue) == before | {"added": NEW}

    stop(old)
    after = {"changed": NEW, "added": NEW, "manual": OLD}
    until(lambda: crons(node, queue) == after, "the schedules of the new release")
    assert node.client.trigger_schedule(f"task.{queue}.changed").wait(SOON).state == "COMPLETED"
    assert new.log().count(notice) == 1
