"""Local storage for closed chunks: on disk, or in memory if there is no data directory.

A newly closed chunk stays in memory until the next snapshot, because it can be rebuilt from the
Raft log in the meantime. Snapshots contain only references to chunks, so each chunk must be written
to disk before the snapshot that references it. A node without a data directory retains only the
most recent `limits.EVENTS_IN_MEMORY` bytes of events.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress

import trio

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import is_numbered, read_file, replace_file, wrap_os_errors
from microos.errors import StorageError
from microos.event._log.chunk import decode_chunk
from microos.event._log.closed import ClosedChunk
from microos.event._log.state_machine import EventStateMachine


class ChunkStore:
    """Reads, writes and deletes this node's replicas of closed chunks."""

    def __init__(self, disk: Disk, state_machine: EventStateMachine) -> None:
        self._disk = disk
        self._state_machine = state_machine
        self._files: set[str] = set()
        """The chunk files that exist and aren't known to be damaged."""
        self._needed: set[str] | None = None
        """The files that the last snapshot refers to, or None before the first snapshot."""
        self._writing = trio.Lock()
        """Serializes writes and cleanups, which could otherwise clobber a temporary file."""
        self.on_damage: Callable[[], None] = lambda: None
        """Called when a chunk file is found to be missing, corrupt or unreadable."""
        self.pins = 0
        """The number of backups that may still read chunks which have since been removed."""
        self.read_error = ""
        """Why a file couldn't be read since the last `reread`, or empty."""

    async def open(self) -> None:
        """List the existing chunk files.

        Raises:
            StorageError: If the data directory can't be read.
        """
        if self._state_machine.keeps_files:
            async with self._writing:
                with wrap_os_errors("old events"):
                    self._files = set(await self._disk.names())

    def holds(self, closed: ClosedChunk) -> bool:
        """Return whether this node stores the chunk, or has queued it to be written to disk."""
        if self._state_machine.keeps_files:
            return closed.file in self._files or self._state_machine.is_unsaved(closed.file)
        return closed.file in self._state_machine.recent

    def assigned(self) -> list[ClosedChunk]:
        """Return the chunks that this node is responsible for storing, newest first."""
        chunks = []
        size = 0
        for closed in reversed(self._state_machine.closed):
            size += closed.size
            if size > limits.EVENTS_IN_MEMORY and not self._state_machine.keeps_files:
                break
            chunks.append(closed)
        return chunks

    async def read(self, closed: ClosedChunk) -> bytes | None:
        """Return the contents of a chunk's file, or None if this node can't supply them now."""
        if not self._state_machine.keeps_files:
            return None
        try:
            data = await self._read_intact(closed)
        except StorageError as error:
            self.read_error = str(error)
            data = None
        if data is not None:
            self._files.add(closed.file)
        elif closed.file in self._files:
            self._files.remove(closed.file)
            self.on_damage()
        return data

    async def _read_intact(self, closed: ClosedChunk) -> bytes | None:
        """Return None if the file is missing or damaged, but raise if reading it fails."""
        with wrap_os_errors(closed.file), suppress(FileNotFoundError):
            data = await read_file(self._disk, closed.file)
            if xxh3(data) == closed.digest:
                return data
        return None

    async def reread(self, chunks: Iterable[ClosedChunk]) -> None:
        """Try these chunks' files again, because errors pass and operators restore files."""
        self.read_error = ""
        for closed in chunks:
            await self.read(closed)

    async def find_damaged(self) -> list[ClosedChunk]:
        """Return the chunks of a stopped node that neither their files nor the log can supply.

        Raises:
            StorageError: If a file can't be read.
        """
        state_machine = self._state_machine
        saved = [each for each in state_machine.closed if not state_machine.is_unsaved(each.file)]
        return [closed for closed in saved if await self._read_intact(closed) is None]

    async def archive_unused(self, prefix: str) -> None:
        """Rename the files that `remove_old` would delete, so that they are kept."""
        current = self._current()
        with wrap_os_errors("old events"):
            for name in await self._disk.names():
                if is_numbered(name, "events-") and name not in current:
                    await self._disk.rename(name, prefix + name)

    async def add(self, closed: ClosedChunk, data: bytes) -> None:
        """Store a chunk that was fetched from another node.

        Raises:
            StorageError: If the file can't be written.
        """
        if self._state_machine.keeps_files:
            await self._write(closed.file, data)
        else:
            self._state_machine.cache(closed, decode_chunk(data))

    async def flush(self) -> None:
        """Write any unsaved chunks to disk.

        Raises:
            StorageError: If a file can't be written.
        """
        needed = self._current()
        for file, data in self._state_machine.unsaved().items():
            if file in needed:
                await self._write(file, data)
            self._state_machine.saved(file)

    async def save(self) -> None:
        """Write the files that the next snapshot refers to, and delete unreferenced ones.

        Raises:
            StorageError, OSError: If a file can't be written or deleted. The caller must then
                postpone the snapshot.
        """
        needed = self._current()
        try:
            await self.flush()
        except StorageError:
            # Free up disk space for the next attempt. The last snapshot may refer to the deleted
            # files, but replaying the Raft log from that snapshot removes or replaces them anyway.
            await self.remove_old()
            raise
        # Retain the previous snapshot's chunk files until the new snapshot has been written.
        if self._needed is not None:
            await self.remove_old(frozenset(needed | self._needed))
        self._needed = needed

    async def remove_old(self, kept: frozenset[str] = frozenset()) -> None:
        """Delete every chunk file that is neither in `kept` nor part of the current state.

        Those that an operator has given up are renamed instead, because they may be repairable.
        """
        discarded = self._state_machine.discarded
        async with self._writing:
            with wrap_os_errors("old events"):
                for name in await self._disk.names():
                    # A snapshot from the leader may replace the state during this loop, so
                    # recompute the set of live files for each deletion.
                    is_unused = is_numbered(name, "events-") and name not in kept | self._current()
                    if is_unused and not self.pins:
                        self._files.discard(name)
                        if name in discarded:
                            await self._disk.rename(name, f"forgotten-{name}")
                        else:
                            await self._disk.remove(name)
                if discarded:
                    discarded.intersection_update(await self._disk.names())

    def _current(self) -> set[str]:
        return {closed.file for closed in self._state_machine.closed}

    async def _write(self, file: str, data: bytes) -> None:
        async with self._writing:
            with wrap_os_errors(file):
                await replace_file(self._disk, file, [data])
            self._files.add(file)
