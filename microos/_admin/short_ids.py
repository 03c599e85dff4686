"""Expansion of abbreviated IDs, such as the eight-digit trace IDs that the console shows.

As in Git, any unique prefix of at least four digits can be used in place of the full ID. A
parameter opts in with a `ShortId` annotation, and `AdminOperation.invoke` expands the abbreviated
ID on the node, so the command line and the HTTP API accept the same abbreviations.
"""

import re
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from microos._node.internals import features_of
from microos.errors import NoQuorumError, RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node

PREFIX = re.compile("[0-9a-f]{4,31}")
"""Matches an abbreviated ID. Shorter prefixes could easily be confused with mistyped names."""

CANDIDATES_MAX = 5
"""The maximum number of matching IDs to list in an "ambiguous prefix" error."""


@dataclass(frozen=True)
class ShortId:
    """Annotates a parameter that accepts a unique prefix in place of an ID."""

    kind: str
    find: Callable[[Node, str, float], Awaitable[Iterable[str]]]
    """A function that takes the node, a prefix and a timeout, and returns the matching IDs."""

    async def expand(self, node: Node, given: str | None, timeout: float) -> str | None:
        """Return the full ID, or `given` unchanged if it isn't a prefix of any known ID.

        Raises:
            RejectedError: If several IDs start with the prefix.
        """
        if given is None or not PREFIX.fullmatch(given):
            return given
        return unique_id(self.kind, given, await self.find(node, given, timeout))


def unique_id(kind: str, prefix: str, matches: Iterable[str]) -> str:
    """Return the single matching ID, or `prefix` if no ID matches.

    Raises `RejectedError` if the prefix is ambiguous.
    """
    ids = sorted(set(matches))
    if len(ids) > 1:
        listed = ", ".join(ids[:CANDIDATES_MAX]) + (", ..." if len(ids) > CANDIDATES_MAX else "")
        raise RejectedError(
            f"{kind} ID {prefix!r} is ambiguous; it matches {listed}; use a longer prefix"
        )
    return ids[0] if ids else prefix


async def _find_nodes(node: Node, prefix: str, timeout: float) -> list[str]:
    names = {str(each.node_id): each.name for each in node.members()}
    if prefix in names.values():
        return []  # A name takes precedence over an ID.
    ids = list(names)
    # A node that is no longer in the member list may still own slots.
    with suppress(NoQuorumError):
        ring, _ = features_of(node).kernel.ring.current()
        ids += [owner.node_id for owner in ring.holdings]
    return [each for each in ids if each.startswith(prefix)]


async def _find_traces(node: Node, prefix: str, timeout: float) -> list[str]:
    from microos.trace._traces import ids_with_prefix

    return await ids_with_prefix(node.traces, prefix, timeout)


NODE_ID = ShortId("node", _find_nodes)
TRACE_ID = ShortId("trace", _find_traces)
