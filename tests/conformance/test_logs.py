"""The logs and durations that workers report with their outcomes."""

import re

import pytest
from adapter import SOON, until

import wharf
from wharf import proto

pytestmark = pytest.mark.needs("logs")
LOG_BYTES = 8 << 10
NOT_RECORDED = 1
JOBS = {
    "plain": ({}, ["COMPLETED"]),
    "failing": ({"failures": 2}, ["FAILED", "FAILED", "COMPLETED"]),
    "dying": ({"permanent": True}, ["FAILED"]),
    "snoozing": ({"snooze": True, "failures": 1}, ["RELEASED", "FAILED", "COMPLETED"]),
}


def history(client, queue, id):
    """The job's history on the client's node, once that has recorded its end."""

    def finished():
        request = proto.GetJobHistoryRequest(queue=queue, id=id)
        response = client.rpc(request, proto.GetJobHistoryResponse, idempotent=True)
        return next((job for job in response.jobs if job.package.HasField("finish_time")), None)

    return until(finished, f"the history of {id}")


def lines(run):
    return re.findall(r"line (\S+) (\d+) (\d+)$", run.log, re.MULTILINE)


def outcome(run):
    causes = run.attempt.DESCRIPTOR.fields_by_name["cause"].enum_type.values_by_number
    return causes[run.attempt.cause].name if run.attempt.cause else "COMPLETED"


def test_concurrent_jobs_have_exactly_their_own_lines_through_a_leader_kill(connect, new_cluster, gate):
    cluster = new_cluster(3)
    cluster.run("queue", "update", "jobs", "--history-details", "--backoff-initial", "50ms")
    producer, worker = connect(cluster), connect(cluster).work("jobs", concurrency=8)
    producer.submit("jobs", "long", log=5, gate=gate)
    worker.expect("started", "long")
    expected = {"long": ["COMPLETED"]}
    for name, (job, outcomes) in JOBS.items():
        expected |= dict.fromkeys(producer.submit_many("jobs", 15, f"{name}-", log=5, **job), outcomes)
    cluster.kill(1)
    gate.open()
    for node in (2, 3):
        with wharf.Client(cluster.direct[node], follow_leader=False) as client:
            for id, outcomes in expected.items():
                job = history(client, "jobs", id)
                assert b'"log"' in job.package.payload
                # A worker can release a package that it has only prefetched. Only a first delivery snoozes.
                runs = {number: run for number, run in enumerate(job.runs) if run.attempt.HasField("run_duration")}
                assert len(runs) == worker.ids("started").count(id), id
                wanted = [each for each in outcomes if each != "RELEASED" or 0 in runs]
                assert [outcome(run) for run in runs.values()] == wanted, id
                for number, run in runs.items():
                    assert not run.log_omission
                    assert lines(run) == [(id, str(number), str(line)) for line in range(5)]
                    assert run.log.count("line ") == 5


def test_a_long_log_keeps_its_end_and_a_duration_excludes_prefetching(connect, node, producer, queue):
    node.run("queue", "update", queue, "--history-details")
    producer.submit(queue, "slow", log=600, seconds=1)
    producer.submit(queue, "quick")
    connect(node).work(queue)
    [slow], [quick] = (history(node.client, queue, id).runs for id in ("slow", "quick"))
    assert LOG_BYTES - 200 < len(slow.log.encode()) <= LOG_BYTES
    assert slow.dropped_log_bytes > 0
    numbers = [int(number) for _, _, number in lines(slow)]
    assert numbers == list(range(600 - slow.log.count("\n"), 600)), "the log has whole lines, up to the last"
    assert (quick.log, quick.log_omission) == ("", 0)
    assert 0 < quick.attempt.run_duration.ToMicroseconds() < slow.attempt.run_duration.ToMicroseconds()
    assert slow.attempt.run_duration.seconds >= 1


def test_a_queue_without_details_gets_durations_and_no_lines(connect, node, producer, queue):
    producer.submit(queue, "a", log=3, failures=1)
    connect(node).work(queue)
    assert node.client.wait(queue, "a", timeout=SOON).state == "COMPLETED"
    job = history(node.client, queue, "a")
    [run, _] = job.runs
    assert run.attempt.run_duration.ToMicroseconds() > 0
    assert (run.log, run.log_omission, job.payload_omission) == ("", NOT_RECORDED, NOT_RECORDED)
