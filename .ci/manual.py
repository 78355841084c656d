#!/usr/bin/env python3
"""Runs the `sh` blocks of the tutorial and of docs/guides on one cluster, in one empty directory.

Usage: manual.py BINARY. The notes before the blocks are those of readme.py.
"""
import os
import sys
import tempfile
from pathlib import Path

import readme

# Not the default port, so that the guides cannot change a cluster that the developer is running.
PORT = 7511
# The SDKs' own test suites run these.
SDK_GUIDES = {"go.md", "java.md", "python.md", "typescript.md"}


def main() -> int:
    docs = Path(__file__).resolve().parent.parent / "docs"
    guides = [page for page in sorted(docs.glob("guides/*.md")) if page.name not in SDK_GUIDES]
    pages = [str(page) for page in [docs / "getting-started.md", *guides] if "```sh\n" in page.read_text("utf-8")]
    path = f"{Path(sys.argv[1]).resolve().parent}{os.pathsep}{os.environ['PATH']}"
    env = dict(os.environ, PATH=path, WHARF_ADDR=f"127.0.0.1:{PORT}")
    with tempfile.TemporaryDirectory(prefix="wharf-manual-") as directory:
        os.chdir(directory)
        cluster = readme.start(f"wharf dev --port {PORT} --dir cluster", "until: The cluster is ready", env)
        try:
            return 1 if any(readme.follow(page, env) for page in pages) else 0
        finally:
            readme.stop(cluster)


if __name__ == "__main__":
    sys.exit(main())
