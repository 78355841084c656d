"""A task that is sent after its revocation depends on the workers' memory, as on any broker."""

import pytest
from celery.exceptions import TaskRevokedError

from support import SOON

STAMP = {"stamped_headers": ["order"], "order": "a"}


def revoke(app, by, id):
    commands = {"id": ("revoke", {"task_id": id}), "stamp": ("revoke_by_stamped_headers", {"headers": {"order": "a"}})}
    assert app.control.broadcast(*commands[by], reply=True, limit=1, timeout=SOON)


@pytest.mark.parametrize("by", ["id", "stamp"])
def test_a_countdown_that_follows_its_revocation_is_discarded_when_it_is_due(app, worker, node, client, tasks, by):
    running = worker(app)
    revoke(app, by, "late")
    result = app.send_task("echo", [1], task_id="late", countdown=3600, **STAMP)
    node.run("retry", tasks, "late", "--now")
    with pytest.raises(TaskRevokedError):
        result.get(SOON)
    assert client.wait(tasks, "late", timeout=SOON).state == "CANCELLED"
    assert "<echo" not in running.output


@pytest.mark.parametrize("by", ["id", "stamp", "expiry"])
def test_an_idle_worker_that_remembers_a_revocation_makes_no_calls(new_app, worker, by):
    app = new_app(task_ignore_result=True)
    running = worker(app, "--without-heartbeat")
    app.send_task("echo", ["waiting"], countdown=3600)
    if by == "expiry":
        # Without the countdown, the task could run before it expires.
        expired = app.send_task("echo", ["expired"], countdown=3600, expires=0.01)
        running.expect(f"<revoked {expired.id}>")
    else:
        revoke(app, by, "other")
    app.send_task("note_calls", ignore_result=True)
    running.expect("<noting calls>")
    app.send_task("echo", ["later"], countdown=3, ignore_result=True)  # Until then, the worker is idle.
    running.expect("<echo later>")
    assert "<call " not in running.output


@pytest.mark.parametrize("by", ["id", "stamp"])
def test_a_retry_that_is_reported_before_its_task_ends_stays_revoked(new_app, worker, client, tasks, tmp_path, by):
    app = new_app(result_backend=f"file://{tmp_path}")
    running = worker(app, pool="threads")
    result = app.send_task("gated_retry", [str(tmp_path), str(tmp_path / "end")], **STAMP)
    running.expect("<start sent")
    revoke(app, by, result.id)
    running.expect(f"<revoked {result.id}>")
    (tmp_path / "end").touch()
    client.wait(tasks, result.id, timeout=SOON)
    assert result.state == "REVOKED"
