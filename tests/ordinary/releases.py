"""A release of Wharf, and the commands that run each application with its SDKs."""

import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from support import Command

HERE = Path(__file__).resolve().parent
PYTHON_SOURCES = HERE / "applications/python"


@dataclass(frozen=True)
class Release:
    name: str
    binary: Path
    tree: Path
    directory: Path
    """For its compiled applications, logs and ledgers."""

    def install(self, language: str) -> Path:
        return Path(subprocess.check_output([HERE / "install", self.tree, language], text=True).strip())


@dataclass(frozen=True)
class Application:
    worker: Command
    producer: Command = ()
    """Reads commands from its standard input. Without one, the worker does that."""
    scheduler: Command = ()
    """A separate process for periodic jobs, if the team would run one."""
    slots: int = 1
    """How many jobs a worker runs at once."""


def python(release: Release) -> Application:
    command = [release.install("python") / "venv/bin/python", "-m", "plain_shop"]
    return Application([*command, "worker"], [*command, "producer"])


def typed_python(release: Release) -> Application:
    module = [release.install("python") / "venv/bin/python", "-m"]
    return Application([*module, "wharf", "worker", "typed_shop:app"], [*module, "typed_shop"])


def celery(release: Release) -> Application:
    module = [release.install("python") / "venv/bin/python", "-m"]
    command = [*module, "celery", "--app=celery_shop"]
    # Celery's default concurrency is the number of CPUs, which would make the ledger depend on the machine.
    worker = [*command, "worker", "--concurrency=2", "--hostname=WORKER@shop", "--loglevel=info"]
    return Application(worker, [*module, "celery_shop"], scheduler=[*command, "beat"], slots=2)


def typescript(release: Release) -> Application:
    project = shutil.copytree(HERE / "applications/typescript", release.directory / "typescript")
    (project / "node_modules").symlink_to(release.install("typescript") / "node_modules")
    return Application(["node", project / "shop.mts", "worker"], ["node", project / "shop.mts", "producer"])


def java(release: Release) -> Application:
    classes, libraries = release.directory / "java", (release.install("java") / "classpath").read_text().strip()
    options = ["-Xlint:all,-classfile,-path", "-Werror", "-parameters", "-cp", libraries, "-d", classes]
    subprocess.run(["javac", *options, HERE / "applications/java/Shop.java"], check=True)
    # These JVMs are too short-lived to gain from the optimizing compiler.
    return Application(["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{classes}:{libraries}", "Shop"])


APPLICATIONS: dict[str, Callable[[Release], Application]] = {
    "celery": celery,
    "java": java,
    "python": python,
    "python-typed": typed_python,
    "typescript": typescript,
}
