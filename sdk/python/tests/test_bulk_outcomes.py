"""`submit_many` reports the true outcome and the id of every package."""

import pytest

import wharf
from wharf import NewPackage
from wharf._api import bulk
from wharf.testing import free_port


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_PACKAGES", 2)


def stored(client, queue):
    return [package.id for package in client.list_packages(queue)]


@pytest.mark.parametrize(
    ("position", "fault", "error"),
    [
        (1, {"payload": {1}}, TypeError),
        (9, {"payload": {1}}, TypeError),
        (9, {"payload": float("nan")}, ValueError),
    ],
)
def test_encoding_errors_stop_the_call(client, queue, position, fault, error):
    with pytest.raises(error) as caught:
        client.submit_many([NewPackage(queue)] * position + [NewPackage(queue, **fault), NewPackage(queue)])
    assert [each.id for each in caught.value.wharf_results] == stored(client, queue)
    assert len(stored(client, queue)) == position - 1


@pytest.mark.parametrize("position", [0, 1, 2, 9, 20])
def test_invalid_packages_fail_alone(client, queue, position):
    faults = [{"labels": {"n": 1}}, {"payload": bytes(17 << 20)}, {"priority": 10}]
    rows = [NewPackage(queue)] * 20
    rows[position:position] = [NewPackage(queue, id=f"bad-{n}", **fault) for n, fault in enumerate(faults)]
    with pytest.raises(wharf.BatchError) as caught:
        client.submit_many(rows)
    errors, results = caught.value.errors, caught.value.results
    assert {at: error.metadata["id"] for at, error in errors.items()} == {position + n: f"bad-{n}" for n in range(3)}
    assert (len(results), caught.value.outcome_unknown) == (23, False)
    assert [each.id for at, each in enumerate(results) if at not in errors] == stored(client, queue)


def test_a_call_with_only_an_invalid_package_reports_its_rejection(client, queue):
    with pytest.raises(wharf.BatchError) as caught:
        client.submit_many([NewPackage(queue, labels={"n": 1})])
    [rejection] = caught.value.results
    assert isinstance(rejection, wharf.UsageError)


@pytest.mark.parametrize("error", [KeyError("row"), wharf.QueueNotFound("of the input")])
def test_an_exception_of_the_input_lists_what_was_accepted(client, queue, error):
    def rows():
        yield from [NewPackage(queue)] * 11
        raise error

    with pytest.raises(type(error)):
        client.submit_many(rows())
    assert len(error.wharf_results) == 10
    assert [each.id for each in error.wharf_results] == stored(client, queue)


def test_closing_the_client_does_not_misreport_accepted_packages(node, client, queue):
    closing = wharf.Client(node.addr)

    def rows():
        yield from [NewPackage(queue)] * 12
        closing.close()
        yield NewPackage(queue)

    with pytest.raises(wharf.BatchError) as caught:
        closing.submit_many(rows())
    failed = {error.metadata["id"] for error in caught.value.errors.values() if not error.outcome_unknown}
    assert failed.isdisjoint(stored(client, queue))


@pytest.mark.parametrize("atomic", [False, True])
def test_every_package_has_its_id_when_the_cluster_is_down(atomic):
    with wharf.Client(f"127.0.0.1:{free_port()}") as client, pytest.raises(wharf.Error) as caught:
        client.submit_many([NewPackage("jobs")] * 30, atomic=atomic, timeout=0.3)
    results = caught.value.wharf_results if atomic else caught.value.results
    assert len({error.metadata["id"] for error in results}) == 30
