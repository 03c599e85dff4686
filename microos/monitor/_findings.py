"""The helpers with which the health rules word their findings."""

from collections.abc import Iterable
from urllib.parse import quote

from microos.monitor._monitor import FindingLink, SubjectKind

LISTED_NAMES_MAX = 5
"""The number of names that a finding lists before it summarizes the rest as a count."""


def subject_link(kind: SubjectKind, subject: str) -> FindingLink:
    """Return the link to the console page that shows a subject."""
    name = quote(subject, safe="")
    return {
        "cluster": FindingLink("Nodes", "#/nodes"),
        "node": FindingLink("Node", f"#/nodes/{name}"),
        "service": FindingLink("Service", f"#/services/{name}"),
        "group": FindingLink("Consumer group", f"#/events/groups/{name}"),
        "lock": FindingLink("Locks", "#/locks"),
    }[kind]


def format_names(names: Iterable[str]) -> str:
    """Join names with commas, abbreviating a long list to "a, b, c, N others"."""
    names = list(names)
    more = [f"{len(names) - LISTED_NAMES_MAX} others"] if len(names) > LISTED_NAMES_MAX else []
    return ", ".join([*names[:LISTED_NAMES_MAX], *more])


def pluralize(number: int, what: str) -> str:
    return f"{number} {what}{'s' * (number != 1)}"
