"""Checks that a data directory of 0.5 depends neither on the rules of 0.4 nor on join tokens.

When 0.5 took over a directory, it kept the log as it was, and applied the old entries under the old
rules. This release would apply them differently, and might run a finished task again, for example.
The check comes before the directory's format is raised, so that 0.5 can still open it.

This module reads plain arrays instead of the state machines' types, because it is about what those
two releases wrote, whatever has become of the types since.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec import Raw
from msgspec.msgpack import decode

from microos._base.encoding.codec import DECODE_ERRORS
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import DirectoryIdentity
from microos._kernel.storage.salvage import salvage_log
from microos._kernel.storage.unsupported import join_token_error
from microos.errors import RemoteProtocolError, StorageError
from microos.raft.entry import EntryKind, RaftEntry, decode_command

_FORMAT_OF_0_5 = 4

_CONFIG = 2
_MACHINES = 7
_TASKS = 13

_OLD_COMMANDS = {
    (_CONFIG, 1, 7),  # `PutDocument`
    (_CONFIG, 2, 8),  # `PatchDocument`
    (_TASKS, 1, 2),  # `TaskBatch`
    (_TASKS, 3, 7),  # `AdvanceSchedule`
}
"""The state machine, tag and number of fields in 0.4 of each command that 0.5 has extended."""

# Positions in `_TaskSnapshot`, `RegisterWorker` and `FunctionSpec`.
_WORKER_TABLE = 6
_FUNCTIONS = 4
_FINGERPRINT = 8


async def require_replayable(disk: Disk, identity: DirectoryIdentity) -> None:
    """Check the log of a directory that 0.5 has last used, without changing any file.

    Raises:
        StorageError: With reason `foreign` if the log might replay to another state than in 0.5.
    """
    if identity.format != _FORMAT_OF_0_5:
        return  # Later commands have lost fields again, so they would be mistaken for old ones.
    salvaged = await salvage_log(disk, identity)
    log = salvaged.log
    # Entries that the snapshot covers count too, because a lagging member may be sent them.
    entries = log.slice(log.first_index, log.last_index)
    # `_MACHINES` is the state machine for join tokens. The file with a member's keys usually
    # reveals their use earlier, but it may have been removed.
    if _MACHINES in _state_machines_in(entries, salvaged.snapshot):
        raise join_token_error("the data directory")
    if any(map(_is_old_command, entries)) or _has_old_worker(salvaged.snapshot):
        raise StorageError(
            "the data directory still has log entries of microos 0.4, which this release can't "
            "replay; run the cluster with 0.5, save its data with `microos backup --events FILE`, "
            "start this release with empty data directories, and run `microos restore FILE --yes`",
            reason="foreign",
        )


def _state_machines_in(entries: Sequence[RaftEntry], snapshot: Sequence[bytes]) -> set[int]:
    numbers = {number for number, _, _ in map(decode, snapshot)}
    for entry in entries:
        if entry.kind == EntryKind.COMMAND:
            with suppress(RemoteProtocolError):
                numbers.add(decode_command(entry.data).state_machine)
    return numbers


def _is_old_command(entry: RaftEntry) -> bool:
    """Return whether 0.4 wrote an entry, which shows in its command's number of fields."""
    if entry.kind != EntryKind.COMMAND:
        return False
    try:
        command = decode_command(entry.data)
        tag, *fields = decode(command.body, type=list[Raw])
        return (command.state_machine, decode(tag, type=int), len(fields)) in _OLD_COMMANDS
    except (RemoteProtocolError, ValueError, *DECODE_ERRORS):
        return False  # The command is malformed, or of a kind that has no tag.


def _has_old_worker(snapshot: Sequence[bytes]) -> bool:
    """Return whether a task worker of 0.4 is registered, whose exit 0.5 treats differently."""
    # Each chunk starts with its state machine's number. The other constants are array positions.
    state = b"".join(payload for number, _, payload in map(decode, snapshot) if number == _TASKS)
    if not state:
        return False
    workers, *_ = decode(decode(state, type=list[Raw])[_WORKER_TABLE])
    # Such a worker has registered its functions without fingerprints.
    return any(
        len(function) <= _FINGERPRINT or not function[_FINGERPRINT]
        for spec, *_ in workers.values()
        for function in spec[_FUNCTIONS]
    )
