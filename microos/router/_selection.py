"""Selectors, which restrict a call to instances by node, version, labels or cluster.

Threads: any.
"""

from collections.abc import Mapping
from typing import Literal

import msgspec

from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_str
from microos.discovery._instance import Instance

Fallback = Literal["none", "any"]
"""Whether a call fails (`"none"`) or uses any instance (`"any"`) if no matching one is usable."""


class InstanceSelector(msgspec.Struct, frozen=True):
    """The criteria that an instance must match.

    Raises:
        TypeError: If a criterion is not a string.
    """

    node: str | None = None
    """A node name or ID."""
    version: str | None = None
    labels: Mapping[str, str] = {}
    cluster: str | None = None
    """The name of a peering, an empty string for our own cluster, or None for the default."""
    without: tuple[InstanceSelector, ...] = ()
    """Instances that match any of these selectors are excluded."""
    fallback: InstanceSelector | None = None
    """The selector to use if no matching instance is usable, or None to fail the call."""
    is_binding: bool = False
    """Whether the fallback is ruled out while a matching instance is live, even if it fails."""
    split: str = ""
    """The name of the traffic split that has assigned the call, if one has."""
    share: float = 0.0
    """The share that the split names for these instances, or 0 if they get the remainder."""
    is_by_key: bool = False
    """Whether the split has assigned the call by its key, rather than at random."""

    def __post_init__(self) -> None:
        if self.node is not None:
            require_str("node", self.node)
        if self.version is not None:
            require_str("version", self.version)
        if self.cluster is not None:
            require_str("cluster", self.cluster)
        if not isinstance(self.labels, Mapping):
            raise TypeError(
                f'labels must be a dict such as {{"tier": "gold"}}, got {quoted(self.labels)}'
            )
        for name, value in self.labels.items():
            require_str(f"the label {name!r}", value)

    @property
    def may_go_anywhere(self) -> bool:
        """Whether the last fallback is any instance, including those of a failover."""
        return self is ANY if self.fallback is None else self.fallback.may_go_anywhere

    @property
    def stays_in_cluster(self) -> bool:
        """Whether even the last fallback rules out imported instances."""
        return self.cluster == "" if self.fallback is None else self.fallback.stays_in_cluster

    def includes(self, instance: Instance) -> bool:
        """Return whether the instance matches every criterion."""
        if self.node is not None and self.node not in (instance.name, instance.node):
            return False
        if self.version is not None and self.version != instance.version:
            return False
        if self.cluster is not None and self.cluster != instance.cluster:
            return False
        if any(instance.labels.get(name) != value for name, value in self.labels.items()):
            return False
        return not any(selector.includes(instance) for selector in self.without)

    def __str__(self) -> str:
        parts = [] if self.node is None else [f"on node {self.node!r}"]
        if self.version is not None:
            parts.append(f"of version {self.version!r}")
        parts += [f"with label {name}={value}" for name, value in self.labels.items()]
        if self.cluster is not None:
            parts.append(f"in cluster {self.cluster!r}" if self.cluster else "in this cluster")
        return " and ".join(parts)


ANY = InstanceSelector()
"""Matches every instance that a call without a selector may go to."""

OWN_CLUSTER = InstanceSelector(cluster="")
"""Rules out imported instances. Unlike other selectors, it doesn't override a traffic split."""


def confined_to(cluster: str, selector: InstanceSelector | None) -> InstanceSelector:
    """Return a selector that only matches instances of one cluster, with all of its fallbacks."""
    if selector is None:
        return InstanceSelector(cluster=cluster)
    fallback = None if selector.fallback is None else confined_to(cluster, selector.fallback)
    if selector.cluster not in (None, cluster):
        return fallback or InstanceSelector(cluster=cluster)
    return msgspec.structs.replace(selector, cluster=cluster, fallback=fallback)


def select(
    node: str | None,
    version: str | None,
    labels: Mapping[str, str] | None,
    fallback: Fallback,
    cluster: str | None = None,
) -> InstanceSelector | None:
    """Build a selector from a call's options, or return None if the call is unrestricted.

    Raises:
        TypeError: If a criterion is not a string.
        ValueError: If `fallback` is invalid.
    """
    if fallback not in ("none", "any"):
        raise ValueError(f"fallback must be 'none' or 'any', got {quoted(fallback)}")
    if labels is None:
        labels = {}
    if node is None and version is None and cluster is None and labels == {}:
        return None
    return InstanceSelector(
        node, version, labels, cluster, fallback=ANY if fallback == "any" else None
    )
