"""Power loss at every disk operation: acknowledged state survives, and no other state appears."""

import random
from contextlib import suppress

import pytest

from microos._kernel.storage.files import CorruptionError
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.recovery import segment_name
from tests.support.log_history import (
    State,
    Step,
    assert_legal,
    entry,
    history,
    opened,
    perform,
    persist,
    state_after,
    state_of,
)
from tests.support.simulator.fuzzer import mutate
from tests.unit.kernel.storage.power_loss import PowerLoss, PowerLossAfter


async def run(
    memory_disk: MemoryDisk, steps: list[Step], power_loss: PowerLossAfter
) -> list[State]:
    """Perform the steps until power is lost; return the states that recovery may find."""
    memory_disk.before = power_loss
    disk = memory_disk.attach()
    legal = [State()]
    try:
        wal, _ = await opened(disk)
        for step in steps:
            legal = [legal[-1], state_after(legal[-1], step)]
            await perform(wal, disk, step)
            legal = legal[-1:]
        await wal.close()
    except PowerLoss:
        pass
    memory_disk.before = None
    return legal


async def recovered(memory_disk: MemoryDisk, legal: list[State]) -> State:
    disk = memory_disk.attach()
    wal, loaded = await opened(disk)
    wal.check()
    await assert_legal(disk, loaded, legal)
    await disk.close()
    return state_of(loaded)


@pytest.mark.slow
@pytest.mark.prop
@pytest.mark.seeds(4)
async def test_power_loss_at_any_operation_preserves_acknowledged_state(seed: int) -> None:
    steps = history(random.Random(seed), 25)
    counter = PowerLossAfter(1 << 30)
    await run(MemoryDisk(), steps, counter)

    for operation_index in range((1 << 30) - counter.remaining):
        for variant in range(2):
            memory_disk = MemoryDisk()
            legal = await run(memory_disk, steps, PowerLossAfter(operation_index))
            memory_disk.crash(random.Random(f"{operation_index}/{variant}"))
            found = await recovered(memory_disk, legal)
            memory_disk.crash(random.Random(variant))
            # The recovered state is durable, and a second recovery returns the same.
            assert await recovered(memory_disk, [found]) == found


@pytest.mark.prop
@pytest.mark.seeds(12)
async def test_power_loss_during_recovery_preserves_acknowledged_state(seed: int) -> None:
    generator = random.Random(seed)
    steps = history(generator, 15)
    memory_disk = MemoryDisk()
    legal = await run(memory_disk, steps, PowerLossAfter(generator.randrange(120)))
    memory_disk.crash(generator)

    for operation_index in range(12):
        memory_disk.before = PowerLossAfter(operation_index)
        try:
            await recovered(memory_disk, legal)
        except PowerLoss:
            memory_disk.crash(generator)
    memory_disk.before = None
    memory_disk.kill()

    await recovered(memory_disk, legal)


@pytest.mark.fuzz
@pytest.mark.seeds(20)
async def test_modified_files_are_reported_corrupt_or_recover_an_earlier_state(seed: int) -> None:
    """Only the tail of the log may go missing, because it may have been torn."""
    generator = random.Random(seed)
    memory_disk = MemoryDisk()
    disk, states = memory_disk.attach(), [State()]
    wal, _ = await opened(disk)
    for step in history(generator, 15):
        states.append(state_after(states[-1], step))
        await perform(wal, disk, step)
    await wal.close()
    files = memory_disk.durable()
    for _ in range(10):
        name = generator.choice(list(files))
        memory_disk.restore({**files, name: mutate(generator, files[name])})
        with suppress(CorruptionError):
            await recovered(memory_disk, states)


class TearAt(random.Random):
    """A random generator that makes power loss cut every unsynced write at the given byte."""

    def __init__(self, byte: int) -> None:
        super().__init__(0)
        self._byte = byte

    def random(self) -> float:
        return 0.0  # Keep every directory entry.

    def shuffle(self, x: object) -> None:
        """Keep the order of the writes."""

    def randrange(self, stop: int) -> int:  # type: ignore[override]
        return 2 if stop == 5 else min(self._byte, stop - 1)


@pytest.mark.parametrize("byte", range(0, 512, 3))
async def test_power_loss_while_repairing_a_torn_tail_is_not_corruption(byte: int) -> None:
    memory_disk = MemoryDisk()
    wal, _ = await opened(memory_disk.attach())
    await wal.write([persist(entry(1, 1), term=1)])
    files = memory_disk.durable()
    name = segment_name(1)
    used = len(files[name].rstrip(b"\0"))
    await wal.write([persist(entry(1, 2, b"x" * 90), term=1)])
    torn = memory_disk.durable()[name][: used + 80].ljust(len(files[name]), b"\0")
    memory_disk.restore({name: torn})

    for operation_index in range(12):
        memory_disk.before = PowerLossAfter(operation_index)
        try:
            await opened(memory_disk.attach())
            memory_disk.kill()
        except PowerLoss:
            memory_disk.crash(TearAt(byte))
    memory_disk.before = None
    memory_disk.kill()
    _, loaded = await opened(memory_disk.attach())

    assert loaded.entries == (entry(1, 1),)


@pytest.mark.prop
@pytest.mark.seeds(12)
async def test_log_survives_repeated_crashes(seed: int) -> None:
    generator = random.Random(seed)
    memory_disk = MemoryDisk()
    state = State()

    for _ in range(12):
        memory_disk.before = PowerLossAfter(generator.randrange(60))
        disk = memory_disk.attach()
        legal = [state]
        try:
            wal, loaded = await opened(disk)
            await assert_legal(disk, loaded, legal)
            for step in history(generator, 10, state_of(loaded)):
                legal = [legal[-1], state_after(legal[-1], step)]
                await perform(wal, disk, step)
                legal = legal[-1:]
        except PowerLoss:
            pass
        memory_disk.before = None
        memory_disk.crash(generator)
        state = await recovered(memory_disk, legal)
