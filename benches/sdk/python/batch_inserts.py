"""Compares a plain handler and a batch handler that insert into PostgreSQL. See README.md."""

import argparse
import os
import shutil
import subprocess
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import psycopg
from reporting.protocol import serve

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
    """Returns the seconds from the start of the first job until the last is completed."""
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
    return took


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=500, help="jobs per batch (default: %(default)s)")
    args = parser.parse_args()
    sizes = {"Plain": 0, f"Batches of {args.size}": args.size}

    def run(_phase: str, jobs: int, handler: str) -> float:
        with postgres() as db, Cluster() as cluster:
            return measure(cluster.addr, db, jobs, sizes[handler])

    serve({"work": dict.fromkeys(sizes, 1)}, run)


if __name__ == "__main__":
    main()
