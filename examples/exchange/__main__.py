"""A data exchange that uses every messaging pattern, while its leader is killed three times.

exchange.toml declares the queues, routes, alert and worker programs. This program is the controller.

    sdk/python/run examples/exchange
"""

import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import wharf
from wharf.testing import Cluster, free_port

HERE = Path(__file__).resolve().parent
DATASETS = [f"dataset-{number}" for number in range(40)]
SUBJECTS = ["data.eu.temperature", "data.us.temperature", "data.eu.wind", "data.us.rain"] * 15
TIMEOUT = 60


def record_progress(client: wharf.Client) -> None:
    """Attributes: a key-value store with compare-and-swap."""
    first = client.set_attribute("sources/eu/last_run", 1, if_revision=0)
    client.set_attribute(first.name, 2, if_revision=first.revision)
    rejected("a stale update", wharf.RevisionMismatch, lambda: client.set_attribute(first.name, 3, if_revision=0))
    check("the attribute is found by prefix", [found.json() for found in client.list_attributes("sources/")] == [2])


def fetch_into_cache(client: wharf.Client, cluster: Cluster) -> None:
    """Forwarding: each result goes to the cache, and a reply goes to a private queue."""
    inbox = client.create_queue().name
    for name in DATASETS:
        client.submit("fetch", name, id=name, labels={"source": "eu"}, forward_to="cache", reply_to=inbox)
    kill_leader(cluster)
    results = [client.wait("fetch", name, timeout=TIMEOUT).result() for name in DATASETS]
    check("the cache has every dataset", [client.get("cache", name).payload for name in DATASETS] == results)
    states = [reply.labels["wharf.state"] for reply in client.list_packages(inbox)]
    check(f"{inbox} has a reply for each", states == ["COMPLETED"] * len(DATASETS))
    check("the cache is purged", client.purge("cache") == len(DATASETS))


def reject_and_alert(client: wharf.Client) -> None:
    """Validation rejects bad packages, and an alert reports those that fail."""
    rejected("a missing label", wharf.ValidationFailed, lambda: client.submit("fetch", "dataset-x"))
    rejected("a schema violation", wharf.ValidationFailed, lambda: client.submit("statistics", {"off": 1}))
    client.submit("fetch", "broken", labels={"source": "eu"})
    eventually("the operator is alerted to a dead package", lambda: client.list_packages("operations"))


def publish(client: wharf.Client, cluster: Cluster, kept: Path) -> None:
    """Publish/subscribe: routes copy each package to queues, and subscribers get it live."""
    copies = []
    for number, subject in enumerate(SUBJECTS):
        copies += client.publish(subject, subject, id=f"p-{number}")
        if number == len(SUBJECTS) // 2:
            kill_leader(cluster)
    maps = [copy.result(TIMEOUT) for copy in copies if copy.queue == "maps"]
    check("each temperature is drawn", maps == [f"a map of {s}".encode() for s in SUBJECTS if "temperature" in s])
    client.call("fetch", "wind", id="wind", labels={"source": "eu"}, forward_to="data.eu.wind")
    check("a result is forwarded to a subject", client.get("archive", "wind").text() == "content of wind")
    archived = {package.id for package in client.list_packages("archive")}
    check("the archive has everything", len(archived) == len(SUBJECTS) + 1)
    eventually("the persister has everything on disk", lambda: persisted(kept) == archived)
    with client.subscribe("news.*") as news:
        listed = client.publish("news.late", "extra", queues=["cache", "archive"])
        check("a package goes to a list of queues", [copy.queue for copy in listed] == ["cache", "archive"])
        check("and to a subscriber", news.next(TIMEOUT).text() == "extra")


def request_statistics(client: wharf.Client, cluster: Cluster) -> None:
    """Request and reply. The queue is paused, so that the leader dies while the call is pending."""
    client.pause_queue("statistics")
    with ThreadPoolExecutor() as threads:
        reply = threads.submit(client.call, "statistics", {"of": "cache"}, timeout=TIMEOUT)
        eventually("a request is pending", lambda: client.list_packages("statistics"))
        kill_leader(cluster)
        client.resume_queue("statistics")
        check("the reply arrives", json.loads(reply.result()) == {"of": "cache", "letters": 5})


def browse(port: int) -> None:
    """A web client reaches the fetchers through proxy.py."""
    proxy = f"http://127.0.0.1:{port}"
    with urllib.request.urlopen(f"{proxy}/web", timeout=TIMEOUT) as response:
        check("the proxy returns a dataset", response.read() == b"content of web")
    rejected("a broken source", urllib.error.HTTPError, lambda: urllib.request.urlopen(f"{proxy}/broken"))


def persisted(directory: Path) -> set[str]:
    lines = [line for file in directory.iterdir() for line in file.read_text().splitlines(keepends=True)]
    return {json.loads(line)["id"] for line in lines if line.endswith("\n")}


def kill_leader(cluster: Cluster) -> None:
    cluster.kill(leader := cluster.leader())
    print(f"killed the leader, node {leader}")
    cluster.start(leader)


def check(claim: str, holds: object) -> None:
    if not holds:
        sys.exit(f"FAILED: {claim}")
    print(claim)


def eventually(claim: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not (holds := condition()) and time.monotonic() < deadline:
        time.sleep(0.1)
    check(claim, holds)


def rejected(what: str, expected: type[Exception], action: Callable[[], object]) -> None:
    try:
        action()
    except expected as error:
        print(f"{what} is rejected: {error}")
    else:
        sys.exit(f"FAILED: {what} was accepted")


def main(cluster: Cluster, client: wharf.Client, kept: Path) -> None:
    # The manifest's commands are `wharf` and `python3`, which must be this server binary and this interpreter.
    (kept.parent / "wharf").symlink_to(cluster.binary)
    path = os.pathsep.join([str(kept.parent), os.path.dirname(sys.executable), os.environ["PATH"]])
    port = free_port()
    env = dict(os.environ, WHARF_ADDR=cluster.addr, KEPT=str(kept), PROXY_PORT=str(port), PATH=path)
    kept.mkdir()
    subprocess.run(["wharf", "apply", "-f", "exchange.toml"], cwd=HERE, env=env, check=True)
    command = ["wharf", "work", "--manifest", "exchange.toml"]
    with subprocess.Popen(command, cwd=HERE, env=env, stderr=subprocess.DEVNULL) as workers:
        try:
            eventually("the persister has subscribed", lambda: client.list_routes("persist"))
            record_progress(client)
            fetch_into_cache(client, cluster)
            reject_and_alert(client)
            publish(client, cluster, kept)
            request_statistics(client, cluster)
            browse(port)
        finally:
            workers.terminate()
    check("the workers drain and exit", workers.returncode == 0)


if __name__ == "__main__":
    with Cluster(nodes=3) as cluster, wharf.Client(cluster.addr) as client, tempfile.TemporaryDirectory() as directory:
        main(cluster, client, Path(directory, "kept"))
