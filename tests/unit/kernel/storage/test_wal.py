"""The write-ahead log on working, full, failing and corrupted disks."""

import errno
import random
from contextlib import suppress

import msgspec
import pytest
import trio
import trio.testing

from microos._base.types import Index, NodeId, Term
from microos._kernel.storage.files import CorruptionError, quarantine, save_identity
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.recovery import RecoveredLog, segment_name
from microos._kernel.storage.snapshot import write_snapshot
from microos._kernel.storage.wal import WriteAheadLog
from microos.errors import StorageError
from microos.raft.entry import HardState
from tests.support.log_history import (
    IDENTITY,
    ME,
    OTHER,
    State,
    Write,
    assert_legal,
    entry,
    history,
    mark_of,
    opened,
    perform,
    persist,
    state_after,
    state_of,
)
from tests.support.simulator.disk_faults import corrupt


class FailingOperations:
    """Counts disk operations, and fails those in `errors`."""

    def __init__(self, memory_disk: MemoryDisk) -> None:
        memory_disk.before = self
        self.counts: dict[str, int] = {}
        self.errors: dict[str, int] = {}

    async def __call__(self, operation: str, name: str) -> None:
        self.counts[operation] = self.counts.get(operation, 0) + 1
        if operation in self.errors:
            raise OSError(self.errors[operation], "refused")


async def restarted(memory_disk: MemoryDisk) -> State:
    memory_disk.before = None
    memory_disk.kill()
    disk = memory_disk.attach()
    _, loaded = await opened(disk)
    await disk.close()
    return state_of(loaded)


def segments_of(memory_disk: MemoryDisk) -> int:
    return sum(name.endswith(".wal") for name in memory_disk.seen())


async def test_new_log_is_empty() -> None:
    memory_disk = MemoryDisk()

    _, loaded = await opened(memory_disk.attach())

    assert state_of(loaded) == State()
    assert segments_of(memory_disk) == 1


async def test_batches_are_coalesced_into_one_sync() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    hook = FailingOperations(memory_disk)

    await wal.write([persist(entry(1, i), term=1) for i in range(1, 9)])

    assert hook.counts == {"write": 1, "sync": 1}


async def test_commit_index_is_written_with_the_next_batch() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    await wal.write([persist(entry(1, 1), term=1)])
    hook = FailingOperations(memory_disk)

    await wal.write([persist(term=1, commit=1)])
    assert hook.counts == {}
    await wal.write([persist(entry(1, 2), term=1, commit=1)])

    assert (await restarted(memory_disk)).hard_state.commit == 1


async def test_vote_is_never_removed_within_a_term() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())

    for vote in ("", OTHER, ""):
        await wal.write([persist(term=7, vote=vote)])

    assert (await restarted(memory_disk)).hard_state.vote == OTHER


async def test_close_writes_the_pending_commit_index() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    await wal.write([persist(entry(1, 1), term=1)])
    await wal.write([persist(term=1, commit=1)])

    await wal.close()

    assert (await restarted(memory_disk)).hard_state.commit == 1
    with pytest.raises(StorageError, match="closed"):
        await wal.write([])


async def test_batch_larger_than_a_segment_gets_a_larger_segment() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    big = entry(1, 1, bytes(range(256)) * 40)

    await wal.write([persist(big, term=1)])
    await wal.write([persist(entry(1, 2), term=1)])

    assert (await restarted(memory_disk)).entries == (big, entry(1, 2))


async def test_compaction_limits_the_number_of_segments() -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    wal, _ = await opened(disk)

    for index in range(1, 400):
        await wal.write([persist(entry(1, index, bytes(50)), term=1, commit=index)])
        if index % 20 == 0:
            mark = mark_of(index, 1)
            await write_snapshot(disk, mark, [b"state"])
            await wal.compact(mark)

    assert segments_of(memory_disk) <= 3
    _, loaded = await reopened(memory_disk)
    assert loaded.entries[0].index <= 381
    assert loaded.entries[-1].index == 399


async def reopened(memory_disk: MemoryDisk) -> tuple[WriteAheadLog, RecoveredLog]:
    memory_disk.before = None
    memory_disk.kill()
    return await opened(memory_disk.attach())


async def test_received_snapshot_replaces_all_older_segments() -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    wal, _ = await opened(disk)
    for index in range(1, 60):
        await wal.write([persist(entry(1, index, bytes(50)), term=1)])
    mark = mark_of(20, 2)
    await perform(wal, disk, Write((persist(snapshot=mark, term=2, commit=20),)))

    await wal.compact(mark)

    assert segments_of(memory_disk) == 1
    assert await restarted(memory_disk) == State(
        HardState(Term(2), NodeId(""), Index(20)), (), mark
    )


async def test_snapshot_ahead_of_the_log_discards_the_log() -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    wal, _ = await opened(disk)
    await wal.write([persist(*(entry(1, i) for i in range(1, 9)), term=2)])
    mark = mark_of(5, 2)
    await write_snapshot(disk, mark, [])

    await wal.compact(mark)

    assert await restarted(memory_disk) == State(HardState(Term(2), NodeId(""), Index(5)), (), mark)


async def test_commit_index_beyond_the_log_is_clamped() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    await wal.write([persist(entry(1, 1), term=1, commit=9)])

    memory_disk.kill()
    _, loaded = await opened(memory_disk.attach())

    assert loaded.hard_state.commit == 1


# A full disk.


async def fill_disk(memory_disk: MemoryDisk, wal: WriteAheadLog, entry_size: int = 99) -> State:
    """Fill the disk and the current segment; return the acknowledged state."""
    memory_disk.full = True
    state = State()
    while True:
        step = Write((persist(entry(1, state.last + 1, bytes(entry_size)), term=1),))
        try:
            await wal.write(step.batches)
        except StorageError as error:
            wal.check()
            return state if error.reason == "full" else State()
        state = state_after(state, step)


@pytest.mark.parametrize("entry_size", [0, 99])
async def test_full_disk_accepts_votes(entry_size: int) -> None:
    """Empty entries are smaller than a vote, so they leave no gap that it could fit into."""
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    state = await fill_disk(memory_disk, wal, entry_size)

    await wal.write([persist(term=2, vote=OTHER)])

    found = await restarted(memory_disk)
    assert found.entries == state.entries
    assert found.hard_state == HardState(Term(2), OTHER, Index(0))


async def test_rejected_batches_can_be_retried() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    state = await fill_disk(memory_disk, wal)
    await wal.write([persist(term=7, vote=OTHER)])
    rejected = persist(entry(1, state.last + 1, bytes(99)), term=1)

    for _ in range(3):
        with pytest.raises(StorageError, match="full"):
            await wal.write([rejected, persist(term=7, vote=OTHER)])
    memory_disk.full = False
    await wal.write([rejected])
    await wal.write([persist(term=7)])

    found = await restarted(memory_disk)
    assert found.last == state.last + 1
    assert (found.hard_state.term, found.hard_state.vote) == (7, OTHER)


async def test_vote_on_a_full_disk_does_not_commit_rejected_entries() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    await fill_disk(memory_disk, wal)
    with pytest.raises(StorageError, match="full"):
        await wal.write([persist(entry(2, 1, bytes(99)), term=2, commit=1)])

    await wal.write([persist(term=3, commit=1)])

    # The old entry 1 is still in the log. Only the rejected one was committed.
    found = await restarted(memory_disk)
    assert found.hard_state == HardState(Term(3), NodeId(""), Index(0))


async def test_votes_are_rejected_once_the_reserve_is_full() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    await fill_disk(memory_disk, wal)
    written = 1

    for term in range(2, 100):
        with suppress(StorageError):
            await wal.write([persist(term=term)])
            written = term

    assert 3 < written < 20
    assert (await restarted(memory_disk)).hard_state.term == written


async def test_log_is_recovered_from_a_full_disk() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    state = await fill_disk(memory_disk, wal)

    found = await restarted(memory_disk)

    assert found == state


# A failing disk.


@pytest.mark.parametrize("operation", ["write", "sync"])
async def test_failed_operations_are_not_retried(operation: str) -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    hook = FailingOperations(memory_disk)
    hook.errors = {operation: errno.EIO}
    with pytest.raises(StorageError) as caught:
        await wal.write([persist(entry(1, 1), term=1)])
    hook.errors, hook.counts = {}, {}

    with pytest.raises(StorageError, match="log is closed"):
        await wal.write([persist(entry(1, 1), term=1)])
    with pytest.raises(StorageError, match="log is closed"):
        await wal.compact(mark_of(1, 1))
    await wal.close()

    assert caught.value.reason == "failed"
    assert hook.counts == {}


async def test_too_many_open_files_are_temporary() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    hook = FailingOperations(memory_disk)
    big = [persist(entry(1, n, b"x" * 3000), term=1) for n in range(1, 4)]

    hook.errors = {"open": errno.EMFILE}
    with pytest.raises(StorageError, match=r"too many open files; increase the .* limit") as caught:
        for batch in big:
            await wal.write([batch])
    hook.errors = {}
    await wal.write(big)

    assert caught.value.reason == "full"


async def test_enospc_in_allocated_space_is_a_failure() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    FailingOperations(memory_disk).errors = {"write": errno.ENOSPC}

    with pytest.raises(StorageError) as caught:
        await wal.write([persist(entry(1, 1), term=1)])

    assert caught.value.reason == "failed"


async def test_cancelled_write_closes_the_log() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())

    async def hang(operation: str, name: str) -> None:
        await trio.sleep_forever()

    memory_disk.before = hang
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wal.write, [persist(entry(1, 1), term=1)])
            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()

    memory_disk.before = None
    with pytest.raises(StorageError, match="interrupted"):
        await wal.write([])


@pytest.mark.prop
@pytest.mark.seeds(12)
@pytest.mark.parametrize("operation", ["write", "sync", "syncdir", "rename", "resize"])
async def test_state_recovered_after_a_failed_sync_is_durable(seed: int, operation: str) -> None:
    generator = random.Random(seed)
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    wal, _ = await opened(disk)
    legal = [State()]
    remaining = generator.randrange(12)

    async def fail(found: str, name: str) -> None:
        nonlocal remaining
        remaining -= found == operation
        if remaining < 0 and found == operation:
            raise OSError(errno.EIO, "bad sector")

    memory_disk.before = fail
    try:
        for step in history(generator, 40):
            legal = [legal[-1], state_after(legal[-1], step)]
            await perform(wal, disk, step)
            legal = legal[-1:]
    except StorageError:
        pass
    memory_disk.before = None

    memory_disk.kill()  # The page cache survives, including data that no sync will ever write.
    disk = memory_disk.attach()
    wal, seen = await opened(disk)
    await assert_legal(disk, seen, legal)
    state = state_of(seen)
    if seed % 2:
        known = state.hard_state
        step = Write((persist(term=known.term + 1, vote=ME, commit=known.commit),))
        await perform(wal, disk, step)
        state = state_after(state, step)
    memory_disk.crash(generator)
    disk = memory_disk.attach()
    _, durable = await opened(disk)
    await assert_legal(disk, durable, [state])


@pytest.mark.prop
@pytest.mark.seeds(40)
async def test_a_repaired_log_loses_nothing_whichever_operations_fail(seed: int) -> None:
    generator = random.Random(seed)
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    wal, _ = await opened(disk)
    legal = [State()]
    failures_left = 1 + generator.randrange(40)

    async def fail(operation: str, name: str) -> None:
        nonlocal failures_left
        if generator.random() < 0.1:
            failures_left -= 1
            raise OSError(errno.EIO, "bad sector")

    memory_disk.before = fail
    for step in history(generator, 150):
        legal.append(state_after(legal[0], step))
        while failures_left > 0 and len(legal) > 1:
            with suppress(StorageError, OSError):
                await wal.repair()
                await perform(wal, disk, step)
                del legal[0]
        if failures_left <= 0:
            break  # The power fails right after an error, which may have interrupted a repair.

    memory_disk.before = None
    memory_disk.crash(generator)
    disk = memory_disk.attach()
    _, durable = await opened(disk)
    await assert_legal(disk, durable, legal)


@pytest.mark.parametrize("damage", ["deleted", "overwritten"])
async def test_a_log_that_has_lost_durable_batches_is_beyond_repair(damage: str) -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    wal, _ = await opened(disk)
    await wal.write([persist(entry(1, 1), term=1)])
    hook = FailingOperations(memory_disk)
    hook.errors = {"sync": errno.EIO}
    with pytest.raises(StorageError):
        await wal.write([persist(entry(1, 2), term=1)])
    hook.errors = {}

    if damage == "deleted":
        await disk.remove(segment_name(1))
    else:
        corrupt(memory_disk, segment_name(1), 70, 0xAA)

    with pytest.raises(CorruptionError):
        await wal.repair()


@pytest.mark.seeds(8)
async def test_segment_visible_after_a_failed_directory_sync_is_kept(seed: int) -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    FailingOperations(memory_disk).errors = {"syncdir": errno.EIO}
    with suppress(StorageError):
        for index in range(1, 100):
            await wal.write([persist(entry(1, index, bytes(99)), term=1)])
    memory_disk.before = None
    memory_disk.kill()

    wal, _ = await opened(memory_disk.attach())
    await wal.write([persist(term=2, vote=ME)])
    memory_disk.crash(random.Random(seed))

    assert len([n for n in memory_disk.seen() if n.endswith(".wal")]) == 2
    assert (await restarted(memory_disk)).hard_state.vote == ME


# A corrupted disk.


async def write_segments(memory_disk: MemoryDisk) -> None:
    """Write a log with at least three segments."""
    disk = memory_disk.attach()
    wal, _ = await opened(disk)
    for index in range(1, 30):
        data = random.Random(index).randbytes(99)
        await wal.write([persist(entry(1, index, data), term=1, vote=ME, commit=index - 1)])
    assert segments_of(memory_disk) >= 3
    await disk.close()


@pytest.mark.slow
@pytest.mark.prop
async def test_corrupted_byte_is_detected_or_harmless() -> None:
    memory_disk = MemoryDisk()
    await write_segments(memory_disk)
    files = memory_disk.durable()
    _, intact = await opened(memory_disk.attach())
    generator = random.Random(0)
    damaged = harmless = 0

    for name, data in files.items():
        for offset in range(0, len(data), 7):
            memory_disk = copy_of(files)
            corrupt(memory_disk, name, offset, data[offset] ^ 1 << generator.randrange(8))
            try:
                _, found = await opened(memory_disk.attach())
            except CorruptionError:
                damaged += 1
                assert memory_disk.durable()[name][:offset] == data[:offset]
            else:
                harmless += 1
                assert state_of(found) == state_of(intact)

    assert damaged > 400 > harmless > 0


def copy_of(files: dict[str, bytes]) -> MemoryDisk:
    memory_disk = MemoryDisk()
    memory_disk.restore(files)
    return memory_disk


async def test_zeroed_sector_before_the_last_batch_is_corruption() -> None:
    memory_disk = MemoryDisk()
    await write_segments(memory_disk)
    files = memory_disk.durable()
    name = segment_name(1)
    files[name] = files[name][:512] + bytes(512) + files[name][1024:]

    with pytest.raises(CorruptionError, match=r"wal-0{15}1.wal at offset \d+"):
        await opened(copy_of(files).attach())


@pytest.mark.parametrize(("missing", "message"), [(1, "entry 1"), (2, "a segment"), (3, None)])
async def test_missing_segment_is_corruption(missing: int, message: str | None) -> None:
    memory_disk = MemoryDisk()
    await write_segments(memory_disk)
    files = memory_disk.durable()
    del files[segment_name(missing)]

    if message is None:
        # The next segment shows that one is missing.
        message = "a segment"
        assert segment_name(4) in files
    with pytest.raises(CorruptionError, match=message):
        await opened(copy_of(files).attach())


async def test_segment_from_another_copy_is_corruption() -> None:
    copies = []
    for filler in (b"a", b"b"):
        memory_disk = MemoryDisk()
        wal, _ = await opened(memory_disk.attach())
        for index in range(1, 40):
            await wal.write([persist(entry(1, index, filler * 99), term=1)])
        copies.append(memory_disk.durable())
    name = segment_name(2)

    with pytest.raises(CorruptionError, match="previous segment's seal"):
        await opened(copy_of({**copies[0], name: copies[1][name]}).attach())


async def test_missing_log_next_to_a_snapshot_is_corruption() -> None:
    memory_disk = MemoryDisk()
    await write_snapshot(memory_disk.attach(), mark_of(5, 1), [])
    memory_disk.kill()

    with pytest.raises(CorruptionError, match=r"snapshots, but its .* log files are missing"):
        await opened(memory_disk.attach())


async def test_torn_tail_is_removed_and_saved() -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    await wal.write([persist(entry(1, 1), term=1)])
    used = len(memory_disk.durable()[segment_name(1)].rstrip(b"\0"))
    await wal.write([persist(entry(1, 2), term=1)])
    files = memory_disk.durable()
    name = segment_name(1)
    files[name] = files[name][: used + 20].ljust(len(files[name]), b"\0")

    torn = copy_of(files)
    _, loaded = await opened(torn.attach())

    assert loaded.entries == (entry(1, 1),)
    assert torn.seen()["wal-0000000000000001.broken"] == files[name].rstrip(b"\0")


@pytest.mark.parametrize(
    "changed",
    [{"node_id": OTHER}, {"cluster": b"d" * 16}, {"epoch": 2}],
    ids=["node", "cluster", "epoch"],
)
async def test_log_of_another_node_is_rejected(changed: dict[str, object]) -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    await opened(disk)

    with pytest.raises(StorageError, match=r"belongs to node .* not to node") as caught:
        await WriteAheadLog.open(disk, msgspec.structs.replace(IDENTITY, **changed))

    assert caught.value.reason == "foreign"


async def test_a_segment_under_another_segments_name_is_corruption() -> None:
    memory_disk = MemoryDisk()
    await opened(memory_disk.attach())
    renamed = {"wal-0000000000000002.wal": memory_disk.durable()["wal-0000000000000001.wal"]}

    with pytest.raises(CorruptionError, match="a segment header"):
        await opened(copy_of(renamed).attach())


async def test_a_stray_file_is_not_taken_for_a_segment() -> None:
    memory_disk = MemoryDisk()
    await opened(memory_disk.attach())
    with_stray = copy_of({**memory_disk.durable(), "wal-copy.wal": b"?"})

    await opened(with_stray.attach())

    assert with_stray.seen()["wal-copy.wal"] == b"?"


async def test_quarantined_log_needs_a_new_identity() -> None:
    memory_disk = MemoryDisk()
    await write_segments(memory_disk)
    disk = memory_disk.attach()

    assert await quarantine(disk) == 1
    with pytest.raises(CorruptionError, match="quarantined"):
        await opened(disk)
    await save_identity(disk, msgspec.structs.replace(IDENTITY, node_id=OTHER))
    _, loaded = await WriteAheadLog.open(disk, msgspec.structs.replace(IDENTITY, node_id=OTHER))

    assert state_of(loaded) == State()
    assert f"quarantine-1-{segment_name(1)}" in await disk.names()
