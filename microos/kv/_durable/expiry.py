"""Keeps the TTL clock (`ttl_clock.py`) up to date, and keeps expired keys from being read.

    new leader     ─▶ `ResumeTtlClock`, before which no write that depends on the time is applied
    leader         ─▶ `DurableTick` when a key is due to expire, or when its quota differs
    every replica  ─▶ `RecordWallClock` once per term, and whenever its wall clock steps

Only a command may expire a key, because a key that one node had declared expired by its own clock
could reappear on another node, or after a restart. A read of a key that is due therefore waits for
that command. If the cluster can't commit it, the read fails rather than return the value.
"""

from collections.abc import Sequence
from contextlib import suppress
from math import inf

import trio

from microos._base.timing.clock import next_second
from microos._kernel.consensus.retention import PATIENCE_MAX
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError, UnavailableError
from microos.kv._durable.state_machine import DurableStateMachine, DurableTick, DurableWritten
from microos.kv._durable.ttl_clock import (
    EpochTerm,
    RecordWallClock,
    ResumeTtlClock,
    TtlClockEstimate,
)
from microos.raft.diagnostics import LeaderChanged
from microos.ring.entry import EXPIRY_MAX, expiry_of, pack_entry, value_of, version_of

RETRY_DELAY = 0.05
"""Seconds before a failed command is submitted again."""

TICK_INTERVAL_MAX = 5.0
"""The maximum interval between commands, in seconds, while any key has a TTL. It limits how far the
followers' estimates can drift from the leader's clock.
"""

TICK_INTERVAL_MIN = 0.02
"""Minimum seconds between `DurableTick` commands."""

WALL_STEP_MIN = 500
"""Milliseconds by which a wall clock must deviate from its last reading to need a new one."""

STOP_DELAY_MAX = 1.0
"""Seconds for which a stopping node tries to commit a last reading."""


class DurableExpiry:
    """Drives the expiry of durable keys on a node that stores the Raft log.

    A *clock reading* is a command that records this node's wall clock against the TTL clock. After
    a restart, the difference from the last reading tells how long the cluster was down.
    """

    def __init__(self, kernel: Kernel, state_machine: DurableStateMachine) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._settings = kernel.settings.kv
        self._state_machine = state_machine
        self._estimate = TtlClockEstimate()
        """What the TTL clock would read now. The clock itself only advances with each command."""
        self._applied_at = self._clock.now()
        """When the state machine last changed, on this node's own clock."""
        self._synchronized_in: EpochTerm | None = None
        """The last term in which this process committed a reading."""
        self._clock_requested_in: EpochTerm | None = None
        """The last term in which a write was turned away because the clock wasn't running."""
        self._patience = 1
        """A factor for how long the voters get to tell the time, which grows with each failure."""
        self._waiting_reads = trio.lowlevel.ParkingLot()
        """The reads that are waiting for a command."""
        self._sleep_scope = trio.CancelScope()
        """Cancelled to wake the background task, if a command is due before `_sleeping_until`."""
        self._sleeping_until = inf
        """When the background task will wake by itself."""

        kernel.telemetry.subscribe(LeaderChanged, self._on_leader_changed)
        if not kernel.settings.client:
            kernel.tasks.on_start(self._run)
            kernel.shutdown.on_leave(self._commit_final_reading)

    def applied(self) -> None:
        """Take note that a command or a snapshot has changed the state machine."""
        self._applied_at = self._clock.now()
        self._estimate.observe(self._state_machine.clock, self._applied_at)
        self._wake()

    def request_clock(self) -> None:
        """Resume the clock although no key has a TTL yet, because a write is waiting for it."""
        self._clock_requested_in = self._current_term()

    def _on_leader_changed(self, event: LeaderChanged) -> None:
        # After a restart, a follower may find the clock running without applying any command.
        if self._kernel.log.leads() or self._state_machine.clock.offsets:
            self._wake()

    def _wake(self) -> None:
        self._waiting_reads.unpark_all()
        # Most commands leave nothing to do, and checking that here is cheaper than a task switch.
        is_sooner = self._next_step() < self._sleeping_until
        if is_sooner or self._needs_resuming() or self._needs_reading():
            self._sleep_scope.cancel()

    # Reads.

    def entry(self, name: bytes) -> bytes | None:
        """Return a key's entry with its remaining TTL, or None if the key doesn't exist.

        Raises:
            UnavailableError: If the key may have expired, but no command has said so yet.
        """
        entry = self._state_machine.get(name)
        if entry is None or not expiry_of(entry):
            return entry
        ttl_ms = self._time_left(entry)
        if ttl_ms <= 0:
            raise UnavailableError(
                "the key's TTL may have passed, but the cluster can't commit its expiry; check "
                "that a majority of the voters are running and have free disk space"
            )
        return pack_entry(version_of(entry), expiry=ttl_ms, flags=0, value=value_of(entry))

    async def wait_decided(self, names: Sequence[bytes], deadline: float) -> None:
        """Wait until `entry` can tell whether each key has expired, or `deadline` is near."""
        # Give up early enough for the error from `entry` to reach a remote caller.
        until = deadline - (deadline - self._clock.now()) / 4
        while self._is_any_undecided(names) and self._clock.now() < until:
            with self._clock.timeout_at(until):
                await self._waiting_reads.park()

    def _is_any_undecided(self, names: Sequence[bytes]) -> bool:
        next_expiry = self._state_machine.next_expiry
        if next_expiry is None:
            return False
        if self._is_synchronized() and self._now() < next_expiry:
            return False  # No key at all is due.
        for name in names:
            entry = self._state_machine.get(name)
            if entry is not None and expiry_of(entry) and self._time_left(entry) <= 0:
                return True
        return False

    def _time_left(self, entry: bytes) -> int:
        """Return the milliseconds for which an entry from the state machine is certain to live."""
        if not self._is_synchronized():
            return 0
        return self._state_machine.clock.time + expiry_of(entry) - self._now()

    def _now(self) -> int:
        return self._estimate.at(self._clock.now())

    def _is_synchronized(self) -> bool:
        """Return whether the estimate is based on a command that is known to have been recent.

        The commands that a node replays after a restart can be of any age. Its own reading can't
        be, so each node relies on its estimate only after it has committed one.
        """
        term = self._state_machine.clock.term
        epoch, _ = term
        current_epoch, _ = self._current_term()
        # A restore starts a new epoch, and can bring back an earlier state of the same term.
        return self._synchronized_in == term and epoch == current_epoch

    def _current_term(self) -> EpochTerm:
        group = self._kernel.log.member_group
        if group is None:
            return 0, -1  # No term has this number, so the clock never appears to be running.
        return group.state_machines.epoch, group.consensus.raft.term

    # Commands.

    async def _run(self) -> None:
        while True:
            try:
                await self._step()
            except MicroosError:
                await self._clock.sleep(RETRY_DELAY)

    async def _step(self) -> None:
        """Commit the most urgent command, or wait until one may be necessary."""
        now = self._clock.now()
        if self._needs_resuming():
            await self._resume()
        elif self._needs_reading():
            await self._commit_reading(self._read_wall_clock())
            await self._clock.sleep(TICK_INTERVAL_MIN)
        elif now >= self._next_tick():
            tick = DurableTick(self._settings.durable_quota)
            await self._kernel.log.execute(
                DurableStateMachine, tick, timeout=self._settings.timeout
            )
            await self._clock.sleep(TICK_INTERVAL_MIN)
        else:
            self._sleeping_until = self._next_step()
            with trio.CancelScope() as self._sleep_scope:
                await self._clock.sleep_until(self._sleeping_until)

    def _next_step(self) -> float:
        # Nothing announces a step of the wall clock, so it has to be polled.
        next_poll = next_second(self._clock.now()) if self._state_machine.clock.offsets else inf
        return min(next_poll, self._next_tick())

    def _is_running(self) -> bool:
        return self._state_machine.clock.term == self._current_term()

    def _needs_resuming(self) -> bool:
        if self._is_running() or not self._kernel.log.leads():
            return False
        return (
            self._state_machine.next_expiry is not None
            or self._clock_requested_in == self._current_term()
        )

    def _needs_reading(self) -> bool:
        if not self._is_running():
            return False
        recorded_offset = self._state_machine.clock.offsets.get(self._kernel.node_id)
        if recorded_offset is None or not self._is_synchronized():
            return True
        offset = self._clock.wall() * 1000.0 - self._now()
        return abs(offset - recorded_offset) >= WALL_STEP_MIN

    def _next_tick(self) -> float:
        """Return when this node should submit a `DurableTick`, in seconds on its own clock."""
        if not self._kernel.log.leads():
            return inf
        if self._state_machine.quota != self._settings.durable_quota:
            return -inf
        next_expiry = self._state_machine.next_expiry
        if next_expiry is None:
            return inf
        wait = (next_expiry - self._estimate.at(self._applied_at)) / 1000.0
        return self._applied_at + min(wait, TICK_INTERVAL_MAX)

    def _read_wall_clock(self) -> RecordWallClock:
        wall = max(0, int(self._clock.wall() * 1000.0))
        return RecordWallClock(self._current_term(), self._kernel.node_id, wall)

    async def _resume(self) -> None:
        log = self._kernel.log
        # Entries that haven't been applied yet could resume the clock, and so void the estimate.
        await log.member_barrier(self._clock.now() + self._settings.timeout)

        # After a restart, only wall clocks can tell how long the cluster was down. Ours may have
        # come back days ahead, which would expire every key, so we ask the voters.
        term = self._current_term()
        skew = None
        if not self._is_synchronized() and self._has_keys_to_age():
            skew = await self._compare_wall_clocks()

        group = log.member_group
        leadership = None if group is None else group.consensus.raft.leadership
        if group is None or leadership is None or self._current_term() != term:
            return
        # The command's stamp will include the jumps of restores. Without them here, the clock would
        # take those for the command's delay, and age every key by that much in each term.
        jumps = group.state_machines.last_restore.time_offset
        log_time = (leadership.entry_time(self._clock.now()) + jumps) // 1000
        estimate = self._now() if self._is_synchronized() else None
        if skew is not None:
            estimate = min(max(0, int((self._clock.wall() + skew) * 1000.0)), EXPIRY_MAX)
        await self._commit_reading(ResumeTtlClock(self._read_wall_clock(), log_time, estimate))

    def _has_keys_to_age(self) -> bool:
        state_machine = self._state_machine
        return state_machine.next_expiry is not None and bool(state_machine.clock.offsets)

    async def _compare_wall_clocks(self) -> float:
        """Return the TTL clock as a majority of the voters see it, minus our wall clock."""
        clock = self._state_machine.clock
        offsets = {each: clock.offset_of(each) for each in self._kernel.log.configuration.voters}
        patience = self._patience
        self._patience = min(patience + 1, PATIENCE_MAX)
        skew, _ = await self._kernel.wall_clocks.compare(
            patience, lambda voter_id: offsets[voter_id] / 1000.0
        )
        self._patience = 1
        return skew

    async def _commit_reading(self, command: RecordWallClock | ResumeTtlClock) -> None:
        term = self._current_term()
        submitted_at = self._clock.now()
        log = self._kernel.log
        result = await log.execute(DurableStateMachine, command, timeout=self._settings.timeout)
        if isinstance(result, DurableWritten):
            self._estimate.limit(submitted_at)
            self._synchronized_in = term
            self._wake()

    async def _commit_final_reading(self) -> None:
        """Record a late step of the wall clock, which the next start would take for downtime."""
        if self._needs_reading():
            # A node must be able to stop without a quorum.
            with suppress(MicroosError), self._clock.timeout(STOP_DELAY_MAX):
                await self._commit_reading(self._read_wall_clock())
