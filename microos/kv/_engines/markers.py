"""Keeps a key on an engine for each durable bucket that lives there, which identifies its data.

An address says nothing about the data behind it. Nodes may reach one server under different URLs,
and one URL may lead to another server, or to the same one after it has lost its keys. So a bucket
has a marker among those keys, which a dump or a replica takes along. The cluster records the
marker's version (`DurableNames`), which is never reused, and every operation on the bucket requires
that version in its own round trip (`client.py`).

An in-memory bucket only has a marker while it is being moved, so a cache may restart empty. It
has a fence instead while it is closed here (`kv/_move_fence.py`).
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from microos._base.encoding.codec import encode
from microos.errors import ConflictError, MicroosError, UnavailableError, UncertainError
from microos.kv._engines.backend import MarkerValue, missing_marker_error
from microos.kv._engines.client import (
    MARKERS_BUCKET,
    EngineClient,
    EngineRead,
    EngineWitnesses,
    EngineWrite,
)
from microos.ring.entry import FENCES_BUCKET, NO_VERSION, value_of, version_of

DISCARDED = NO_VERSION
"""Recorded instead of a version once an operator has given up a bucket's keys on the engine."""


class FoundMarker(NamedTuple):
    version: bytes
    previous: bytes | None
    is_whole: bool
    """False if some shards have lost their part of the bucket."""

    def continues(self, recorded: bytes) -> bool:
        """Return whether this is the recorded marker, or what `BucketMarkers.seal` made of it."""
        return self.is_whole and recorded in (self.version, self.previous)


class BucketMarkers:
    """The markers on one engine. Its methods run in the node's thread."""

    def __init__(self, engine_client: EngineClient) -> None:
        self.engine_client = engine_client
        self.kind = engine_client.kind
        self.primary = engine_client.primary
        self.unrecorded: dict[str, tuple[int, bytes | None]] = {}
        """For each bucket that is recorded here without a marker, `DurableNames.departures` when we
        looked for one, and the version that we found. Any thread may read this."""

    @property
    def are_kept(self) -> bool:
        """Whether the server keeps its keys, so that a missing marker is news of a loss."""
        backend = self.engine_client.backend
        return not (backend.evicts or backend.volatility)

    async def find(self, bucket: str, wait: float) -> FoundMarker | None:
        (found,) = await self._find_all([bucket], wait)
        return found

    async def missing(self, recorded: Mapping[str, bytes], wait: float) -> list[str]:
        """Return those of the buckets whose data isn't all here, under these versions."""
        buckets = [bucket for bucket, version in recorded.items() if version != DISCARDED]
        if not buckets:
            return []
        return [
            bucket
            for bucket, found in zip(buckets, await self._find_all(buckets, wait), strict=True)
            if found is None or found.version != recorded[bucket] or not found.is_whole
        ]

    async def _find_all(self, buckets: list[str], wait: float) -> list[FoundMarker | None]:
        subject = buckets[0] if len(buckets) == 1 else ""
        request = EngineRead(MARKERS_BUCKET, False, [*map(str.encode, buckets)], subject=subject)
        markers: list[FoundMarker | None] = []
        tokens = None
        for entry in await self.engine_client.run(None, request, wait):
            if isinstance(entry, MicroosError):
                raise entry
            if entry is None:
                markers.append(None)
                continue
            value = MarkerValue.decode(value_of(entry))
            is_whole = True
            if value.tokens and self.engine_client.backend.has_witnesses:
                if tokens is None:
                    survey = EngineWitnesses(MARKERS_BUCKET, False, subject=subject)
                    tokens = await self.engine_client.run(None, survey, wait)
                is_whole = value.tokens.issuperset(tokens)
            markers.append(FoundMarker(version_of(entry), value.previous, is_whole))
        return markers

    async def add(
        self, bucket: str, wait: float, *, is_durable: bool, is_evictable: bool = True
    ) -> bytes:
        """Return the version of a bucket's marker, which is written unless it exists.

        This fails if the server is unfit for keys with these properties.
        """
        request = _write_of(bucket, encode(MarkerValue()), NO_VERSION)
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
        read = EngineRead(MARKERS_BUCKET, False, (bucket.encode(),), subject=bucket)
        entry = await self._run(bucket, read, wait)
        if entry is None:
            raise missing_marker_error(bucket)
        tokens = MarkerValue.decode(value_of(entry)).tokens
        request = _write_of(bucket, encode(MarkerValue(version, tokens)), version)
        return await self._write(replace(request, is_durable=is_durable), wait)

    async def remove(self, bucket: str, wait: float) -> None:
        await self._write(_write_of(bucket, None, None), wait)

    async def has_fence(self, bucket: str, wait: float) -> bool:
        read = EngineRead(FENCES_BUCKET, False, (bucket.encode(),), subject=bucket)
        return await self._run(bucket, read, wait) is not None

    async def set_fence(self, bucket: str, wait: float, *, is_closed: bool) -> None:
        request = _write_of(bucket, encode(True) if is_closed else None, None)
        await self._write(replace(request, bucket=FENCES_BUCKET), wait)

    async def _write(self, request: EngineWrite, wait: float) -> bytes:
        version = await self._run(request.subject, request, wait)
        assert version is not None
        return version

    async def _run(
        self, bucket: str, request: EngineRead | EngineWrite, wait: float
    ) -> bytes | None:
        try:
            (result,) = await self.engine_client.run(None, request, wait)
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
