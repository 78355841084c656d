"""Carries out a plan of the model with a real worker, interrupts it, and checks that it does what the model did."""

import json
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from deploys import ADDED, add_branch, add_step, without_added
from jobs import Interpreter, Run
from model import Plan, Stage, children_of
from programs import CAUSE, Program, walk
from rollbacks import Rollback

import wharf


@dataclass(frozen=True)
class Interruption:
    fault: str = "none"
    after: str | None = None
    """Right after the handler has seen the outcome of this call."""
    stage: int | None = None
    """While the functions of this stage run, or the package is suspended in it."""
    program: Program | None = field(default=None, repr=False)
    """What the fault `deploy` changes the program to."""
    undo_fault: str = "none"
    """What happens to one undo, if there is a rollback."""


def points(plan: Plan, random: Random, deploys: bool) -> Iterator[list[Interruption]]:
    """The interruptions for each point of a plan. `cancel` starts a rollback, and the others must change nothing."""
    lost_lease, cancel = ["crash", "suspension"], ["cancel"] * bool(plan.undos)
    for name, _ in plan.seen:
        yield [Interruption(fault, after=name) for fault in lost_lease + cancel]
    for index, stage in enumerate(plan.stages[:-1]):
        if not stage.running and plan.stages[index + 1].event[0] == "timeout":
            continue
        faults = lost_lease + ["failure"] * stage.all_handled if stage.running else []
        point = [Interruption(fault, stage=index) for fault in faults + cancel]
        if deploys and stage.seen and not stage.withheld:
            programs = (change(plan, stage.seen, random) for change in (add_step, add_branch))
            point += [Interruption("deploy", stage=index, program=each) for each in programs if each]
        if point:
            yield point


class Trial:
    def __init__(self, interpreter: Interpreter, plan: Plan, interruption: Interruption, directory: Path) -> None:
        self.plan, self.interruption = plan, interruption
        self.gate = directory / f"{interruption.fault}-{interruption.after}"
        self.pause = interruption.after
        pause = {"after": self.pause, "gate": str(self.gate)} if self.pause else None
        self.deployed = directory / f"deploy-{id(interruption)}"
        deploy = {"program": interruption.program, "gate": str(self.deployed)} if interruption.program else None
        self.job = interpreter.submit(plan.program, pause, deploy, group=uuid.uuid4().hex)
        self.undos = {part["name"] for part in walk(plan.program) if part["op"] == "undo"}
        self.functions = {ADDED, *plan.dropped}.union(*(stage.running for stage in plan.stages))
        self.reordered = 0
        """How many outcomes precede the deploy. A new step can change the order in which they are replayed."""
        self.cancelled_at: int | None = None
        """How many outcomes precede the cancellation. The plan does not describe later ones."""
        self.last_fence: dict[str, int] = {}
        """For each function that has ended or lost, the last run that may call it."""
        self.withheld: list[str] = []
        """The functions whose failure is or was withheld, oldest first."""
        self.job.react(self.end_functions)

    def run(self) -> None:
        job = self.job
        try:
            self.follow_plan()
            if self.cancelled_at is not None or self.plan.rolls_back:
                self.roll_back()
            if self.cancelled_at is None:
                self.check_effects()
        except (AssertionError, wharf.Error) as error:
            problem = str(error).partition("\n")[0]
            if self.interruption.program:
                problem += f"\nafter the deploy of {json.dumps(self.interruption.program)}"
            raise AssertionError(f"{self.interruption}: {problem}\n{job.describe()}") from None
        finally:
            self.gate.touch()
            self.deployed.unlink(missing_ok=True)
            for each in (job, *map(job.child, self.plan.children)):
                each.close()

    def follow_plan(self) -> None:
        """Returns at the last stage, or once the job is cancelled."""
        for index, stage in enumerate(self.plan.stages):
            self.cause(stage.event, stage)
            run = self.reach(stage)
            if self.is_paused(run):
                self.cancel(index, len(run.seen))
                return
            ended = self.dropped(stage.seen).union(self.withheld).difference(stage.withheld)
            self.last_fence = dict.fromkeys(ended, run.fence) | self.last_fence
            self.settle(index)
            if index == self.interruption.stage:
                if self.interruption.fault == "cancel":
                    self.cancel(index, stage.seen)
                    return
                self.interrupt(run, stage)
                self.reach(stage)
                self.settle(index)

    def settle(self, index: int) -> None:
        """Checks that the worker has committed a stage."""
        job, (stage, *later) = self.job, self.plan.stages[index:]
        if stage.running:
            for name in stage.cancelled:
                assert job.child(name).get().state == "CANCELLED", f"the abandoned {name} is not cancelled"
        elif later and later[0].event[0] != "timeout":
            job.suspended()

    def interrupt(self, run: Run, stage: Stage) -> None:
        if self.interruption.fault != "deploy":
            self.job.interrupt(run, self.interruption.fault)
            return
        self.reordered = stage.seen
        self.deployed.touch()
        if stage.running:
            self.job.interrupt(run, "crash")
        else:
            self.job.wake()

    def cancel(self, index: int, seen: int) -> None:
        """The worker learns of it with its next record, so no function of a later stage may start."""
        self.job.client.cancel(*self.job.ref, graceful=True)
        self.functions = set(self.plan.dropped).union(*(stage.running for stage in self.plan.stages[: index + 1]))
        self.cancelled_at = seen
        self.job.react(self.end_forward_functions)
        self.gate.touch()

    def roll_back(self) -> None:
        job, plan = self.job, self.plan
        for part in walk(plan.program):
            for name in children_of(part):
                job.child(name).close()
        rollback = Rollback(job, self.undos, self.interruption.undo_fault)
        state = rollback.run()
        with job.frozen():
            self.check_runs()
            unplanned = [each for run in job.runs.values() for each in run.seen if each not in plan.seen]
            was_interrupted = any(outcome == "CANCEL_REQUESTED" for _, outcome in unplanned)
        if state == "COMPLETED" and not (plan.rolls_back or was_interrupted or rollback.done):
            return  # The handler has returned before the cancellation could interrupt it.
        assert state == "CANCELLED", f"the rollback has ended {state}"
        seen = len(plan.seen) if self.cancelled_at is None else self.cancelled_at
        rollback.check({name for name, since in plan.undos.items() if since <= seen})
        if self.cancelled_at is None:
            assert [each.error for each in job.steps("ROLLBACK")] == [CAUSE]

    def cause(self, event: tuple[Any, ...], stage: Stage) -> None:
        job = self.job
        match event:
            case "together", *events:
                with job.undelivered():
                    for each in events:
                        self.cause(each, stage)
            case "finish", name, fails if name in stage.withheld:
                job.finish(name, fails)
                self.withheld.append(name)
            case "finish", name, fails:
                self.last_fence[name] = job.running(name).fence
                job.finish(name, fails)
            case "child", name, fails:
                job.child(name).finish("work", fails)
                job.child(name).ended()
            case "signal", name:
                job.client.signal(*job.ref, name, name)
            case "send", name, value:
                job.client.send(*job.ref, name, value)
            case "sleep", name:
                job.client.end_sleep(*job.ref, name)

    def is_paused(self, run: Run) -> bool:
        return self.pause in dict(run.seen)

    def reach(self, stage: Stage) -> Run:
        """Returns a paused run only if it is to be cancelled."""

        def has_reached(run: Run) -> bool:
            self.check_runs()
            have_started = stage.running <= run.running and set(stage.withheld) <= set(run.started)
            return self.is_paused(run) or (len(self.outcomes(run)) >= stage.seen and have_started)

        while self.is_paused(run := self.job.wait(has_reached, str(stage))) and self.interruption.fault != "cancel":
            self.job.interrupt(run, self.interruption.fault)
            self.pause = None
            self.gate.touch()
        return run

    def end_functions(self, run: Run) -> None:
        """Ends those that no later event of the plan ends. One can start after its run has reached the last stage."""
        dropped = self.dropped(len(self.outcomes(run)))
        for name in run.running & {ADDED, *dropped}:
            self.job.end_function(run, name)
        failed = [name for name in self.withheld if name not in dropped and name not in dict(run.seen)]
        if set(failed) <= run.running:
            for name in failed:
                self.job.end_function(run, name, fails=True)

    def end_forward_functions(self, run: Run) -> None:
        for name in run.running - self.undos:
            self.job.end_function(run, name)

    def outcomes(self, run: Run) -> list[tuple[str, Any]]:
        """While the winner of a race is in a new step, a loser can see the outcome of its last function.

        A graceful cancellation lets a child complete that has lost, if its parent has not reported that yet.
        """
        ignored = {ADDED, *self.plan.dropped} if self.reordered else set()
        if self.cancelled_at is not None:
            ignored |= {part["name"] for part in walk(self.plan.program) if children_of(part)} - {*dict(self.plan.seen)}
        return [(name, outcome) for name, outcome in run.seen if name not in ignored]

    def dropped(self, seen: int) -> set[str]:
        return {name for name, since in self.plan.dropped.items() if since <= seen}

    def check_runs(self) -> None:
        planned = self.plan.seen[: self.cancelled_at]
        for run in self.job.runs.values():
            for index, (actual, expected) in enumerate(zip(self.outcomes(run), planned, strict=False)):
                allowed = planned[: self.reordered] if index < self.reordered else [expected]
                if self.cancelled_at is not None and expected[1] == "CANCEL_REQUESTED":
                    # As in `outcomes`, the remaining children of a loser may have completed.
                    (call,) = (part for part in walk(self.plan.program) if part.get("name") == expected[0])
                    allowed = [*allowed, (expected[0], ["work"] * len(children_of(call)))]
                assert actual in allowed, f"run {run.fence} saw {actual} instead of {expected}"
            for name in run.started:
                if name in self.undos:
                    assert self.plan.rolls_back or self.cancelled_at is not None, f"run {run.fence} started {name}"
                    continue
                assert name in self.functions, f"run {run.fence} started {name}, which the model never does"
                is_repeat = run.started.count(name) > 1 or run.fence > self.last_fence.get(name, run.fence)
                assert not is_repeat, f"run {run.fence} started {name} again"
        assert all(len(set(keys)) == 1 for keys in self.job.keys.values()), (
            f"an idempotency key changed: {self.job.keys}"
        )

    def check_effects(self) -> None:
        job, plan = self.job, self.plan
        result = None if plan.rolls_back else without_added(job.result())
        steps = job.client.steps(*job.ref)
        with job.frozen():
            self.check_runs()
        ran = [step.name for step in steps if (step.type, step.status) == ("RUN", "COMPLETED")]
        completed = {name.partition("@lost-")[0] for name in ran}  # A late branch stores its undos with this suffix.
        effects: dict[str, object] = {
            "completed": completed.difference(plan.dropped, self.undos, [ADDED]),
            "unread": sorted(step.value() for step in steps if step.type == "MESSAGE"),
        }
        if not plan.rolls_back:  # A rollback lets the running children finish.
            children = [step.name.replace("/", ".") for step in steps if step.child]
            effects |= {"result": result, "children": {name: job.child(name).ended().state for name in children}}
        for what, actual in effects.items():
            assert actual == getattr(plan, what), f"{what}: {actual} instead of {getattr(plan, what)}"
