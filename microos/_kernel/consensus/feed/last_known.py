"""How a node that starts without a quorum finds the newest copy of the replicated state.

A member only streams its state while a majority confirms it. If that were the only source, no
process could restart during an outage, although the surviving members know the config. A node that
has no state may therefore take a member's *last known copy*, which it reports as stale. A node that
has state never does, so a stale copy can't replace a newer one.

Lifespan hooks run only once, so a stale copy must be the last resort. A member that has just
restarted can't tell an outage from a network that is still coming up, and therefore looks for a
quorum for some seconds before it uses its own copy. Its clients wait for that verdict too.
"""

from contextlib import suppress

import msgspec
import trio

from microos._base.encoding.codec import Decoder
from microos._base.types import Index, NodeId
from microos._kernel.consensus.parts import GroupParts
from microos.errors import MicroosError
from microos.raft.composite import CompositeStateMachine

LAST_KNOWN = "microos.last_known"
"""The endpoint that returns a member's `KnownCopy`, or fails if it has none."""

ASK_INTERVAL = 0.5
"""Seconds before a node without state asks the members for their copies, and between attempts."""


class KnownCopy(msgspec.Struct, frozen=True, array_like=True):
    """Describes a member's copy of the replicated state."""

    member: NodeId
    epoch: int
    index: Index
    is_stale: bool
    group: tuple[NodeId, ...]
    """The nodes that hold the log, according to this copy."""
    is_starting: bool = False
    """Whether the member is still looking for a quorum, and doesn't use this copy itself yet."""


_decode_copy: Decoder[KnownCopy] = Decoder(KnownCopy)


def is_copy(state: CompositeStateMachine, node_id: NodeId) -> bool:
    """Return whether a member has applied everything that was committed before it joined.

    Having a log proves nothing, because a new member's is empty, or holds only the beginning of the
    timeline. A founder is listed from the start, but knows nothing until it hears from a leader.
    """
    return bool(state.leader_periods) and node_id in state.configuration.members()


async def find_newest_copy(parts: GroupParts) -> KnownCopy | None:
    """Return the best copy among the other members, or None if none that responds has one."""
    deadline = parts.local.runtime.clock.now() + parts.transport.links.timeouts.failover / 2
    copies: list[KnownCopy] = []

    async def ask(member: NodeId) -> None:
        with suppress(MicroosError):
            reply = await parts.transport.calls.attempt(member, LAST_KNOWN, b"", deadline)
            copies.append(_decode_copy(reply.body))

    async with trio.open_nursery() as nursery:
        for member in parts.members.with_log():
            nursery.start_soon(ask, member)
    return max(copies, key=_rank, default=None)


def _rank(copy: KnownCopy) -> tuple[int, bool, Index, bool]:
    # A recovery starts a new epoch, which supersedes even the higher indexes of earlier ones.
    return copy.epoch, not copy.is_stale, copy.index, not copy.is_starting
