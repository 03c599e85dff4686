"""Moves a node to the Raft log of a recovered cluster.

Recovering from one node's files (`recovery.py`) begins a new epoch with a new log. Every other node
then leaves its Raft group, sets its log aside and joins the new one as a learner. A restore needs
none of this, because it continues the log (`raft/restore.py`). See `docs/internals/invariants.md`
for the rules.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.timing.clock import next_second
from microos._base.types import NodeId
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.formation.join import ClusterFinder
from microos._kernel.local.files import OpenLog
from microos.errors import (
    MicroosError,
)
from microos.raft.configuration import voters as all_voters
from microos.raft.entry import InitialCluster

if TYPE_CHECKING:
    from microos._kernel.consensus.member.group import MemberGroup

CONFIRM = "microos.epoch"
"""The endpoint that returns a member's `InitialCluster`, confirmed by a majority."""

SKIPPED_EPOCHS_MAX = 1 << 16
"""The maximum number of epochs that a node skips in one step, which prevents a faulty member
from exhausting the epoch numbers.
"""

LEADERLESS_TIMEOUT = 5.0
"""Seconds without a leader before a member also accepts a later epoch announced by a non-voter."""

CONFIRM_TIMEOUT = 2.0
"""Seconds to wait for an epoch to be confirmed."""

_decode_cluster: Decoder[InitialCluster] = Decoder(InitialCluster)


class EpochMonitor:
    """Detects that the cluster has been recovered, and makes one node follow."""

    def __init__(self, parts: GroupParts, log: ReplicatedLog, finder: ClusterFinder) -> None:
        self._parts = parts
        self._clock = parts.local.runtime.clock
        self._files = parts.local.files
        self._log = log
        self._finder = finder
        if not parts.local.never_holds_log:
            parts.transport.calls.serve(CONFIRM, self._confirm)
        self._scope = trio.CancelScope()
        self.open_next: Callable[[], Awaitable[OpenLog]] | None = None
        """The function that opens the next epoch's Raft log, or None until this epoch ends."""

    def begin(self, scope: trio.CancelScope) -> None:
        """Start an epoch. All of its Raft group's tasks must run inside `scope`."""
        self._scope = scope
        self.open_next = None

    async def follow(self, group: MemberGroup) -> None:
        """Poll once per second for a member in a later epoch, and join that epoch.

        This node switches epochs only if it has lost contact with its leader or the announcing
        member is a voter, so that a faulty non-voter can't end a healthy epoch.
        """
        identity = self._files.identity
        ours = InitialCluster(identity.cluster, identity.epoch)
        heard_at = self._clock.now()
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            if group.consensus.has_active_leader:
                heard_at = self._clock.now()
            is_leaderless = self._clock.now() - heard_at >= LEADERLESS_TIMEOUT

            for node_id in self._finder.in_later_epoch(ours):
                is_voter = node_id in all_voters(group.state_machines.configuration)
                if not (is_leaderless or is_voter):
                    continue
                epoch = await self._ask_for_later_epoch(node_id, ours)
                if epoch is not None:
                    # Join without a list of initial voters, because the only one is the node that
                    # started the new epoch.
                    self.open_next = partial(self._files.join, InitialCluster(ours.id, epoch))
                    self._scope.cancel()
                    return

    async def _ask_for_later_epoch(self, node_id: NodeId, ours: InitialCluster) -> int | None:
        """Return a member's epoch if a majority confirms it and this node may join it, or None."""
        deadline = self._clock.now() + CONFIRM_TIMEOUT
        try:
            reply = await self._parts.transport.calls.attempt(node_id, CONFIRM, b"", deadline)
            theirs = _decode_cluster(reply.body)
        except MicroosError:
            return None  # Gossip alone is no reason to abandon a log.
        if theirs.id != ours.id or theirs.epoch <= ours.epoch:
            return None  # The response contradicts the member's announcement.
        if theirs.epoch > ours.epoch + SKIPPED_EPOCHS_MAX:
            return None  # A faulty member could otherwise exhaust the epoch numbers.
        return theirs.epoch

    async def _confirm(self, call: IncomingCall) -> bytes:
        """Return the cluster ID and epoch after confirming them with a majority.

        This prevents a bogus gossip announcement from causing members to abandon their Raft logs.
        """
        group = await self._log.wait_member(call.deadline)
        await group.barrier(call.deadline)
        return encode(InitialCluster(self._files.identity.cluster, self._files.identity.epoch))
