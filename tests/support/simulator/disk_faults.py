"""Faults that tests inject into a simulated disk."""

from random import Random

from microos._kernel.storage.memory import MemoryDisk, _WriteOp
from microos.testing._sim.machine import SimulatedMachine


def set_disk_fault(machine: SimulatedMachine, kind: str, on: bool) -> None:
    """Turn a disk fault on or off: `stall`, `full` or `sync_error`."""
    if kind == "stall":
        machine.stalled = on
    elif kind == "full":
        machine.memory_disk.full = on
    else:
        machine.sync_fails = on


def crash_disk(machine: SimulatedMachine, chance: Random) -> None:
    """Simulate a process crash on the disk. Half of the time, the machine also loses power."""
    machine.sync_fails = False
    if machine.fsync_failed or chance.random() < 0.5:
        machine.memory_disk.crash(chance)
    else:
        machine.memory_disk.kill()


def corrupt(disk: MemoryDisk, name: str, offset: int, byte: int) -> None:
    """Overwrite one byte of a file, both on disk and in the page cache."""
    inode = disk._names[name]
    for data in (inode.durable, inode.seen):
        if offset < len(data):
            data.apply(_WriteOp(offset, bytes([byte])))
