"""Reads the stages of .ci/full from stages.toml, and records for which inputs each has passed."""

import hashlib
import json
import os
import tempfile
import tomllib
from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import cache
from pathlib import Path
from string import Template
from typing import Any

from support import REPOSITORY, run

RECORDS = REPOSITORY / "target/full"
TOOLCHAINS = ["rustc --version", "python3 --version", "node --version", "go version", "javac --version"]


class Mode(StrEnum):
    WAITS = "waits"
    COMPUTES = "computes"
    ALONE = "alone"


@dataclass(frozen=True)
class Stage:
    """A check, or a build that checks need. stages.toml describes the fields."""

    name: str
    run: str
    needs: tuple[Stage, ...] = ()
    inputs: tuple[str, ...] = ()
    cores: float = 1
    mode: Mode = Mode.WAITS


@dataclass(frozen=True)
class Duration:
    seconds: float
    cpu_seconds: float

    def __str__(self) -> str:
        return f"{self.seconds / 60:5.1f} min, {self.cpu_seconds / 60:5.1f} CPU-min"


@dataclass(frozen=True)
class Plan:
    env: dict[str, str]
    builds: list[Stage]
    checks: list[Stage]


def parse(text: str, root: Path) -> Plan:
    file = tomllib.loads(text)
    env: dict[str, str] = {}
    for name, value in file["env"].items():
        env[name] = Template(value).substitute(env, PWD=root)
    builds: dict[str, Stage] = {}

    def stage(name: str, fields: dict[str, Any]) -> Stage:
        needs = tuple(builds[build] for build in fields.pop("needs", []))
        return Stage(name, needs=needs, inputs=tuple(fields.pop("inputs", [])), mode=Mode(fields.pop("mode")), **fields)

    for name, fields in file["build"].items():
        builds[name] = stage(name, {"mode": Mode.COMPUTES} | fields)
    checks = [stage(name, {"mode": Mode.WAITS} | fields) for name, fields in file["stage"].items()]
    return Plan(env, list(builds.values()), checks)


@cache
def toolchains() -> list[str]:
    return [run(command.split()) for command in TOOLCHAINS]


class Records:
    """The passes of stages. Each is a file that is named after a hash of all that the stage depends on."""

    def __init__(self, root: Path, directory: Path, env: dict[str, str]) -> None:
        self.root, self.directory, self.env = root, directory, env

    def current_keys(self, stages: list[Stage]) -> dict[Stage, str]:
        """Hashes each stage's inputs as they are now, with uncommitted and untracked files."""
        with tempfile.TemporaryDirectory() as scratch:
            env = os.environ | {"GIT_INDEX_FILE": f"{scratch}/index"}
            run(["git", "read-tree", "HEAD"], env, self.root)
            run(["git", "add", "--all"], env, self.root)

            def files(stage: Stage) -> str:
                for pathspec in stage.inputs:
                    is_known = pathspec.startswith(":!") or run(["git", "ls-files", "--", pathspec], env, self.root)
                    assert is_known, f"the input {pathspec} of the stage {stage.name} matches no file"
                return run(["git", "ls-files", "--stage", "--", *stage.inputs], env, self.root) if stage.inputs else ""

            def key(stage: Stage) -> str:
                parts = [[each.run, files(each)] for each in [stage, *stage.needs]]
                return hashlib.sha256(json.dumps([toolchains(), self.env, parts]).encode()).hexdigest()

            return {stage: key(stage) for stage in stages}

    def get(self, stage: Stage, key: str) -> Duration | None:
        file = self.directory / stage.name / key
        return Duration(**json.loads(file.read_text())) if file.exists() else None

    def put(self, stage: Stage, key: str, duration: Duration) -> None:
        (self.directory / stage.name).mkdir(parents=True, exist_ok=True)
        (self.directory / stage.name / key).write_text(json.dumps(asdict(duration)))

    def remove(self, stage: Stage, key: str) -> None:
        (self.directory / stage.name / key).unlink(missing_ok=True)
