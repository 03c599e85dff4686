"""The clock that durable keys expire by, which keeps counting while the cluster is down.

Log time advances with the leader's monotonic clock, so a step of a wall clock can't affect it, but
it stands still between one leader and the next. `TtlClock` is log time plus those gaps. Each new
leader measures its gap, and commits it in a `ResumeTtlClock` command:

    the leader was running during the gap   ─▶ its monotonic clock (`TtlClockEstimate`)
    the leader has restarted                ─▶ the voters' wall clocks, against their last readings

Log time itself must keep pausing. Event retention, deduplication and revocation lists remember
things for at least some time, and a wrong wall clock must not make them forget.

Invariants:

- The clock never goes backward, so an expired key never reappears.
- One wrong wall clock expires nothing. Only the downtime that a majority of the voters have seen
  counts, because a key that has expired can't be brought back.
- Each node's wall clock is compared with its own earlier reading, so skew between nodes doesn't
  matter. A node replaces its reading when its wall clock steps, so that the step isn't mistaken for
  downtime after the next restart.
"""

from math import inf
from typing import Annotated

import msgspec

from microos._base import limits
from microos.raft.entry import CommandStamp
from microos.ring.entry import EXPIRY_MAX

READINGS_MAX = 64
"""The number of nodes whose wall clock readings are retained. Far fewer store the Raft log."""

DRIFT_MAX = 0.1
"""The fraction by which the rates of two monotonic clocks may differ, as is assumed for locks."""

EpochTerm = tuple[int, int]
"""A cluster epoch and a Raft term, which together identify one leader's time in office."""

_Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=EXPIRY_MAX)]


class RecordWallClock(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Record how a node's wall clock relates to the TTL clock."""

    term: EpochTerm
    """When the reading was taken. One that was delayed by an election is out of date."""
    node_id: Annotated[str, msgspec.Meta(max_length=limits.NAME_LENGTH)]
    wall: _Milliseconds


class ResumeTtlClock(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Add the time during which there was no leader. Only the new leader submits this."""

    reading: RecordWallClock
    log_time: _Milliseconds
    """The log time at which the reading was taken."""
    estimate: _Milliseconds | None
    """The TTL clock at that time, or None if no key has a TTL.

    In format 6 and earlier, it is also None after a restart, and the reading alone then decides.
    """


class TtlClock:
    """The replicated clock, which is part of the state machine. All times are in milliseconds."""

    def __init__(self, time: int, term: EpochTerm, offsets: dict[str, int]) -> None:
        self.time = time
        """The time of the last command."""
        self.term = term
        """The last term in which the clock was resumed. In a later term, `time` is too low."""
        self.offsets = offsets
        """Each node's wall clock minus this clock, least recently recorded first."""

    def is_running(self, stamp: CommandStamp) -> bool:
        return self.term == (stamp.epoch, stamp.term)

    def record(self, reading: RecordWallClock, stamp: CommandStamp) -> bool:
        """Store a reading, and return False if it can't be related to this clock."""
        if not self.is_running(stamp) or reading.term != self.term:
            return False
        self._store(reading.node_id, reading.wall - self.time)
        return True

    def resume(self, command: ResumeTtlClock, stamp: CommandStamp, *, is_in_use: bool) -> bool:
        """Skip over the gap before this term, and return False if the command is out of date.

        Args:
            is_in_use: Whether any key has a TTL.
        """
        reading = command.reading
        if self.is_running(stamp) or reading.term != (stamp.epoch, stamp.term):
            return False
        # The reading is already this old, because the command took time to reach the log.
        delay = max(0, stamp.time // 1000 - command.log_time)
        if is_in_use:
            # The clock never goes backward, even if the leader's wall clock has.
            self.time = max(self.time, self._time_of(command) + delay)
        else:
            # Leaders don't resume a clock that nothing uses, so nobody has kept these up to date.
            self.offsets.clear()
        self.term = reading.term
        self._store(reading.node_id, reading.wall + delay - self.time)
        return True

    def _time_of(self, command: ResumeTtlClock) -> int:
        """Return what this clock should have shown when the leader took its reading."""
        if command.estimate is not None:
            return command.estimate
        if not self.offsets:
            return 0
        return command.reading.wall - self.offset_of(command.reading.node_id)

    def offset_of(self, node_id: str) -> int:
        """Return a node's wall clock minus this clock, provided that there is any reading."""
        # A node that is new to the data, as after a restore, relies on the other nodes' readings.
        median = sorted(self.offsets.values())[len(self.offsets) // 2]
        return self.offsets.get(node_id, median)

    def _store(self, node_id: str, offset: int) -> None:
        self.offsets.pop(node_id, None)
        self.offsets[node_id] = offset
        if len(self.offsets) > READINGS_MAX:
            del self.offsets[next(iter(self.offsets))]


class TtlClockEstimate:
    """Extrapolates the replicated clock between commands, with this node's monotonic clock."""

    def __init__(self) -> None:
        self._term: EpochTerm | None = None
        self._time = 0
        self._offset = -inf
        """The replicated clock minus the monotonic clock, in milliseconds."""

    def observe(self, clock: TtlClock, now: float) -> None:
        """Take account of a command that was applied at `now`, in seconds."""
        offset = clock.time - now * 1000.0
        if clock.term == self._term and clock.time >= self._time:
            # A command can be applied long after it was stamped, for example if its leader failed
            # before committing it. That must not set the estimate back, so the estimate only gives
            # way by as much as drift can explain.
            offset = max(offset, self._offset - DRIFT_MAX * (clock.time - self._time))
        self._term = clock.term
        self._time = clock.time
        self._offset = offset

    def limit(self, submitted_at: float) -> None:
        """Correct an estimate that is ahead, given that the last command is no older than this."""
        self._offset = min(self._offset, self._time - submitted_at * 1000.0)

    def at(self, now: float) -> int:
        """Return the replicated clock's time in milliseconds, given the local time in seconds."""
        return int(max(self._time, now * 1000.0 + self._offset))
