"""Removes what has outlived its retention period, even if nothing is written, and after downtime.

    state machine   `RetentionClock`: stamps its records, and says which stamps are too old
    leader          `RetentionTimer`: commits a `ClockReading` when a record is due, when it has
                    been elected, and when its wall clock steps. An empty store causes no commands.

Log time stands still from the last entry of one leader to the election of the next, which may be a
month later. Each new leader measures that *downtime*. If it was following meanwhile, it uses its
monotonic clock, so a wall clock that steps in a running cluster removes nothing. Otherwise it
compares the wall clock with the last reading. One machine may be days off, so it asks all voters
for the time, and only counts what a majority confirms.

The age of a backup isn't downtime. Whoever restores Friday's backup on Monday wants the events in
it, and has had no chance to lengthen their retention.

Here is one node's view, with its wall and monotonic clocks first. It has always proved to be up to
date a second before it applies a command, so `_offset_max` is one more than `_offset`.

                                 wall  now   time  elapsed  wall_offset  _offset  _offset_max
    1. a reading                 5000   10    100      100         4900       90           91
    2. a leader's last write     5020   30    120      120         4900       90           91
    3. we are elected; a write   5050   60    120      120         4900       90           91
    4. our reading               5050   60    120      150         4900       90           91
    5. the wall clock steps      6060   70    130      160         5900       90           91
    6. all nodes have restarted  6560    3    130      660         5900      657          658

In 4, `elapsed` becomes `wall - wall_offset`, but at least `now + _offset` and at most
`now + _offset_max`. The reading in 5 only moves `wall_offset`. In 6, the monotonic clock has
started anew, so nothing limits `wall - wall_offset`.

Durable keys have a stricter clock (`kv/_durable/ttl_clock.py`), which turns writes away until the
downtime is known. Here writes go on, and the downtime only ages the records that precede it.

Threads: node only.
"""

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Annotated, Protocol

import msgspec
import trio

from microos._base.encoding.codec import encode
from microos._base.telemetry.span import INTERNAL
from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import next_second
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.wall_clocks import VoterWallClocks
from microos.errors import MicroosError
from microos.raft.diagnostics import LeaderChanged
from microos.raft.entry import CommandStamp

TIME_MAX = float(1 << 36)

TERM_GAP = 0.001
"""Seconds that separate the stamps of two terms, so that downtime has a place between them."""

DOWNTIMES_MAX = 32
"""The number of downtimes to remember. Forgetting the shortest only delays a removal."""

SLACK = 1.0
"""Seconds for which a record may linger, so that one command removes many."""

WALL_STEP_MIN = 10.0
"""Seconds by which the leader's wall clock must deviate from the last reading to need a new one."""

POLL_INTERVAL = 10.0
"""Seconds between two looks at the wall clock, whose steps nothing announces."""

WAIT_MAX = 1.0
"""Seconds for which reads, and a stopping leader, wait for a reading to be committed."""

COMMIT_TIMEOUT = 5.0

PATIENCE_MAX = 10
"""After each failure, the voters get longer to tell the time, up to this many times as long."""

RETRY_BACKOFF = Backoff(0.02, 5.0)
"""Its first delay also separates successful commands."""

ClockTime = Annotated[float, msgspec.Meta(ge=0, le=TIME_MAX)]
_EpochTerm = tuple[int, int]


class ClockReading(msgspec.Struct, frozen=True, array_like=True):
    """What the clocks show."""

    term: _EpochTerm
    wall: ClockTime
    """The latest time that a majority of the voters' wall clocks have reached."""
    estimate: ClockTime | None = None
    """`RetentionClock.elapsed`, or None if the leader hasn't followed an earlier term."""
    doubt: ClockTime = 0.0
    """How much later than `wall` it may be, because the voters that have responded disagree."""


class RetentionClock(msgspec.Struct, array_like=True):
    """The part of a state machine that measures the age of its records, in seconds.

    A state machine has none until its first reading, so that entries of format 5 and earlier replay
    as they did.
    """

    time: float
    """The stamp for a new record. It leaves out downtime, and a restore doesn't make it jump."""
    log_time: int
    term: _EpochTerm
    """`log_time` and `term` are those of the last command."""
    read_in: _EpochTerm
    """The term of the last reading."""
    wall_offset: float = 0.0
    """The wall clock minus `elapsed`, at the last reading."""
    stopped_at: float = 0.0
    """The time at which the term `read_in` ended, if it has."""
    downtime: float = 0.0
    downtimes: list[tuple[float, float]] = []
    """When the clock has stopped and for how long, oldest first. `downtime` is the total."""

    @classmethod
    def start(cls, time: float, stamp: CommandStamp) -> RetentionClock:
        # `record` ignores the first reading if an election has delayed it. The next one mustn't be
        # compared with a `wall_offset` of 0, or the whole Unix time would count as downtime and
        # expire every record. So we start in no epoch, as if the data had just been restored.
        return cls(time, stamp.time, (stamp.epoch, stamp.term), read_in=(0, 0))

    @property
    def elapsed(self) -> float:
        return self.time + self.downtime

    @property
    def knows_downtime(self) -> bool:
        """Whether the downtime before the last command is known."""
        return self.term == self.read_in

    def advance(self, stamp: CommandStamp) -> None:
        """Move on to the command that is being applied."""
        if (stamp.epoch, stamp.term) != self.term:
            if self.knows_downtime:
                self.stopped_at = self.time + TERM_GAP / 2
            self.time += TERM_GAP
        epoch, _ = self.term
        if stamp.epoch == epoch:  # A backup may come from a cluster with another log time.
            self.time = min(self.time + max(0, stamp.time - self.log_time) / 1e6, TIME_MAX)
        self.log_time = stamp.time
        self.term = (stamp.epoch, stamp.term)

    def record(self, reading: ClockReading) -> None:
        """Take a reading into account, unless an election has delayed it."""
        if reading.term != self.term:
            return
        is_restored = self.read_in[0] != self.term[0]
        if not self.knows_downtime and not is_restored:
            elapsed = reading.estimate
            if elapsed is None:
                elapsed = reading.wall - self.wall_offset
            if elapsed > self.elapsed:  # A wall clock that has gone back brings nothing back.
                self._add_downtime(elapsed - self.elapsed)
        self.read_in = self.term
        self.wall_offset = reading.wall + reading.doubt - self.elapsed

    def _add_downtime(self, seconds: float) -> None:
        self.downtime += seconds
        self.downtimes.append((self.stopped_at, seconds))
        if len(self.downtimes) > DOWNTIMES_MAX:
            self.downtimes.remove(min(self.downtimes[:-1], key=lambda each: each[1]))

    def wall_downtimes(self) -> tuple[tuple[float, float], ...]:
        """Return the Unix time at which each downtime ended, and its length, newest first."""
        found = []
        offset = self.wall_offset + self.downtime
        for stopped_at, seconds in reversed(self.downtimes):
            found.append((stopped_at + offset, seconds))
            offset -= seconds
        return tuple(found)

    def cutoff(self, age: float) -> float:
        """Return the latest stamp that is at least `age` seconds old."""
        cutoff = self.time - age
        for stopped_at, seconds in reversed(self.downtimes):
            if stopped_at < cutoff:
                break
            cutoff = min(cutoff + seconds, stopped_at)
        return cutoff

    def when_aged(self, stamp: float, age: float) -> float:
        """Return the `time` at which a stamp is `age` seconds old."""
        downtime = sum(seconds for stopped_at, seconds in self.downtimes if stopped_at >= stamp)
        return stamp + age - downtime


class ExpiringStateMachine(Protocol):
    number: int
    clock: RetentionClock | None

    def next_removal(self) -> float:
        """Return the time on `clock` at which a record is due, or infinity if there is none."""


class RetentionTimer:
    """Drives one state machine's `RetentionClock`. It runs on every member, but acts on the leader.

    Args:
        command: Makes the command that records a reading and removes what is due.
    """

    def __init__(
        self,
        parts: GroupParts,
        log: ReplicatedLog,
        wall_clocks: VoterWallClocks,
        state_machine: ExpiringStateMachine,
        command: Callable[[ClockReading], msgspec.Struct],
    ) -> None:
        self._telemetry = parts.telemetry
        self._log = log
        self._wall_clocks = wall_clocks
        self._clock = parts.local.runtime.clock
        self._state_machine = state_machine
        self._command = command
        self._offset = -inf
        """`RetentionClock.elapsed` minus this node's monotonic clock. It may be too low."""
        self._offset_max = -inf
        """The same, if the last command was applied as late as it can have been."""
        self._has_followed = False
        """Whether this process has applied a command that was news, and that knew the downtime."""
        self._skew = 0.0
        """The voters' wall clock minus ours. Like `_doubt`, it was measured in `_compared_in`."""
        self._doubt = 0.0
        self._compared_in: _EpochTerm | None = None
        self._sleep_scope = trio.CancelScope()
        self._sleeping_until = -inf
        self._waiting_reads = trio.lowlevel.ParkingLot()
        self._reads_wait_until: float | None = None

        parts.telemetry.subscribe(LeaderChanged, self._on_leader_changed)
        parts.tasks.on_start(self._run)

    def applied(self) -> None:
        """Take note that a command or a snapshot has changed the state machine."""
        if (clock := self._state_machine.clock) is not None:
            self._update_offsets(clock)
        if self._reads_wait_until is not None and self._due_at() > self._clock.now():
            self._reads_wait_until = None
            self._waiting_reads.unpark_all()
        self._wake_if_sooner()

    def _update_offsets(self, clock: RetentionClock) -> None:
        # A new leader's reading may not be the first command of its term. Those before it lack the
        # downtime, and mustn't make us forget how much time has really passed.
        if clock.knows_downtime:
            self._offset = self._offset_max = -inf
            # Replaying our own log proves nothing about the time, and neither does seeing a leader
            # that crashes before it has measured the downtime.
            self._has_followed |= self.is_up_to_date and self._log.has_leader
        self._offset = max(self._offset, clock.elapsed - self._clock.now())

        # A command that was committed just before all processes were suspended reaches us a month
        # later. We only know that it is newer than our last proof of being up to date.
        group = self._log.group
        confirmed_at = -inf if group is None else group.freshness.confirmed_at
        offset_max = self._offset if confirmed_at == -inf else clock.elapsed - confirmed_at
        self._offset_max = max(self._offset_max, offset_max)

    @property
    def is_up_to_date(self) -> bool:
        """Whether the last command is from the current term, rather than replayed."""
        clock = self._state_machine.clock
        return clock is not None and clock.term == self._current_term()

    async def wait_until_removed(self) -> None:
        """Let a read wait for a removal that is overdue, as it is after downtime.

        If the leader can't commit it, the reads go on without it after `WAIT_MAX`.
        """
        now = self._clock.now()
        if self._due_at() > now or not self._log.has_leader:
            return
        if self._reads_wait_until is None:
            self._reads_wait_until = now + WAIT_MAX
        if now < self._reads_wait_until:
            with self._clock.timeout_at(self._reads_wait_until):
                await self._waiting_reads.park()

    def _on_leader_changed(self, event: LeaderChanged) -> None:
        self._wake_if_sooner()

    def _current_term(self) -> _EpochTerm:
        group = self._log.member_group
        return (0, 0) if group is None else (group.state_machines.epoch, group.consensus.raft.term)

    def _due_at(self) -> float:
        """Return when the state machine needs a command, on this node's monotonic clock."""
        next_removal = self._state_machine.next_removal()
        if next_removal == inf:
            return inf
        clock = self._state_machine.clock
        if clock is None or clock.read_in != self._current_term():
            return -inf
        return next_removal + clock.downtime - self._offset + SLACK

    def _wake_at(self) -> float:
        """Return when to commit a reading or, if that is in the future, when to ask again."""
        due_at = self._due_at() if self._log.leads() else inf
        clock = self._state_machine.clock
        if clock is None or due_at == inf:
            return due_at
        if self._must_compare_clocks():
            return -inf
        return min(due_at, next_second(self._clock.now() + POLL_INTERVAL))

    def _must_compare_clocks(self) -> bool:
        """Return whether the last reading may be off, which a restart would take for downtime.

        It may be a publisher's, whose clock nobody has checked, or ours may have stepped since.
        """
        clock = self._state_machine.clock
        if clock is None or self._compared_in != self._current_term():
            return True
        expected = self._clock.now() + self._offset + clock.wall_offset
        return abs(self._clock.wall() + self._skew + self._doubt - expected) >= WALL_STEP_MIN

    def _wake_if_sooner(self) -> None:
        if self._wake_at() < self._sleeping_until:
            self._sleep_scope.cancel()

    async def _run(self) -> None:
        failures = 0
        while True:
            self._sleeping_until = self._wake_at()
            if self._sleeping_until > self._clock.now():
                with trio.CancelScope() as self._sleep_scope:
                    await self._clock.sleep_until(self._sleeping_until)
                    await self._watch_disagreeing_clocks()
                continue
            try:
                await self._commit_reading(patience=min(1 + failures, PATIENCE_MAX))
                failures = 0
            except MicroosError:
                failures += 1
            await self._clock.sleep(RETRY_BACKOFF.delay(failures))

    async def _watch_disagreeing_clocks(self) -> None:
        """Keep asking the voters for the time while it differs from ours.

        When an operator corrects one clock after another, ours may be the first. The majority's
        time then steps later, and nothing on our own clock would tell us.
        """
        if self._log.leads() and abs(self._skew) + self._doubt >= WALL_STEP_MIN:
            with suppress(MicroosError):
                self._skew, self._doubt = await self._wall_clocks.compare()

    async def _commit_reading(self, patience: int = 1) -> None:
        term = self._current_term()
        if self._must_compare_clocks():
            self._compared_in = None
            self._skew, self._doubt = await self._wall_clocks.compare(patience)
        now = self._clock.now()
        wall = self._clock.wall() + self._skew
        clock = self._state_machine.clock
        estimate = None
        if clock is not None and self._has_followed:
            # The wall clock only chooses among the times that the monotonic clock allows.
            by_wall = min(wall - clock.wall_offset, now + self._offset_max)
            estimate = clamp_time(max(by_wall, now + self._offset))
        command = self._command(
            ClockReading(term, clamp_time(wall), estimate, clamp_time(self._doubt))
        )
        with self._telemetry.recorder.span(INTERNAL, "retention"):
            number = self._state_machine.number
            await self._log.submit(number, encode(command), timeout=COMMIT_TIMEOUT)
        self._compared_in = term

    async def commit_last_reading(self) -> None:
        """Record the time before this node leaves, if a reading is due."""
        if self._wake_at() <= self._clock.now():
            # A node must be able to stop without a quorum.
            with suppress(MicroosError), self._clock.timeout(WAIT_MAX):
                await self._commit_reading()


def clamp_time(seconds: float) -> float:
    """Return the nearest `ClockTime`, because a command with another couldn't be decoded.

    Threads: any.
    """
    return min(max(0.0, seconds), TIME_MAX)
