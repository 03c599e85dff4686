"""What the rules of `microos doctor` return."""

from collections.abc import Iterable
from typing import Literal

import msgspec

LISTED_NAMES_MAX = 5
"""The number of names that a finding lists before it summarizes the rest as a count."""

Level = Literal["critical", "warning"]


class DoctorFinding(msgspec.Struct, frozen=True):
    """A problem that needs an operator's attention."""

    level: Level
    """`critical` if something is broken, or if one more failure could block writes or lose data."""
    problem: str
    advice: str
    """The remedy, which usually includes a command to run."""


def format_names(names: Iterable[str]) -> str:
    """Join names with commas, abbreviating a long list to "a, b, c, N others"."""
    names = list(names)
    more = [f"{len(names) - LISTED_NAMES_MAX} others"] if len(names) > LISTED_NAMES_MAX else []
    return ", ".join([*names[:LISTED_NAMES_MAX], *more])
