"""Restrict a call to some instances of a service: one node, one version, or certain labels."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

from microos._base.arguments import require_str
from microos.discovery._discovery import Instance

Fallback = Literal["none", "any"]
"""The instances that may be called if no selected one is usable."""


class InstanceSelector(msgspec.Struct, frozen=True):
    """The properties that an instance must have.

    Raises:
        TypeError: One of them is not a text.
    """

    node: str | None = None
    """Name or id of its node."""
    version: str | None = None
    labels: Mapping[str, str] = {}
    without: tuple[InstanceSelector, ...] = ()
    """Selections that must not include it."""
    fallback: InstanceSelector | None = None
    """Selects others if none of these instances is usable. None: the call fails."""
    keeps_retries: bool = False
    """Whether retries stay with these instances. Otherwise they use the fallback once all of these
    were tried."""

    def __post_init__(self) -> None:
        if self.node is not None:
            require_str("node", self.node)
        if self.version is not None:
            require_str("version", self.version)
        if not isinstance(self.labels, Mapping):
            raise TypeError(
                f'labels must be a dict such as {{"tier": "gold"}}; found {self.labels!r}'
            )
        for name, value in self.labels.items():
            require_str(f"the label {name!r}", value)

    def includes(self, instance: Instance) -> bool:
        """Return whether the instance has all these properties."""
        return (
            (self.node is None or self.node in (instance.name, instance.node))
            and (self.version is None or self.version == instance.version)
            and all(instance.labels.get(name) == value for name, value in self.labels.items())
            and not any(selection.includes(instance) for selection in self.without)
        )

    def __str__(self) -> str:
        parts = [] if self.node is None else [f"on node {self.node!r}"]
        if self.version is not None:
            parts.append(f"of version {self.version!r}")
        parts += [f"with label {name}={value}" for name, value in self.labels.items()]
        return " and ".join(parts)


ANY = InstanceSelector()
"""All instances."""


def select(
    node: str | None, version: str | None, labels: Mapping[str, str] | None, fallback: Fallback
) -> InstanceSelector | None:
    """Return the selection of a call, or None if it may go to all instances.

    Raises:
        TypeError: A property is not a text.
        ValueError: The fallback is unknown.
    """
    if fallback not in ("none", "any"):
        raise ValueError(f"fallback must be 'none' or 'any'; found {fallback!r}")
    if node is None and version is None and not labels:
        return None
    return InstanceSelector(
        node, version, labels or {}, fallback=ANY if fallback == "any" else None
    )
