"""Groups and concurrency limits."""

import pytest

from support import SOON, until

full = pytest.mark.full
ACME = {"headers": {"wharf_group": "acme"}}
WARNING = "without acks_late"


def test_the_tasks_of_a_group_do_not_overlap(app, worker, client, tasks, tmp_path):
    gate = tmp_path / "gate"
    first, second = app.send_task("gated", [str(gate), 1], **ACME), app.send_task("echo", [2], **ACME)
    running = worker(app, pool="threads", concurrency=3)
    assert app.send_task("echo", [3], headers={"wharf_group": 0}).get(SOON) == 3
    assert [client.get(tasks, each.id).state for each in (first, second)] == ["LEASED", "READY"]
    gate.touch()
    assert second.get(SOON) == 2
    assert WARNING not in running.output


@full
@pytest.mark.parametrize("protocol", [1, 2])
def test_a_retry_joins_the_end_of_its_group(new_app, worker, client, tasks, tmp_path, protocol):
    app = new_app(task_protocol=protocol)
    app.send_task("gated_retry", [str(tmp_path)], **ACME)
    behind = app.send_task("echo", [1], **ACME)
    worker(app)
    assert behind.get(SOON) == 1
    [retry] = client.list_packages(tasks, states=["SCHEDULED"])
    assert retry.group == "acme"


@full
def test_only_a_task_with_the_header_is_in_the_group(app, worker, client, tasks):
    worker(app)
    chain = app.signature("echo", [1], **ACME) | app.signature("echo")
    assert (result := chain.delay()).get(SOON) == 1
    assert [client.get(tasks, each.id).group for each in (result.parent, result)] == ["acme", ""]


@pytest.mark.parametrize(
    ("settings", "options", "limit"),
    [
        ({"kind_concurrency": {"echo": 1}}, {}, "kind_concurrency"),
        pytest.param({"max_in_flight": 1}, {}, "max_in_flight", marks=full),
        pytest.param({}, ACME, "group_concurrency", marks=full),
        pytest.param({"group_concurrency": 0, "kind_concurrency": {"divide": 1}}, ACME, None, marks=full),
    ],
)
def test_a_worker_warns_once_of_a_limit_without_acks_late(new_app, worker, client, tasks, settings, options, limit):
    client.create_queue(tasks, **settings)
    app = new_app(task_acks_late=False)
    running = worker(app)
    assert [app.send_task("echo", [n], **options).get(SOON) for n in range(2)] == [0, 1]
    warnings = [line for line in running.output.splitlines() if WARNING in line]
    assert [limit in line for line in warnings] == ([True] if limit else [])


@full
def test_a_running_worker_notices_a_new_limit(new_app, worker, client, tasks):
    app = new_app(task_acks_late=False, shop_settings_seconds=0.1)
    running = worker(app)
    app.send_task("echo", [1]).get(SOON)
    client.update_queue(tasks, max_in_flight=1)
    until(lambda: app.send_task("echo", [1]).get(SOON) and WARNING in running.output)
