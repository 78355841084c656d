"""Compares two ledgers, and matches their differences with the list of explanations."""

import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

NOT_RECORDED = "not recorded"


@dataclass(frozen=True)
class Difference:
    incident: str
    application: str
    fact: str
    old: str
    new: str

    def __str__(self) -> str:
        return f"{self.incident}, {self.application}: {self.fact}\n    old: {self.old}\n    new: {self.new}"


@dataclass(frozen=True)
class Explanation:
    """The expected difference in one fact of one application. `fact`, `old` and `new` are shell patterns."""

    incident: str
    application: str
    fact: str
    old: str
    new: str

    def explains(self, difference: Difference) -> bool:
        return (
            (difference.incident, difference.application) == (self.incident, self.application)
            and fnmatchcase(difference.fact, self.fact)
            and fnmatchcase(difference.old, self.old)
            and fnmatchcase(difference.new, self.new)
        )

    def __str__(self) -> str:
        return f"{self.incident}, {self.application}: {self.fact}"


def compare(incident: str, application: str, old: Mapping[str, str], new: Mapping[str, str]) -> list[Difference]:
    return [
        Difference(incident, application, fact, old.get(fact, NOT_RECORDED), new.get(fact, NOT_RECORDED))
        for fact in {**old, **new}
        if old.get(fact) != new.get(fact)
    ]


def load(file: Path, incidents: Collection[str], applications: Collection[str]) -> list[Explanation]:
    """Returns one explanation for each fact and application of each entry, so that every one of them must match."""
    explanations = []
    for number, entry in enumerate(tomllib.loads(file.read_text()).get("change", []), 1):
        where = f"{file.name}, change {number}"
        if entry.keys() != {"gain", "incident", "applications", "facts"} or not all(entry.values()):
            raise ValueError(f"{where}: it needs exactly the keys gain, incident, applications and facts")
        if unknown := {entry["incident"]}.difference(incidents) | set(entry["applications"]).difference(applications):
            raise ValueError(f"{where}: there is no incident or application named {', '.join(sorted(unknown))}")
        explanations += [
            Explanation(entry["incident"], application, fact, values["old"], values["new"])
            for application in entry["applications"]
            for fact, values in entry["facts"].items()
        ]
    return explanations


def unexplained(differences: list[Difference], explanations: list[Explanation]) -> list[Difference]:
    return [each for each in differences if not any(explanation.explains(each) for explanation in explanations)]


def unused(differences: list[Difference], explanations: list[Explanation]) -> list[Explanation]:
    return [each for each in explanations if not any(map(each.explains, differences))]
