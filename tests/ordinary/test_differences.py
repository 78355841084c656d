"""Tests the comparison, because a fault in it would let every difference pass."""

from pathlib import Path

import pytest
from differences import NOT_RECORDED, Difference, Explanation, compare, load, unexplained, unused

CHANGE = """
[[change]]
gain = "Jobs survive an outage."
incident = "outage"
applications = ["java", "python"]
facts."state of receipt-*" = { old = "DEAD*", new = "COMPLETED*" }
"""


def explanations(directory: Path, text: str) -> list[Explanation]:
    file = directory / "explained.toml"
    file.write_text(text)
    return load(file, ["outage", "deploy"], ["celery", "java", "python"])


def test_changed_missing_and_added_facts_differ() -> None:
    old, new = {"same": "1", "changed": "1", "missing": "1"}, {"same": "1", "changed": "2", "added": "2"}
    found = [(each.fact, each.old, each.new) for each in compare("outage", "java", old, new)]
    assert found == [("changed", "1", "2"), ("missing", "1", NOT_RECORDED), ("added", NOT_RECORDED, "2")]


def test_an_entry_explains_only_what_it_names(tmp_path: Path) -> None:
    named = Difference("outage", "java", "state of receipt-1", "DEAD, attempts: 5", "COMPLETED, attempts: 9")
    others = [
        Difference("deploy", "java", named.fact, named.old, named.new),
        Difference("outage", "celery", named.fact, named.old, named.new),
        Difference("outage", "java", "state of order", named.old, named.new),
        Difference("outage", "java", named.fact, "CANCELLED", named.new),
        Difference("outage", "java", named.fact, named.old, "CANCELLED"),
    ]
    assert unexplained([named, *others], explanations(tmp_path, CHANGE)) == others


def test_an_entry_must_match_in_each_of_its_applications(tmp_path: Path) -> None:
    found = [Difference("outage", "java", "state of receipt-1", "DEAD", "COMPLETED")]
    assert [each.application for each in unused(found, explanations(tmp_path, CHANGE))] == ["python"]


@pytest.mark.parametrize(
    ("text", "mistake", "message"),
    [
        ("Jobs survive an outage.", "", "needs exactly the keys"),
        ("gain", "reason", "needs exactly the keys"),
        ('"outage"', '"outgae"', "no incident or application named outgae"),
        ('"java"', '"kotlin"', "no incident or application named kotlin"),
    ],
)
def test_an_invalid_entry_is_refused(tmp_path: Path, text: str, mistake: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        explanations(tmp_path, CHANGE.replace(text, mistake))
