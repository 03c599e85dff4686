"""The store's coordinator on a data path, outside the node's thread.

It runs a `StoreCore` of its own, which owns no keys. To the replicas it looks like one more client,
with a writer ID of its own, so its versions and ballots never collide with those of the process's
other cores. Conditional writes and increments are still executed by an owner of the key. Only
reads use the node's own replicas directly.

Threads: one at a time, whichever runs the data path.
"""

from collections.abc import Callable
from math import inf
from typing import Protocol

import msgspec

from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.span_recorder import SpanRecorder
from microos._base.timing.alarm import TimerAlarm
from microos._base.types import NodeId
from microos._kernel.calls.data_path import DataPath
from microos.kv._memory.coordinator import TIMELINE_REPLACED, StoreCoordinator, stopped_error
from microos.ring.core import StoreCore
from microos.ring.effects import LiveMembersChanged, RingChanged
from microos.ring.replica import Replica
from microos.ring.ring import ReplicaOwner, Ring

TIMER_SLACK = 0.01
"""Seconds by which a timer that has just been set may fire late."""

WRITER_BYTES = 8
"""The size of the writer ID, which is the end of a node ID (`ring/entry.py`)."""


class StoreStatus(msgspec.Struct, frozen=True):
    """What the node's thread currently knows about the store."""

    generation: int
    """How often the node has replaced its core, because the cluster's timeline was replaced."""
    create_core: Callable[[ReplicaOwner, int, Replica | None], StoreCore]
    """Given an identity, the last operation number and `replica`, creates a core for a path."""
    replica: Replica
    """The node's replicas, which other threads may only `peek` into."""
    ring: Ring
    members: LiveMembersChanged


class NodeStore(Protocol):
    """The part of `StoreDriver` that other threads may read."""

    status: StoreStatus | None
    synchronizes_clocks: bool
    recorder: SpanRecorder
    durations: SpanDurations

    def latest_timestamp(self) -> int: ...


class PathStore(StoreCoordinator):
    """Runs the store operations of one data path."""

    def __init__(
        self, path: DataPath, driver: NodeStore, node: ReplicaOwner, writer: bytes
    ) -> None:
        super().__init__(path.calls, driver.recorder, driver.durations, path.on_error)
        self._driver = driver
        self._node_id = node.node_id
        # Replace the writer ID at the end of the node ID, which has two hex digits for each byte.
        own_id = NodeId(node.node_id[: -2 * WRITER_BYTES] + writer.hex())
        self._me = ReplicaOwner(own_id, node.boot)
        self._status: StoreStatus | None = None
        self._alarm = TimerAlarm(
            path.scheduler, self._deadline, self._wake, path.scheduler.catch_up_max
        )
        self._is_closed = False
        path.on_close.append(self._close)

    def refresh(self) -> None:
        """Catch up with the node's view of the ring and the members."""
        previous = self._status
        status = self._driver.status  # The node's thread may replace it, so read it only once.
        now = self.scheduler.now()
        if status is None or status is previous or self._is_closed:
            return
        self._status = status

        is_timeline_replaced = previous is not None and status.generation != previous.generation
        if self._core is None or is_timeline_replaced:
            core = self._start_new_core(status)
        else:
            core = self._core

        # No member has this core's ID, so tell the core that it is in the node's zone.
        zones = dict(status.members.zones)
        zones[self._me.node_id] = zones.get(self._node_id, "")
        core.receive(msgspec.structs.replace(status.members, zones=zones), now)
        core.receive(RingChanged(status.ring), now)
        self._pump(core)

    def _start_new_core(self, status: StoreStatus) -> StoreCore:
        """Switch to an empty core, and fail the operations of the old one, if there is one."""
        self._fail_all(TIMELINE_REPLACED)
        # Continue the old core's numbering and the process's clock, so that neither request IDs nor
        # timestamps go back.
        last_operation = 0 if self._core is None else self._core.last_operation
        core = self._core = status.create_core(self._me, last_operation, status.replica)
        self._advance_clock(core, self._driver.latest_timestamp())
        return core

    def _running_core(self) -> StoreCore:
        if self._status is not self._driver.status:
            self.refresh()
        if self._core is None or self._is_closed:
            raise stopped_error()
        if self._driver.synchronizes_clocks:
            self._advance_clock(self._core, self._driver.latest_timestamp())
        return self._core

    def _after_effects(self, core: StoreCore) -> None:
        # Computing the core's deadline after every response would take a tenth of a read's time.
        self._alarm.check_by(core.now + TIMER_SLACK)

    def _deadline(self) -> float:
        # Without replicas, the core's periodic timers have nothing to do.
        if self._core is None:
            return inf
        deadline = self._core.deadline
        return deadline if self._core.in_flight else inf

    def _wake(self) -> None:
        assert self._core is not None
        self._core.wake(self.scheduler.now())
        self._pump(self._core)

    def _close(self) -> None:
        self._is_closed = True
        self._alarm.stop()
        self._fail_all("the node stopped before the operation finished; it may have taken effect")
