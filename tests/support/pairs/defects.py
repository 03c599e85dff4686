"""Lets the pairs expect the defects that are known, and nothing else.

A known defect spoils every case with certain circumstances. Marking all of those as expected
failures would hide whatever else goes wrong in them, so a defect only excuses its own symptoms.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import pytest

from tests.support.pairs.balance import Problem


@dataclass(frozen=True)
class Defect:
    """A defect of microos that hasn't been fixed yet. Delete it along with the fix."""

    name: str
    needs: str
    """The circumstances without which it can't occur. `a|b c` means `c`, and either `a` or `b`."""
    symptoms: tuple[str, ...]
    """The problems that it can cause, such as `missing mails` or, at one site only,
    `us: missing mails`. The first is the one that `example` must have.
    """
    example: str
    """The circumstances of a case that shows the defect on every seed."""

    def can_occur(self, circumstances: Collection[str]) -> bool:
        return all(set(each.split("|")) & set(circumstances) for each in self.needs.split())

    def explains(self, problem: Problem) -> bool:
        return any(_matches(problem, each) for each in self.symptoms)

    def is_shown_by(self, problems: Sequence[Problem]) -> bool:
        return any(_matches(each, self.symptoms[0]) for each in problems)


def _matches(problem: Problem, symptom: str) -> bool:
    return symptom in (problem.symptom, f"{problem.site}: {problem.symptom}")


def is_known(defects: Sequence[Defect], circumstances: Collection[str], problem: Problem) -> bool:
    return any(each.can_occur(circumstances) and each.explains(problem) for each in defects)


def conclude(
    problems: Sequence[Problem],
    defects: Sequence[Defect],
    circumstances: Collection[str],
    replay: str,
) -> None:
    """Fail the test if a problem is new, and count it as an expected failure if all are known."""
    new = [each for each in problems if not is_known(defects, circumstances, each)]
    if new:
        pytest.fail("\n".join([*map(str, new), f"To replay: {replay}"]), pytrace=False)
    if problems:
        possible = [each for each in defects if each.can_occur(circumstances)]
        pytest.xfail(", ".join(each.name for each in possible if any(map(each.explains, problems))))
