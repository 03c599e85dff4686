"""Lead a node from one epoch of its cluster to the next.

An epoch ends when the state of the group is replaced: by a recovery from the files of one node
(`recovery.py`), or by the restoration of a backup. The node then leaves its Raft group, sets its
log aside and joins the new epoch as a learner. `docs/invariants.md` has the rules.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from microos._base.clock import next_second
from microos._base.codec import Decoder, encode
from microos._base.types import Term
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.consensus.files import OpenLog
from microos._cluster.consensus.group import MemberGroup
from microos._cluster.consensus.log import ReplicatedLog
from microos._cluster.consensus.observer import ClientGroup
from microos._cluster.consensus.parts import GroupParts
from microos._cluster.formation.join import ClusterFinder
from microos._cluster.readiness import NodeReadiness
from microos._cluster.statistics import names_of
from microos.errors import MicroosError, NoQuorumError, RejectedError, UncertainError
from microos.raft.bootstrap import InitialCluster
from microos.raft.configuration import voters as all_voters
from microos.raft.entry import SnapshotMark

CONFIRM = "microos.epoch"
"""Endpoint of members: answers with their `InitialCluster`."""

MISSED_MAX = 1 << 16
"""Maximum number of epochs by which the cluster of a member may be ahead, so that no faulty member
can use up all of them."""

SILENCE = 5.0
"""A member that has heard its leader within this time follows only voters to a later epoch [s]."""

CONFIRM_TIMEOUT = 2.0
"""Longest wait for the confirmation of an epoch [s]."""

_decode_cluster: Decoder[InitialCluster] = Decoder(InitialCluster)


class EpochMonitor:
    """The epochs of the cluster, as one node takes part in them."""

    def __init__(
        self, parts: GroupParts, log: ReplicatedLog, finder: ClusterFinder, readiness: NodeReadiness
    ) -> None:
        self._parts = parts
        self._clock = parts.local.runtime.clock
        self._files = parts.local.files
        self._log = log
        self._finder = finder
        self._readiness = readiness
        if not parts.local.only_follows:
            parts.transport.calls.serve(CONFIRM, self._confirm)
        self._scope = trio.CancelScope()
        self.ended = trio.Event()
        """Set when this node has left the group of the present epoch."""
        self.open_next: Callable[[], Awaitable[OpenLog]] | None = None
        """Opens the log of the next epoch; None while this one lasts."""

    def begin(self, scope: trio.CancelScope) -> None:
        """Begin an epoch. `scope` contains all tasks of its group."""
        self._scope, self.ended, self.open_next = scope, trio.Event(), None

    def _end(self, open_next: Callable[[], Awaitable[OpenLog]]) -> None:
        """Leave the group of this epoch, and continue with the log that `open_next` returns."""
        self.open_next = open_next
        self._scope.cancel()

    # Follow the others.

    async def follow(self, group: MemberGroup) -> None:
        """Join the next epoch of the cluster once a member belongs to it. Look every second.

        The earlier epoch has lost its majority for good, or a voter has replaced its state. So a
        faulty member that does not vote cannot end an epoch that works.
        """
        identity = self._files.identity
        ours = InitialCluster(identity.cluster, identity.epoch)
        heard_at = self._clock.now()
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            if group.consensus.hears_leader:
                heard_at = self._clock.now()
            is_silent = self._clock.now() - heard_at >= SILENCE
            for node_id in self._finder.in_later_epoch(ours):
                if not is_silent and node_id not in all_voters(group.machines.configuration):
                    continue
                try:
                    deadline = self._clock.now() + CONFIRM_TIMEOUT
                    reply = await self._parts.transport.calls.attempt(
                        node_id, CONFIRM, b"", deadline
                    )
                    found = _decode_cluster(reply.body)
                except MicroosError:
                    continue
                if found.id == ours.id and 0 < found.epoch - ours.epoch <= MISSED_MAX:
                    # Only the node that begins an epoch votes in it from the beginning.
                    self._end(partial(self._files.join, InitialCluster(found.id, found.epoch)))
                    return

    async def _confirm(self, call: IncomingCall) -> bytes:
        """Return the cluster and its epoch, once a majority has confirmed that it exists.

        A false announcement alone must not make members give up their log.
        """
        group = await self._log.wait_member(call.deadline)
        await group.barrier(call.deadline)
        return encode(InitialCluster(self._files.identity.cluster, self._files.identity.epoch))

    # Copy the state, and replace it.

    async def copy_state(
        self, numbers: Sequence[int], *, stale: bool, timeout: float
    ) -> tuple[int, SnapshotMark, list[bytes]]:
        """Return the cluster epoch, the position and the state of some machines, in chunks.

        Args:
            stale: Do not ask a majority for newer changes.

        Raises:
            NoQuorumError: No majority answered in time, or this node has no state yet.
            UnavailableError: This node has no log, and one of the machines needs it.
        """
        deadline = self._clock.now() + timeout
        group: MemberGroup | ClientGroup = await self._log.wait_joined(deadline)
        if any(number in self._parts.machines.members_only for number in numbers):
            group = await self._log.wait_member(deadline)
        if not stale:
            await group.barrier(deadline)
        machines = group.machines
        if not machines.applied:
            raise NoQuorumError(f"this node has no state of the cluster yet: {group.reason()}")
        mark = SnapshotMark(machines.applied, Term(1), machines.configuration, machines.time)
        return machines.epoch, mark, machines.snapshot_only(numbers)

    async def replace_state(
        self,
        chunks: Sequence[bytes],
        *,
        after: int,
        time: int,
        on_replaced: Callable[[], None],
        timeout: float,
    ) -> None:
        """Begin a new epoch of the cluster in which some machines have another state.

        Args:
            chunks: The state of these machines. The others keep theirs.
            after: The new epoch is above this one and the present one.
            time: The log time of the state [µs].
            on_replaced: Called before the new epoch begins.

        Raises:
            NoQuorumError: No majority answered in time; nothing was changed.
            UncertainError: The state was replaced, but this node was not ready again in time.
            RejectedError: This node does not vote; nothing was changed.
            RemoteProtocolError: The chunks are invalid; nothing was changed.
        """
        deadline = self._clock.now() + timeout
        group = await self._log.wait_member(deadline)
        await group.barrier(deadline)
        machines = group.machines
        node_id, voters = self._parts.local.node_id, all_voters(machines.configuration)
        if node_id not in voters:
            names = names_of(self._parts.members.all())
            raise RejectedError(
                f"node {names[node_id]!r} does not vote, and the others follow only a "
                "voter; use one of these nodes: "
                + ", ".join(names.get(node, node) for node in voters)
            )
        machines.replace(chunks)
        machines.time = max(machines.time, time)
        on_replaced()

        async def begin() -> OpenLog:
            await self._parts.machines.save_files()
            return await self._files.begin_epoch(max(machines.epoch, after) + 1, machines)

        self._end(begin)
        await self.ended.wait()
        try:
            await self._readiness.wait_ready(deadline - self._clock.now())
        except NoQuorumError as error:
            raise UncertainError(f"the state was replaced, but this node is {error}") from error
