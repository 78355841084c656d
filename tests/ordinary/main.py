"""Runs the incidents on two releases, and reports the differences that explained.toml does not explain."""

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import differences
import waiting
from incidents import INCIDENTS
from releases import APPLICATIONS, HERE, Application, Release
from shop import Ledger, Shop

from support import REPOSITORY

OUTPUT = REPOSITORY / "target/ordinary/runs"


def parse_arguments() -> argparse.Namespace:
    def existing(path: str) -> Path:
        if not Path(path).exists():
            raise argparse.ArgumentTypeError(f"{path} does not exist")
        return Path(path).resolve()

    parser = argparse.ArgumentParser(prog="check", description=__doc__)
    parser.add_argument("old_binary", type=existing)
    parser.add_argument("old_tree", type=existing)
    parser.add_argument("new_binary", type=existing)
    parser.add_argument("new_tree", type=existing, nargs="?", default=REPOSITORY, help="default: this checkout")
    parser.add_argument("-i", "--incident", action="append", choices=INCIDENTS, help="default: all")
    parser.add_argument("-a", "--application", action="append", choices=APPLICATIONS, help="default: all")
    parser.add_argument("-j", "--jobs", type=int, default=16, help="runs at once; default: %(default)s")
    return parser.parse_args()


def record(incident: str, name: str, release: Release, application: Application) -> Ledger | None:
    """Runs one incident, and writes its ledger beside its logs. Returns None if it did not reach its end."""
    directory = release.directory / incident / name
    directory.mkdir(parents=True)
    started = time.monotonic()
    with Shop(release, application, directory) as shop:
        try:
            INCIDENTS[incident](shop)
        except InterruptedError:
            return None
        except Exception:
            print(f"FAILED {incident}, {name}, {release.name}; see {directory}\n{traceback.format_exc()}", flush=True)
            return None
        finally:
            (directory / "ledger.json").write_text(json.dumps(shop.ledger, indent=2) + "\n")
    shutil.rmtree(shop.node.data(1))
    print(f"ran {incident}, {name}, {release.name} in {time.monotonic() - started:.0f} s", flush=True)
    return shop.ledger


def record_all(
    scenarios: list[tuple[str, str]], releases: list[Release], jobs: int
) -> dict[tuple[str, str], list[Ledger | None]]:
    """Returns the ledgers of each incident and application, in the order of the releases."""
    names = sorted({name for _, name in scenarios})
    built = {(name, release): APPLICATIONS[name](release) for name in names for release in releases}
    with ThreadPoolExecutor(jobs) as pool:
        runs = {
            (incident, name): [pool.submit(record, incident, name, each, built[name, each]) for each in releases]
            for incident, name in scenarios
        }
        try:
            return {scenario: [run.result() for run in pair] for scenario, pair in runs.items()}
        except BaseException:
            waiting.interrupted.set()
            pool.shutdown(cancel_futures=True)
            raise


def report(ledgers: dict[tuple[str, str], list[Ledger | None]], explanations: list[differences.Explanation]) -> bool:
    """Prints the problems, and returns whether there are none."""
    complete = {scenario: pair for scenario, pair in ledgers.items() if None not in pair}
    found = [each for scenario, pair in complete.items() for each in differences.compare(*scenario, *pair)]
    expected = [each for each in explanations if (each.incident, each.application) in complete]
    unexplained, unused = differences.unexplained(found, expected), differences.unused(found, expected)
    for difference in unexplained:
        print("UNEXPLAINED", difference)
    for explanation in unused:
        print("UNUSED in explained.toml:", explanation)
    print(
        f"{len(complete)} of {len(ledgers)} scenarios compared: {len(found)} differences, "
        f"{len(unexplained)} unexplained; {len(unused)} unused explanations"
    )
    return len(complete) == len(ledgers) and not unexplained and not unused


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    explanations = differences.load(HERE / "explained.toml", INCIDENTS, APPLICATIONS)
    OUTPUT.mkdir(parents=True, exist_ok=True)
    output = Path(tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=OUTPUT))
    print(f"the ledgers and logs are in {output}", flush=True)
    releases = [
        Release("old", arguments.old_binary, arguments.old_tree, output / "old"),
        Release("new", arguments.new_binary, arguments.new_tree, output / "new"),
    ]
    scenarios = [
        (incident, name)
        for incident in dict.fromkeys(arguments.incident or INCIDENTS)
        for name in dict.fromkeys(arguments.application or APPLICATIONS)
    ]
    return 0 if report(record_all(scenarios, releases, arguments.jobs), explanations) else 1


if __name__ == "__main__":
    sys.exit(main())
