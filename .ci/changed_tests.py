#!/usr/bin/env python3
"""Prints the tests of a release that the working tree does not have in the same form, one per line.

    changed_tests.py COMMIT PATH...

The paths hold an SDK's tests and their helpers. A test is printed as `FILE::NAME` in Python and Go, and as `FILE`
otherwise. It has changed if it uses a definition, a guide, an example or a fixture that has changed, even through other
definitions. A definition counts as used if its name occurs as a word, so the list errs on the long side.
"""

import ast
import io
import re
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

INPUTS = ["examples", "docs/guides", "docs/reference", "tests/fixtures", "sdk/go/README.md"]
TEST_FILE = re.compile(r"/test_[^/]*\.py$|_test\.go$|\.test\.mjs$|Test\.(java|kt)$")
TEST_NAME = re.compile(r"test_|Test(?!Main$)|Example|Fuzz")


@dataclass(frozen=True)
class Definition:
    path: str
    name: str
    """Empty if it applies to everything in its file."""
    text: str

    @cached_property
    def words(self) -> set[str]:
        return set(re.findall(r"\w+", self.text))


def git(*args: str) -> bytes:
    return subprocess.run(["git", *args], check=True, stdout=subprocess.PIPE).stdout


def read_release(release: str, paths: tuple[str, ...]) -> dict[str, str]:
    with tarfile.open(fileobj=io.BytesIO(git("archive", release, *paths))) as archive:
        files = {each.name: archive.extractfile(each) for each in archive if each.isfile()}
        return {name: file.read().decode(errors="replace") for name, file in files.items() if file}


def split_python(source: str) -> Iterator[tuple[str, str]]:
    """Leaves out comments, imports and the module's docstring."""
    module = ast.parse(source)
    for node in module.body[ast.get_docstring(module) is not None :]:
        text = ast.unparse(node)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield "" if "autouse=True" in text else node.name, text
        elif isinstance(node, ast.Assign):
            for name in re.findall(r"\w+", " ".join(map(ast.unparse, node.targets))):
                yield "" if name == "pytestmark" else name, text
        elif not isinstance(node, ast.Import | ast.ImportFrom):
            yield "", text


def split_go(source: str) -> Iterator[tuple[str, str]]:
    """A method is part of its type."""
    for text in re.split(r"(?m)^(?=(?:func|type|var|const) )", source)[1:]:
        found = re.match(r"func \((?:\w+ )?\*?(\w+)|\w+ (\w+)", text)
        names = [found[1] or found[2]] if found else re.findall(r"(?m)^\t(\w+)", text)
        for name in names:
            yield "" if name in ("init", "TestMain") else name, text.strip()


def definitions(path: str, source: str) -> list[Definition]:
    if path.endswith(".py"):
        return [Definition(path, *each) for each in split_python(source)]
    code = re.sub(r"(?m)^[ \t]*(//.*)?\n", "", source)
    return [Definition(path, *each) for each in (split_go(code) if path.endswith(".go") else [("", code)])]


def stem(path: str) -> str:
    return Path(path).name.partition(".")[0]


def visible_files(test: str, words: dict[str, set[str]]) -> list[str]:
    """The files whose definitions a test file can use. Outside Go, it must name them, or name a file that does."""

    def may_name(other: str) -> bool:
        if other.endswith(".py"):  # A Django project counts as one file of the directory that it is in.
            return Path(test).is_relative_to(Path(re.sub(r"(/project)/.*", r"\1", other)).parent)
        return not other.endswith(".test.mjs")

    if test.endswith(".go"):
        return [other for other in words if Path(other).parent == Path(test).parent]
    files = [test, *(other for other in words if other.endswith("/conftest.py") and may_name(other))]
    for path in files:
        files += [other for other in words if stem(other) in words[path] and other not in files and may_name(other)]
    return files


def used_by(test: Definition, visible: list[Definition]) -> list[Definition]:
    """Naming a file, as a test does with a program that it starts, uses all of it."""
    used, words, paths = [test], set(test.words), {test.path}
    paths |= {each.path for each in visible if each.path.endswith(("conftest.py", "_test.go"))}
    stems = {each.path: stem(each.path) for each in visible}

    def is_used(each: Definition) -> bool:
        return each.name in words or stems[each.path] in words or (not each.name and each.path in paths)

    while found := list(filter(is_used, visible)):
        visible = list(set(visible).difference(found))
        used += found
        words = words.union(*(each.words for each in found))
        paths |= {each.path for each in found}
    return used


def mentions(text: str, path: str) -> bool:
    parts = Path(path).parts
    return all(part in text for part in (parts[:2] if parts[0] == "examples" else parts[-1:]))


def main(release: str, *paths: str) -> None:
    def changed_files(*paths: str) -> list[str]:
        names = git("diff", "--no-renames", "--diff-filter=a", "--name-only", release, "--", *paths)
        return names.decode().splitlines()

    files, inputs = changed_files(*paths), changed_files(*INPUTS)
    if not files and not inputs:
        return
    sources = read_release(release, paths)
    released = {path: definitions(path, source) for path, source in sources.items()}
    words = {path: set(re.findall(r"\w+", source)) for path, source in sources.items()}
    changed: set[Definition] = set()
    for path in files:
        current = definitions(path, Path(path).read_text(errors="replace")) if Path(path).exists() else []
        changed |= set(released.get(path, [])).difference(current)
    for path in filter(TEST_FILE.search, released):
        visible = [each for other in visible_files(path, words) for each in released[other]]
        is_split = path.endswith((".py", ".go"))
        for test in (each for each in released[path] if TEST_NAME.match(each.name) or not is_split):
            used = used_by(test, visible)
            text = "\n".join(each.text for each in used)
            if changed.intersection(used) or any(mentions(text, each) for each in inputs):
                print(f"{path}::{test.name}" if is_split else path)


if __name__ == "__main__":
    main(*sys.argv[1:])
