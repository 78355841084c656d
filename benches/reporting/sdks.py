"""Sections that run the comparisons in `benches/sdk`."""

from functools import partial

from .program import program
from .runner import Runner
from .sizing import take_turns
from .throughput import throughput_table

TITLES = {
    "work": "Jobs per second",
    "submit": "Single submits per second",
    "threads": "`delay` per second, from threads",
    "tasks": "`delay_async` per second, from tasks",
    "solo": "Solo worker's tasks per second",
    "prefork": "Prefork worker's tasks per second",
    "queued": "Queued jobs per second",
    "called": "Called jobs per second",
}


def compare(runner: Runner, path: str, first_rate: float, subject: str = "System", variants: bool = False) -> str:
    with program(runner, path) as phases:
        results = {TITLES[phase]: take_turns(runner, systems, first_rate) for phase, systems in phases.items()}
    return throughput_table(runner, path, results, subject, variants)


python = partial(compare, path="benches/sdk/python/run", first_rate=2_000)
concurrent = partial(
    compare, path="benches/sdk/python/run-concurrent", first_rate=2_000, subject="Callers", variants=True
)
batches = partial(compare, path="benches/sdk/python/run-batches", first_rate=2_000, subject="Handler", variants=True)
typescript = partial(compare, path="benches/sdk/typescript/run", first_rate=4_000)
go = partial(compare, path="benches/sdk/go/run", first_rate=4_000)
java = partial(compare, path="benches/sdk/java/run", first_rate=4_000)
celery = partial(compare, path="benches/sdk/celery/run", first_rate=2_000, subject="Broker")
steps = partial(compare, path="benches/sdk/steps/run", first_rate=200)
