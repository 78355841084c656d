"""Compares a plain handler and a batch handler that insert into PostgreSQL. See README.md."""

import argparse
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import psycopg

import wharf
from wharf.testing import Cluster


@contextmanager
def postgres():
    """Yields a connection to a new server with the default durability, which listens only on a Unix socket."""
    with tempfile.TemporaryDirectory() as directory:
        user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
        if user:
            shutil.chown(directory, user)

        def run(program, *args):
            command = [Path(os.environ["POSTGRES_BIN"], program), "-Ddata", *args]
            subprocess.run(command, cwd=directory, user=user, check=True, stdout=subprocess.DEVNULL)

        run("initdb", "-Upostgres", "-Atrust", "-EUTF8", "--no-locale", "--no-sync")
        run("pg_ctl", "-llog", "-o", f"-p5432 -h '' -k {directory}", "start")
        try:
            with psycopg.connect(host=directory, port=5432, user="postgres", autocommit=True) as db:
                yield db
        finally:
            run("pg_ctl", "-mimmediate", "stop")


def measure(addr, db, jobs, size):
    """Returns jobs per second, from the start of the first until the last is completed."""
    worker, starts = wharf.Worker(addr), []

    def one(package):
        starts.append(time.perf_counter())
        db.execute("INSERT INTO events VALUES (%s, %s)", (package.id, package.text()))

    def many(packages):
        starts.append(time.perf_counter())
        with db.cursor() as cursor, cursor.copy("COPY events FROM STDIN") as copy:
            for package in packages:
                copy.write_row((package.id, package.text()))

    if size:
        worker.batch_handler("events", size=size)(many)
    else:
        worker.handler("events")(one)
    db.execute("CREATE TABLE events (id text PRIMARY KEY, body jsonb)")
    with wharf.Client(addr) as client:
        client.create_queue("events")
        client.submit_many(wharf.NewPackage("events", {"n": n}) for n in range(jobs))
        client.seal_queue("events")
        with worker.background():
            client.wait_queue("events")
            took = time.perf_counter() - starts[0]
        client.delete_queue("events")
    assert db.execute("SELECT count(*) FROM events").fetchone() == (jobs,)
    db.execute("DROP TABLE events")
    return jobs / took


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=10_000, help="a multiple of the size")
    parser.add_argument("--size", type=int, default=500)
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    rates = {0: [], args.size: []}
    with postgres() as db, Cluster() as cluster:
        for size in [*rates] * args.runs:
            rates[size].append(measure(cluster.addr, db, args.jobs, size))
    print("| Handler | Jobs per second | Range | Ratio |\n|---|---|---|---|")
    for size, runs in rates.items():
        name, median = f"Batches of {size}" if size else "Plain", statistics.median(runs)
        ratio = median / statistics.median(rates[0])
        print(f"| {name} | {median:,.0f} | {min(runs):,.0f} to {max(runs):,.0f} | {ratio:.1f}x |")


if __name__ == "__main__":
    main()
