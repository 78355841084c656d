"""A handler whose branches await only Wharf's calls takes the same decisions in every run, and in every SDK."""

import hashlib
import itertools
import json
import os
import shlex
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from random import Random

import pytest
from adapter import Adapter, until
from conftest import FURTHER_SEEDS
from families import Family
from jobs import Interpreter
from model import Model, plan_for
from oracle import Interruption, Trial, points
from programs import AT_ONCE, CAUSE, NEVER, block, call, leaf, roll_back, sleep, step, undo
from rollbacks import FAULTS

import wharf
from wharf import proto

pytestmark = pytest.mark.needs("steps")

JOINS = (["first"], ["first", "gather", "gather"], ["first", "gather", "race", "race", "all"])
"""Seeds take turns, because not every language has every join."""
ENDINGS = ("rollback", "undos", "rollback", "undos", "plain")
"""Whether a seed's program rolls itself back, only registers undos, or has none."""
PARALLEL_TRIALS = 4
MAX_UNDOS = 8192


@pytest.fixture(scope="session")
def interpreters():
    """By adapter."""
    started = {}
    yield started
    for each in started.values():
        each.adapter.close()


@pytest.fixture
def worker(interpreters, adapter, command, node):
    if adapter not in interpreters:
        queue = node.client.create_queue(f"q-{uuid.uuid4().hex[:12]}", max_attempts=5, backoff={"initial": 0.01}).name
        process = Adapter(command, node.env, addr=node.direct[1], follow_leader=False, timeout=30)
        interpreters[adapter] = Interpreter(process, node.client, queue)
    yield interpreters[adapter]
    print(interpreters[adapter].adapter.log())


def withholds(worker):
    return "prompt_failures" in worker.adapter.unsupported


@pytest.mark.seeded
def test_a_random_program_does_what_the_model_does(request, worker, adapter, seed, tmp_path):
    joins, full = JOINS[seed % len(JOINS)], request.config.getoption("full")
    if "first" in worker.adapter.unsupported:
        joins = ["seq"]
    if missing := worker.adapter.unsupported.intersection(joins):
        pytest.skip(f"unsupported: {', '.join(sorted(missing))}")
    has_rollbacks, random = "rollbacks" not in worker.adapter.unsupported, Random(seed)
    ending = ENDINGS[seed % len(ENDINGS)] if has_rollbacks else "plain"
    plan = plan_for(seed, joins, withholds(worker), undos=ending != "plain", rolls_back=ending == "rollback")
    repeat = ["tests/conformance/check", "--adapter", adapter, "--seed", str(seed), *["--full"] * full]
    print(f"repeat with: WHARF_BIN={shlex.quote(os.environ['WHARF_BIN'])} {shlex.join(repeat)}")
    print(json.dumps(plan.program), *plan.stages, f"outcomes: {plan.seen}", sep="\n")

    def check(interruption):
        trial = Trial(worker, plan, interruption, tmp_path)
        trial.run()
        return trial.job

    start = check(Interruption()).get().create_time
    interruptions = [
        replace(each, undo_fault=random.choice(FAULTS))
        for point in points(plan, random, deploys=has_rollbacks)
        for each in (point if full and seed not in FURTHER_SEEDS else [random.choice(point)])
    ]
    with ThreadPoolExecutor(PARALLEL_TRIALS) as pool:
        list(pool.map(check, interruptions))
    retried = worker.client.retry_packages(queue=worker.queue, since=start)
    assert retried.count == 0, "a bulk retry has run dead children whose parents have moved on"


@pytest.mark.needs("rollbacks")
@pytest.mark.seeded
def test_a_random_family_leaves_no_effect_behind(connect, node, queue, adapter, seed):
    repeat = ["tests/conformance/check", "--adapter", adapter, "--seed", str(seed), "-k", "family"]
    print(f"repeat with: WHARF_BIN={shlex.quote(os.environ['WHARF_BIN'])} {shlex.join(repeat)}")
    node.client.update_queue(queue, backoff={"initial": 0.01})
    worker = Interpreter(connect(node), node.client, queue)
    families = [Family(worker, Random(f"{seed}/{number}")) for number in range(PARALLEL_TRIALS)]
    with ThreadPoolExecutor(PARALLEL_TRIALS) as pool:
        list(pool.map(Family.run, families))
        if any("DEAD" in family.owners() for family in families):
            node.run("cancel", queue, "--dead", "--yes")
            list(pool.map(Family.run, families))
    assert all(family.owners() <= {"COMPLETED"} for family in families), "--dead has left out a job with effects"


@pytest.mark.needs("race")
def test_a_replay_may_start_a_loser_after_its_last_outcome(worker, tmp_path):
    """The oracle gets that event only once it awaits the result."""
    program = block("race", step("a"), step("b"), then=[step("last")] * 2)
    plans = (Model(program, Random(seed)).run() for seed in itertools.count())
    plan = next(each for each in plans if each.dropped and "last" in each.completed)
    trial, late = Trial(worker, plan, Interruption("crash", after="last"), tmp_path), []
    job, note, result = trial.job, trial.job.note, trial.job.result

    def delay(event):
        is_repeat = event["event"] == "function" and event["name"] in job.keys
        (late.append if is_repeat else note)(event)

    def deliver():
        job.note = note
        with job.frozen():
            for event in late:
                note(event)
        return result()

    job.note, job.result = delay, deliver
    trial.run()
    assert len(job.runs) == 2


def calls(job):
    """How often each function was called."""
    return {name: len(keys) for name, keys in job.keys.items()}


def test_a_failed_attempt_does_not_repeat_a_compensated_step(worker):
    job = worker.submit(block("try", step("ship"), step("refund")))
    job.finish("ship", fails=True)
    job.finish("refund", fails=True)
    job.finish("refund")
    assert job.result() == ["ship failed", "refund"]
    assert calls(job) == {"ship": 1, "refund": 2}


@pytest.mark.needs("gather")
def test_a_step_of_another_branch_does_not_handle_a_failure(worker):
    job = worker.submit(block("gather", step("flaky"), block("seq", step("one"), step("two"))))
    job.finish("flaky", fails=True)
    if not withholds(worker):
        job.wait(lambda run: run.seen, "the failure")
    job.finish("one")
    job.interrupt(job.running("two"), "failure")
    job.finish("flaky")
    job.finish("two")
    assert job.result() == ["flaky", ["one", "two"]]


@pytest.mark.needs("gather")
def test_a_step_after_another_branchs_wait_does_not_handle_a_failure(worker):
    job = worker.submit(block("gather", step("flaky"), block("seq", sleep("nap"), step("other"))))
    job.finish("flaky", fails=True)
    job.suspended()
    job.client.end_sleep(*job.ref, "nap")
    job.interrupt(job.running("other"), "failure")
    job.finish("flaky")
    job.finish("other")
    assert job.result() == ["flaky", [None, "other"]]


def test_progress_restores_the_attempts(worker):
    job = worker.submit(block("seq", *map(step, "abc")), max_attempts=2)
    for name in "abc":
        job.interrupt(job.running(name), "failure")
        job.finish(name)
    assert job.result() == ["a", "b", "c"]


def test_a_step_has_its_own_attempts_and_backoff(worker):
    job = worker.submit(step("charge", attempts=3, seconds=NEVER), max_attempts=1)
    for attempts in (1, 2):
        job.finish("charge", fails=True)
        job.suspended()
        assert [each.attempts for each in job.steps("RUN")] == [attempts] == [calls(job)["charge"]]
        job.client.end_sleep(*job.ref, "charge")
    job.interrupt(job.running("charge"), "crash")
    job.finish("charge")
    assert job.result() == "charge"


def test_only_the_last_failure_of_a_step_is_an_outcome(worker):
    job = worker.submit(block("try", *(step(name, attempts=2, seconds=AT_ONCE) for name in ("ship", "refund"))))
    for name in ("ship", "ship", "refund", "refund"):
        job.finish(name, fails=True)
    assert job.ended().state == "DEAD"
    job.client.retry(*job.ref)
    job.finish("refund", fails=True)
    job.finish("refund")
    assert job.result() == ["ship failed", "refund"]
    assert calls(job) == {"ship": 2, "refund": 4}


@pytest.mark.needs("step_refusals")
@pytest.mark.parametrize(
    ("child", "code", "attempts"), [({"group": "g"}, "WOULD_DEADLOCK", 1), ({"queue": "missing"}, "CHILD_REJECTED", 2)]
)
@pytest.mark.quick_for_some
def test_a_refused_call_is_retried_unless_it_would_deadlock(worker, child, code, attempts):
    dead = worker.submit(call("child", of=[step("work", **child)]), group="g", max_attempts=2).ended()
    assert (dead.state, dead.last_failure.code, dead.attempts) == ("DEAD", code, attempts)


@pytest.mark.needs("step_refusals")
@pytest.mark.quick_for_some
def test_results_beyond_the_limit_end_the_package(worker):
    payload = {"program": block("seq", step("a"), step("b")), "result_bytes": 1_500_000}
    job = worker.job(worker.client.submit(worker.queue, payload, max_attempts=2).id)
    for name in "ab":
        job.finish(name)
    dead = job.ended()
    assert (dead.state, dead.last_failure.code, dead.attempts) == ("DEAD", "STEP_LIMIT", 1)
    assert [each.name for each in job.steps("RUN")] == ["a"]


def test_a_call_that_times_out_cancels_its_child(worker):
    job = worker.submit(block("try", call("slow", of=[sleep("nap")], seconds=AT_ONCE), step("undo")))
    job.interrupt(job.running("undo"), "crash")
    assert job.child("slow").get().state == "CANCELLED"
    job.finish("undo")
    assert job.result() == ["CHILD_TIMEOUT", "undo"]


@pytest.mark.parametrize("fault", ["crash", "failure"])
@pytest.mark.parametrize("interrupted", [step("next"), sleep("next")], ids=["running", "suspended"])
def test_a_graceful_cancellation_is_raised_at_the_same_point_in_every_run(worker, interrupted, fault):
    job = worker.submit(
        block("try", block("seq", step("book"), interrupted), block("seq", step("undo"), sleep("rest")))
    )
    if interrupted["op"] == "step":
        job.running("book")
        job.client.cancel(*job.ref, graceful=True)
        job.finish("book")
    else:
        job.finish("book")
        job.suspended()
        job.client.cancel(*job.ref, graceful=True)
    job.interrupt(job.running("undo"), fault)
    job.finish("undo")
    job.suspended()
    job.client.end_sleep(*job.ref, "rest")
    last = job.wait(lambda run: "rest" in dict(run.seen), "the end of the clean-up")
    assert last.seen == [("book", "book"), ("next", "CANCEL_REQUESTED"), ("undo", "undo"), ("rest", None)]
    assert job.ended().state == "CANCELLED"
    assert calls(job) == {"book": 1, "undo": 2}
    assert job.steps("RUN")[0].value() == "book"


def test_a_child_cleans_up_before_its_parent(worker):
    job = worker.submit(block("try", call("child", of=[block("try", sleep("nap"), step("undo"))]), step("undo")))
    job.suspended()
    child = job.child("child")
    child.suspended()
    job.client.cancel(*job.ref, graceful=True)
    child.running("undo")
    assert job.get().suspended
    child.finish("undo")
    assert job.running("undo").seen == [("child", "CANCEL_REQUESTED")]
    job.finish("undo")
    assert [job.ended().state, child.ended().state] == ["CANCELLED"] * 2


def test_a_cancellation_that_escapes_ends_the_package(worker):
    job = worker.submit(leaf("receive", "next", message="item"))
    job.suspended()
    job.client.cancel(*job.ref, graceful=True)
    job.wait(lambda run: run.seen == [("next", "CANCEL_REQUESTED")], "the cancellation")
    assert job.ended().state == "CANCELLED"


def test_the_deadline_ends_a_clean_up(worker):
    job = worker.submit(block("try", sleep("nap"), step("undo")))
    job.suspended()
    job.client.cancel(*job.ref, graceful=True)
    job.running("undo")
    job.client.cancel(*job.ref, graceful=True, deadline=AT_ONCE)
    assert job.ended().state == "CANCELLED"
    job.close()


@pytest.mark.needs("rollbacks")
def test_only_roll_back_runs_the_undos(worker):
    shipping = block("try", step("ship"), block("seq", undo("apologize"), roll_back()))
    job = worker.submit(block("seq", step("charge"), undo("refund"), step("pack"), shipping), max_attempts=1)
    job.finish("charge")
    job.finish("pack", fails=True)
    assert (job.ended().state, job.steps("ROLLBACK")) == ("DEAD", [])
    job.client.retry(*job.ref)
    job.finish("pack")
    job.finish("ship", fails=True)
    job.finish("apologize", fails=True)
    assert job.ended().state == "DEAD"
    job.client.retry(*job.ref)
    job.finish("apologize")
    job.finish("refund")
    assert (job.ended().state, [each.error for each in job.steps("ROLLBACK")]) == ("CANCELLED", [CAUSE])
    assert calls(job) == {"charge": 1, "pack": 2, "ship": 1, "apologize": 2, "refund": 1}


@pytest.mark.needs("rollbacks")
def test_a_rollback_replays_a_signal_that_came_early(worker):
    job = worker.submit(block("seq", sleep("nap"), leaf("signal", "go"), step("a"), undo("undo-a"), roll_back()))
    job.suspended()
    job.client.signal(*job.ref, "go", "early")
    job.client.end_sleep(*job.ref, "nap")
    job.finish("a")
    job.finish("undo-a")
    assert job.ended().state == "CANCELLED"


@pytest.mark.needs("rollbacks")
def test_no_undo_runs_while_the_code_lacks_one(worker, tmp_path):
    deployed = tmp_path / "deployed"
    deploy = {"program": block("seq", undo("older"), step("ship")), "gate": str(deployed)}
    job = worker.submit(block("seq", undo("older"), undo("newer"), sleep("nap")), deploy=deploy)
    job.suspended()
    deployed.touch()
    job.client.cancel(*job.ref, graceful=True)
    assert (job.ended().state, job.get().last_failure.code, calls(job)) == ("DEAD", "UNDO_MISSING", {})
    deployed.unlink()
    job.client.retry(*job.ref)
    job.finish("newer")
    job.finish("older")
    assert job.ended().state == "CANCELLED"


def cancel_after_deploy(worker, gate, program, deployed, **options):
    job = worker.submit(program, deploy={"program": deployed, "gate": gate}, **options)
    job.suspended()
    gate.open()
    job.client.cancel(*job.ref, graceful=True)
    return job


@pytest.mark.needs("rollbacks")
def test_a_missing_undo_names_the_step_that_a_deploy_has_added(worker, gate):
    program = block("seq", undo("refund"), sleep("nap"))
    job = cancel_after_deploy(worker, gate, program, block("seq", step("fraud-check"), program))
    failure = job.ended().last_failure
    assert (failure.code, job.get().attempts) == ("UNDO_MISSING", 1)
    assert "fraud-check" in failure.message and "refund" in failure.message


@pytest.mark.needs("rollbacks")
def test_an_error_before_the_undos_are_registered_is_an_ordinary_failed_attempt(worker, gate):
    program = block("seq", undo("older"), undo("newer"), sleep("nap"))
    broken = block("seq", undo("older"), {"op": "fail", "cause": "no database"})
    job = cancel_after_deploy(worker, gate, program, broken, max_attempts=3)
    dead = job.ended()
    assert (dead.state, dead.attempts, calls(job)) == ("DEAD", 3, {})
    assert dead.last_failure.code != "UNDO_MISSING" and "no database" in dead.last_failure.message
    os.remove(gate)
    job.client.retry(*job.ref)
    job.finish("newer")
    job.finish("older")
    assert job.ended().state == "CANCELLED"


@pytest.mark.needs("rollbacks")
@pytest.mark.parametrize("interrupted", [sleep("blocked"), call("blocked", of=[sleep("nap")])], ids=["sleep", "call"])
def test_a_rollback_logs_the_steps_that_it_skips_but_not_the_interrupted_one(worker, interrupted):
    clean_up = f"clean-up-{uuid.uuid4().hex}"
    job = worker.submit(block("seq", undo("refund"), block("try", interrupted, step(clean_up))))
    job.suspended()
    job.client.cancel(*job.ref, graceful=True)
    job.finish("refund")
    assert (job.ended().state, calls(job)) == ("CANCELLED", {"refund": 1})
    [line] = until(lambda: [each for each in worker.adapter.log().splitlines() if clean_up in each], "the warning")
    assert job.id in line and "blocked" not in line


@pytest.mark.needs("rollbacks")
@pytest.mark.timeout(900)  # Each undo waits for a commit, so a busy machine needs minutes.
@pytest.mark.parametrize("to_the_end", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_job_with_too_many_undos_can_run_those_that_it_has_registered(worker, to_the_end):
    names = [f"u{number}" for number in range(MAX_UNDOS + 1)]
    job = worker.submit(block("seq", *map(undo, names), step("never")))
    failure = job.client.wait(*job.ref).last_failure
    assert (failure.code, names.pop() in failure.message) == ("STEP_LIMIT", True)
    assert [each.name for each in job.steps("RUN")] == names
    job.client.cancel(*job.ref, graceful=True)
    assert job.running(names[-1]).started == names[-1:]
    if not to_the_end:
        job.client.cancel(*job.ref, force=True)
    job.close()
    if to_the_end:
        assert job.client.wait(*job.ref).last_failure.code == "ROLLED_BACK"
        assert list(calls(job)) == names[::-1]


@pytest.mark.needs("rollbacks")
def test_a_failed_call_all_has_the_results_of_the_other_children(worker):
    job = worker.submit(block("try", leaf("call_all", "book", of=[step("flight"), step("hotel")]), step("release")))
    job.child("book.0").finish("flight", fails=True)
    job.child("book.1").finish("hotel")
    run = job.running("release")
    assert (run.seen, run.results["book"]) == ([("book", "CHILD_FAILED")], [None, "hotel"])
    job.close()


@pytest.mark.needs("first", "rollbacks")
def test_a_race_keeps_a_winner_that_now_starts_with_a_new_step(worker, tmp_path):
    def program(*added):
        race = block("first", leaf("signal", "stop"), block("seq", *added, step("work")), then=[step("a"), step("b")])
        return block("seq", race, sleep("nap"))

    deployed = tmp_path / "deployed"
    job = worker.submit(program(), deploy={"program": program(step("added")), "gate": str(deployed)})
    job.finish("work")
    job.finish("b")
    job.suspended()
    job.client.signal(*job.ref, "stop", "late")
    deployed.touch()
    job.client.end_sleep(*job.ref, "nap")
    job.finish("added")
    assert job.result() == [[["added", "work"], "b"], None]


@pytest.mark.needs("first", "rollbacks")
@pytest.mark.parametrize("op", ["signal", "receive"])
def test_a_race_notices_a_signal_or_a_message_between_steps(worker, op):
    work = block("seq", *(step(f"turn-{number}") for number in range(8)))
    job = worker.submit(block("first", leaf(op, "stop", message="stop"), work, then=[step("a"), step("b")]))
    job.running("turn-0")
    (job.client.signal if op == "signal" else job.client.send)(*job.ref, "stop", "now")
    job.close()
    assert job.result() == ["now", "a"]
    assert set(calls(job)) <= {"turn-0", "turn-1", "turn-2", "a"}


def race_against_stop(loser, rival=(), then=None):
    """The signal `stop` and then the calls of `rival` compete with `loser`."""
    winner = block("seq", leaf("signal", "stop"), *rival)
    return block("first", loser, winner, then=[step("never"), then or block("seq")])


PAYMENT = block("seq", call("pay"), undo("refund"), step("ship"))


@pytest.mark.needs("first", "rollbacks")
@pytest.mark.parametrize(
    "loser",
    [PAYMENT, block("seq", block("first", call("pay"), sleep("nap"), then=[undo("refund")] * 2), step("ship"))],
    ids=["plain", "nested"],
)
def test_a_loser_whose_child_has_completed_registers_its_undo_but_starts_no_step(worker, loser):
    job = worker.submit(block("seq", race_against_stop(loser, then=step("abort")), roll_back()), group=uuid.uuid4().hex)
    lose_with_result(job)
    assert job.running("abort").registered == ["refund"]
    job.close()
    assert (job.ended().last_failure.code, calls(job)) == ("ROLLED_BACK", {"abort": 1, "refund": 1})


def complete(job, *children):
    for name in children:
        job.child(name).finish("work")
        job.child(name).ended()


def lose_with_result(job):
    """The signal `stop` arrives, and the child `pay` completes before the job is delivered."""
    job.suspended()
    with job.undelivered():
        job.client.signal(*job.ref, "stop", "now")
        complete(job, "pay")


def check_refunds(job, *stored):
    """The rollback runs one undo `refund` for each stored name, and each has its own key."""
    job.close()
    assert job.ended().last_failure.code == "ROLLED_BACK", job.describe()
    assert len(job.keys["refund"]) == len(set(job.keys["refund"])) == len(stored)
    assert {each.name for each in job.steps("RUN") if each.name != "abort"} == set(stored)
    if "first" not in job.interpreter.adapter.unsupported:
        run = job.runs[max(job.runs)]
        assert run.undo_keys == [key for name in dict.fromkeys(run.registered) for key in job.keys[name][::-1]]


def paid(name, undo_name="refund"):
    return block("seq", call(name), undo(undo_name))


@pytest.mark.needs("first", "effects")
def test_a_loser_has_no_effects_after_it_has_got_its_result(worker):
    loser = block("seq", leaf("effects", "before"), call("pay"), leaf("effects", "after"))
    job = worker.submit(race_against_stop(loser, then=step("abort")), group=uuid.uuid4().hex)
    lose_with_result(job)
    job.running("abort")
    request = proto.GetPackageRequest(queue=worker.queue, id=job.id)
    assert job.client.rpc(request, proto.GetPackageResponse).package.checkpoint == b"before"
    job.close()
    assert (job.result(), job.child("before").result()) == ([["now"], "abort"], [])
    with pytest.raises(wharf.NotFound):
        job.child("after").get()


@pytest.mark.needs("first")
def test_the_refused_step_of_a_loser_leaves_its_name_free(worker):
    loser = block("seq", call("pay"), step("notify"), step("ship"))
    program = block("seq", race_against_stop(loser, then=step("notify")), leaf("sleep", "nap", seconds=AT_ONCE))
    job = worker.submit(program, group=uuid.uuid4().hex)
    lose_with_result(job)
    job.close()
    assert (job.result(), calls(job)) == ([[["now"], "notify"], None], {"notify": 1})


@pytest.mark.needs("first", "rollbacks")
@pytest.mark.parametrize("decided_in", ["run", "rollback"])
def test_a_loser_and_the_winner_can_register_the_same_undo(worker, decided_in):
    race = block("first", paid("a"), paid("b"), then=[roll_back()] * 2)
    job = worker.submit(block("seq", undo("abort"), race), group=uuid.uuid4().hex)
    job.suspended()
    with job.undelivered():
        complete(job, "a", "b")
        if decided_in == "rollback":
            job.client.cancel(*job.ref)
    check_refunds(job, "refund", "refund@lost-0:b")


@pytest.mark.needs("first", "rollbacks")
def test_the_longest_name_of_an_undo_also_fits_a_loser(worker):
    name = "é" * 128
    job = worker.submit(race_against_stop(paid("pay", name), then=roll_back()), group=uuid.uuid4().hex)
    lose_with_result(job)
    job.close()
    assert (job.ended().last_failure.code, calls(job)) == ("ROLLED_BACK", {name: 1})
    assert [each.name for each in job.steps("RUN")] == [hashlib.sha256(f"{name}@lost-0:pay".encode()).hexdigest()]


@pytest.mark.needs("first", "rollbacks")
@pytest.mark.parametrize("stored_by", ["both", "later"])
def test_a_loser_and_later_code_can_register_the_same_undo(worker, gate, stored_by):
    """A worker of release 0.5.0 has stored only the later one, because it gave the loser no result."""

    def program(loser):
        return race_against_stop(loser, then=block("seq", undo("refund"), step("abort"), sleep("rest")))

    old = program(paid("pay") if stored_by == "both" else call("pay"))
    job = worker.submit(old, deploy={"program": program(paid("pay")), "gate": gate}, group=uuid.uuid4().hex)
    lose_with_result(job)
    job.finish("abort")
    job.suspended()
    gate.open()
    job.wake()
    job.wait(lambda run: run.registered == ["refund"] * 2, "both undos")
    job.suspended()
    job.client.cancel(*job.ref)
    check_refunds(job, "refund", "refund@lost-0:pay")


@pytest.mark.needs("first", "rollbacks")
def test_an_undo_that_was_stored_before_its_branch_lost_keeps_its_name(worker):
    loser = block("seq", paid("pay"), sleep("nap"))
    job = worker.submit(race_against_stop(loser, then=block("seq", step("abort"), roll_back())))
    complete(job, "pay")
    until(lambda: job.steps("SLEEP"), "the sleep")
    job.client.signal(*job.ref, "stop", "now")
    check_refunds(job, "refund")


@pytest.mark.needs("first", "rollbacks")
def test_a_stored_undo_keeps_its_name_if_a_replay_reaches_it_only_after_the_loss(worker, gate):
    old, new = (race_against_stop(block("seq", *paid("pay")["of"][::order]), then=roll_back()) for order in (-1, 1))
    job = worker.submit(old, deploy={"program": new, "gate": gate}, group=uuid.uuid4().hex)
    job.suspended()
    gate.open()
    lose_with_result(job)
    check_refunds(job, "refund")


@pytest.mark.needs("rollbacks")
@pytest.mark.parametrize("learns_from", ["delivery", "response"])
def test_a_cancelled_job_that_registers_an_undo_and_returns_is_rolled_back(worker, learns_from):
    rest = [step("abort")] * (learns_from == "response")
    job = worker.submit(block("seq", call("pay"), *rest, undo("refund")), group=uuid.uuid4().hex)
    job.suspended()
    if learns_from == "delivery":
        with job.undelivered():
            complete(job, "pay")
            job.client.cancel(*job.ref, graceful=True)
    else:
        complete(job, "pay")
        job.running("abort")
        job.client.cancel(*job.ref, graceful=True)
    check_refunds(job, "refund")


@pytest.mark.needs("rollbacks")
@pytest.mark.parametrize("rest", [[], [block("continue", step("next"))]], ids=["return", "continue"])
def test_a_rollback_in_place_of_the_end_replays_the_last_signal(worker, tmp_path, rest):
    """The worker does not know of the cancellation, so the cluster starts the rollback."""
    program = block(
        "seq", undo("release"), step("reserve"), sleep("nap"), leaf("signal", "paid"), undo("refund"), *rest
    )
    job = worker.submit(program, {"after": "paid", "gate": str(tmp_path / "gate")})
    job.finish("reserve")
    job.suspended()
    job.client.signal(*job.ref, "paid", "early")
    job.client.end_sleep(*job.ref, "nap")
    job.wait(lambda run: ("paid", "early") in run.seen, "the signal")
    job.client.cancel(*job.ref, graceful=True)
    (tmp_path / "gate").touch()
    job.close()
    assert (job.ended().last_failure.code, calls(job)) == ("ROLLED_BACK", {"reserve": 1, "refund": 1, "release": 1})


@pytest.mark.needs("first", "rollbacks")
def test_a_loser_cannot_continue_the_job_with_the_result_of_its_child(worker):
    loser = block("seq", call("pay"), block("continue", step("ship")))
    job = worker.submit(race_against_stop(loser), group=uuid.uuid4().hex)
    lose_with_result(job)
    job.close()
    assert (job.result(), calls(job)) == ([["now"], []], {})


@pytest.mark.needs("first", "rollbacks")
@pytest.mark.parametrize("ending", [roll_back(), sleep("rest")], ids=["roll_back", "cancel"])
def test_a_rollback_undoes_a_loser_that_completed_after_the_delivery(worker, ending):
    job = worker.submit(block("seq", race_against_stop(PAYMENT, [step("abort")]), ending))
    job.suspended()
    job.client.signal(*job.ref, "stop", "now")
    job.running("abort")
    job.child("pay").finish("work")
    job.child("pay").ended()
    job.close()
    if ending["op"] == "sleep":
        job.suspended()
        job.client.cancel(*job.ref)
    assert (job.ended().last_failure.code, calls(job)) == ("ROLLED_BACK", {"abort": 1, "refund": 1})


@pytest.mark.needs("first", "rollbacks")
def test_a_losing_call_all_is_cancelled_with_the_results_that_it_has(worker):
    booking = leaf("call_all", "book", of=[step("flight"), sleep("hotel")])
    job = worker.submit(race_against_stop(block("try", booking, undo("release")), then=step("abort")))
    job.child("book.0").finish("flight")
    job.child("book.0").ended()
    job.client.signal(*job.ref, "stop", "now")
    run = job.running("abort")
    assert (run.seen, run.registered) == ([("stop", "now"), ("book", "CANCEL_REQUESTED")], ["release"])
    assert (run.results["book"], job.child("book.1").ended().state) == (["flight", None], "CANCELLED")
    job.close()


@pytest.mark.needs("first", "rollbacks")
@pytest.mark.parametrize(
    "then", [step("abort"), None, block("continue", block("seq"))], ids=["step", "end", "continue"]
)
def test_a_loser_whose_child_is_dead_has_it_rolled_back(worker, then):
    payment = call("pay", of=[block("seq", undo("refund"), step("charge"))])
    job = worker.submit(race_against_stop(payment, then=then), group=uuid.uuid4().hex)
    child = job.child("pay")
    job.suspended()
    with job.undelivered():
        job.client.signal(*job.ref, "stop", "now")
        child.finish("charge", fails=True)
        assert child.ended().state == "DEAD"
    job.close()
    child.finish("refund")
    assert (job.ended().state, child.ended().last_failure.code) == ("COMPLETED", "ROLLED_BACK")


@pytest.mark.needs("rollbacks")
@pytest.mark.parametrize("order", [1, -1], ids=["stored", "unsent"])
def test_a_cancelled_job_with_an_undo_rolls_back_instead_of_continuing(worker, order):
    job = worker.submit(block("seq", *[undo("refund"), step("charge")][::order], block("continue", step("next"))))
    job.running("charge")
    job.client.cancel(*job.ref, graceful=True)
    job.close()
    assert (job.ended().last_failure.code, calls(job)) == ("ROLLED_BACK", {"charge": 1, "refund": 1})


def test_continue_as_keeps_only_unread_messages_and_signals(worker):
    turn = [step("work"), leaf("signal", "go"), leaf("receive", "next", message="item")]
    job = worker.submit(block("seq", *turn, block("continue", block("seq", *turn, leaf("signal", "stop")))))
    for value in ("one", "two"):
        job.client.send(*job.ref, "item", value)
    for name in ("go", "stop"):
        job.client.signal(*job.ref, name, "early")
    job.finish("work")
    job.finish("work")
    job.suspended()
    job.client.signal(*job.ref, "go", "late")
    assert job.result() == ["work", "late", "two", "early"]
    assert len(set(job.keys["work"])) == 2


def test_a_retry_from_a_step_repeats_the_later_steps_with_new_keys(worker):
    program = block("seq", step("a"), step("b"), leaf("receive", "next", message="item"), step("c"))
    job = worker.submit(program, max_attempts=1)
    job.client.send(*job.ref, "item", "one")
    for name in "abc":
        job.finish(name, fails=name == "c")
    assert job.ended().state == "DEAD"
    job.client.retry(*job.ref, from_step="b")
    for name in "bc":
        job.finish(name)
    assert job.result() == ["a", "b", "one", "c"]
    assert {name: len(set(keys)) for name, keys in job.keys.items()} == calls(job) == {"a": 1, "b": 2, "c": 2}


@pytest.mark.parametrize("fault", ["kill", pytest.param("freeze", marks=pytest.mark.full)])
def test_a_leader_change_before_a_step_or_a_suspension_repeats_nothing(connect, new_cluster, fault):
    cluster = new_cluster(3)
    worker = Interpreter(connect(cluster), cluster.client, "jobs")
    steps, sleeps = (worker.submit(block("seq", step("a"), *between, step("b"))) for between in ([], [sleep("nap")]))
    for job in (steps, sleeps):
        job.running("a")
    getattr(cluster, fault)(1)
    for job in (steps, sleeps):
        job.finish("a")
    sleeps.suspended()
    sleeps.client.end_sleep(*sleeps.ref, "nap")
    for job, runs in ((steps, 1), (sleeps, 2)):
        job.finish("b")
        assert (job.result()[-1], job.get().attempts, len(job.runs), calls(job)) == ("b", 1, runs, {"a": 1, "b": 1})


@pytest.mark.full
@pytest.mark.usefixtures("default_grace")
def test_another_worker_resumes_after_the_steps_of_one_that_was_killed(connect, node, queue):
    node.client.update_queue(queue, backoff={"initial": 0.01})
    killed = Interpreter(connect(node), node.client, queue).submit(block("seq", step("a"), step("b")))
    killed.finish("a")
    killed.running("b")
    killed.interpreter.adapter.close()
    job = Interpreter(connect(node), node.client, queue).job(killed.id)
    job.finish("b")
    assert (job.result(), calls(job)) == (["a", "b"], {"b": 1})
