"""A log that has lost its end is damaged, although what remains of it is valid."""

import pytest

from microos._base.types import Index, Term
from microos._kernel.storage.files import CorruptionError
from microos._kernel.storage.log_end import LOG_END
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.recovery import segment_name
from microos._kernel.storage.wal import WriteAheadLog
from microos.raft.entry import HardState, PersistBatch, PersistToken
from tests.support.log_history import IDENTITY

NAME = segment_name(1)
VOTE = HardState(Term(2), IDENTITY.node_id, Index(0))


async def files_with_a_vote() -> tuple[dict[str, bytes], range]:
    """Return the files of a node that was killed just after voting, and the vote's offsets."""
    disk = MemoryDisk()
    wal, _ = await WriteAheadLog.open(disk.attach(), IDENTITY, segment_bytes=1024)
    start = len(disk.seen()[NAME].rstrip(b"\0"))
    await wal.write([PersistBatch(PersistToken(0, Term(2)), (), VOTE, None)])
    return disk.seen(), range(start, len(disk.seen()[NAME].rstrip(b"\0")))


async def reopen(files: dict[str, bytes], *, is_full: bool = False) -> HardState:
    disk = MemoryDisk()
    disk.restore(files)
    disk.full = is_full
    _, loaded = await WriteAheadLog.open(disk.attach(), IDENTITY)
    return loaded.hard_state


async def test_truncation_is_noticed_without_the_recorded_end() -> None:
    files, vote = await files_with_a_vote()
    for size in range(vote.stop):
        with pytest.raises(CorruptionError):
            await reopen({NAME: files[NAME][:size]})


async def test_a_zeroed_vote_is_not_taken_for_a_torn_write() -> None:
    files, vote = await files_with_a_vote()
    with pytest.raises(CorruptionError, match=f"another {len(vote)} bytes"):
        await reopen(files | {NAME: files[NAME][: vote.start].ljust(1024, b"\0")})


async def test_a_removed_log_is_not_taken_for_a_new_one() -> None:
    files, _ = await files_with_a_vote()
    with pytest.raises(CorruptionError, match=f"{NAME} is missing"):
        await reopen({LOG_END: files[LOG_END]})


async def test_a_log_without_a_recorded_end_opens_on_a_full_disk() -> None:
    files, _ = await files_with_a_vote()
    assert await reopen({NAME: files[NAME]}, is_full=True) == VOTE
