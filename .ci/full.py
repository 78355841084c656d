"""Chooses the stages that .ci/full runs, and reports their results. That script describes the arguments."""

import argparse
import sys
import time

from scheduler import Ended, Started, run_all
from stages import RECORDS, Duration, Plan, Records, Stage, parse
from support import REPOSITORY

LOGS = RECORDS / "logs"
LINES_SHOWN = 80


def with_builds(plan: Plan, checks: list[Stage]) -> list[Stage]:
    needed = set(checks)
    for stage in [*checks, *reversed(plan.builds)]:
        if stage in needed:
            needed.update(stage.needs)
    return [build for build in plan.builds if build in needed] + checks


def run(plan: Plan, records: Records, chosen: list[Stage]) -> list[Stage]:
    """Runs these checks and their builds, and returns those that failed."""
    # The builds read the inputs too, so a pass counts only if they have not changed since before the first build.
    keys = records.current_keys(chosen)
    for stage, key in keys.items():
        records.remove(stage, key)
    began, cpu_seconds, failed = time.monotonic(), 0.0, []
    for event in run_all(with_builds(plan, chosen), REPOSITORY, plan.env, LOGS):
        prefix = f"[{(time.monotonic() - began) / 60:5.1f} min] {event.stage.name}"
        match event:
            case Started():
                print(f"{prefix} started")
            case Ended(stage, has_passed, duration):
                cpu_seconds += duration.cpu_seconds
                print(f"{prefix} {'passed' if has_passed else 'FAILED'}: {duration}")
                if not has_passed:
                    failed.append(stage)
                    log = LOGS / f"{stage.name}.log"
                    print(*log.read_text(errors="replace").splitlines()[-LINES_SHOWN:], f"(from {log})", sep="\n")
                elif stage in keys and records.current_keys([stage])[stage] == keys[stage]:
                    records.put(stage, keys[stage], duration)
                elif stage in keys:
                    print(f"{prefix} is not recorded, because its inputs changed during the run")
    print(f"\n{Duration(time.monotonic() - began, cpu_seconds)}  this run of {len(chosen)} stages, with their builds")
    return failed


def passes(plan: Plan, records: Records) -> dict[Stage, Duration | None]:
    return {stage: records.get(stage, key) for stage, key in records.current_keys(plan.checks).items()}


def report(plan: Plan, records: Records) -> bool:
    """Prints the duration of each stage that has passed for the current files, and returns whether all have."""
    durations = passes(plan, records)
    for stage, duration in durations.items():
        if duration:
            print(f"{duration}  {stage.name}")
    if pending := [stage.name for stage, duration in durations.items() if not duration]:
        print(f"{len(pending)} of {len(durations)} stages have not passed for the current files:", *pending)
    else:
        print(f"all {len(durations)} stages have passed for the current files")
    return not pending


def main() -> int:
    plan = parse((REPOSITORY / ".ci/stages.toml").read_text(), REPOSITORY)
    records = Records(REPOSITORY, RECORDS / "passed", plan.env)
    parser = argparse.ArgumentParser(prog=".ci/full")
    parser.add_argument("--status", action="store_true", help="only report what has passed")
    parser.add_argument("stages", nargs="*", choices=[stage.name for stage in plan.checks], metavar="STAGE")
    arguments = parser.parse_args()
    if arguments.status:
        return 0 if report(plan, records) else 1
    if arguments.stages:
        chosen = [stage for stage in plan.checks if stage.name in arguments.stages]
    else:
        chosen = [stage for stage, duration in passes(plan, records).items() if not duration]
    if failed := run(plan, records, chosen):
        print("failed:", *(stage.name for stage in failed))
    is_complete = report(plan, records)
    return 0 if not failed and (is_complete or arguments.stages) else 1


if __name__ == "__main__":
    sys.exit(main())
