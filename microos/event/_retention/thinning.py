"""Removes the expired events that no consumer group needs, and keeps the others where they are.

All topics share one log. If we could only cut off its start, one unhandled event would pin all that
follows it, and copying that event to the end would break the order. So the leader reads each chunk
that has expired, and commits what remains of it. Every member builds the same chunk from that.

    before   [a b A b][b b b b][A b b a] │ [a b A b][open]       A: a group still needs it
    after    [A A]                       │ [a b A b][open]
                                      `expired`

**Nothing is locked between the reading and the commit.** If a group comes to need more while we
read, we start over. If that happens while our command is under way, the events had expired before
the group asked for them, so it has no right to them. The exception is a restore, which can bring
back a group with older offsets, so the command names its epoch.

The leader also adds up what each group keeps (`shares.py`), and commits how full a share is, so
that all members refuse the same events. The amounts for each chunk are only in its memory, so a new
leader reads all kept chunks once. From then on, it reads one again when a group's needs within it
have changed.

Threads: node only.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from math import inf

import msgspec
import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._base.telemetry.span import INTERNAL
from microos._base.timing.clock import next_second
from microos._kernel.kernel import Kernel
from microos.errors import ConflictError, MicroosError, UnavailableError
from microos.event._groups.holds import Hold
from microos.event._groups.node_groups import ConsumerGroups
from microos.event._groups.state_machine import GroupChanged
from microos.event._log.chunk import EventChunk
from microos.event._log.closed import ClosedChunk, describe_part
from microos.event._log.commands import SetShare, ThinChunks
from microos.event._log.kept import Share
from microos.event._log.local import EventLog
from microos.event._log.notifications import ChunkExpired, RetentionApplied
from microos.event._log.state_machine import CHUNK_BYTES, CHUNK_TOPICS, EventStateMachine
from microos.event._record import StoredEvent
from microos.event._retention.shares import ChunkSieve, ClaimedBytes, share_size
from microos.raft.composite import StateMachineRestored
from microos.raft.diagnostics import BecameLeader

TIMEOUT = 10.0
"""Seconds to wait for a command, which may be as large as a chunk, to be committed."""

POLL_INTERVAL = 1.0
"""Seconds between two looks at the groups' progress while they keep anything."""

UNREADABLE_RETRY_DELAY = 60.0
"""Seconds before we try again to read a chunk that no node could supply."""

MERGED_BYTES = CHUNK_BYTES // 2
"""Neighbors are merged up to this size. Each merge sends their events through the Raft log."""

CHUNKS_PER_COMMAND = 16
"""Bounds the memory for the dropped events, and the topics that a command lists."""

COMMAND_BYTES = limits.COMMAND_MAX - 4 * limits.KIB
"""Leaves room for what the Raft log wraps around a command."""

SHARE_STEPS = 20
"""A share's use is committed whenever it changes by one part in this many."""


class _Survey(msgspec.Struct):
    """What we found when we last read a chunk."""

    marks: dict[str, Hashable] = {}
    """The `Hold.mark` of each group that claimed some of it."""
    claimed: ClaimedBytes = msgspec.field(default_factory=ClaimedBytes)
    retry_at: float = inf
    """When to try again, if the chunk was unreadable."""

    @property
    def is_readable(self) -> bool:
        return self.retry_at == inf


class _Remainder(msgspec.Struct):
    """What is to remain of some adjacent chunks."""

    old: list[ClosedChunk]
    chunk: EventChunk
    survey: _Survey
    holds_version: int
    """That of the groups when we began to read the first of them."""
    removed: dict[str, int]
    """See `ThinChunks`."""
    dropped: list[list[StoredEvent]] = []
    """The events that are removed from each chunk."""

    def has_room_for(self, size: int, topics: Iterable[str]) -> bool:
        is_small = self.chunk.size + size <= MERGED_BYTES and len(self.old) < CHUNKS_PER_COMMAND
        return is_small and len({*self.chunk.topics, *topics}) <= CHUNK_TOPICS

    def may_take(self, other: _Remainder) -> bool:
        # An intact chunk isn't rewritten just to save the command that removes its neighbor.
        is_useful = (len(self.chunk) > 0) == (len(other.chunk) > 0)
        is_useful |= bool(self.removed and other.removed)
        return is_useful and self.has_room_for(other.chunk.size, other.chunk.topics)

    def extend(self, other: _Remainder) -> None:
        if len(other.chunk):
            merged = EventChunk()  # Ours may be the original, which readers are using.
            for topic, stored in (*self.chunk.with_topics(), *other.chunk.with_topics()):
                merged.add(topic, stored)
            self.chunk = merged
        self.old += other.old
        self.removed |= other.removed
        self.dropped += other.dropped
        ours, theirs = self.survey.claimed, other.survey.claimed
        # The marks are those of other bounds. None equals ours, so we will read the new chunk.
        marks = dict.fromkeys(self.survey.marks | other.survey.marks, object())
        self.survey = _Survey(
            marks, ClaimedBytes(ours.firm + theirs.firm, ours.loose + theirs.loose)
        )


class ChunkThinner:
    """Thins the expired chunks. It runs on every member, but acts on the leader."""

    def __init__(self, kernel: Kernel, log: EventLog, groups: ConsumerGroups) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._load = log.load_or_raise
        self._log = log.state_machine
        self._groups = groups.state_machine
        self._record_losses = groups.record_losses
        self._wakeup = ResettableEvent()
        self._surveys: dict[str, _Survey] = {}
        """By file name."""
        self._marks: tuple[int, dict[str, Hashable]] = (0, {})
        """A position, and each group's mark up to there when the last complete round began."""

        causes = BecameLeader, ChunkExpired, RetentionApplied, GroupChanged, StateMachineRestored
        for cause in causes:
            kernel.telemetry.subscribe(cause, self._wake)
        kernel.tasks.on_start(self._run)

    def _wake(self, cause: object = None) -> None:
        if self._kernel.log.leads() and self._has_work():
            self._wakeup.set()

    def _has_work(self) -> bool:
        log = self._log
        has_expired = bool(log.closed) and log.closed[0].last <= log.expired
        is_behind = log.thinned is not None and log.thinned < log.expired
        return has_expired or is_behind or bool(log.shares)

    async def _run(self) -> None:
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            try:
                with self._kernel.state_machines.until_timeline_replaced():
                    await self._lead()
            except MicroosError:
                # Whether or not our last command took effect, the state machine will tell us.
                await self._clock.sleep(POLL_INTERVAL)
            else:
                self._surveys = {}
            self._marks = (0, {})
            self._wake()

    async def _lead(self) -> None:
        # A leader that is still replaying its log would count events as lost that were handled.
        await self._kernel.log.barrier(timeout=TIMEOUT)
        epoch = self._epoch()
        while self._kernel.log.leads() and self._has_work() and self._epoch() == epoch:
            self._wakeup.clear()
            await self._update_shares()  # Deleting a group needn't wait for a long round.
            await self._thin(epoch)
            await self._update_shares()
            with self._clock.timeout_at(next_second(self._clock.now() + POLL_INTERVAL / 2)):
                await self._wakeup.wait()

    # Thinning.

    async def _thin(self, epoch: int) -> None:
        """Go through the expired chunks, oldest first, and read those that may have to change."""
        end = self._log.expired
        chunks = self._log.expired_chunks()
        surveys = self._surveys
        self._surveys = {each.file: surveys[each.file] for each in chunks if each.file in surveys}

        # As an optimization, only the groups whose needs have changed anywhere are compared chunk
        # by chunk. A backlog that nobody touches would otherwise keep us busy.
        holders = {name for survey in self._surveys.values() for name in survey.marks}
        holds = {name: self._hold(name) for name in sorted(holders)}
        old_end, old_marks = self._marks
        changed = {
            name: each
            for name, each in holds.items()
            if name not in old_marks or old_marks[name] != _mark(each, 0, old_end)
        }
        marks = {name: _mark(each, 0, end) for name, each in holds.items()}

        # A group loses its oldest events first, so its room in a chunk is what newer ones leave.
        newer, share = self._usage(chunks, lambda claimed: claimed.loose)
        run: _Remainder | None = None
        for index, closed in enumerate(chunks):
            survey = self._surveys.get(closed.file)
            is_stale = survey is None or survey.retry_at <= self._clock.now()
            if survey is not None:
                newer.subtract(survey.claimed.loose)
                is_stale |= survey.is_readable and any(
                    size > share - newer[name] for name, size in survey.claimed.loose.items()
                )
                is_stale |= any(
                    mark != _mark(changed[name], closed.first, closed.last)
                    for name, mark in survey.marks.items()
                    if name in changed
                )
            is_readable = survey is not None and survey.is_readable
            has_small_neighbor = is_readable and self._may_merge(chunks, index, run)

            remainder = None
            if is_stale or has_small_neighbor:
                remainder = await self._read(closed, lambda name: share - newer[name])
            if run and remainder and run.may_take(remainder):
                run.extend(remainder)
                continue
            if run is not None:
                await self._commit(run, epoch)
            run = remainder
        if run is not None:
            await self._commit(run, epoch)
        if self._log.thinned is not None and self._log.thinned < end:
            await self._execute(ThinChunks(epoch, end))
        self._marks = end, marks

    def _may_merge(self, chunks: list[ClosedChunk], index: int, run: _Remainder | None) -> bool:
        """Return whether a chunk fits together with what precedes it, or with the next one."""
        closed = chunks[index]
        if run is not None and len(run.chunk) and run.has_room_for(closed.size, closed.topics):
            return True
        if index + 1 == len(chunks) or closed.size + chunks[index + 1].size > MERGED_BYTES:
            return False
        following = chunks[index + 1]
        survey = self._surveys.get(following.file)
        is_readable = survey is not None and survey.is_readable
        return is_readable and len({*closed.topics, *following.topics}) <= CHUNK_TOPICS

    async def _read(self, closed: ClosedChunk, room: Callable[[str], int]) -> _Remainder | None:
        """Return what is to remain of a chunk, or None if it is unreadable and has to stay.

        Args:
            room: Returns the bytes that a group's loose claims may have in this chunk.
        """
        first, last = closed.first, closed.last
        version = self._groups.holds_version
        try:
            chunk = await self._load(closed)
        except UnavailableError:
            # The file may come back, so it stays for as long as a group may need it, or until an
            # operator gives it up. `microos doctor` reports it, and we go on with the other chunks.
            chunk = None
            marks = {
                name: hold.mark(first, last)
                for name, hold in self._groups.holds().items()
                if hold.may_need(first, last, closed.topics)
            }
            if marks:
                claimed = self._surveys.get(closed.file, _Survey()).claimed
                retry_at = self._clock.now() + UNREADABLE_RETRY_DELAY
                self._surveys[closed.file] = _Survey(marks, claimed, retry_at)
                return None
        if chunk is None:
            removed = dict.fromkeys(closed.topics, last)
            return _Remainder([closed], EventChunk(), _Survey(), version, removed)

        sieve = None
        marks = {}
        for name in list(self._groups.groups):
            await trio.lowlevel.checkpoint()  # Each group can take tens of milliseconds.
            hold = self._hold(name)
            if hold is None or not hold.may_need(first, last, closed.topics):
                continue
            sieve = sieve or ChunkSieve(chunk, self._log.retention.size)
            if sieve.add(name, hold, room(name)):
                marks[name] = hold.mark(first, last)
        if sieve is None:  # This is an optimization for the usual case, in which nobody is behind.
            return _Remainder([closed], EventChunk(), _Survey(), version, chunk.topic_ends())
        rest, dropped, removed = sieve.split()
        survey = _Survey(marks, sieve.claimed)
        return _Remainder([closed], rest, survey, version, removed, [dropped])

    async def _commit(self, run: _Remainder, epoch: int) -> None:
        """Replace some chunks with their remainder, and remember who claims it."""
        files = tuple(closed.file for closed in run.old)
        is_change = len(files) > 1 or bool(run.removed)
        data = run.chunk.encode() if is_change and len(run.chunk) else b""
        command = ThinChunks(epoch, run.old[-1].last, files, data, run.removed)
        # Only a chunk that ends with a huge event, and nearly all of which is needed, can be too
        # large for a command. It stays whole.
        if not is_change or len(encode(command)) > COMMAND_BYTES:
            self._surveys |= dict.fromkeys(files, run.survey)
            return
        if (run.holds_version, epoch) != (self._groups.holds_version, self._epoch()):
            raise ConflictError("a group may need more than when we began to read")

        # Record a loss first, so that a crash can't make it a silent one.
        for dropped in filter(None, run.dropped):
            await self._record_losses(dropped, epoch)
        await self._execute(command)
        for file in files:
            self._surveys.pop(file, None)
        if data:
            new = describe_part(run.old, run.chunk, data, generation=0)
            self._surveys[new.file] = run.survey

    # Shares.

    def _usage(
        self, chunks: list[ClosedChunk], kind: Callable[[ClaimedBytes], Counter[str]]
    ) -> tuple[Counter[str], int]:
        """Return the bytes of one kind that each group keeps, and the size of a share."""
        used: Counter[str] = Counter()
        total = 0
        for closed in chunks:
            if (survey := self._surveys.get(closed.file)) and (claimed := kind(survey.claimed)):
                used.update(claimed)
                total += min(claimed.total(), max(closed.size, *claimed.values()))
        return used, share_size(self._log.retention.size, used, total)

    async def _update_shares(self) -> None:
        """Commit how full the shares are, where that has changed noticeably."""
        chunks = self._log.expired_chunks()
        used, size = self._usage(chunks, lambda claimed: claimed.firm)
        thinned = self._log.thinned or 0
        is_complete = all(each.file in self._surveys for each in chunks if each.last <= thinned)
        for name in sorted({*used, *self._log.shares}):
            group = self._groups.groups.get(name)
            share = None
            if group is not None and group.hold == "firm":
                if not is_complete:
                    continue  # We are a new leader, and have yet to add up what the group keeps.
                if used[name] and 2 * used[name] >= size:
                    share = Share(group.wanted_patterns(), used[name], size)
            if _rounded(share) != _rounded(self._log.shares.get(name)):
                await self._execute(SetShare(name, share))

    def _hold(self, name: str) -> Hold | None:
        group = self._groups.groups.get(name)
        return None if group is None else Hold(name, group, self._groups.failures[name])

    def _epoch(self) -> int:
        group = self._kernel.log.member_group
        return 0 if group is None else group.state_machines.epoch

    async def _execute(self, command: ThinChunks | SetShare) -> None:
        if not self._kernel.log.leads():
            raise UnavailableError("this node no longer leads the cluster")
        with self._kernel.telemetry.recorder.span(INTERNAL, "retention"):
            await self._kernel.log.execute(EventStateMachine, command, timeout=TIMEOUT)


def _mark(hold: Hold | None, first: int, last: int) -> Hashable:
    return None if hold is None else hold.mark(first, last)


def _rounded(share: Share | None) -> object:
    return share and (share.patterns, SHARE_STEPS * share.used // max(1, share.size))
