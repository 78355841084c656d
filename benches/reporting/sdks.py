"""Sections that run the comparisons in `benches/sdk`."""

from statistics import median

from .page import number, ratio, spread, table
from .runner import Runner, values


def worker_table(runner: Runner, command: str, systems: dict[str, list[float]]) -> str:
    """The first system is Wharf."""
    (name, ours), *others = systems.items()
    rows = [[name, spread(ours), ""], *([other, spread(rates), ratio(ours, rates)] for other, rates in others)]
    return table(command, runner.runs, ["System", "Jobs per second", "Wharf's ratio"], rows)


def python(runner: Runner) -> str:
    command = f"benches/sdk/python/run --jobs {runner.scaled(2_000)}"
    names = {
        "wharf": "Wharf",
        "wharf_tasks": "Wharf, typed tasks",
        "celery --pool=solo": "Celery, solo pool",
        "celery --pool=prefork": "Celery, prefork pool",
        "dramatiq": "Dramatiq",
    }
    runs = runner.script(*command.split())["runs"]
    return worker_table(runner, command, {name: values(runs[system], "work") for system, name in names.items()})


def typescript(runner: Runner) -> str:
    return by_system(runner, f"benches/sdk/typescript/run --jobs {runner.scaled(20_000)} --concurrency 100")


def go(runner: Runner) -> str:
    return by_system(runner, f"benches/sdk/go/run --jobs {runner.scaled(50_000)}")


def java(runner: Runner) -> str:
    return by_system(runner, f"benches/sdk/java/run --jobs {runner.scaled(30_000)}")


def by_system(runner: Runner, command: str) -> str:
    systems: dict[str, list[float]] = {}
    for run in runner.script(*command.split())["runs"]:
        systems.setdefault(run["system"], []).append(run["work"])
    return worker_table(runner, command, systems)


def celery(runner: Runner) -> str:
    command = f"benches/sdk/celery/run --only-throughput --tasks {runner.scaled(1_000)}"
    rows = []
    for pool, brokers in runner.script(*command.split())["runs"].items():
        for index, name in enumerate((f"Worker with `{pool}`", "Its producer")):
            ours, theirs = ([run[index] for run in brokers[broker]] for broker in ("Wharf", "RabbitMQ"))
            rows.append([name, spread(ours), spread(theirs), ratio(ours, theirs)])
    return table(command, runner.runs, ["Tasks per second", "Wharf", "RabbitMQ", "Wharf's ratio"], rows)


def steps(runner: Runner) -> str:
    command = f"benches/sdk/steps/run --seconds {runner.scale:g}"
    rows = []
    for mode, systems in runner.script(*command.split())["runs"].items():
        for system, name in {"wharf": "Wharf", "dbos": "DBOS", "restate": "Restate"}.items():
            lead = "" if system == "wharf" else number(median(systems["wharf"]) / median(systems[system]))
            rows.append([mode.capitalize(), name, spread(systems[system]), lead])
    return table(command, runner.runs, ["Mode", "System", "Jobs per second", "Wharf's ratio, of the medians"], rows)
