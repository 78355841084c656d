"""A MariaDB server that listens only on a Unix socket in its own directory."""

import getpass
import os
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pymysql

from support import until
from wharf.testing import _dying_with_parent


@contextmanager
def mariadb(directory):
    """It has the databases `django` and `sqlalchemy`, and needs no system tables because it checks no grants."""
    base, data = Path(os.environ["MARIADB_BASE"]), Path(directory, "mariadb")
    for database in ("django", "sqlalchemy"):
        (data / database).mkdir(parents=True)
    command = [next(base.glob("*bin/mariadbd")), "--no-defaults", f"--basedir={base}", f"--datadir={data}"]
    command += [f"--socket={data}/socket", f"--user={getpass.getuser()}", "--skip-networking", "--skip-grant-tables"]
    command += ["--innodb-log-file-size=32M", "--innodb-flush-log-at-trx-commit=0", "--innodb-use-native-aio=0"]
    process = subprocess.Popen(_dying_with_parent([*command, "--max-allowed-packet=64M"]))

    def accepts():
        assert process.poll() is None, "MariaDB has exited"
        with suppress(pymysql.OperationalError), pymysql.connect(unix_socket=f"{data}/socket", user="root"):
            return True

    try:
        until(accepts, "MariaDB")
        yield
    finally:
        process.kill()
        process.wait()
