"""Keeps a key on an engine for each durable bucket that lives there, which identifies its data.

An address says nothing about the data behind it. Nodes may reach one server under different URLs,
and one URL may lead to another server, or to the same one after it has lost its keys. So a bucket
has a marker among those keys, which a dump or a replica takes along. The cluster records the
marker's version (`DurableNames`), which is never reused, and every operation on the bucket requires
that version in its own round trip (`client.py`).

An in-memory bucket only has a marker while it is being moved, so a cache may restart empty.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from microos._base.encoding.codec import encode
from microos.errors import ConflictError, MicroosError, UnavailableError, UncertainError
from microos.kv._engines.client import MARKERS_BUCKET, EngineClient, EngineRead, EngineWrite
from microos.ring.entry import NO_VERSION, value_of, version_of


class FoundMarker(NamedTuple):
    version: bytes
    value: bytes

    def continues(self, recorded: bytes) -> bool:
        """Return whether this is the recorded marker, or what `BucketMarkers.seal` made of it."""
        return self.version == recorded or self.value == encode(recorded)


class BucketMarkers:
    """The markers on one engine. Its methods run in the node's thread."""

    def __init__(self, engine_client: EngineClient) -> None:
        self._engine_client = engine_client
        self.kind = engine_client.kind
        self.primary = engine_client.primary
        self.unrecorded: dict[str, tuple[int, bytes | None]] = {}
        """For each bucket that is recorded here without a marker, `DurableNames.departures` when we
        looked for one, and the version that we found. Any thread may read this."""

    @property
    def are_kept(self) -> bool:
        """Whether the server keeps its keys, so that a missing marker is news of a loss."""
        backend = self._engine_client.backend
        return not (backend.evicts or backend.volatility)

    async def find(self, bucket: str, wait: float) -> FoundMarker | None:
        request = EngineRead(MARKERS_BUCKET, False, (bucket.encode(),), subject=bucket)
        entry = await self._run(bucket, request, wait)
        return None if entry is None else FoundMarker(version_of(entry), value_of(entry))

    async def missing(self, recorded: Mapping[str, bytes], wait: float) -> list[str]:
        """Return those of the buckets whose markers don't have these versions here."""
        if not recorded:
            return []
        request = EngineRead(MARKERS_BUCKET, False, [bucket.encode() for bucket in recorded])
        missing = []
        results = await self._engine_client.run(None, request, wait)
        for (bucket, version), result in zip(recorded.items(), results, strict=True):
            if isinstance(result, MicroosError):
                raise result
            if version_of(result) != version:
                missing.append(bucket)
        return missing

    async def add(
        self, bucket: str, wait: float, *, is_durable: bool, is_evictable: bool = True
    ) -> bytes:
        """Return the version of a bucket's marker, which is written unless it exists.

        This fails if the server is unfit for keys with these properties.
        """
        request = _write_of(bucket, encode(True), NO_VERSION)
        request = replace(request, is_durable=is_durable, is_evictable=is_evictable)
        while True:
            try:
                return await self._write(request, wait)
            except ConflictError:  # It is another node's, or was left by an earlier cluster.
                if found := await self.find(bucket, wait):
                    return found.version

    async def seal(
        self, bucket: str, version: bytes, wait: float, *, is_durable: bool = False
    ) -> bytes:
        """Return a marker's new version, which makes the operations that are under way fail."""
        request = _write_of(bucket, encode(version), version)
        return await self._write(replace(request, is_durable=is_durable), wait)

    async def remove(self, bucket: str, wait: float) -> None:
        await self._write(_write_of(bucket, None, None), wait)

    async def _write(self, request: EngineWrite, wait: float) -> bytes:
        version = await self._run(request.subject, request, wait)
        assert version is not None
        return version

    async def _run(
        self, bucket: str, request: EngineRead | EngineWrite, wait: float
    ) -> bytes | None:
        try:
            (result,) = await self._engine_client.run(None, request, wait)
            if isinstance(result, MicroosError):
                raise result
        except UncertainError as error:  # The caller's own operation hasn't begun.
            raise UnavailableError(f"no key of bucket {bucket!r} was written: {error}") from error
        return result


def _write_of(bucket: str, value: bytes | None, condition: bytes | None) -> EngineWrite:
    values = ((bucket.encode(), value),)
    return EngineWrite(
        MARKERS_BUCKET, False, values, 0, condition, is_evictable=True, subject=bucket
    )
