"""Drives the node's store core, connecting it to its peers, the clock, membership and the ring.

    a coordinator (`coordinator.py`) ─▶ ... ─▶ the store channel ─▶ StoreCore.serve

Handling an incoming request takes a bounded amount of work and never blocks, so requests are served
inline by the connection's reader task. Responses are deferred only for conditional writes and long
polls.

The simulator's `cores` layer runs this driver on its event heap
(`tests/support/simulator/store_driver.py`).

Threads: node only.
"""

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from math import inf
from typing import Any

from msgspec.structs import replace

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.telemetry.durations import SpanDurations
from microos._base.timing.alarm import Alarm
from microos._base.types import NodeId
from microos._kernel.calls.data_path import DataPath
from microos._kernel.calls.store_connection import REQUESTS_MAX
from microos._kernel.execution.handle import in_node
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import QueueStatistics, names_of
from microos._kernel.shutdown.handover import HandoverBacklog
from microos._kernel.storage.tables import TableDirectory
from microos._kernel.writes.combiner import UpdateCombiner
from microos._kernel.writes.queue import WriteQueue
from microos.errors import NoQuorumError
from microos.kv._memory.coordinator import (
    TIMELINE_REPLACED,
    StoreCoordinator,
    stopped_error,
)
from microos.kv._memory.handover import (
    draining_owners,
    hand_over_early,
    handover_backlog,
    missing_replicas,
    wait_for_last_epoch,
)
from microos.kv._memory.mirror import KeyMirror
from microos.kv._memory.mirror_reader import MirrorReader
from microos.kv._memory.path_store import WRITER_BYTES, PathStore, StoreStatus
from microos.kv._memory.watches import KeyWatches
from microos.ring.core import StoreCore
from microos.ring.effects import LiveMembersChanged, RingChanged, StoreEffects
from microos.ring.epochs import has_saved_owner
from microos.ring.messages import (
    AnyRingResponse,
    RingRequest,
)
from microos.ring.replica import Replica
from microos.ring.reports import InSyncReport
from microos.ring.ring import SLOTS, ReplicaOwner, slot_set
from microos.settings import KvSettings

REPORT_INTERVAL_MIN = 0.25
"""Minimum seconds between in-sync reports to the Raft leader."""

REPORT_REPEAT_INTERVAL = 1.0
"""Seconds after which an in-sync report is resent, in case the Raft leader has changed."""

PROGRESS_INTERVAL = 1.0
"""Minimum seconds between announcements of this node's progress in filling its replicas."""


def create_write_queue(kernel: Kernel, name: str) -> WriteQueue:
    """Return a new queue for the writes to the ring, or to one external engine."""
    queue = WriteQueue(
        name,
        kernel.calls.scheduler,
        kernel.tasks.portal,
        kernel.paths,
        kernel.backpressure,
        large_min=limits.KV_WRITE_WINDOW_MIN,
        large_max=limits.KV_WRITE_WINDOW_MAX,
    )
    kernel.telemetry.add_queues(queue.statistics)
    return queue


class _InSyncReporting:
    """What this node last told the Raft leader about the migrating slots that it has filled."""

    def __init__(self) -> None:
        self.revision = 0
        """The ring revision that the report was about."""
        self.slot_count = 0
        self.sent_at = -inf
        self.next_due = inf
        """When to report again, or inf while there is nothing to report."""


class _FillProgress:
    """What this node last announced about filling its replicas."""

    def __init__(self) -> None:
        self.entries_filled = 0
        self.is_full = False
        self.quiet_until = -inf
        """The earliest time for the next announcement."""


class _CoreFactory:
    """Creates the node's core and those of its data paths. Threads: any.

    They all get the same start time, because replicas use the sender's uptime to measure how long a
    request was in transit.
    """

    def __init__(self, kernel: Kernel, settings: KvSettings, *, now: float, wall: float) -> None:
        self._kernel = kernel
        self._settings = settings
        self._started_at = now
        self._started_at_wall = wall

    def create(self, me: ReplicaOwner, last_operation: int, replica: Replica | None) -> StoreCore:
        random_stream = "kv" if me == self._kernel.ring.owner else "kv.path"
        return StoreCore(
            me,
            self._settings,
            random=self._kernel.runtime.random(random_stream),
            now=self._started_at,
            wall=self._started_at_wall,
            last_operation=last_operation,
            name_of=self._name_of,
            node_replica=replica,
        )

    def _name_of(self, node_id: NodeId) -> str:
        return names_of(self._kernel.members.all()).get(node_id) or node_id


class StoreDriver(StoreCoordinator):
    """Runs one node's `StoreCore`.

    Args:
        participates: Whether this node should own keys.
    """

    def __init__(self, kernel: Kernel, settings: KvSettings, *, participates: bool) -> None:
        telemetry = kernel.telemetry
        durations = SpanDurations(
            telemetry.metrics,
            "microos_kv_duration_seconds",
            "Duration of key-value store operations.",
        )
        super().__init__(kernel.calls, telemetry.recorder, durations, telemetry.internal_error)
        self._kernel = kernel
        self._settings = settings
        self._participates = participates
        self.status: StoreStatus | None = None
        """An immutable snapshot for the data paths, or None until the core has started."""
        self.synchronizes_clocks = False
        """Whether each operation first catches up with the process's other cores.

        At consistency level `one`, the replicas' clocks don't suffice to order a process's writes.
        """
        self._has_stopped = False

        self._responders: dict[int, Callable[[AnyRingResponse], object]] = {}
        """Where to send each deferred response, by the handle that the core knows it by."""
        self._last_handle = 0

        self._reporting = _InSyncReporting()
        self._in_sync_epoch = 0
        """The latest ring epoch in which this node has advertised that it is fully in sync."""
        self._has_draining_owner = False
        """Whether a stopping node still owns slots, and so wants to hear of our fill progress."""
        self._hope_ends_at = inf
        """When operations stop waiting for the next of the members that should be returning."""
        self._announced = _FillProgress()

        self._changed = ResettableEvent()
        """Set whenever `is_ready` may have changed."""
        self._alarm = Alarm(self.scheduler, self._deadline, self._wake)
        runtime = kernel.runtime
        self.updates: UpdateCombiner[bytes | None] = UpdateCombiner(
            "kv.updates", runtime.random("kv.updates")
        )
        self.writes = create_write_queue(kernel, "kv")
        self.watches = KeyWatches(self.scheduler, lambda: self.core, self._channel.send)
        self.mirror_reader: MirrorReader | None = None
        """Lets a client read the keys of its directory's member in place."""
        if runtime.tables is not None:
            self._use_tables(runtime.tables)
        self._register_hooks()

    def _use_tables(self, tables: TableDirectory) -> None:
        kernel = self._kernel
        if kernel.settings.client:
            self.mirror_reader = MirrorReader(kernel, tables, self.durations)
        elif kernel.settings.data_dir is not None or kernel.runtime.is_shared:
            self.mirror = KeyMirror(kernel, tables, lambda: self.core.reserved_names(), self._wake)

    def _register_hooks(self) -> None:
        kernel = self._kernel
        kernel.members.on_change(self._members_changed)
        kernel.ring.on_change(self._ring_changed)
        # A node that owns no keys needs none of this, and starts its core on first use.
        if self._participates:
            kernel.tasks.on_start(self._run)
            kernel.readiness.add_condition(lambda: missing_replicas(kernel, self.core))
            kernel.shutdown.add_handover("kv", self._handover_backlog)
            kernel.shutdown.on_stop(partial(wait_for_last_epoch, kernel))
            kernel.shutdown.on_kill_expected(partial(hand_over_early, kernel))
        kernel.state_machines.on_timeline_replaced(self._reset)
        kernel.telemetry.add_queues(self._queues)
        kernel.telemetry.add_queues(self.updates.queues)

    # Lifecycle.

    async def _run(self) -> None:
        if self._core is None:
            self._start()
        try:
            await self._alarm.run()
        finally:
            self._has_stopped = True
            self.watches.close()

    def _reset(self) -> None:
        """Empty the store and fail its operations, because the cluster's timeline was replaced."""
        if self._core is None:
            return
        self._fail_all(TIMELINE_REPLACED)
        if self._in_sync_epoch:  # The new timeline may reuse the ring epoch's number.
            self._in_sync_epoch = 0
            self._kernel.members.adverts.set_in_sync_epoch(0)
        self._start()

    def _start(self) -> None:
        """Create an empty core, and publish what the data paths need to create their own."""
        kernel = self._kernel
        factory = _CoreFactory(
            kernel, self._settings, now=self.scheduler.now(), wall=self.scheduler.wall()
        )

        # Continue the numbering of a replaced core, so that the process never reuses a request ID.
        last_operation = 0 if self._core is None else self._core.last_operation
        self._core = factory.create(kernel.ring.owner, last_operation, replica=None)
        kernel.calls.store.server = self.serve

        # The new core knows neither the members nor the ring. The two handlers tell it, and also
        # fill them in to the status, which therefore has to exist first.
        self.status = StoreStatus(
            generation=0 if self.status is None else self.status.generation + 1,
            create_core=factory.create,
            replica=self._core.replica,
            ring=self._core.ring,
            members=LiveMembersChanged({}),
        )
        self._members_changed()
        self._ring_changed()

    async def wait_ready(self) -> None:
        """Wait, without a timeout, until `is_ready` is true."""
        while not self.is_ready:
            self._changed.clear()
            await self._changed.wait()

    @property
    def is_ready(self) -> bool:
        """Whether this process is in the ring and every slot is fully replicated.

        Unlike the node's readiness (`handover.py`), this property reflects the state of the whole
        ring and can revert to false. On a node that owns no keys, it is true as soon as the ring
        exists.
        """
        if not self._participates:
            return self._kernel.ring.current()[0].number > 0
        return self._core is not None and self._core.ring.number > 0 and not self.under_replicated

    def _handover_backlog(self) -> HandoverBacklog | None:
        self.core.anti_entropy.shorten_grace(self.scheduler.now())
        self._alarm.moved()
        backlog = handover_backlog(self._kernel, self.core)
        if backlog is None or self.mirror is None or not self.mirror.is_complete:
            return backlog
        # A file keeps our replicas, but the owners that stay would still miss them.
        is_missed = self.mirror.is_shared and backlog.has_recipient
        return replace(backlog, is_at_risk=backlog.is_at_risk and is_missed)

    def _announce_progress(self, core: StoreCore) -> None:
        """Announce fill progress, so that draining nodes see it even before a slot is complete."""
        entries_filled = core.anti_entropy.entries_filled
        is_full = core.anti_entropy.is_full
        announced = self._announced
        if entries_filled == announced.entries_filled and is_full == announced.is_full:
            return
        if self.scheduler.now() >= announced.quiet_until:
            announced.entries_filled = entries_filled
            announced.is_full = is_full
            announced.quiet_until = self.scheduler.now() + PROGRESS_INTERVAL
            self._kernel.members.adverts.set_fill_progress(entries_filled, is_full)

    # Membership and ring changes.

    def _members_changed(self) -> None:
        core = self._core
        if core is not None:
            views = self._kernel.members.adverts.views()
            returning = self._kernel.members.returning()
            self._hope_ends_at = min(returning.values(), default=inf)
            members = LiveMembersChanged.from_views(views, tuple(returning))
            core.receive(members, self.scheduler.now())
            self._tell_mirror_and_paths(members=members)
            self._has_draining_owner = bool(draining_owners(core.ring, views))
            self.watches.reroute()
            self._pump(core)

    def _ring_changed(self) -> None:
        self._changed.set()
        core = self._core
        if core is not None:
            core.receive(RingChanged(self._kernel.ring.current()[0]), self.scheduler.now())
            self._tell_mirror_and_paths(ring=core.ring)
            core.anti_entropy.exchange_clocks()
            self.watches.reroute()
            self._pump(core)

    def _tell_mirror_and_paths(self, **changes: object) -> None:
        """Pass a change of the ring or the members on to the mirror and to the data paths.

        Call this before sending the core's output. The mirror must be removed before another node
        can own keys, or workers would read stale values from it.
        """
        assert self.status is not None
        if self.mirror is not None:
            self.mirror.follow(self.status.replica)
        self.status = replace(self.status, **changes)
        for path in list(self._kernel.paths.open):
            if self in path.parts:
                path.scheduler.call_threadsafe(path.parts[self].refresh)

    # Operations.

    def run_on_path[T](
        self,
        method: Callable[..., Coroutine[Any, Any, T]],
        *arguments: Any,
        consistency_one: bool = False,
        is_get: bool = False,
        needs_loop: bool = False,
    ) -> Awaitable[T]:
        """Call `method(coordinator, *arguments)` with the coordinator of the caller's data path.

        Threads: any.

        Args:
            consistency_one: Whether the operation waits for one replica instead of a quorum. The
                first such operation turns on `synchronizes_clocks`.
            is_get: Whether the operation reads a single key.
            needs_loop: See `DataPaths.run`.
        """
        if consistency_one:
            # From now on, only synchronized clocks can keep this process's writes in order.
            self.synchronizes_clocks = True

        status = self.status
        if status is None:
            # A path creates its core from the status, so until there is one, use the node's core.
            return in_node(method(self, *arguments))

        if is_get:
            prefers_node_core = False  # A path can read the local replica without a thread switch.
        else:
            # If this node's replica is all that the operation needs, its own core is the fastest.
            prefers_node_core = self._participates and (
                consistency_one or len(status.ring.members) < 2
            )
        if prefers_node_core:
            return in_node(method(self, *arguments))
        return self._kernel.paths.run(self._on_path, method, arguments, needs_loop=needs_loop)

    def _on_path[T](
        self,
        path: DataPath | None,
        method: Callable[..., Coroutine[Any, Any, T]],
        arguments: tuple[Any, ...],
    ) -> Coroutine[Any, Any, T]:
        """Threads: any."""
        if path is None:
            return method(self, *arguments)
        store = path.parts.get(self)
        if store is None:
            writer = self._kernel.runtime.entropy(WRITER_BYTES)
            store = path.parts[self] = PathStore(path, self, self._kernel.ring.owner, writer)
        return method(store, *arguments)

    def _coordinators(self) -> list[StoreCoordinator]:
        """Threads: any."""
        paths = list(self._kernel.paths.open)
        return [self, *(path.parts[self] for path in paths if self in path.parts)]

    def latest_timestamp(self) -> int:
        """Return the highest timestamp of this process's cores and writes in place.

        Threads: any.
        """
        cores = (coordinator._core for coordinator in self._coordinators())
        now = self.scheduler.now()
        in_place = 0 if self.mirror_reader is None else self.mirror_reader.stamp
        return max(in_place, *(core.stamps.peek(now) for core in cores if core is not None))

    def deadline_after(self, seconds: float) -> float:
        """Threads: any."""
        return self.scheduler.now() + seconds

    def _running_core(self) -> StoreCore:
        if self._has_stopped:
            # A stopped core would still store and acknowledge a write that could never be read.
            raise stopped_error()
        if self.synchronizes_clocks:
            self._advance_clock(self.core, self.latest_timestamp())
        return self.core

    async def wait_for_newer(self, slot: int, name: bytes, known: bytes) -> bytes:
        """Wait until an owner has a newer entry for a key, and return the newest known header.

        Args:
            known: The header of the newest entry seen so far. It is returned unchanged if the key
                must be reread for another reason, such as a policy change.
        """
        self._running_core()  # This raises if the node isn't running.
        with self._kernel.access_control.until_rules_change():
            return await self.watches.wait_for_newer(slot, name, known)
        return known  # The rules have changed, and the reread will be authorized anew.

    def serve(
        self,
        request: RingRequest,
        sender: NodeId,
        later: Callable[[AnyRingResponse], object],
        timeout_ms: float,
    ) -> AnyRingResponse | None:
        """Return the response to a request, or return None and pass it to `later`.

        Raises:
            RemoteProtocolError: If the sender's clock is too far ahead.
        """
        core = self._core
        assert core is not None
        self._last_handle += 1
        response = core.serve(request, sender, self.scheduler.now(), self._last_handle, timeout_ms)
        if self.mirror is not None:
            self.mirror.publish(is_for_client=True)  # The response may reveal a change.
        if response is None:
            self._responders[self._last_handle] = later
            self._alarm.moved()  # A poll sets a timer without having any effects.
        if core.has_effects:
            self._pump(core)
        return response

    # Running the core.

    def _after_effects(self, core: StoreCore) -> None:
        if self.mirror is not None:
            self.mirror.publish()  # Expiry and purges change the store without any effect.
        self._changed.set()
        replica = core.replica  # This runs several times per operation, so it calls little.
        ring = replica.ring
        reporting = self._reporting
        if ring.revision != reporting.revision or len(replica.ready) != reporting.slot_count:
            reporting.next_due = min(reporting.next_due, reporting.sent_at + REPORT_INTERVAL_MIN)
        if ring.number > self._in_sync_epoch and core.in_sync_epoch:
            self._in_sync_epoch = ring.number
            self._kernel.members.adverts.set_in_sync_epoch(ring.number)
        if self._has_draining_owner or core.anti_entropy.is_full != self._announced.is_full:
            self._announce_progress(core)
        self._alarm.moved()

    def _perform(self, core: StoreCore, effects: StoreEffects) -> None:
        """Send the core's requests and responses."""
        super()._perform(core, effects)
        for handle, response in effects.responses:
            self._responders.pop(handle)(response)
        if effects.responses:
            self._kernel.calls.store.flush()

    def _deadline(self) -> float:
        if self._core is None:
            return inf
        return min(self._core.deadline, self._reporting.next_due, self._hope_ends_at)

    def _wake(self) -> None:
        core = self._core
        now = self.scheduler.now()
        if core is not None:
            if now >= self._hope_ends_at:
                self._members_changed()
            if now >= self._reporting.next_due:
                self._report(core, now)
            core.wake(now)
            self._pump(core)

    def _report(self, core: StoreCore, now: float) -> None:
        """Report in-sync replicas to the Raft leader, and schedule the report to be resent."""
        revision, ready = core.report()
        self._reporting.revision = revision
        self._reporting.slot_count = len(ready)
        self._reporting.sent_at = now
        # To give up on a saved owner, the leader must know our revision (`ring/migrations.py`).
        owners = core.ring.holdings
        is_needed = ready or (
            core.me in owners and has_saved_owner(owners, core.ring.decommissioned)
        )
        self._reporting.next_due = now + REPORT_REPEAT_INTERVAL if is_needed else inf
        if is_needed and not core.replica.is_frozen:  # The saved replicas may not be as far along.
            self._kernel.ring.report(InSyncReport(core.me, revision, slot_set(ready)))

    # State.

    @property
    def core(self) -> StoreCore:
        """The store core. A node that owns no keys starts it lazily, on first use.

        Raises:
            NoQuorumError: If the node hasn't started yet.
        """
        if self._core is None:
            if self._participates or not self._kernel.tasks.has_started:
                raise NoQuorumError("the node has not started yet", reason="replicas")
            self._start()
            self._kernel.tasks.spawn(self._run)
        assert self._core is not None
        return self._core

    @property
    def under_replicated(self) -> int:
        """The number of slots that may lack a replica.

        Until this node has joined the ring, all slots are reported as under-replicated, because a
        ring with fewer members could be fully in sync and still have just one replica of each key.
        """
        core = self.core
        if self._participates and all(member.owner != core.me for member in core.ring.members):
            return SLOTS
        return core.under_replicated

    def _queues(self) -> tuple[QueueStatistics, ...]:
        queues = [store.capacity.statistics() for store in self._coordinators()]
        size = max(each.size for each in queues)
        drops = sum(each.drops for each in queues)
        return (replace(queues[0], size=size, drops=drops), self._request_queue())

    def _request_queue(self) -> QueueStatistics:
        """Describe the backlog for a slow replica, which outlasts the operations that caused it."""
        paths = list(self._kernel.paths.open)
        channels = [self._kernel.calls.store, *(path.calls.store for path in paths)]
        size = max(each.queued_count for each in channels)
        drops = sum(each.dropped_count for each in channels)
        return QueueStatistics("kv.requests", size, REQUESTS_MAX, "reject", drops)
