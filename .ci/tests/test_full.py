"""Tests the scheduler and the records of .ci/full."""

import os
from dataclasses import replace

import pytest
from scheduler import Ended, next_stage, run_all
from stages import Duration, Mode, Records, Stage, parse
from support import REPOSITORY, run

BUILD = Stage("build", "true", inputs=("src",), mode=Mode.COMPUTES)
CHECK = Stage("check", "true", needs=(BUILD,), inputs=("tests", ":!tests/*.md"))


@pytest.fixture
def records(tmp_path):
    root = tmp_path / "repository"
    for name in ["src/lib.rs", "tests/check.rs", "tests/README.md", "docs/guide.md"]:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    for command in [["init"], ["add", "."], [*identity, "commit", "-m", "Add files"]]:
        run(["git", *command], cwd=root)
    return Records(root, tmp_path / "records", {})


@pytest.mark.parametrize(
    ("file", "holds"),
    [
        ("docs/guide.md", True),
        ("tests/README.md", True),
        ("tests/check.rs", False),
        ("tests/untracked.rs", False),
        ("src/lib.rs", False),
    ],
)
def test_a_pass_holds_until_an_input_of_the_stage_or_its_build_changes(records, file, holds):
    records.put(CHECK, records.current_keys([CHECK])[CHECK], Duration(2, 1))
    (records.root / file).write_text("changed")
    assert records.get(CHECK, records.current_keys([CHECK])[CHECK]) == (Duration(2, 1) if holds else None)


def test_a_pass_does_not_hold_for_another_command(records):
    assert len(set(records.current_keys([CHECK, replace(CHECK, run="false")]).values())) == 2


def test_a_misspelled_input_is_refused(records):
    with pytest.raises(AssertionError, match="the input test of the stage check matches no file"):
        records.current_keys([replace(CHECK, inputs=("test",))])


def test_every_input_of_the_real_stages_exists(tmp_path):
    plan = parse((REPOSITORY / ".ci/stages.toml").read_text(), REPOSITORY)
    keys = Records(REPOSITORY, tmp_path, plan.env).current_keys(plan.checks)
    assert len(set(keys.values())) == len(plan.checks)


def test_stages_that_wait_and_stages_that_compute_each_fill_the_cores():
    large, small = Stage("large", "", cores=1.5), Stage("small", "", cores=0.5)
    assert next_stage([large, small], [large], set(), 2) == small
    assert next_stage([small, BUILD], [large, small], set(), 2) == BUILD
    assert next_stage([large], [], set(), 1) == large


def test_a_stage_that_measures_runs_alone():
    alone = Stage("speed", "", mode=Mode.ALONE)
    assert next_stage([alone, BUILD], [], set(), 2) == BUILD
    assert next_stage([alone], [BUILD], set(), 2) is None
    assert next_stage([alone], [], set(), 2) == alone
    assert next_stage([BUILD], [alone], set(), 2) is None


def test_a_failure_stops_only_the_stages_that_need_it(tmp_path):
    broken = Stage("broken", "false | true\ntrue", mode=Mode.COMPUTES)
    stages = [broken, Stage("skipped", "true", needs=(broken,)), BUILD, replace(CHECK, run="echo $GREETING")]
    events = run_all(stages, tmp_path, {"GREETING": "hello"}, tmp_path)
    results = {event.stage.name: event.has_passed for event in events if isinstance(event, Ended)}
    assert results == {"broken": False, "build": True, "check": True}
    assert (tmp_path / "check.log").read_text() == "hello\n"


def test_a_stage_that_computes_has_a_lower_priority(tmp_path):
    list(run_all([replace(BUILD, run="nice")], tmp_path, {}, tmp_path))
    assert int((tmp_path / "build.log").read_text()) > os.nice(0) or os.nice(0) == 19
