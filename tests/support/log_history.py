"""Random histories of log operations, and the expected state after each of them."""

from collections.abc import Sequence

import msgspec

from microos._base.types import Index, NodeId, RandomSource, Term
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import DirectoryIdentity
from microos._kernel.storage.recovery import RecoveredLog
from microos._kernel.storage.snapshot import drop_older, read_snapshot, write_snapshot
from microos._kernel.storage.wal import WriteAheadLog
from microos.raft.entry import (
    Configuration,
    EntryKind,
    HardState,
    PersistBatch,
    PersistToken,
    RaftEntry,
    SnapshotMark,
)

ME = NodeId("1" * 32)
OTHER = NodeId("2" * 32)
IDENTITY = DirectoryIdentity(node_id=ME, cluster=b"c" * 16, epoch=1)
SEGMENT = 2048


def entry(term: int, index: int, data: bytes = b"data") -> RaftEntry:
    return RaftEntry(Term(term), Index(index), index * 1000, EntryKind.COMMAND, data)


def mark_of(index: int, term: int) -> SnapshotMark:
    return SnapshotMark(Index(index), Term(term), Configuration(voters=(ME, OTHER)), index * 1000)


def persist(
    *entries: RaftEntry,
    term: int | None = None,
    vote: str = "",
    commit: int = 0,
    snapshot: SnapshotMark | None = None,
) -> PersistBatch:
    hard_state = None
    if term is not None:
        hard_state = HardState(Term(term), NodeId(vote), Index(commit))
    return PersistBatch(PersistToken(0, Term(term or 0)), entries, hard_state, snapshot)


class State(msgspec.Struct, frozen=True):
    """The state that the log must preserve."""

    hard_state: HardState = HardState()
    entries: tuple[RaftEntry, ...] = ()
    """Starts at `mark.index + 1`."""
    mark: SnapshotMark | None = None

    @property
    def covered(self) -> int:
        return self.mark.index if self.mark else 0

    @property
    def last(self) -> Index:
        return Index(self.covered + len(self.entries))


class Write(msgspec.Struct, frozen=True):
    batches: tuple[PersistBatch, ...]


class Compact(msgspec.Struct, frozen=True):
    mark: SnapshotMark


Step = Write | Compact


def state_after(state: State, step: Step) -> State:
    """Return the state that must be durable once `step` is acknowledged."""
    if isinstance(step, Compact):
        kept = tuple(e for e in state.entries if e.index > step.mark.index)
        return msgspec.structs.replace(state, mark=step.mark, entries=kept)
    for batch in step.batches:
        mark, entries = state.mark, state.entries
        if batch.snapshot is not None:
            mark, entries = batch.snapshot, ()
        if batch.entries:
            first = batch.entries[0].index
            entries = (*(e for e in entries if e.index < first), *batch.entries)
        state = State(batch.hard_state or state.hard_state, entries, mark)
    return state


async def perform(wal: WriteAheadLog, disk: Disk, step: Step) -> None:
    """Perform `step` in the order that the driver uses: snapshot file first, then the log."""
    match step:
        case Write(batches):
            for batch in batches:
                if batch.snapshot is not None:
                    await write_snapshot(disk, batch.snapshot, [b"state"])
            await wal.write(batches)
        case Compact(mark):
            await write_snapshot(disk, mark, [b"state", b"", b"more"])
            await wal.compact(mark)
            await drop_older(disk, mark)
    wal.check()


def history(random: RandomSource, steps: int, state: State | None = None) -> list[Step]:
    """Return a random history as Raft would produce it: rising terms, truncation and snapshots."""
    state = state or State()
    result: list[Step] = []
    while len(result) < steps:
        step = _step(random, state)
        result.append(step)
        state = state_after(state, step)
    return result


def _step(random: RandomSource, state: State) -> Step:
    hard_state = state.hard_state
    choice = random.randrange(20)
    if choice == 0 and hard_state.commit > state.covered:
        last_committed = state.entries[hard_state.commit - state.covered - 1]
        return Compact(mark_of(last_committed.index, last_committed.term))
    if choice == 1 and hard_state.term:
        index = state.last + 1 + random.randrange(5)
        mark = mark_of(index, hard_state.term)
        return Write(
            (persist(snapshot=mark, term=hard_state.term, vote=hard_state.vote, commit=index),)
        )
    batches: list[PersistBatch] = []
    for _ in range(1 + random.randrange(3)):
        batch = _batch(random, state)
        batches.append(batch)
        state = state_after(state, Write((batch,)))
    return Write(tuple(batches))


def _batch(random: RandomSource, state: State) -> PersistBatch:
    current = state.hard_state
    choice = random.randrange(4)
    if choice == 0:
        commit = current.commit + random.randrange(state.last - current.commit + 1)
        return persist(term=current.term, vote=current.vote, commit=commit)
    if choice == 1:
        vote = random.choice([ME, OTHER, NodeId("")])
        return persist(term=current.term + 1, vote=vote, commit=current.commit)
    term = current.term + (1 if choice == 2 else not current.term)
    vote = current.vote if term == current.term else NodeId("")
    lowest = max(current.commit, state.covered) + 1
    first = state.last + 1
    if choice == 2:
        # A new leader replaces uncommitted entries.
        first = lowest + random.randrange(first - lowest + 1)
    data = bytes(random.randrange(256) for _ in range(random.randrange(120)))
    entries = [entry(term, i, data) for i in range(first, first + 1 + random.randrange(4))]
    return persist(*entries, term=term, vote=vote, commit=current.commit)


async def opened(disk: Disk) -> tuple[WriteAheadLog, RecoveredLog]:
    return await WriteAheadLog.open(disk, IDENTITY, segment_bytes=SEGMENT)


def state_of(loaded: RecoveredLog) -> State:
    covered = loaded.mark.index if loaded.mark else 0
    entries = tuple(e for e in loaded.entries if e.index > covered)
    return State(loaded.hard_state, entries, loaded.mark)


async def assert_legal(disk: Disk, loaded: RecoveredLog, legal: Sequence[State]) -> None:
    """Assert that the recovered state is one of `legal`. The commit index may be older."""
    result = state_of(loaded)
    alike = [s for s in legal if _without_commit(s) == _without_commit(result)]
    assert alike, f"found {result}, expected one of {legal}"
    assert result.covered <= result.hard_state.commit <= result.last
    assert result.hard_state.commit <= max(max(s.hard_state.commit, s.covered) for s in alike)
    indexes = [e.index for e in loaded.entries]
    assert indexes == list(range(indexes[0], indexes[0] + len(indexes))) if indexes else True
    if loaded.mark is not None:
        assert await read_snapshot(disk, loaded.mark)


def _without_commit(state: State) -> tuple[object, ...]:
    return (state.hard_state.term, state.hard_state.vote, state.entries, state.mark)
