"""Carries out a plan of the model with a real worker, interrupts it, and checks that it does what the model did."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from jobs import Interpreter, Run
from model import Plan, Stage

import wharf


@dataclass(frozen=True)
class Interruption:
    fault: str = "none"
    after: str | None = None
    """Right after the handler has seen the outcome of this call."""
    stage: int | None = None
    """While the functions of this stage run."""


def points(plan: Plan) -> Iterator[list[Interruption]]:
    """For each point at which a worker holds the package, the interruptions that must change nothing."""
    faults = ["crash", "suspension"]
    for name, _ in plan.seen:
        yield [Interruption(fault, after=name) for fault in faults]
    for index, stage in enumerate(plan.stages):
        if stage.running:
            yield [Interruption(fault, stage=index) for fault in faults + ["failure"] * stage.all_handled]


class Trial:
    def __init__(self, interpreter: Interpreter, plan: Plan, interruption: Interruption, directory: Path) -> None:
        self.plan, self.interruption = plan, interruption
        self.gate = directory / f"{interruption.fault}-{interruption.after}"
        self.pause = interruption.after
        pause = {"after": self.pause, "gate": str(self.gate)} if self.pause else None
        self.job = interpreter.submit(plan.program, pause)
        self.functions = set(plan.dropped).union(*(stage.running for stage in plan.stages))
        self.last_fence: dict[str, int] = {}
        """For each function that has ended or lost, the last run that may call it."""
        self.withheld: list[str] = []
        """The functions whose failure is or was withheld, oldest first."""
        self.job.react(self.end_functions)

    def run(self) -> None:
        job, stages = self.job, self.plan.stages
        try:
            for index, stage in enumerate(stages):
                self.cause(stage)
                run = self.reach(stage)
                ended = self.dropped(stage.seen).union(self.withheld).difference(stage.withheld)
                self.last_fence = dict.fromkeys(ended, run.fence) | self.last_fence
                if index == self.interruption.stage:
                    job.interrupt(run, self.interruption.fault)
                    self.reach(stage)
                if stage is stages[-1]:
                    self.check_effects()
                elif stage.running:
                    for name in stage.cancelled:
                        assert job.child(name).get().state == "CANCELLED", f"the abandoned {name} is not cancelled"
                elif stages[index + 1].event[0] != "timeout":
                    job.suspended()
        except (AssertionError, wharf.Error) as error:
            problem = str(error).partition("\n")[0]
            raise AssertionError(f"{self.interruption}: {problem}\n{job.describe()}") from None
        finally:
            self.gate.touch()
            for each in (job, *map(job.child, self.plan.children)):
                each.close()

    def cause(self, stage: Stage) -> None:
        job = self.job
        match stage.event:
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

    def reach(self, stage: Stage) -> Run:
        def is_paused(run: Run) -> bool:
            return self.pause in dict(run.seen)

        def has_reached(run: Run) -> bool:
            self.check_runs()
            have_started = stage.running <= run.running and set(stage.withheld) <= set(run.started)
            return is_paused(run) or (len(run.seen) >= stage.seen and have_started)

        while is_paused(run := self.job.wait(has_reached, str(stage))):
            self.job.interrupt(run, self.interruption.fault)
            self.pause = None
            self.gate.touch()
        return run

    def end_functions(self, run: Run) -> None:
        """Ends those that no later event of the plan ends. One can start after its run has reached the last stage."""
        dropped = self.dropped(len(run.seen))
        for name in run.running & dropped:
            self.job.end_function(run, name)
        failed = [name for name in self.withheld if name not in dropped and name not in dict(run.seen)]
        if set(failed) <= run.running:
            for name in failed:
                self.job.end_function(run, name, fails=True)

    def dropped(self, seen: int) -> set[str]:
        return {name for name, since in self.plan.dropped.items() if since <= seen}

    def check_runs(self) -> None:
        for run in self.job.runs.values():
            for actual, expected in zip(run.seen, self.plan.seen, strict=False):
                assert actual == expected, f"run {run.fence} saw {actual} instead of {expected}"
            for name in run.started:
                assert name in self.functions, f"run {run.fence} started {name}, which the model never does"
                is_repeat = run.started.count(name) > 1 or run.fence > self.last_fence.get(name, run.fence)
                assert not is_repeat, f"run {run.fence} started {name} again"

    def check_effects(self) -> None:
        job, plan = self.job, self.plan
        result, steps = job.result(), job.client.steps(*job.ref)
        with job.frozen():
            self.check_runs()
            assert all(len(set(keys)) == 1 for keys in job.keys.values()), f"an idempotency key changed: {job.keys}"
        completed = {step.name for step in steps if (step.type, step.status) == ("RUN", "COMPLETED")}
        children = [step.name.replace("/", ".") for step in steps if step.child]
        effects = {
            "result": result,
            "completed": completed - set(plan.dropped),
            "children": {name: job.child(name).ended().state for name in children},
            "unread": sorted(step.value() for step in steps if step.type == "MESSAGE"),
        }
        for what, actual in effects.items():
            assert actual == getattr(plan, what), f"{what}: {actual} instead of {getattr(plan, what)}"
