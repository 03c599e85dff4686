"""The interface through which features access the Raft log, regardless of this node's role.

The underlying group object changes over time (`roles/`). It is None until the node joins a
cluster. After that, the object is a `MemberGroup` if the node stores a log replica, and a
`ClientGroup` otherwise.

Threads: node only.
"""

from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractContextManager
from math import inf
from typing import TYPE_CHECKING, Any

import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.durations import SpanDurations
from microos._base.types import BootId, NodeId
from microos._kernel.calls.data_path import DataPath
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.current_group import CurrentGroup
from microos._kernel.consensus.data_dirs import VoterDisks, count_voter_disks
from microos._kernel.consensus.sessions.driver import SessionManager
from microos._kernel.consensus.sessions.session import TIMELINE_REPLACED, NodeSession, SessionKind
from microos._kernel.consensus.state_machines import StateMachineRegistry
from microos._kernel.execution.data_paths import DataPaths
from microos._kernel.execution.handle import in_caller, in_node
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.observability.statistics import names_of
from microos._kernel.observability.telemetry import NodeTelemetry
from microos.errors import MicroosError, NoQuorumError, RejectedError, UnavailableError
from microos.raft.entry import Configuration
from microos.raft.quorum import failure_tolerance
from microos.raft.restore import PAUSED, SESSION_PREDATES_RESTORE
from microos.raft.state_machine import CommandRejected, TypedStateMachine

if TYPE_CHECKING:
    from microos._kernel.consensus.member.group import MemberGroup


GIVE_BACK_RETRY_DELAY = 0.5
"""Seconds between attempts to release a lost lease."""

RESTORE_RETRY_DELAY = 0.25
"""Seconds before a command that a restore has refused is submitted again."""

_REFUSED_BY_RESTORE = (PAUSED, SESSION_PREDATES_RESTORE)
_decode_rejection: Decoder[CommandRejected] = Decoder(CommandRejected)

DATA_DIR_POLL_INTERVAL = 0.05
"""Seconds between checks of whether members with a data directory have become voters."""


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
        state_machines: StateMachineRegistry,
        paths: DataPaths[DataPath],
        current: CurrentGroup,
        explain: Callable[[], str],
    ) -> None:
        self._local = local
        self._clock = local.runtime.clock
        self._recorder = telemetry.recorder
        self._members = members
        self._state_machines = state_machines
        self._paths = paths
        self.on_committed: Callable[[int], object] = lambda size: None
        """Is told the size of each of this node's commands, in the thread that submitted it."""
        self._current = current
        self._explain = explain

        self._commits = SpanDurations(
            telemetry.metrics,
            "microos_commit_duration_seconds",
            "Time to commit a config, lock or ring change to the Raft log.",
        )
        self._voter_disks = count_voter_disks((), _NO_MEMBERS)
        """The cache of `_count_voter_disks`. Any thread may replace it, but only as a whole."""
        self.has_lacked_data_dirs = False
        """Whether this node has rejected a write because too few voters have data directories."""
        self.is_closed = False
        """Whether the node has stopped, after which all requests fail."""

    @property
    def group(self) -> MemberGroup | ClientGroup | None:
        """The current group, or None until this node has joined a cluster. Threads: any."""
        return self._current.group

    @property
    def joined(self) -> trio.Event:
        """See `CurrentGroup.joined`."""
        return self._current.joined

    @property
    def caught_up(self) -> trio.Event:
        """See `CurrentGroup.caught_up`."""
        return self._current.caught_up

    @property
    def is_ready(self) -> bool:
        """Whether `wait_joined` would return immediately. Threads: any."""
        current = self._current
        return current.group is not None and current.joined.is_set() and not self.is_closed

    async def fail_commands_on_exit(self) -> None:
        """Wait until cancelled, and then fail the commands of the node's thread.

        The tasks that enforce their deadlines are cancelled too, so they would otherwise hang.
        """
        try:
            await self._clock.sleep_until(inf)
        finally:
            if self.group is not None:
                self.group.sessions.sender.close()

    # Commands and reads.

    @in_caller
    async def execute[C, R](
        self,
        state_machine: type[TypedStateMachine[C, R, Any]],
        command: C,
        *,
        timeout: float,
        session: NodeSession | None = None,
        at_leader: bool = False,
    ) -> R:
        """Commit a command exactly once and return its result.

        If the state machine rejects the command, the rejection is raised as an exception. See
        `submit` for the other arguments and exceptions.
        """
        data = await self.submit(
            state_machine.number,
            encode(command),
            timeout=timeout,
            session=session,
            at_leader=at_leader,
        )
        return state_machine.unwrap(data)

    @in_caller
    async def submit(
        self,
        state_machine: int,
        command: bytes,
        *,
        timeout: float,
        session: NodeSession | None = None,
        at_leader: bool = False,
    ) -> bytes:
        """Commit an encoded command exactly once, and return its encoded result or rejection.

        An `in_caller` coroutine can await this method and `execute` directly. A command for a
        members-only state machine then leaves from the caller's data path.

        Args:
            session: The session that owns the command. Defaults to this node's shared session.
            at_leader: Get the result from the leader, which works even if this node's disk is full.

        Raises:
            NoQuorumError: If no leader was known by the deadline, so the command was never sent.
            UncertainError: If the command was sent but timed out. It may still commit.
            OverloadedError: If the command queue stayed full until the deadline.
            LimitError: If the command is too large, or the node's disk is full.
            UnavailableError: If a restore has paused writes until the deadline, or ended `session`.
        """
        deadline = self._clock.now() + timeout
        with self._recorder.span("commit", "commit", durations=self._commits):
            while True:
                try:
                    data = await self._submit(state_machine, command, deadline, session, at_leader)
                except NoQuorumError as error:
                    # The command was never sent, so a shared session can simply be replaced.
                    if error.reason != TIMELINE_REPLACED or session is not None:
                        raise
                    continue
                self.on_committed(len(command))
                if data not in _REFUSED_BY_RESTORE:
                    return data

                # The command had no effect. A pause is brief, and a shared session gets replaced.
                is_final = data == SESSION_PREDATES_RESTORE and session is not None
                if is_final or self._clock.now() + 2 * RESTORE_RETRY_DELAY >= deadline:
                    raise _decode_rejection(data).to_error()
                await in_node(self._wait_for_restore())

    async def _wait_for_restore(self) -> None:
        await self._clock.sleep(RESTORE_RETRY_DELAY)

    @in_caller
    async def _submit(
        self,
        state_machine: int,
        command: bytes,
        deadline: float,
        session: NodeSession | None,
        at_leader: bool,
    ) -> bytes:
        """Make one attempt for `submit`, in whichever thread suits the command."""
        # This runs in the caller's thread. Each `in_node` is a trip to the node's thread, so avoid
        # it if the group and the session are already at hand.
        group = self._current.group
        if group is None or not self.is_ready:
            group = await in_node(self.wait_joined(deadline))
        sessions = group.sessions
        if session is None:
            ttl = self._local.settings.sync.command_ttl
            # `peek` is thread-safe, and finds the shared session if it is already open.
            session = sessions.peek(ttl) or await in_node(sessions.get(ttl, deadline))

        # `at_leader` bypasses this node's disk, so it means nothing to clients and observers. They
        # have no local Raft log, and may be unable to reach the leader directly.
        if at_leader and self.is_local:
            # Only the node's thread can send a command directly to the leader.
            return await in_node(
                _send(None, sessions, state_machine, command, session, deadline, at_leader=True)
            )
        if self._state_machines.is_on_every_node(state_machine):
            # The node's thread has to apply such a command before its caller may continue, so a
            # data path would only add a detour.
            return await in_node(_send(None, sessions, state_machine, command, session, deadline))
        # This calls `_send` with the caller's data path as its first argument.
        return await self._paths.run(_send, sessions, state_machine, command, session, deadline)

    async def session(
        self, ttl: float, *, timeout: float, kind: SessionKind = "plain"
    ) -> NodeSession:
        """Return this node's session for leases with the given TTL, opening one if necessary.

        Both durations are in seconds. A TTL shorter than two election timeouts is raised to that
        minimum.

        Raises:
            NoQuorumError, UncertainError, OverloadedError: If the session wasn't opened in time.
        """
        deadline = self._clock.now() + timeout
        # An unresponsive process must not reacquire expired leases until it has recovered.
        with self._clock.timeout_at(deadline) as scope:
            await self._local.runtime.loop.wait_responsive()
        if scope.cancelled_caught:
            raise UnavailableError(
                "cannot acquire a lease while the application's event loop is blocked; move "
                "blocking calls to a worker thread",
                reason="deadline",
            )
        group = await self.wait_joined(deadline)
        return await group.sessions.get(ttl, deadline, kind)

    def is_in_log(self, session: NodeSession) -> bool:
        """Return whether the cluster may still honor a session, even if this node has lost it."""
        return not session.lost or (
            self.group is not None and self.group.sessions.is_in_log(session)
        )

    async def give_back(
        self, session: NodeSession, release: Callable[[], Awaitable[object]]
    ) -> None:
        """Retry `release` until it commits, or until the session's end makes it unnecessary.

        A new leader restarts the TTL of every session, so after a quorum outage, a lease that its
        holder has long considered lost would otherwise block everyone for another TTL. Call this
        only after the code that the lease protected has ended.

        Args:
            release: Submits an idempotent command in `session`.
        """
        while self.is_in_log(session):
            try:
                await release()
            except RejectedError:
                return  # Retrying wouldn't help, and the session expires anyway.
            except MicroosError:
                await self._clock.sleep(GIVE_BACK_RETRY_DELAY)
            else:
                return

    async def close_sessions(self, boots: Collection[BootId], *, timeout: float) -> None:
        """End the sessions of nodes whose processes have exited, which frees all their leases.

        A session whose opening is still in flight is left to expire. It holds no lease, because its
        process never learned its ID.

        Raises:
            NoQuorumError, UncertainError, OverloadedError: If they weren't closed in time.
        """
        deadline = self._clock.now() + timeout
        await self.barrier(timeout=timeout)  # This node may not have seen the latest sessions.
        sessions = (await self.wait_joined(deadline)).sessions
        if sessions.left_by(boots):
            own_session = await sessions.get(self._local.settings.sync.command_ttl, deadline)
            await sessions.close_left_by(boots, own_session, deadline)

    async def barrier(self, *, timeout: float) -> None:
        """Wait until this node has applied everything committed before the call (read index).

        Raises:
            NoQuorumError: If a majority doesn't confirm the read index in time.
        """
        deadline = self._clock.now() + timeout
        while True:
            group = await self.wait_joined(deadline)
            try:
                await group.barrier(deadline)
                return
            except NoQuorumError:
                # If this node's role has changed, retry with the new group.
                if group is self.group:
                    raise

    async def member_barrier(self, deadline: float) -> None:
        """Like `barrier`, but also covers the members-only state machines.

        Raises:
            NoQuorumError: If a majority doesn't confirm the read index in time, or this node has no
                replica of the Raft log.
        """
        group = await self.wait_joined(deadline)
        if not isinstance(group, ClientGroup):
            await group.barrier(deadline)
        # A node that became an observer during the wait has discarded the members-only state.
        if isinstance(group, ClientGroup) or group is not self.group:
            raise NoQuorumError("no replica of the Raft log is available")

    async def wait_joined(self, deadline: float) -> MemberGroup | ClientGroup:
        """Wait until this node has joined a cluster, and return its interface to the Raft group.

        Raises:
            NoQuorumError: If the deadline expires first, or the node has stopped.
        """
        if self.is_closed:
            raise NoQuorumError(
                "the node has stopped; use it inside `async with microos.open(...)`",
                reason="stopped",
            )
        # Avoid `wait` if possible, because it always yields to the scheduler.
        if not self.joined.is_set():
            with self._clock.timeout_at(deadline):
                await self.joined.wait()
        if self.group is None or not self.joined.is_set():
            raise NoQuorumError(f"the request was not sent: {self._explain()}")
        return self.group

    async def wait_member(self, deadline: float) -> MemberGroup:
        """Like `wait_joined`, but raise `UnavailableError` if this node has no log replica."""
        await self.wait_joined(deadline)
        return self.require_member()

    def require_member(self) -> MemberGroup:
        """Like `wait_member`, but fail instead of waiting."""
        group = self.group
        if group is None or not self.is_ready:
            raise NoQuorumError(f"the request was not sent: {self._explain()}")
        if isinstance(group, ClientGroup):
            others = ", ".join(map(self._members.address_book.name_of, self._members.with_log()))
            advice = (
                f"use one of these nodes: {others}"
                if others
                else "start a node that stores the Raft log"
            )
            raise UnavailableError(
                f"node {self._local.name!r} does not store a replica of the Raft log; {advice}"
            )
        return group

    # This node's role in the Raft group.

    @property
    def is_local(self) -> bool:
        """Whether this node stores a replica of the Raft log, unlike a client or observer.

        Threads: any.
        """
        return not isinstance(self.group, ClientGroup)

    @property
    def followed(self) -> NodeId | None:
        """The member that streams state to this client or observer, or None. Threads: any."""
        return self.group.source if isinstance(self.group, ClientGroup) else None

    def until_following_another(self, member: NodeId) -> AbstractContextManager[object]:
        """Cancel the `with` block if this node starts following a member other than `member`."""
        group = self.group
        if isinstance(group, ClientGroup):
            return group.call_scopes.open(member)
        return trio.CancelScope()

    @property
    def leader(self) -> NodeId | None:
        """The ID of the Raft leader, or None if it is unknown. Threads: any."""
        return self.group.leader if self.group is not None else None

    @property
    def has_leader(self) -> bool:
        """Whether a leader is known. This says nothing about the replica; see `is_stale`.

        Threads: any.
        """
        return self.leader is not None

    @property
    def is_stale(self) -> bool:
        """Whether this node may be missing committed changes (`freshness.py`). Threads: any."""
        group = self._current.group
        return group is None or group.leader is None or group.freshness.is_stale

    def leads(self) -> bool:
        """Return whether this node leads the Raft group."""
        return self.group is not None and self.group.leads()

    @property
    def configuration(self) -> Configuration:
        """The Raft configuration as applied on this node, which is empty until the node joins.

        Threads: any.
        """
        group = self._current.group
        return _NO_MEMBERS if group is None else group.state_machines.configuration

    @property
    def member_group(self) -> MemberGroup | None:
        """The group, if this node stores a log replica."""
        return None if isinstance(self.group, ClientGroup) else self.group

    def progress(self) -> tuple[int, int]:
        """Return the last applied index and the bytes received of any incoming snapshot."""
        group = self.member_group
        return (0, 0) if group is None else (group.state_machines.applied, group.snapshots.received)

    def digest(self) -> tuple[int, int] | None:
        """Return the applied index and a digest of all state machines, or None before joining.

        Nodes that have applied the same index produce the same digest. Cost: O(state).
        """
        if self.group is None or not self.joined.is_set():
            return None
        return self.group.state_machines.applied, self.group.state_machines.digest()

    # Durability.

    def is_durable(self) -> bool:
        """Return whether any Raft group member has a data directory, even if it's offline."""
        if self._local.settings.data_dir is not None:
            return True
        views = self._members.adverts.group()
        return any(
            node_id in views and views[node_id].durable for node_id in self.configuration.members()
        )

    def has_durable_voters(self) -> bool:
        """Return whether a majority of the voters are known to have data directories."""
        return self._count_voter_disks().are_durable

    def has_waived_data_dirs(self) -> bool:
        """Return whether the voters are known to lack data directories, and that is accepted."""
        return self._count_voter_disks().are_in_memory and self.accepts_durable_writes()

    def accepts_durable_writes(self) -> bool:
        """Return whether `require_data_dirs` would return immediately. Threads: any."""
        is_waived = self._local.settings.kv.require_data_dir is False
        return is_waived or self._count_voter_disks().are_enough

    @in_caller
    async def require_data_dirs(self, what: str, timeout: float) -> float:
        """Check that a commit would be on a disk (`data_dirs.py`), and return the time left.

        Call this before you submit what an application expects to survive a restart. The platform's
        own commands don't, because a cluster without data directories must still be able to run.

        Args:
            what: Names the data in error messages, as in "the task".

        Raises:
            RejectedError: If too few voters have a data directory, and no other member has one.
            UnavailableError: If the members that have one don't become voters in time.
        """
        if self.accepts_durable_writes():
            return timeout
        deadline = self._clock.now() + timeout
        await in_node(self._wait_for_data_dirs(what, deadline))
        return max(0.0, deadline - self._clock.now())

    async def _wait_for_data_dirs(self, what: str, deadline: float) -> None:
        while True:
            await self.wait_joined(deadline)
            disks = self._count_voter_disks()
            if disks.are_enough:
                return
            # Members with a data directory replace the other voters within seconds, and gossip soon
            # tells us about a voter that we don't know yet. Both are worth waiting for.
            is_promotion_due = self._members.any_has_data_dir()
            is_final = bool(disks.missing) and not is_promotion_due
            if is_final or self._clock.now() + DATA_DIR_POLL_INTERVAL >= deadline:
                self.has_lacked_data_dirs |= is_final
                raise disks.error(what, is_promotion_due=is_promotion_due)
            await self._clock.sleep(DATA_DIR_POLL_INTERVAL)

    def _count_voter_disks(self) -> VoterDisks:
        """Threads: any."""
        disks = self._voter_disks
        members, configuration = self._members.all(), self.configuration
        if disks.members is not members or disks.configuration is not configuration:
            disks = self._voter_disks = count_voter_disks(members, configuration)
        return disks

    def staying_voters_have_quorum(self) -> bool:
        """Return whether a quorum would remain after all stopping members have exited."""
        staying = [member.node_id for member in self._members.staying()]
        return (
            bool(self.configuration.voters) and failure_tolerance(self.configuration, staying) >= 0
        )

    # Rolling upgrades.

    @property
    def cluster_version(self) -> int:
        """The cluster version, as applied on this node."""
        return self.group.state_machines.cluster_version if self.group is not None else 1

    def members_below_version(self, cluster_version: int) -> tuple[str, ...]:
        """Return the names of the members that don't support `cluster_version`."""
        if self.group is None:
            return ()
        views = self._members.adverts.group()
        names = names_of(self._members.all())
        alive = [node_id for node_id, view in views.items() if view.state == "alive"]
        return tuple(
            names.get(node_id, node_id)
            for node_id in dict.fromkeys((*self.configuration.members(), *alive))
            if node_id not in views or views[node_id].cluster_version < cluster_version
        )

    def require_cluster_version(self, cluster_version: int, what: str) -> None:
        """Check that the cluster version permits a command or message that is new to the protocol.

        Args:
            cluster_version: The version that introduced the feature (see `raft/sessions.py`).
            what: The feature's name, for the error message.

        Raises:
            UnavailableError: If the current cluster version is below `cluster_version`. The message
                lists the outdated members.
        """
        if self.cluster_version < cluster_version:
            older = ", ".join(self.members_below_version(cluster_version))
            advice = f"upgrade these nodes first: {older}" if older else "try again shortly"
            raise UnavailableError(
                f"{what} requires cluster version {cluster_version}, but the cluster is at version "
                f"{self.cluster_version}; {advice}"
            )


async def _send(
    path: DataPath | None,
    sessions: SessionManager,
    state_machine: int,
    command: bytes,
    session: NodeSession,
    deadline: float,
    *,
    at_leader: bool = False,
) -> bytes:
    """Submit a command from a data path, or from the node's thread if `path` is None.

    Threads: any.
    """
    sender = sessions.sender_on(path)
    return await sender.submit(state_machine, command, session, deadline, at_leader=at_leader)


_NO_MEMBERS = Configuration()
