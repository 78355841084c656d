"""Sections that compare Wharf with RabbitMQ, NATS and Kafka, through `benches/compare`."""

import json
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from .page import ratio, spread, table
from .runner import ROOT, Json, Runner, values
from .sizing import Results, System, take_turns
from .throughput import throughput_table

COMPARE = ROOT / "benches/compare/target/release/compare"
NAMES = {"nats": "NATS", "rabbitmq": "RabbitMQ", "kafka": "Kafka"}
BOTH = ("nats", "rabbitmq")
KAFKA_RUN_FACTOR = 6
"""The runs beside Kafka last this many times longer, because its JVMs spend the first part compiling their code."""
CONCURRENCY = {
    "typical": "256 workers of 256",
    "typical8": "256 workers of 8",
    "typical1": "256 workers of 1",
    "cycle": "4 workers of 256",
}
"""As `benches/compare/src/mode.rs` defines the modes."""
FIRST_RATE = 8_000


def label(runner: Runner, system: str) -> str:
    """The name of a system, with the version that `compare/setup` has installed."""
    if system == "wharf":
        return "Wharf"
    versions = dict(line.split() for line in (runner.peers / "wharf-peers").read_text().splitlines())
    return f"{NAMES[system]} {versions[f'{system}-server'].split('-')[0]}"


def compare(runner: Runner, systems: Sequence[str], arguments: str) -> dict[str, list[Json]]:
    """Runs one mode, and returns the runs of each system."""
    if not COMPARE.exists():
        raise RuntimeError("run `cargo build --release --manifest-path benches/compare/Cargo.toml` first")
    peers = ",".join(system for system in systems if system != "wharf")
    command = [str(COMPARE), f"--tree={runner.peers}", f"--base-port={runner.base_port}", *arguments.split()]
    command.append(f"--peers={peers}" if peers else "--peers")
    if "wharf" in systems:
        command.append(f"--wharf={runner.wharf}")
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "results.json")
        runner.output(*command, "--json", path)
        runs = json.loads(path.read_text())["runs"]
    return {label(runner, system): [run["figures"] for run in runs if run["system"] == system] for system in systems}


def cycles(runner: Runner, mode: str, peers: Sequence[str], arguments: str = "") -> Results:
    def time(system: str, count: int) -> float:
        (runs,) = compare(runner, [system], f"--modes {mode} --runs 1 --count {count} {arguments}").values()
        return count / values(runs, "cycle_per_s")[0]

    systems = [System(label(runner, name), CONCURRENCY[mode], partial(time, name)) for name in ("wharf", *peers)]
    return take_turns(runner, systems, FIRST_RATE)


def throughput(runner: Runner, mode: str, peers: Sequence[str]) -> str:
    return throughput_table(runner, f"compare --modes {mode}", {"Cycles per second": cycles(runner, mode, peers)})


typical = partial(throughput, mode="typical", peers=BOTH)
typical8 = partial(throughput, mode="typical8", peers=BOTH)
typical1 = partial(throughput, mode="typical1", peers=BOTH)
batched = partial(throughput, mode="cycle", peers=["nats"])


def kafka(runner: Runner) -> str:
    return throughput(replace(runner, seconds=runner.seconds * KAFKA_RUN_FACTOR), "typical", ["kafka"])


PACED = "--modes rate1000 --seconds 5"


def latency(runner: Runner) -> str:
    ours, theirs = (systems := compare(runner, ["wharf", "nats"], f"{PACED} --runs {runner.runs}")).values()
    rows = []
    for quantile in ("p50", "p99"):
        wharf, peer = values(ours, "e2e_ms", quantile), values(theirs, "e2e_ms", quantile)
        rows.append([quantile, spread(wharf), spread(peer), ratio(wharf, peer)])
    header = ["Submit to delivery, ms", *systems, "Wharf's ratio (lower is better)"]
    return table(f"compare {PACED}", runner.runs, header, rows)


ROUND_TRIPS_MS = (1, 20)


def network(runner: Runner) -> str:
    """Typical jobs with a delay between the nodes."""
    phases = {
        f"Cycles per second at {round_trip} ms": cycles(runner, "typical", BOTH, f"--round-trip {round_trip}")
        for round_trip in ROUND_TRIPS_MS
    }
    return throughput_table(runner, "compare --round-trip MS --modes typical", phases)


def network_latency(runner: Runner) -> str:
    rows = []
    for round_trip in ROUND_TRIPS_MS:
        systems = compare(runner, ["wharf", *BOTH], f"--round-trip {round_trip} {PACED} --runs {runner.runs}")
        for name, runs in systems.items():
            latencies = [spread(values(runs, "e2e_ms", quantile)) for quantile in ("p50", "p99")]
            rows.append([f"{round_trip} ms", name, *latencies])
    return table(f"compare --round-trip MS {PACED}", runner.runs, ["Round trip", "System", "p50, ms", "p99, ms"], rows)
