"""Moves a node from one cluster epoch to the next.

An epoch ends when the group's state is replaced, either by recovering from one node's files
(`recovery.py`) or by restoring a backup. The node then leaves its Raft group, sets its log aside
and joins the new epoch as a learner. See `docs/internals/invariants.md` for the rules.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.timing.clock import next_second
from microos._base.types import NodeId, Term
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.formation.join import ClusterFinder
from microos._kernel.formation.readiness import NodeReadiness
from microos._kernel.local.files import OpenLog
from microos._kernel.observability.statistics import names_of
from microos.errors import (
    ConflictError,
    MicroosError,
    NoQuorumError,
    RejectedError,
    UncertainError,
)
from microos.raft.configuration import voters as all_voters
from microos.raft.entry import Configuration, InitialCluster, SnapshotMark
from microos.raft.quorum import majority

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

FOLLOWED_POLL_INTERVAL = 0.1
"""Seconds between the checks whether the other voters have followed a restore."""

_decode_cluster: Decoder[InitialCluster] = Decoder(InitialCluster)


class EpochMonitor:
    """Detects and initiates changes of the cluster epoch on one node."""

    def __init__(
        self, parts: GroupParts, log: ReplicatedLog, finder: ClusterFinder, readiness: NodeReadiness
    ) -> None:
        self._parts = parts
        self._clock = parts.local.runtime.clock
        self._files = parts.local.files
        self._log = log
        self._finder = finder
        self._readiness = readiness
        if not parts.local.never_holds_log:
            parts.transport.calls.serve(CONFIRM, self._confirm)
        self._scope = trio.CancelScope()
        self.ended = trio.Event()
        """Set when this node has left the current epoch's group."""
        self.open_next: Callable[[], Awaitable[OpenLog]] | None = None
        """The function that opens the next epoch's Raft log, or None until this epoch ends."""

    def begin(self, scope: trio.CancelScope) -> None:
        """Start an epoch. All of its Raft group's tasks must run inside `scope`."""
        self._scope = scope
        self.ended = trio.Event()
        self.open_next = None

    def _end(self, open_next: Callable[[], Awaitable[OpenLog]]) -> None:
        """Leave this epoch's group, and continue with the log that `open_next` returns."""
        self.open_next = open_next
        self._scope.cancel()

    # Following other members.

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
                    self._end(partial(self._files.join, InitialCluster(ours.id, epoch)))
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

    # Backup and restore.

    async def copy_state(
        self, numbers: Sequence[int], *, stale: bool, timeout: float
    ) -> tuple[int, SnapshotMark, list[bytes]]:
        """Return the cluster epoch, log position and chunked snapshot of the given state machines.

        Args:
            numbers: The numbers of the state machines to copy.
            stale: Skip the read barrier, and use the state that this node has applied so far.

        Raises:
            NoQuorumError: If a majority doesn't respond in time, or this node has no state yet.
            UnavailableError: If a state machine is members-only and this node has no log replica.
        """
        deadline = self._clock.now() + timeout
        group: MemberGroup | ClientGroup
        if any(number in self._parts.state_machines.members_only for number in numbers):
            group = await self._log.wait_member(deadline)
        else:
            group = await self._log.wait_joined(deadline)  # A client or an observer will do.
        if not stale:
            await group.barrier(deadline)

        state_machines = group.state_machines
        if state_machines.applied == 0:
            raise NoQuorumError(
                f"this node has not received the cluster state yet: {group.reason()}"
            )
        # The copy is only ever restored into a new epoch, whose terms start over.
        mark = SnapshotMark(
            index=state_machines.applied,
            term=Term(1),
            configuration=state_machines.configuration,
            time=state_machines.time,
        )
        return state_machines.epoch, mark, state_machines.snapshot_only(numbers)

    async def replace_state(
        self,
        chunks: Sequence[bytes],
        *,
        after: int,
        time: int,
        on_replaced: Callable[[set[int], int], None],
        timeout: float,
    ) -> None:
        """Start a new cluster epoch, replacing the contents of selected state machines.

        Args:
            chunks: The snapshot of the state machines to replace. All others are left unchanged.
            after: An epoch number. The new epoch is greater than both `after` and the current
                epoch.
            time: The snapshot's log time, in microseconds.
            on_replaced: Called before the new epoch starts, with the numbers of the replaced state
                machines and of that epoch. What it changes is part of the new state.

        Raises:
            NoQuorumError: If a majority doesn't respond in time. Nothing has changed.
            UncertainError: If the state was replaced, but this node didn't become ready in time,
                or too few voters followed it.
            ConflictError: If another voter has begun an epoch while this node couldn't.
            RejectedError: If this node isn't a voter. Nothing has changed.
            RemoteProtocolError: If the chunks are invalid. Nothing has changed.
        """
        deadline = self._clock.now() + timeout
        group = await self._log.wait_member(deadline)
        await group.barrier(deadline)
        state_machines = group.state_machines
        # The other members only leave a healthy epoch if a voter announces the next (`follow`).
        self._require_voter(state_machines.configuration)
        old_voters = state_machines.configuration.voters
        old_cluster = InitialCluster(self._files.identity.cluster, self._files.identity.epoch)

        # There must be no `await` from here until `_end`, or the old epoch's group could apply
        # further entries to the replaced state.
        replaced = state_machines.replace(chunks)
        # Log time must not run backward, either for the kept state or for the restored one.
        state_machines.time = max(state_machines.time, time)
        epoch = max(state_machines.epoch, after) + 1
        on_replaced(replaced, epoch)

        is_superseded = False

        async def open_next() -> OpenLog:
            # This is retried for as long as our disk is full, so the operator may have given up and
            # restored on another voter. That one has chosen the same number for its epoch, and
            # neither of us would ever follow the other, so we join it instead. That only helps if
            # we can see it, which is why the errors below advise against such a restore.
            nonlocal is_superseded
            while others := sorted(self._moved_on(old_voters, old_cluster)):
                for node_id in others:
                    if theirs := await self._ask_for_later_epoch(node_id, old_cluster):
                        is_superseded = True
                        return await self._files.join(InitialCluster(old_cluster.id, theirs))
                await self._clock.sleep(FOLLOWED_POLL_INTERVAL)

            await self._parts.state_machines.save_files()  # The new snapshot refers to them.
            return await self._files.begin_epoch(epoch, state_machines)

        # Wait until the old group is gone, or `wait_ready` would report that group's readiness.
        self._end(open_next)
        await self.ended.wait()
        try:
            await self._readiness.wait_ready(deadline - self._clock.now())
        except NoQuorumError as error:
            raise UncertainError(
                f"the cluster state was replaced, but this node is {error}; the restore takes "
                "effect as soon as it recovers, so don't restore on another node meanwhile"
            ) from error
        if is_superseded:
            raise ConflictError(
                "this backup was not restored, because another node has restored one meanwhile"
            )

        # The other voters take up to a second to notice the new epoch. Until enough of them have
        # left the old one, it goes on acknowledging writes, all of which are lost. Our caller may
        # well write next, through any node, so we only return once it has no majority left.
        while True:
            moved = {self._parts.local.node_id, *self._moved_on(old_voters, old_cluster)}
            behind = [node_id for node_id in old_voters if node_id not in moved]
            if len(behind) < majority(len(old_voters)):
                return
            if self._clock.now() >= deadline:
                names = names_of(self._parts.members.all())
                voter_names = ", ".join(sorted(names.get(node_id, node_id) for node_id in behind))
                raise UncertainError(
                    f"the cluster state was replaced on this node, but not yet on {voter_names}, "
                    "whose changes until then will be lost; check their disks and their links to "
                    "this node, and don't restore on one of them, which would split the cluster"
                )
            await self._clock.sleep_until(min(deadline, self._clock.now() + FOLLOWED_POLL_INTERVAL))

    def _moved_on(self, voters: Sequence[NodeId], cluster: InitialCluster) -> set[NodeId]:
        """Return those of an epoch's other voters that announce a later one."""
        moved = set(self._finder.in_later_epoch(cluster)).intersection(voters)
        return moved - {self._parts.local.node_id}

    def _require_voter(self, configuration: Configuration) -> None:
        node_id = self._parts.local.node_id
        voters = all_voters(configuration)
        if node_id not in voters:
            names = names_of(self._parts.members.all())
            voter_names = ", ".join(names.get(voter_id, voter_id) for voter_id in voters)
            raise RejectedError(
                f"node {names[node_id]!r} is not a voter, and only a voter can replace the cluster "
                f"state; use one of these nodes: {voter_names}"
            )
