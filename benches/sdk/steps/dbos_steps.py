"""DBOS: a library in this process, and PostgreSQL with its default durability."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
from dbos import DBOS
from harness import DBOS_MAX_CALLERS, STEPS, RunJobs, check, increment, running, when_ready

from wharf.testing import free_port

step = DBOS.step()(increment)


@DBOS.workflow()
def job(number: int) -> int:
    for _ in STEPS:
        number = step(number)
    return number


@contextmanager
def postgresql() -> Iterator[str]:
    programs, port = Path(os.environ["POSTGRES_BIN"]), free_port()
    with tempfile.TemporaryDirectory() as directory:
        options: dict[str, Any] = {"cwd": directory}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            shutil.chown(directory, "nobody")
            options["user"] = "nobody"
        arguments = ["data", "-Upostgres", "-Atrust", "-EUTF8", "--no-locale"]
        subprocess.run([programs / "initdb", *arguments], check=True, stdout=subprocess.DEVNULL, **options)
        with running([programs / "postgres", "-Ddata", f"-p{port}", "-h127.0.0.1", "-k", directory], **options):
            url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
            when_ready(lambda: psycopg.connect(url).close())
            yield url


@contextmanager
def start(concurrency: int) -> Iterator[dict[str, RunJobs]]:
    def queued(jobs: int) -> None:
        handles = list(callers.map(lambda number: queue.enqueue(job, number), range(jobs)))
        for number in range(jobs)[-concurrency:]:
            check(number, handles[number].get_result(polling_interval_sec=0.05))

    def called(jobs: int) -> None:
        for number, result in enumerate(callers.map(job, range(jobs))):
            check(number, result)

    with postgresql() as url, ThreadPoolExecutor(min(concurrency, DBOS_MAX_CALLERS)) as callers:
        DBOS(config={"name": "bench", "system_database_url": url, "log_level": "ERROR", "enable_otlp": False})
        try:
            DBOS.launch()
            queue = DBOS.register_queue("jobs", worker_concurrency=concurrency, polling_interval_sec=0.05)
            yield {"queued": queued, "called": called}
        finally:
            DBOS.destroy()
