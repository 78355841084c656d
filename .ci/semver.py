#!/usr/bin/env python3
"""Compares the supported Rust API with that of each given release, using cargo-semver-checks.

Usage: semver.py COMMIT...

A few kinds of breaks are allowed in the items that CHANGELOG.md lists under "Breaking changes in Rust", above the
heading that names the release's COMMIT.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from support import REPOSITORY, run

TARGET = REPOSITORY / "target/semver"
# The tool does not follow re-exports between crates, so it checks the crates behind src/lib.rs. The values are the
# modules that src/lib.rs re-exports without #[doc(hidden)]; None means the whole crate.
SUPPORTED = {
    "wharf-base": {"env", "proto", "types"},
    "wharf-client": None,
    "wharf-server": {"config", "node"},
    "wharf-cli": None,
}
# The lints that the changelog can allow, and where their findings name the item.
LISTABLE = {
    "constructible_struct_adds_field": r"field (\w+)\.",
    "enum_variant_added": r"variant (\w+):",
    "derive_trait_impl_removed": r"type (\w+) no longer derives Copy",
    "pub_module_level_const_missing": r"(\w+) in file",
}
FOUND_BREAKS = 100  # The tool's exit status.


def document(source: Path, output: Path) -> None:
    """Writes each crate's supported API as rustdoc JSON.

    The tool can do this itself, with the same flags, but it ignores Cargo.lock and rebuilds the dependencies per crate.
    """
    env = os.environ | {
        "CARGO_INCREMENTAL": "0",
        "CARGO_PROFILE_DEV_DEBUG": "0",
        "RUSTC_BOOTSTRAP": "1",
        "RUSTDOCFLAGS": "-Zunstable-options --output-format=json --document-private-items --document-hidden-items"
        " --cap-lints=allow",
    }
    cargo = ["cargo", "doc", "--locked", "--lib", "--no-deps", f"--target-dir={TARGET}"]
    cargo += ['--config=profile.dev.package."*".opt-level=0', *(f"--package={crate}" for crate in SUPPORTED)]
    subprocess.run(cargo, cwd=source, env=env, check=True)
    output.mkdir(exist_ok=True)
    for crate, modules in SUPPORTED.items():
        file = TARGET / "doc" / f"{crate.replace('-', '_')}.json"
        api = json.loads(file.read_bytes())
        file.unlink()  # Both versions are written to this path.
        if modules:
            root = api["index"][str(api["root"])]["inner"]["module"]
            items = {api["index"][str(item)]["name"]: item for item in root["items"]}
            assert modules <= items.keys(), f"{crate} lacks the modules {modules - items.keys()}"
            root["items"] = [items[module] for module in modules]
        (output / f"{crate}.json").write_text(json.dumps(api))


def baseline(commit: str) -> Path:
    """Returns the directory with a release's API. The JSON format depends on the toolchain."""
    output = TARGET / f"{commit}-{run(['rustdoc', '--version']).split()[1]}"
    if not all((output / f"{crate}.json").exists() for crate in SUPPORTED):
        with tempfile.TemporaryDirectory() as source:
            run(["git", "archive", f"--output={source}/source.tar", commit], cwd=REPOSITORY)
            run(["tar", "-xf", "source.tar"], cwd=Path(source))
            document(Path(source), output)
    return output


def findings(old: Path, new: Path) -> Iterator[tuple[str, str]]:
    """Yields the lint and the description of each break."""
    # From the version numbers, the tool would take 0.1 to 0.2 for a major release and check nothing.
    command = ["cargo-semver-checks", "semver-checks", "--release-type=minor", "--color=never"]
    command += [f"--baseline-rustdoc={old}", f"--current-rustdoc={new}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    failures = re.findall(r"^--- failure (\w+):.*?^Failed in:\n((?:[^\n]+\n)+)", done.stdout, re.MULTILINE | re.DOTALL)
    assert done.returncode == (FOUND_BREAKS if failures else 0), done.stdout + done.stderr
    for lint, lines in failures:
        for line in sorted(set(lines.splitlines())):
            yield lint, line.strip()


def listed_items(commit: str) -> set[str]:
    """Returns the items that the changelog lists since a release, without their modules, as the tool names them."""
    newer, _ = re.split(rf"^## .*{commit}", (REPOSITORY / "CHANGELOG.md").read_text(), flags=re.MULTILINE)
    text = "".join(re.findall(r"^### Breaking changes in Rust\n(.*?)(?=^#|\Z)", newer, re.MULTILINE | re.DOTALL))
    # Parentheses hold the names of fields and variants.
    return set(re.findall(r"`(?:\w+::)*([A-Z]\w*)`", re.sub(r"\([^)]*\)", "", text)))


def compare(commit: str, old: Path, new: Path) -> list[str]:
    """Returns the breaks since a release that the changelog does not allow."""
    allowed = listed_items(commit)
    breaks = []
    for crate in SUPPORTED:
        listed = 0
        for lint, finding in findings(old / f"{crate}.json", new / f"{crate}.json"):
            if lint in LISTABLE and (name := re.match(LISTABLE[lint], finding)) and name[1] in allowed:
                listed += 1
            else:
                breaks.append(f"{crate}: {lint}: {finding}")
        print(f"{crate} since {commit}: {listed} breaks that the changelog lists", flush=True)
    return breaks


def main(commits: list[str]) -> None:
    if not commits:
        sys.exit(__doc__)
    baselines = {commit: baseline(commit) for commit in commits}
    new = TARGET / "current"
    document(REPOSITORY, new)
    reports = [
        "\n  ".join([f"these changes break code that was written for {commit}:", *breaks])
        for commit, old in baselines.items()
        if (breaks := compare(commit, old, new))
    ]
    if reports:
        sys.exit("\n".join(reports))


if __name__ == "__main__":
    main(sys.argv[1:])
