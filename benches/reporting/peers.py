"""Sections that compare Wharf with RabbitMQ and NATS, through `benches/compare`."""

from functools import partial

from .page import ratio, spread, table
from .runner import ROOT, Json, Runner, values

COMPARE = ROOT / "benches/compare/target/release/compare"
NAMES = {"nats": "NATS", "rabbitmq": "RabbitMQ"}


def compare(runner: Runner, arguments: str) -> dict[str, list[Json]]:
    """Runs one mode, and returns the runs of each system, with Wharf first."""
    if not COMPARE.exists():
        raise RuntimeError("run `cargo build --release --manifest-path benches/compare/Cargo.toml` first")
    paths = ("--tree", runner.peers, "--wharf", runner.wharf)
    results = runner.script(COMPARE, *paths, "--base-port", str(runner.base_port), *arguments.split())
    labels = {peer: f"{name} {results['versions'][f'{peer}-server'].split('-')[0]}" for peer, name in NAMES.items()}
    labels["wharf"] = "Wharf"
    systems: dict[str, list[Json]] = {"Wharf": []}
    for run in results["runs"]:
        systems.setdefault(labels[run["system"]], []).append(run["figures"])
    return systems


def throughput(runner: Runner, mode: str, peers: str, count: int) -> str:
    arguments = f"--modes {mode} --peers {peers} --count {runner.scaled(count)}"
    systems = compare(runner, arguments)
    rows = []
    for name, runs in systems.items():
        rates = values(runs, "cycle_per_s")
        lead = "" if name == "Wharf" else ratio(values(systems["Wharf"], "cycle_per_s"), rates)
        rows.append([name, spread(rates), lead])
    return table(f"compare {arguments}", runner.runs, ["System", "Cycles per second", "Wharf's ratio"], rows)


typical = partial(throughput, mode="typical", peers="nats,rabbitmq", count=50_000)
typical8 = partial(throughput, mode="typical8", peers="nats,rabbitmq", count=30_000)
typical1 = partial(throughput, mode="typical1", peers="nats,rabbitmq", count=20_000)
batched = partial(throughput, mode="cycle", peers="nats", count=150_000)


def latency(runner: Runner) -> str:
    arguments = "--modes rate1000 --peers nats --seconds 5"
    ours, theirs = (systems := compare(runner, arguments)).values()
    rows = []
    for quantile in ("p50", "p99"):
        wharf, peer = values(ours, "e2e_ms", quantile), values(theirs, "e2e_ms", quantile)
        rows.append([quantile, spread(wharf), spread(peer), ratio(wharf, peer)])
    header = ["Submit to delivery, ms", *systems, "Wharf's ratio (lower is better)"]
    return table(f"compare {arguments}", runner.runs, header, rows)


def network(runner: Runner) -> str:
    """Typical jobs and latency with a delay between the nodes."""
    peers, size = "--peers nats,rabbitmq", f"--count {runner.scaled(30_000)}"
    rows = []
    for round_trip in (1, 20):
        typical = compare(runner, f"--round-trip {round_trip} --modes typical {peers} {size}")
        paced = compare(runner, f"--round-trip {round_trip} --modes rate1000 {peers} --seconds 5")
        for name, runs in typical.items():
            rates = values(runs, "cycle_per_s")
            lead = "" if name == "Wharf" else ratio(values(typical["Wharf"], "cycle_per_s"), rates)
            latencies = [spread(values(paced[name], "e2e_ms", quantile)) for quantile in ("p50", "p99")]
            rows.append([f"{round_trip} ms", name, spread(rates), lead, *latencies])
    header = ["Round trip", "System", "Typical cycles per second", "Wharf's ratio", "p50, ms", "p99, ms"]
    command = f"compare --round-trip MS --modes typical,rate1000 {peers} {size} --seconds 5"
    return table(command, runner.runs, header, rows)
