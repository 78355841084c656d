"""Installs the SDK outside the checkout, as a user would."""

import shutil
import subprocess
import sys

import pytest

from support import ROOT

PROGRAM = """
import pathlib, sys, wharf
from google.rpc import error_details_pb2, status_pb2

assert pathlib.Path(wharf.__file__).is_relative_to(sys.prefix)
assert pathlib.Path(wharf.__file__).with_name("py.typed").exists()
worker = wharf.Worker(sys.argv[1])
worker.handler(sys.argv[2])(lambda package: package.json() * 2)
with worker.background():
    print(wharf.Client(sys.argv[1]).call(sys.argv[2], 21))
"""


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_installation(node, queue, tmp_path, source):
    def run(*command):
        return subprocess.run(command, cwd=tmp_path, check=True, stdout=subprocess.PIPE, text=True).stdout

    repository = tmp_path / "repository"
    shutil.copytree(ROOT / "sdk/python", repository / "sdk/python", ignore=shutil.ignore_patterns(".*", "__pycache__"))
    run(sys.executable, "-m", "venv", "venv")
    if source == "wheel":
        run("venv/bin/pip", "wheel", "--no-deps", repository / "sdk/python")
        [requirement] = tmp_path.glob("wharf-*.whl")
    else:
        git = ["git", "-C", repository, "-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        for arguments in (["init"], ["add", "."], ["commit", "-m", "SDK"]):
            run(*git, *arguments)
        requirement = f"git+file://{repository}#subdirectory=sdk/python"
    run("venv/bin/pip", "install", requirement, "googleapis-common-protos")
    shutil.rmtree(repository)
    assert run("venv/bin/python", "-c", PROGRAM, node.addr, queue) == "42\n"
