"""The interface that features use to reach the Raft log, whatever this node's role is.

The group behind it changes over time (`role.py`). There is none until the node has a cluster, and
after that it is a `MemberGroup` if the node holds the log, or a `ClientGroup` if it doesn't.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, TypeVar

import trio

from microos._base.codec import encode
from microos._base.types import NodeId
from microos._cluster.consensus.group import MemberGroup
from microos._cluster.consensus.observer import ClientGroup
from microos._cluster.consensus.session import NodeSession
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.directory import MemberDirectory
from microos._cluster.statistics import names_of
from microos._cluster.telemetry import NodeTelemetry
from microos._telemetry.durations import SpanDurations
from microos.errors import NoQuorumError, UnavailableError
from microos.raft.entry import Configuration
from microos.raft.machine import TypedMachine
from microos.raft.quorum import failure_tolerance

C = TypeVar("C")
R = TypeVar("R")


class ReplicatedLog:
    """Commits commands, confirms reads and opens sessions through the current group.

    Args:
        explain: Returns why this node can't serve requests, for error messages.
    """

    def __init__(
        self,
        local: LocalNode,
        telemetry: NodeTelemetry,
        members: MemberDirectory,
        explain: Callable[[], str],
    ) -> None:
        self._local = local
        self._clock = local.runtime.clock
        self._recorder = telemetry.recorder
        self._members = members
        self._explain = explain
        self._commits = SpanDurations(
            telemetry.metrics,
            "microos_commit_duration_seconds",
            "Time to commit a change of config, locks or the ring.",
        )
        self._volatile: tuple[object, object, list[str]] = None, None, []
        """The cached inputs and result of `volatile_majority`."""
        self.group: MemberGroup | ClientGroup | None = None
        self.joined = trio.Event()
        """Set once `group` can be used. Each cluster epoch has a new event."""
        self.caught_up = trio.Event()
        """Set once this node has applied what was committed before it joined the current epoch."""
        self.is_closed = False

    # Commands and reads.

    async def execute(
        self,
        machine: type[TypedMachine[C, R, Any]],
        command: C,
        *,
        timeout: float,
        session: NodeSession | None = None,
        at_leader: bool = False,
    ) -> R:
        """Commit a command exactly once and return its result, or raise the machine's rejection.

        The other arguments and errors are those of `submit`.
        """
        data = await self.submit(
            machine.number, encode(command), timeout=timeout, session=session, at_leader=at_leader
        )
        return machine.unwrap(data)

    async def submit(
        self,
        machine: int,
        command: bytes,
        *,
        timeout: float,
        session: NodeSession | None = None,
        at_leader: bool = False,
    ) -> bytes:
        """Commit an encoded command exactly once, and return its encoded result or rejection.

        Args:
            session: The session that owns the command. Defaults to this node's shared session.
            at_leader: Get the result from the leader, which works even if this node's disk is full.

        Raises:
            NoQuorumError: If no leader was known by the deadline, so the command was never sent.
            UncertainError: If the command was sent but timed out. It may still commit.
            OverloadedError: If the command queue stayed full until the deadline.
            LimitError: If the command is too large, or the node's disk is full.
        """
        deadline = self._clock.now() + timeout
        with self._recorder.span("commit", "commit", durations=self._commits):
            sessions = (await self.wait_joined(deadline)).sessions
            if session is None:
                session = await sessions.get(self._local.settings.sync.command_ttl, deadline)
            # Without a log, no local disk is involved, and the leader may be out of reach.
            at_leader = at_leader and self.is_local
            return await sessions.submit(machine, command, session, deadline, at_leader=at_leader)

    async def session(self, ttl: float, *, timeout: float) -> NodeSession:
        """Return this node's session for leases with the given TTL, and open it if necessary.

        Both arguments are in seconds. The TTL is raised to at least two election timeouts.

        Raises:
            NoQuorumError, UncertainError, OverloadedError: If it wasn't opened in time.
        """
        deadline = self._clock.now() + timeout
        # A process whose leases have lapsed because it is hung must not win them back.
        with self._clock.timeout_at(deadline) as scope:
            await self._local.runtime.loop.wait_responsive()
        if scope.cancelled_caught:
            raise UnavailableError(
                "no lease was acquired, because this process's event loop is blocked; move "
                "blocking calls to a thread",
                reason="deadline",
            )
        return await (await self.wait_joined(deadline)).sessions.get(ttl, deadline)

    async def barrier(self, *, timeout: float) -> None:
        """Wait until this node has applied everything committed before the call (read index).

        Raises:
            NoQuorumError: If no majority confirms it in time.
        """
        deadline = self._clock.now() + timeout
        while True:
            group = await self.wait_joined(deadline)
            try:
                await group.barrier(deadline)
                return
            except NoQuorumError:
                if group is self.group:  # Otherwise this node's role has changed, so try again.
                    raise

    async def member_barrier(self, deadline: float) -> None:
        """Like `barrier`, but also for the machines that only nodes with a log hold.

        Raises:
            NoQuorumError: If no majority confirms it in time, or this node has no log.
        """
        group = await self.wait_joined(deadline)
        if isinstance(group, MemberGroup):
            await group.barrier(deadline)
        if not isinstance(group, MemberGroup) or group is not self.group:
            raise NoQuorumError("no node with a log is available")

    async def wait_joined(self, deadline: float) -> MemberGroup | ClientGroup:
        """Wait until this node has a cluster, and return its group.

        Raises:
            NoQuorumError: If the deadline passes first, or the node has stopped.
        """
        if self.is_closed:
            raise NoQuorumError(
                "the node has stopped; use it inside `async with microos.open(...)`",
                reason="stopped",
            )
        if not self.joined.is_set():  # `wait` would yield to all other tasks even if it is set.
            with self._clock.timeout_at(deadline):
                await self.joined.wait()
        if self.group is None or not self.joined.is_set():
            raise NoQuorumError(f"not sent: {self._explain()}")
        return self.group

    async def wait_member(self, deadline: float) -> MemberGroup:
        """Like `wait_joined`, but raise `UnavailableError` if this node doesn't hold the log."""
        group = await self.wait_joined(deadline)
        if not isinstance(group, MemberGroup):
            others = ", ".join(map(self._members.gossip.name_of, self._members.with_log()))
            advice = f"use one of these nodes: {others}" if others else "start a node that has one"
            raise UnavailableError(f"node {self._local.name!r} has no replica of the log; {advice}")
        return group

    # This node's role in the group.

    @property
    def is_local(self) -> bool:
        """Whether this node holds a replica of the log, instead of following a node that does."""
        return not isinstance(self.group, ClientGroup)

    @property
    def followed(self) -> NodeId | None:
        """The node that this one follows, if it has no log itself."""
        return self.group.source if isinstance(self.group, ClientGroup) else None

    def until_following_another(self, member: NodeId) -> AbstractContextManager[object]:
        """Cancel the block if this node starts to follow a member other than `member`."""
        group = self.group
        return group.requests.open(member) if isinstance(group, ClientGroup) else trio.CancelScope()

    @property
    def leader(self) -> NodeId | None:
        """The leader of the Raft group, if this node knows one."""
        return self.group.leader if self.group is not None else None

    @property
    def has_leader(self) -> bool:
        """Whether this node follows a leader. If it doesn't, it may lack committed changes."""
        return self.leader is not None

    def leads(self) -> bool:
        """Return whether this node leads the Raft group."""
        return self.group is not None and self.group.leads()

    @property
    def configuration(self) -> Configuration:
        """The members of the Raft group as applied on this node. It is empty at first."""
        return self.group.machines.configuration if self.group is not None else _NO_MEMBERS

    def progress(self) -> tuple[int, int]:
        """Return the last applied index, and the bytes received so far of a newer snapshot."""
        if not isinstance(self.group, MemberGroup):
            return 0, 0
        return self.group.machines.applied, self.group.snapshots.received

    def digest(self) -> tuple[int, int] | None:
        """Return the applied index and a digest of all machines, or None before there are any.

        Two nodes with the same index have the same digest. Cost: O(state).
        """
        if self.group is None or not self.joined.is_set():
            return None
        return self.group.machines.applied, self.group.machines.digest()

    # Durability.

    def is_durable(self) -> bool:
        """Return whether a member of the Raft group, running or not, has a data directory."""
        if self._local.settings.data_dir is not None:
            return True
        views = self._members.adverts.group()
        return any(
            node_id in views and views[node_id].durable for node_id in self.configuration.members()
        )

    def volatile_majority(self) -> list[str]:
        """Return the names of the voters without a data directory, if every quorum needs one.

        A commit may then be lost when all nodes stop.
        """
        members, configuration = self._members.all(), self.configuration
        if self._volatile[0] is not members or self._volatile[1] is not configuration:
            views, names = self._members.adverts.group(), names_of(members)
            voters = configuration.voters
            lacking = [names[v] for v in voters if v in views and views[v].durable is False]
            is_in_every_quorum = 2 * len(lacking) >= len(voters)
            self._volatile = members, configuration, lacking if is_in_every_quorum else []
        return self._volatile[2]

    def staying_voters_have_quorum(self) -> bool:
        """Return whether the log could still commit if every stopping member were gone."""
        staying = [member.node_id for member in self._members.staying()]
        return (
            bool(self.configuration.voters) and failure_tolerance(self.configuration, staying) >= 0
        )

    # Rolling upgrades.

    @property
    def cluster_version(self) -> int:
        """The cluster version, as applied on this node."""
        return self.group.machines.cluster_version if self.group is not None else 1

    def members_below_version(self, cluster_version: int) -> tuple[str, ...]:
        """Return the names of the members that don't support `cluster_version`."""
        if self.group is None:
            return ()
        views, names = self._members.adverts.group(), names_of(self._members.all())
        alive = [node_id for node_id, view in views.items() if view.state == "alive"]
        return tuple(
            names.get(node_id, node_id)
            for node_id in dict.fromkeys((*self.configuration.members(), *alive))
            if node_id not in views or views[node_id].cluster_version < cluster_version
        )

    def require_cluster_version(self, cluster_version: int, what: str) -> None:
        """Guard a command or message that older members might not understand.

        Args:
            cluster_version: The version that introduced it (see `raft/sessions.py`).
            what: Its name, which becomes the subject of the error message.

        Raises:
            UnavailableError: If the cluster version is lower. The message names the outdated
                members.
        """
        if self.cluster_version < cluster_version:
            older = ", ".join(self.members_below_version(cluster_version))
            raise UnavailableError(
                f"{what} requires cluster version {cluster_version}, but the cluster is at "
                f"{self.cluster_version}; "
                + (f"upgrade these nodes first: {older}" if older else "try again in a moment")
            )


_NO_MEMBERS = Configuration()
