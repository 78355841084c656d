"""Runs the code in docs/guides/python.md."""

import re
import subprocess
import sys

from support import ROOT, SOON

BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/python.md").read_text(), re.S)
WORKER, *SNIPPETS, TEST = [block for block in BLOCKS if "fastapi" not in block]  # tests/frameworks runs that one.


def test_the_snippets(wharf_node, wharf_client, program):
    for queue in ("thumbnails", "reports"):
        wharf_client.create_queue(queue)
    report = wharf_client.submit("reports", {"pages": 2}, kind="monthly")
    wharf_client.seal_queue("reports")
    program(WORKER, wharf_node.addr)
    snippets = program("\n".join([*SNIPPETS, "worker.run()"]), wharf_node.addr)
    assert snippets.wait(2 * SOON) == 0
    assert snippets.output.splitlines().count("42") == 2
    assert (report.result(), report.get().attempts) == ("done", 1)


def test_the_pytest_example(tmp_path):
    (tmp_path / "worker.py").write_text(WORKER)
    (tmp_path / "test_resize.py").write_text(TEST)
    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, check=True)
