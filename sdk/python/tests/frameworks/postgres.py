"""A PostgreSQL server that listens only on a Unix socket in its own directory."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

from psycopg import pq

from support import until
from wharf.testing import _dying_with_parent


class Postgres:
    def __init__(self, directory):
        self._directory, self._bin = directory, Path(os.environ["POSTGRES_BIN"])
        self._options = {"cwd": directory}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
            shutil.chown(directory, "nobody")
            self._options["user"] = "nobody"
        command = [self._bin / "initdb", "data", "-Upostgres", "-Atrust", "-EUTF8", "--no-locale", "--no-sync"]
        subprocess.run(command, check=True, **self._options)

    def start(self):
        command = [self._bin / "postgres", "-Ddata", "-F", "-p5432", "-h", "", "-k", self._directory]
        self._process = subprocess.Popen(_dying_with_parent(command), **self._options)
        until(lambda: pq.PGconn.ping(f"host={self._directory} port=5432 user=postgres".encode()) == pq.Ping.OK)

    def crash(self):
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait()
