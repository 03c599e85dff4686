"""Remembers which keys a move of an in-memory bucket has copied, but not yet deleted at the source.

A key that only the destination has may be a copy of one that a writer has since deleted, or may
have been written there. Only the note tells. The notes are keys on the engine, so they outlast an
interrupted move, and need no memory here.
"""

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.errors import MicroosError
from microos.kv._engines.client import (
    EngineClient,
    EngineRead,
    EngineRequest,
    EngineScan,
    EngineWrite,
    marker_of,
)
from microos.ring.entry import value_of, visible_version_of


class CopyNote(msgspec.Struct, frozen=True, array_like=True):
    to_engine: bool
    version: bytes
    """The key's version at the source."""
    digest: bytes
    """A hash of its value, which identifies the copy until we know that one's version."""
    copy_version: bytes | None = None
    is_released: bool = False
    """Whether the move may have deleted the key at the source, so that the copy is what counts."""

    @classmethod
    def of(cls, entry: bytes, to_engine: bool) -> CopyNote:
        return cls(to_engine, visible_version_of(entry), _digest_of(entry))

    def is_copy(self, entry: bytes) -> bool:
        if self.copy_version is None:
            return self.digest == _digest_of(entry)
        return self.copy_version == visible_version_of(entry)


def _digest_of(entry: bytes) -> bytes:
    return blake2b(value_of(entry), digest_size=16).digest()


class CopyNotes:
    """The notes for one bucket. Its methods run in the node's thread."""

    def __init__(self, engine_client: EngineClient, bucket: str, wait: float) -> None:
        self._engine_client = engine_client
        self._subject = bucket
        self._bucket = f"microos.moving.{bucket}"
        self._wait = wait
        self.marker: bytes | None = None
        """The version to require, so that a move stops once another has taken over."""

    async def write(self, notes: Mapping[bytes, CopyNote | None]) -> None:
        """Store notes, and remove those that are None."""
        await self._write(
            [(key, None if note is None else encode(note)) for key, note in notes.items()]
        )

    async def remove(self, keys: Iterable[bytes]) -> None:
        await self._write([(key, None) for key in keys])

    async def list_keys(self) -> list[bytes]:
        """Return the first page of the keys that have notes."""
        return await self._run(EngineScan(self._bucket, False, b"", b"", subject=self._subject))

    async def read(self, keys: list[bytes]) -> dict[bytes, CopyNote]:
        entries = await self._run(EngineRead(self._bucket, False, keys, subject=self._subject))
        return {
            key: msgspec.msgpack.decode(value_of(entry), type=CopyNote)
            for key, entry in zip(keys, entries, strict=True)
            if entry is not None
        }

    async def clear(self) -> None:
        while keys := await self.list_keys():
            for start in range(0, len(keys), limits.KV_BULK_KEYS):
                await self.remove(keys[start : start + limits.KV_BULK_KEYS])

    async def _write(self, values: list[tuple[bytes, bytes | None]]) -> None:
        if values:
            await self._run(
                EngineWrite(self._bucket, False, values, 0, None, True, subject=self._subject)
            )

    async def _run(self, request: EngineRequest) -> list[Any]:
        if self.marker is not None:
            request = msgspec.structs.replace(request, marker=marker_of(self._subject, self.marker))
        results = await self._engine_client.run(None, request, self._wait)
        for result in results:
            if isinstance(result, MicroosError):
                raise result
        return results
