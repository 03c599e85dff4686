"""The results of the health rules, and the helpers that format them."""

from collections.abc import Iterable
from typing import Literal
from urllib.parse import quote

import msgspec

LISTED_NAMES_MAX = 5
"""The number of names that a finding lists before it summarizes the rest as a count."""

UNKNOWN_TIME = 0.0
"""The `since` of a finding whose start is unknown. The evaluator then uses the time it noticed."""

Level = Literal["critical", "warning", "info"]

LEVELS: tuple[Level, ...] = ("critical", "warning", "info")
"""The levels, most urgent first."""

SubjectKind = Literal["cluster", "node", "service", "group", "task", "lock", "peering"]


class FindingLink(msgspec.Struct, frozen=True):
    """A page of the web console that shows more about a `Finding`.

    Example:
        >>> microos.monitor.FindingLink("Service", "#/services/stock").href
        '#/services/stock'
    """

    label: str
    """The link text."""
    href: str
    """The page, as a URL fragment."""


class Finding(msgspec.Struct, frozen=True):
    """A problem that needs an operator's attention, as returned by `node.monitor.findings`.

    Example:
        >>> for finding in await node.monitor.findings(test_network=True):
        ...     if finding.check == "few_voters":
        ...         print(finding.level, finding.kind)
        info cluster
    """

    check: str
    """The stable name of the rule that found the problem, such as `error_rate`."""
    level: Level
    """`critical` if something is broken, or if one more failure could block writes or lose data.
    `info` describes a healthy cluster's limits, and needs no action.
    """
    kind: SubjectKind
    """What `subject` names: a `node`, a `service`, a consumer `group`, a `task` function, a `lock`,
    a `peering`, or `cluster`.
    """
    subject: str
    """The name of the affected thing, or an empty string for the cluster as a whole."""
    problem: str
    """What is wrong."""
    advice: str
    """The remedy, which usually includes a command to run."""
    since: float = 0.0
    """When the problem began, as Unix time. If the cluster has no record of that, this is when the
    reporting node first found the problem.
    """
    links: tuple[FindingLink, ...] = ()
    """The console pages that lead to the cause, most useful first."""


def subject_link(kind: SubjectKind, subject: str) -> FindingLink:
    """Return the link to the console page that shows a subject."""
    name = quote(subject, safe="")
    return {
        "cluster": FindingLink("Nodes", "#/nodes"),
        "node": FindingLink("Node", f"#/nodes/{name}"),
        "service": FindingLink("Service", f"#/services/{name}"),
        "group": FindingLink("Consumer group", f"#/events/groups/{name}"),
        "task": FindingLink("Tasks", f"#/tasks?name={name}"),
        "lock": FindingLink("Locks", "#/locks"),
        "peering": FindingLink("Service map", "#/overview"),
    }[kind]


def instance_link(service: str, name: str, *, is_registered: bool) -> FindingLink:
    """Return the link to an instance's node or, if it has none, to its service's page."""
    if not is_registered:
        return subject_link("node", name)
    page = subject_link("service", service).href
    return FindingLink("Instance", f"{page}?instance={quote(name, safe='')}")


def format_names(names: Iterable[str]) -> str:
    """Join names with commas, abbreviating a long list to "a, b, c, N others"."""
    names = list(names)
    listed = names[:LISTED_NAMES_MAX]
    if len(names) > LISTED_NAMES_MAX:
        listed.append(f"{len(names) - LISTED_NAMES_MAX} others")
    return ", ".join(listed)


def pluralize(number: int, what: str) -> str:
    return f"1 {what}" if number == 1 else f"{number} {what}s"
