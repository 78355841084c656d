"""A batch with a clean end: one asyncio producer feeds six worker processes, then seals the queue.

One worker is slow. Another is killed in the middle of a package, and so is the cluster's leader.

    sdk/python/run examples/push_pull
"""

import asyncio
import os
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import wharf
from wharf.testing import Cluster

LETTERS = {f"letter-{number}": f"letter {number}" for number in range(1500)}
SECONDS = {"ann": 0.01, "bob": 0.01, "cid": 0.01, "dot": 0.01, "slow": 0.5, "victim": 3600}


class Puller:
    """A worker process and its output."""

    def __init__(self, name: str, addr: str, directory: Path) -> None:
        self.name, self._log = name, directory / name
        command = [sys.executable, str(Path(__file__).with_name("pull.py")), str(SECONDS[name])]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, env=dict(os.environ, WHARF_ADDR=addr))

    def ids(self, event: str) -> list[str]:
        return [line.split()[-1] for line in self._log.read_text().splitlines() if line.startswith(event)]


async def push(client: wharf.AsyncClient, cluster: Cluster, victim: Puller) -> None:
    letters = [wharf.NewPackage("letters", text, id=id) for id, text in LETTERS.items()]
    await client.submit_many(letters[:1000])
    while not victim.ids("begin"):
        await asyncio.sleep(0.05)
    victim.process.kill()
    print(f"killed a worker while it was running {', '.join(victim.ids('begin'))}")
    cluster.kill(leader := cluster.leader())
    print(f"killed the leader, node {leader}")
    await client.submit_many(letters[1000:])
    await client.seal_queue("letters")
    print(f"submitted {len(LETTERS)} letters and sealed the queue")


async def run(cluster: Cluster, pullers: list[Puller]) -> dict[str, object]:
    """Returns the result of each completed letter."""
    async with wharf.AsyncClient(cluster.addr) as client:
        while (await client.get_queue("letters")).stats.workers < len(pullers):
            await asyncio.sleep(0.1)
        await push(client, cluster, victim=pullers[-1])
        await client.wait_queue("letters", timeout=60)
        packages = await asyncio.gather(*(client.get("letters", id) for id in LETTERS))
        return {package.id: package.result() for package in packages if package.state == "COMPLETED"}


def report(pullers: list[Puller], results: dict[str, object]) -> bool:
    print("\nworker  begun  ended  exit status")
    for puller in pullers:
        status = puller.process.wait(60)
        print(f"{puller.name:6} {len(puller.ids('begin')):6} {len(puller.ids('end')):6} {status:12}")
    ends, survivors = Counter(id for puller in pullers for id in puller.ids("end")), pullers[:-1]
    problems = {
        "lost": sum(results.get(id) != text[::-1] for id, text in LETTERS.items()),
        "completed twice": sum(count > 1 for count in ends.values()),
        "interrupted by the shutdown": sum(len(puller.ids("begin")) - len(puller.ids("end")) for puller in survivors),
        "workers that failed": sum(puller.process.returncode != 0 for puller in survivors),
    }
    print("", *(f"{problem}: {count}" for problem, count in problems.items()), sep="\n")
    return not any(problems.values())


if __name__ == "__main__":
    with Cluster(nodes=3) as cluster, tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        wharf.Client(cluster.addr).create_queue("letters")
        pullers = [Puller(name, cluster.addr, Path(directory)) for name in SECONDS]
        for puller in pullers:
            cleanup.callback(puller.process.kill)
        sys.exit(0 if report(pullers, asyncio.run(run(cluster, pullers))) else 1)
