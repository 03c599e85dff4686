"""The part of a node that its features use (`config`, `kv`, `sync`, `discovery`, `router`).

A feature never uses sockets, cores or drivers. It announces, submits commands, reads state,
makes calls, and registers callbacks.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from traceback import format_exception
from typing import Any, TypeVar

import trio

from microos._base import limits
from microos._base.codec import encode
from microos._base.types import BootId, NodeId
from microos._cluster.admission.admission import Admission
from microos._cluster.calls.driver import Calls
from microos._cluster.consensus.group import Group
from microos._cluster.consensus.observer import ClientGroup
from microos._cluster.consensus.quorum_probe import Presence
from microos._cluster.consensus.sessions import Session
from microos._cluster.membership.driver import Membership
from microos._cluster.membership.health import OwnHealth, health_of
from microos._cluster.membership.ring_membership import RingMembership
from microos._cluster.membership.ring_ownership import REPORT, OwnershipMachine, Proposer
from microos._cluster.notes import InternalError
from microos._cluster.runtime import Runtime
from microos._cluster.shutdown.handover import Backlog
from microos._cluster.shutdown.leases import Leases
from microos._cluster.shutdown.sequence import Leaving
from microos._cluster.statistics import QueueStatistics, names_of
from microos._security.access import Access, Refused
from microos._security.keyring import Keyring
from microos._telemetry.durations import Durations
from microos._telemetry.metric_registry import Registry
from microos._telemetry.span_recorder import Recorder
from microos.errors import LimitError, MicroosError, NoQuorumError, UnavailableError
from microos.gossip.members import Member, State
from microos.raft.machine import Machine
from microos.raft.quorum import tolerated
from microos.ring.epochs import RingState
from microos.ring.planner import Report, View
from microos.ring.ring import Owner, Ring
from microos.settings import Settings

T = TypeVar("T")

RING_TIMEOUT = 5.0
"""For a command that changes the ring [s]."""

SEAL_TIMEOUT = 5.0
"""A leader that seals stored values again waits so long for the log, and after a failure [s]."""


class Kernel:
    """A node, as its features see it. Features register everything before the node starts.

    `Lifecycle` (`_cluster/lifecycle.py`) is the rest of the node: it starts, connects and stops the
    parts.
    """

    health: OwnHealth
    """The announcement of this node's health."""
    keyring: Keyring | None
    """The keys of the cluster, if it has a secret."""
    admission: Admission | None = None
    """The members, if the cluster has join tokens."""
    _membership: Membership
    _ring_membership: RingMembership
    _proposer: Proposer
    _leaving: Leaving
    _presence: Presence

    def __init__(
        self,
        runtime: Runtime,
        settings: Settings,
        service: str,
        node: NodeId,
        boot: BootId,
        calls: Calls,
    ) -> None:
        self.runtime = runtime
        self.settings = settings
        self.service = service
        """The first service of this process; empty if it has none."""
        self.node = node
        """This node's id."""
        self.boot = boot
        self.owner = Owner(node, boot)
        """This process, as the ring identifies it."""
        self.counters = runtime.counters
        self._clock = runtime.clock
        self.metrics = Registry()
        """The metrics of this node."""
        self.recorder = Recorder(
            self._clock.timer, self._clock.wall, runtime.random("trace"), settings.trace
        )
        """The spans of this node."""
        self._commits = Durations(
            self.metrics,
            "microos_commit_duration_seconds",
            "Time to commit a change of config, locks or the ring.",
        )

        self.leases = Leases(runtime, settings, self.until_cluster_gone)
        self.calls = calls
        # `_cluster/calls/driver.py` documents these four.
        self.serve, self.serve_inline = calls.serve, calls.serve_inline
        self.post, self.attempt = calls.post, calls.attempt

        # What features register.
        self._ownership = OwnershipMachine(self._ring_changed)
        self._machines: list[Machine] = [self._ownership]
        self._on_event: dict[int, Callable[[object], None]] = {}
        self._members_only: dict[int, None] = {}
        """Numbers of the machines that clients do not have."""
        self._followers: dict[type, list[Callable[[Any], None]]] = {}
        """By type of note or event."""
        self._on_snapshot: list[Callable[[], Awaitable[None]]] = []
        self._on_members: list[Callable[[], None]] = []
        self._on_ring: list[Callable[[], None]] = []
        self._on_cluster_replaced: list[Callable[[], None]] = []
        self._on_secret: list[Callable[[], Awaitable[None]]] = []
        self._on_start: list[Callable[[], Awaitable[None]]] = []
        self._on_stop: list[Callable[[float], Awaitable[None]]] = []
        self._on_leave: list[Callable[[], Awaitable[None]]] = []
        self._backlogs: dict[str, Callable[[], Backlog | None]] = {}
        self._unmet: list[Callable[[], str]] = []
        """The readiness conditions that haven't been met yet."""
        self._queues: list[Callable[[], tuple[QueueStatistics, ...]]] = []
        self.has_application_data: Callable[[tuple[Owner, ...]], bool] = lambda departed: True
        """Returns whether a current owner or one of `departed` has reported application data."""

        self.access = Access(service, self.report_refusal)
        """Decides which calls and which uses of data are allowed."""
        self.access.on_change.append(self._rules_changed)
        self.refusals: dict[Refused, tuple[int, float]] = {}
        """How often this node has refused something, or would have."""
        self._until_rules_change: dict[trio.CancelScope, None] = {}

        self._group: Group | ClientGroup | None = None
        """None until this node knows its cluster."""
        self._group_exists = trio.Event()
        self._nursery: trio.Nursery | None = None
        """None until the node starts."""
        self._has_ended = False
        self._volatile: tuple[object, object, list[str]] = None, None, []
        """The members and the configuration for which `volatile_majority` was last computed."""

    def reason(self) -> str:
        """Return why this node cannot serve; empty if it can."""
        raise NotImplementedError

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster; empty before this node knows it."""
        raise NotImplementedError

    @property
    def has_state(self) -> bool:
        """Whether this node has started with the state in its data directory."""
        raise NotImplementedError

    # Notes.

    def note(self, source: str, note: object) -> None:
        """Report a note, and pass it to its followers."""
        self.runtime.observe(source, note)
        self._tell(note)

    def follow(self, kind: type[T], callback: Callable[[T], None]) -> None:
        """Call `callback` with each note of this type, or with each such event of a machine."""
        self._followers.setdefault(kind, []).append(callback)

    def _tell(self, what: object) -> None:
        for callback in self._followers.get(type(what), ()):
            callback(what)

    # Access.

    def report_refusal(self, refused: Refused) -> None:
        """Count a refusal. Only the first one of its kind is reported, because there may be many.

        Programs that read the config call this in any thread.
        """
        self.counters["access.refused"] += refused.enforced
        count, _ = self.refusals.get(refused, (0, 0.0))
        if not count:
            if len(self.refusals) >= limits.REFUSALS_KEPT:
                self.refusals.clear()
            self.note("access", refused)
        self.refusals[refused] = (count + 1, self._clock.wall())

    @contextmanager
    def until_rules_change(self) -> Iterator[None]:
        """End the block when the rules of access change, so that it is checked again."""
        with trio.CancelScope() as scope:
            self._until_rules_change[scope] = None
            try:
                yield
            finally:
                del self._until_rules_change[scope]

    def _rules_changed(self) -> None:
        for scope in self._until_rules_change:
            scope.cancel()

    # Tasks and errors.

    @property
    def has_started(self) -> bool:
        """Whether tasks can run beside this node."""
        return self._nursery is not None

    def spawn(self, task: Callable[[], Awaitable[None]]) -> bool:
        """Run `task` beside the node; its exceptions stop the node.

        Return False if the node has ended. The task does not run then.
        """
        assert self._nursery is not None
        try:
            self._nursery.start_soon(task)
        except RuntimeError:
            # A block of the user outlived the node; its locks end with the session.
            self.counters["tasks.after_the_end"] += 1
            return False
        return True

    def on_cluster_replaced(self, callback: Callable[[], None]) -> None:
        """Call `callback` when a client has the state of another cluster."""
        self._on_cluster_replaced.append(callback)

    def _cluster_replaced(self) -> None:
        for callback in self._on_cluster_replaced:
            callback()

    def on_secret(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run `task` on the leader whenever `keyring` may seal with another secret than before.

        It seals stored data again, so that the old secret can be removed.
        """
        self._on_secret.append(task)

    def _secret_replaced(self) -> None:
        """Let the leader seal stored values again. A new leader may have another first secret."""
        if self.keyring is not None and self.leads() and self._on_secret:
            self.spawn(self._seal_again)

    async def _seal_again(self) -> None:
        while self.leads():
            try:
                await self._seal_values()
                return
            except MicroosError:
                await self._clock.sleep_until(self._clock.now() + SEAL_TIMEOUT)

    async def _seal_values(self) -> None:
        await self.barrier(timeout=SEAL_TIMEOUT)
        for task in self._on_secret:
            await task()

    def on_start(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run `task` beside the node once it starts."""
        self._on_start.append(task)

    def internal_error(self, source: str, error: Exception) -> None:
        """Report an exception that has cost one message or one connection; the node goes on.

        A broken invariant ends the node instead, with the original exception.
        """
        if isinstance(error, AssertionError):

            async def end() -> None:
                raise error

            self.spawn(end)
            return
        self.counters["internal_errors"] += 1
        self.runtime.observe(source, InternalError("".join(format_exception(error))))

    def add_queues(self, queues: Callable[[], tuple[QueueStatistics, ...]]) -> None:
        """Add a feature's queues to the node's statistics."""
        self._queues.append(queues)

    # Readiness and shutdown.

    def add_readiness(self, missing: Callable[[], str]) -> None:
        """Keep `wait_ready()` and the readiness probe from passing until this node has its data.

        Args:
            missing: Returns what the node still lacks, or an empty string. It is polled from the
                moment the node has caught up with the log, and never again once it has returned
                an empty string, so the condition latches.
        """
        self._unmet.append(missing)

    def missing_data(self) -> str:
        """Return what this node lacks before it is ready; empty once it has had all its data."""
        raise NotImplementedError

    def on_stop(self, task: Callable[[float], Awaitable[None]]) -> None:
        """Run `task` when a shutdown begins, to end application code.

        All such tasks run concurrently. Each receives the end of the grace period on the node's
        clock and must return soon after it. An aborted shutdown cancels them.
        """
        self._on_stop.append(task)

    def on_leave(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a short cleanup `task` after the `on_stop` tasks, while the node is still a member.

        The tasks run in the order of registration. An aborted shutdown cancels or skips them.
        """
        self._on_leave.append(task)

    def add_handover(self, name: str, backlog: Callable[[], Backlog | None]) -> None:
        """Keep a stopping node running while a feature hands over its data.

        Args:
            name: Identifies the feature in logs and errors.
            backlog: Returns what is left to hand over, or None if nothing is. It is polled
                throughout the shutdown, and at least once after application code has ended.
        """
        self._backlogs[name] = backlog

    def staying(self) -> list[Member]:
        """Return the other live members that aren't stopping, without clients. Cost: O(members).

        A member that falls silent during this node's shutdown still counts unless its process has
        provably ended, because a partition must not pass for the end of the cluster.
        """
        began = self._leaving.began
        return [
            member
            for member in self.members()
            if member.node != self.node
            and not member.is_client
            and (
                member.state <= State.SUSPECT
                or (member.state is State.DEAD and member.since > began and not member.is_refused)
            )
            and health_of(member).phase != "draining"
        ]

    def staying_voters_have_quorum(self) -> bool:
        """Return whether the log could still commit if every stopping member were gone."""
        if self._group is None or not self._group.machines.configuration.voters:
            return False
        staying = [member.node for member in self.staying()]
        return tolerated(self._group.machines.configuration, staying) >= 0

    # Members.

    def members(self) -> tuple[Member, ...]:
        """Return an immutable snapshot of all known members, this node included. No I/O."""
        return self._membership.members

    def last_heard(self) -> dict[NodeId, float]:
        """Return when this node last heard from each other member, on its clock [s]. No I/O."""
        return self._membership.last_heard()

    def on_members(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each change of `members()`."""
        self._on_members.append(callback)

    def may_announce(self, node: NodeId, service: str) -> bool:
        """Return whether a node may announce a service. Join tokens can limit that."""
        return self.admission is None or self.admission.may_announce(node, service)

    def announce(self, record: bytes) -> None:
        """Replace this node's record, which lists its services, on all members.

        Raises:
            LimitError: The record is longer than `limits.RECORD_MAX`.
        """
        if len(record) > limits.RECORD_MAX:
            raise LimitError(
                f"expected a record of at most {limits.RECORD_MAX} bytes, found {len(record)}"
            )
        self._membership.ask(lambda gossip, now: gossip.announce(record, now))

    # The ring.

    def ring(self) -> tuple[Ring, RingState]:
        """Return the ring and its replicated state, as applied on this node."""
        return self._ownership.ring(), self._ownership.state

    def on_ring(self, callback: Callable[[], None]) -> None:
        """Call `callback` after each change of `ring()`."""
        self._on_ring.append(callback)

    def _ring_changed(self, ring: Ring) -> None:
        self._proposer.notify()
        for callback in self._on_ring:
            callback()

    def views(self) -> tuple[View, ...]:
        """Return all known members with their part in the ring."""
        return self._ring_membership.views()

    def copies_are_whole(self, epoch: int) -> None:
        """Announce to all members that the copies on this node are complete in a ring epoch."""
        self._ring_membership.copies_are_whole(epoch)

    def announce_fill_progress(self, entries: int, is_full: bool) -> None:
        """Announce how many entries this node has pulled, and whether its memory ran out."""
        self._ring_membership.set_fill_progress(entries, is_full)

    def report(self, report: Report) -> None:
        """Report to the leader which copies on this node are complete."""
        leader = self._group.leader if self._group is not None else None
        if leader == self.node:
            self._proposer.report(report)
        elif leader is not None:
            deadline = self._clock.now() + RING_TIMEOUT
            self.post(leader, REPORT, encode(report), deadline, _ignore)

    # Versions.

    @property
    def level(self) -> int:
        """The feature level of the cluster."""
        return self._group.machines.level if self._group is not None else 1

    def older_than(self, level: int) -> tuple[str, ...]:
        """Return the names of the members that do not support a feature level."""
        if self._group is None:
            return ()
        views, names = self._ring_membership.group(), names_of(self.members())
        alive = [node for node, view in views.items() if view.state == "alive"]
        return tuple(
            names.get(node, node)
            for node in dict.fromkeys((*self._group.machines.configuration.members(), *alive))
            if node not in views or views[node].level < level
        )

    def require_level(self, level: int, what: str) -> None:
        """Refuse a command or a message that some members may not know.

        Args:
            level: The feature level in which it appeared (`raft/sessions.py`).
            what: Names it, as the subject of an error message.

        Raises:
            UnavailableError: The cluster has a lower level. The message names the members.
        """
        if self.level < level:
            older = ", ".join(self.older_than(level))
            raise UnavailableError(
                f"{what} needs feature level {level}, and the cluster has {self.level}; "
                + (f"upgrade these nodes first: {older}" if older else "try again in a moment")
            )

    # The replicated log.

    @property
    def has_log(self) -> bool:
        """Whether this node holds a copy of the log. If not, it follows another one."""
        return not isinstance(self._group, ClientGroup)

    @property
    def followed(self) -> NodeId | None:
        """The node that this one follows, if it has no log itself."""
        return self._group.source if isinstance(self._group, ClientGroup) else None

    @contextmanager
    def until_following_another(self, member: NodeId) -> Iterator[None]:
        """Cancel the block if this node begins to follow a member other than `member`."""
        group = self._group
        with trio.CancelScope() as scope:
            requests = group.requests if isinstance(group, ClientGroup) else {}
            requests[scope] = member
            try:
                yield
            finally:
                del requests[scope]

    def with_log(self) -> list[NodeId]:
        """Return the other live nodes that hold a copy of the log. Cost: O(members)."""
        return [node for node in self._ring_membership.with_log() if node != self.node]

    @property
    def has_leader(self) -> bool:
        """Whether this node follows a leader. If not, it may lack committed changes."""
        return self._group is not None and self._group.leader is not None

    def is_log_durable(self) -> bool:
        """Return whether a member of the Raft group, running or not, has a data directory."""
        if self.settings.data_dir is not None:
            return True
        members = self._group.machines.configuration.members() if self._group is not None else ()
        views = self._ring_membership.group()
        return any(node in views and views[node].durable for node in members)

    def log_progress(self) -> tuple[int, int]:
        """Return the last applied index, and the bytes received so far of a newer snapshot."""
        group = self._group
        if not isinstance(group, Group):
            return 0, 0
        return group.machines.applied, group.snapshots.received

    def until_cluster_gone(self) -> AbstractContextManager[trio.CancelScope]:
        """Cancel the block once no majority of the voters responds (under a second on a LAN).

        Use it around best-effort cleanup, such as waiting for a lease to be released, and never
        around application code or a data handover (`_cluster/consensus/quorum_probe.py`).
        """
        return self._presence.until_cluster_gone()

    @property
    def leader(self) -> NodeId | None:
        """The leader of the Raft group, if this node knows one."""
        return self._group.leader if self._group is not None else None

    def volatile_majority(self) -> list[str]:
        """Return the names of the voters without a data directory, if every quorum needs one.

        A commit may then be lost when all nodes stop.
        """
        members = self.members()
        configuration = self._group.machines.configuration if self._group is not None else None
        if self._volatile[0] is not members or self._volatile[1] is not configuration:
            views, names = self._ring_membership.group(), names_of(members)
            voters = configuration.voters if configuration is not None else ()
            lacking = [names[v] for v in voters if v in views and views[v].durable is False]
            is_in_every_quorum = 2 * len(lacking) >= len(voters)
            self._volatile = members, configuration, lacking if is_in_every_quorum else []
        return self._volatile[2]

    def any_member_has_data_dir(self) -> bool:
        """Return whether a live member has a data directory, and thus will get a vote."""
        return any(v.durable and v.state == "alive" for v in self._ring_membership.group().values())

    def leads(self) -> bool:
        """Return whether this node leads the Raft group."""
        return self._group is not None and self._group.leads()

    def register(
        self, machine: Machine, on_event: Callable[[object], None], *, members_only: bool = False
    ) -> None:
        """Add a replicated machine.

        Args:
            on_event: Gets its events on this node, in log order.
            members_only: Clients and observers don't hold it, and read it through a `Query`
                (`_cluster/consensus/queries.py`). Its results must not contain the state either.
        """
        if members_only:
            self._members_only[machine.number] = None
        self._machines.append(machine)
        self._on_event[machine.number] = on_event

    def _event(self, machine: int, event: object) -> None:
        callback = self._on_event.get(machine)
        if callback is not None:
            callback(event)
        self._tell(event)

    def on_snapshot(self, save: Callable[[], Awaitable[None]]) -> None:
        """Call `save` before each snapshot. It writes the files that the state refers to."""
        self._on_snapshot.append(save)

    async def _save_files(self) -> None:
        for save in self._on_snapshot:
            await save()

    async def submit(self, machine: int, command: bytes, *, timeout: float) -> bytes:
        """Commit a command exactly once; return the machine's answer.

        Raises:
            NoQuorumError: Not submitted: no leader was known by the deadline.
            UncertainError: Submitted and not answered by the deadline; it may still commit.
            OverloadedError: Earlier commands left no room until the deadline.
            LimitError: The command is too big, or the node's disk is full.
        """
        deadline = self._clock.now() + timeout
        with self.recorder.span("commit", "commit", durations=self._commits):
            sessions = (await self._wait_group(deadline)).sessions
            session = await sessions.get(self.settings.sync.command_ttl, deadline)
            return await sessions.submit(machine, command, session, deadline)

    async def barrier(self, *, timeout: float) -> None:
        """Wait until this node has applied everything committed before the call (read index).

        Raises:
            NoQuorumError: No majority confirmed it in time.
        """
        deadline = self._clock.now() + timeout
        while True:
            group = await self._wait_group(deadline)
            try:
                await group.barrier(deadline)
                return
            except NoQuorumError:
                if group is self._group:  # Else the node has become an observer, or has ended that.
                    raise

    async def member_barrier(self, deadline: float) -> None:
        """Like `barrier`, but also for the machines that only nodes with a log hold.

        Raises:
            NoQuorumError: No majority confirmed it in time, or this node has no log.
        """
        group = await self._wait_group(deadline)
        if isinstance(group, Group):
            await group.barrier(deadline)
        if not isinstance(group, Group) or group is not self._group:
            raise NoQuorumError("no node with a log is available")

    async def wait_joined(self, deadline: float) -> None:
        """Wait until this node knows its cluster.

        Raises:
            NoQuorumError: It doesn't by the deadline, or the node has stopped.
        """
        await self._wait_group(deadline)

    async def session(self, ttl: float, *, timeout: float) -> Session:
        """Return this node's session for leases with that ttl, opening it if there is none.

        Args:
            ttl: At least two election timeouts are used [s].
            timeout: Longest wait [s].

        Raises:
            NoQuorumError, UncertainError, OverloadedError: The session was not opened in time.
        """
        deadline = self._clock.now() + timeout
        # A process whose leases have lapsed because it is hung must not win them back.
        with self._clock.timeout_at(deadline) as scope:
            await self.runtime.loop.wait_responsive()
        if scope.cancelled_caught:
            raise UnavailableError(
                "no lease was acquired, because this process's event loop is blocked; move "
                "blocking calls to a thread",
                reason="deadline",
            )
        return await (await self._wait_group(deadline)).sessions.get(ttl, deadline)

    async def submit_in(
        self,
        session: Session,
        machine: int,
        command: bytes,
        *,
        timeout: float,
        at_leader: bool = False,
    ) -> bytes:
        """Commit a command exactly once under a given session; errors as `submit`.

        Args:
            at_leader: Let the leader answer it, which works while this node's disk is full.
        """
        deadline = self._clock.now() + timeout
        with self.recorder.span("commit", "commit", durations=self._commits):
            sessions = (await self._wait_group(deadline)).sessions
            # Without a log, no local disk is involved, and the leader may be out of reach.
            at_leader = at_leader and self.has_log
            return await sessions.submit(machine, command, session, deadline, at_leader=at_leader)

    async def _wait_group(self, deadline: float) -> Group | ClientGroup:
        if self._has_ended:
            raise NoQuorumError(
                "the node has stopped; use it inside `async with microos.open(...)`",
                reason="stopped",
            )
        if not self._group_exists.is_set():  # Else `wait` would let all other tasks run first.
            with self._clock.timeout_at(deadline):
                await self._group_exists.wait()
        if self._group is None or not self._group_exists.is_set():
            raise NoQuorumError(f"not sent: {self.reason()}")
        return self._group


def _ignore(outcome: object) -> None:
    """Do nothing: a report that did not arrive is followed by the next one."""
