"""Keeps a key on an engine for each durable bucket that lives there.

The cluster records only the kind of engine that a bucket is on (`DurableNames`), because nodes may
reach one server under different URLs. But another server of that kind, or the same one after it has
lost its table, would make the bucket look empty. So the bucket's marker is written before the
cluster records the engine. Each process looks for it before its first operation, and again after a
move, which may have ended on another server of the same kind.
"""

from __future__ import annotations

from microos.errors import MicroosError, UnavailableError, UncertainError
from microos.kv._engines.client import EngineClient, EngineRead, EngineWrite

MARKERS_BUCKET = "microos.durable"

_TRUE = b"\xc3"  # In MessagePack.


class BucketMarkers:
    """The markers on one engine. Its methods run in the node's thread."""

    def __init__(self, engine_client: EngineClient) -> None:
        self._engine_client = engine_client
        self.kind = engine_client.kind
        self.found: dict[str, int] = {}
        """`DurableNames.departures` when each marker was last found. Any thread may read this."""

    async def exists(self, bucket: str, wait: float) -> bool:
        request = EngineRead(MARKERS_BUCKET, False, (bucket.encode(),), subject=bucket)
        return await self._run(bucket, request, wait) is not None

    async def require(self, bucket: str, wait: float) -> None:
        """Raise `UnavailableError` unless this is the server that has a bucket's keys."""
        # A server that evicts would drop a marker first, because it is hardly ever read.
        if not await self.exists(bucket, wait) and not self._engine_client.backend.evicts:
            raise UnavailableError(
                f"bucket {bucket!r} is durable, and its keys are on {self.kind}, but the server in "
                "this node's settings has no trace of it; correct the URL's host, database and "
                "prefix, or restore the server's data. To change servers, move the bucket through "
                "the cluster. If you accept that its keys are lost, run "
                f"`microos kv move {bucket} engine --discard`"
            )

    async def add(self, bucket: str, wait: float, *, is_durable: bool = True) -> None:
        """Write a marker. With `is_durable`, this fails if the server doesn't persist it."""
        await self._write(bucket, _TRUE, is_durable, wait)

    async def remove(self, bucket: str, wait: float) -> None:
        await self._write(bucket, None, False, wait)

    async def _write(self, bucket: str, value: bytes | None, is_durable: bool, wait: float) -> None:
        values = ((bucket.encode(), value),)
        request = EngineWrite(
            MARKERS_BUCKET, is_durable, values, 0, None, is_evictable=True, subject=bucket
        )
        await self._run(bucket, request, wait)

    async def _run(self, bucket: str, request: EngineRead | EngineWrite, wait: float) -> object:
        try:
            (result,) = await self._engine_client.run(None, request, wait)
            if isinstance(result, MicroosError):
                raise result
        except UncertainError as error:  # The caller's own operation hasn't begun.
            raise UnavailableError(f"no key of bucket {bucket!r} was written: {error}") from error
        return result
