"""An event store on a Redis stream, for higher throughput than a single Raft log can sustain.

    publish ─▶ script: duplicate ID? ─ yes ▶ position of the original    one stream per cluster
                          │ no
                          └▶ XADD, and XTRIM once per second
    read    ◀─ XRANGE in pages, filtered by this node; XREAD waits for the next event

A position packs a stream entry ID into one integer: 42 bits of milliseconds and a 21-bit sequence
number. Consumer group state is still stored in the Raft log (`event/_group_machine.py`).

The Redis client is synchronous, so all requests run in worker threads.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any, TypeVar

import msgspec
import trio

from microos._base import limits
from microos._cluster.kernel import Kernel
from microos._execution.scheduler import Scheduler, Waiter
from microos.errors import (
    MicroosError,
    RejectedError,
    SettingsError,
    UnavailableError,
    UncertainError,
)
from microos.event._chunk import EventChunk, EventFilter
from microos.event._ids import WINDOW
from microos.event._machine import PublishResult, Retention, SetRetention
from microos.event._record import StoredEvent, decode_record, key_hash
from microos.event._store import EventPage

R = TypeVar("R")

NUMBER_BITS = 21
POSITION_MAX = (1 << 63) - 1

PUBLISH = """
local stream, state = KEYS[1], KEYS[2]
local found = redis.call('HMGET', state, 'ms', 'number', 'bytes', 'seconds', 'size')
local ms, number, bytes = tonumber(found[1] or 0), tonumber(found[2] or 0), tonumber(found[3] or 0)
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local trims = math.floor(now / 1000) > math.floor(ms / 1000)
if now > ms then ms, number = now, -1 end

local positions, repeated = {}, {}
for i = 3, #KEYS do
    local id, record = KEYS[i], ARGV[i + 1]
    local known = id ~= stream and redis.call('GET', id)
    if known then
        table.insert(repeated, i - 3)
    else
        number = number + 1
        if number == 2 ^ 21 then ms, number = ms + 1, 0 end
        known = string.format('%.0f-%.0f', ms, number)
        bytes = bytes + #record
        redis.call('XADD', stream, known, 'record', record, 'bytes', bytes)
        if id ~= stream then redis.call('SET', id, known, 'PX', ARGV[1]) end
    end
    table.insert(positions, known)
end
redis.call('HSET', state, 'ms', ms, 'number', number, 'bytes', bytes)

local oldest = trims and redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
if oldest then
    local before = math.max(0, now - (found[4] or ARGV[2]) * 1000)
    local size, used = tonumber(found[5] or ARGV[3]), bytes - oldest[2][4]
    redis.call('XTRIM', stream, 'MINID', '~', string.format('%.0f', before), 'LIMIT', 0)
    if used > size then
        local length = math.floor(redis.call('XLEN', stream) * size / used)
        redis.call('XTRIM', stream, 'MAXLEN', '~', length, 'LIMIT', 0)
    end
end
return {positions, repeated}
"""
"""A Lua script that appends records to the stream, skipping those with duplicate IDs.

For a record without an ID, the caller passes the stream's key in place of a deduplication key. Each
entry stores a running byte count, so the stream's size can be computed by subtraction.
"""

READ_COUNT = 100
"""The number of events per `XRANGE`, which matches the default size of a Redis stream node."""

CLOCK_SKEW_MAX = 3600.0
"""The maximum number of seconds by which a publisher's clock may be ahead of the Redis server's.

A search by timestamp extends the start of its range by this amount to allow for clock skew.
"""

TIMEOUT = 5.0
"""Seconds to wait for a connection, and then for a response."""

XREAD_BLOCK_MS = 1000
"""Milliseconds that one `XREAD` blocks waiting for an event."""

THREADS = 32
"""The maximum number of concurrent Redis requests from this node. Further requests are queued."""


class _RedisPublish(msgspec.Struct, eq=False):
    """The records and the outcome of one call to `publish`."""

    records: Sequence[bytes]
    scheduler: Scheduler
    done: Waiter[PublishResult]


class RedisLog:
    """An `EventStore` backed by a single Redis stream."""

    def __init__(self, kernel: Kernel) -> None:
        import redis  # An optional dependency; `settings.py` checks that it is installed.
        from redis.backoff import NoBackoff
        from redis.retry import Retry

        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._redis = redis
        url = re.sub("^valkey", "redis", kernel.settings.event.backend)
        # Before version 6, redis-py accepts a certificate that was issued for any other host.
        checks_host = url.startswith("rediss:") and "ssl_cert_reqs=none" not in url
        tls: dict[str, Any] = {"ssl_check_hostname": True} if checks_host else {}
        self._client: Any = redis.Redis.from_url(
            url,
            socket_timeout=TIMEOUT,
            socket_connect_timeout=TIMEOUT,
            retry=Retry(NoBackoff(), 0),  # Fail fast if Redis is unreachable.
            **tls,
        )
        # The braces are a hash tag, which makes Redis Cluster put all the keys on one server.
        prefix = f"{{microos:{kernel.settings.cluster}}}:events"
        self._stream, self._state, self._ids = prefix, f"{prefix}:state", f"{prefix}:id"
        self._limiter = trio.CapacityLimiter(THREADS)
        self._requests: deque[_RedisPublish] = deque()
        """The requests that haven't been sent yet."""
        self._is_woken = self._is_sending = False
        self._newest = 0
        """The highest position that this node has seen."""
        self._changed = trio.Event()
        self._is_waiting = False
        """Whether a blocking `XREAD` is in flight."""
        kernel.engines.add("event.backend", kernel.settings.event.backend, self._probe)

    def _probe(self) -> None:
        """Check that Redis responds and doesn't evict, as `EngineMonitor.add` requires."""
        memory: dict[str, Any] = {}
        try:
            self._client.xlen(self._stream)
            with suppress(self._redis.ResponseError):  # An ACL or a proxy may forbid INFO.
                memory = self._client.info("memory")
        except (self._redis.AuthenticationError, self._redis.ResponseError, TypeError) as error:
            raise SettingsError([f"event.backend: {error}; correct the URL"]) from None
        except (self._redis.RedisError, OSError) as error:
            raise UnavailableError(str(error).rstrip(".")) from None
        if memory.get("maxmemory") and memory.get("maxmemory_policy", "noeviction") != "noeviction":
            problem = "Redis evicts keys when it is full, which loses events or their IDs"
            raise SettingsError([f"event.backend: {problem}; set `maxmemory-policy noeviction`"])

    # Publishing.

    async def publish(
        self, records: Sequence[bytes], *, timeout: float, scheduler: Scheduler | None = None
    ) -> PublishResult:
        """See `EventStore`. Given its scheduler, this can run in the application's event loop.

        Raises:
            UnavailableError: If Redis is unreachable. Nothing was stored.
            UncertainError: If the events may or may not have been stored.
            RejectedError: If Redis rejects the write, for example because the server is out of
                memory.
        """
        scheduler = scheduler or self._kernel.calls.scheduler
        request = _RedisPublish(records, scheduler, scheduler.waiter())
        self._requests.append(request)
        if not self._is_woken:
            self._is_woken = True
            scheduler.call_in_node(self._start_sending)
        is_sent = True

        def withdraw() -> None:
            nonlocal is_sent
            with suppress(ValueError):  # This races with `_send`, and exactly one side succeeds.
                self._requests.remove(request)
                is_sent = False

        with scheduler.timeout_at(self._clock.now() + timeout):
            return await request.done.wait(withdraw)
        if is_sent:
            raise _uncertain(f"no response within {timeout:g} s", "deadline")
        raise UnavailableError(
            f"event.backend: the request timed out after {timeout:g} s and was not sent "
            "because earlier Redis requests are still pending; check the Redis server"
        )

    def _start_sending(self) -> None:
        self._is_woken = False
        if not self._is_sending:
            self._is_sending = self._kernel.tasks.spawn(self._send)

    async def _send(self) -> None:
        """Drain the request queue, combining whatever accumulates during each round trip."""
        while self._requests:
            requests, records, size = [], list[bytes](), 0
            with suppress(IndexError):
                while size < limits.EVENT_BATCH_BYTES:
                    requests.append(self._requests.popleft())
                    records += requests[-1].records
                    size += sum(map(len, requests[-1].records))
            result: PublishResult | MicroosError
            try:
                result = await self._run(partial(self._publish, records))
            except MicroosError as error:
                result = error
            end = 0
            for each in requests:
                start, end = end, end + len(each.records)
                own = copy(result) if isinstance(result, MicroosError) else result.part(start, end)
                each.scheduler.call_threadsafe(partial(each.done.settle, own))
        self._is_sending = False

    def _publish(self, records: Sequence[bytes]) -> PublishResult:
        pool = self._client.connection_pool
        # `get_connection` connects if necessary. After this point, an error may mean that the
        # request was sent.
        connection = pool.get_connection()
        try:
            connection.send_command(*self._command(records))
            positions, repeated = connection.read_response()
        except self._redis.ResponseError:
            raise
        except (self._redis.RedisError, OSError) as error:
            raise _uncertain(str(error), "connection_lost") from error
        finally:
            pool.release(connection)
        return PublishResult(tuple(map(_position, positions)), tuple(repeated))

    def _command(self, records: Sequence[bytes]) -> tuple[Any, ...]:
        keys = [self._stream, self._state]
        for data in records:
            record = decode_record(data)
            keys.append(f"{self._ids}:{record.topic}\0{record.id}" if record.id else self._stream)
        retained = (WINDOW // 1000, limits.EVENT_RETENTION_SECONDS, limits.EVENT_RETENTION_BYTES)
        return ("EVAL", PUBLISH, len(keys), *keys, *retained, *records)

    async def set_retention(self, command: SetRetention, *, timeout: float) -> Retention:
        """See `EventStore`.

        Raises:
            RejectedError: If the command sets quotas, which this store doesn't support.
        """
        if command.quotas:
            raise RejectedError(
                "event.backend: topic quotas are not supported by the Redis backend; limit the "
                "total size of the event log instead"
            )
        with self._clock.timeout_at(self._clock.now() + timeout):
            return await self._run(partial(self._set_retention, command))
        raise UncertainError(
            f"event.backend: no response within {timeout:g} s; retry the retention change"
        )

    def _set_retention(self, command: SetRetention) -> Retention:
        given = {"seconds": command.seconds, "size": command.size}
        changes = {name: value for name, value in given.items() if value is not None}
        # Connect first, so that an unreachable server is reported as a definite failure.
        stored = self._client.hmget(self._state, "seconds", "size")
        if changes:
            try:
                self._client.hset(self._state, mapping=changes)
                stored = self._client.hmget(self._state, "seconds", "size")
            except self._redis.ResponseError:
                raise
            except (self._redis.RedisError, OSError) as error:
                raise UncertainError(
                    f"event.backend: {str(error).rstrip('.')}; retry the retention change",
                    reason="connection_lost",
                ) from error
        seconds, size = stored
        return Retention(
            int(seconds or limits.EVENT_RETENTION_SECONDS),
            int(size or limits.EVENT_RETENTION_BYTES),
        )

    # Reading.

    async def end(self) -> int:
        """See `EventStore`."""
        for entry, _ in await self._run(partial(self._client.xrevrange, self._stream, count=1)):
            self._newest = max(self._newest, _position(entry))
        return self._newest

    async def read(self, after: int, event_filter: EventFilter, *, until: float) -> EventPage:
        """See `EventStore`.

        Raises:
            UnavailableError: If Redis is unreachable.
        """
        after = max(after, _start_position(event_filter))
        while True:
            newest = self._newest
            chunk = await self._load(after + 1, POSITION_MAX)
            found = tuple(chunk.select(event_filter, chunk.indexes(after)))
            if len(chunk):
                after = chunk.bounds[1]
            is_end = len(chunk) < READ_COUNT
            if is_end:
                after = max(after, newest)
            if found or (is_end and self._clock.now() >= until):
                return EventPage(found, after)
            if is_end and after >= self._newest:
                await self._wait(after, until)

    async def search(
        self, event_filter: EventFilter, *, limit: int, offset: int = 0, reverse: bool = False
    ) -> EventPage:
        """See `EventStore`."""
        found: list[StoredEvent] = []
        size = 0
        first, last = _start_position(event_filter) + 1, await self.end()
        while limit and first <= last:
            chunk = await self._load(first, last, reverse=reverse)
            indexes = chunk.indexes(last + 1 if reverse else first - 1, reverse=reverse)
            for event in chunk.select(event_filter, indexes):
                if offset:
                    offset -= 1
                    continue
                found.append(event)
                size += len(event.record)
                if len(found) >= limit or size >= limits.RPC_BODY_MAX // 2:
                    return EventPage(tuple(found), event.position)
            if len(chunk) < READ_COUNT:
                break
            if reverse:
                last = chunk.bounds[0] - 1
            else:
                first = chunk.bounds[1] + 1
        return EventPage(tuple(found), self._newest)

    async def _load(self, first: int, last: int, *, reverse: bool = False) -> EventChunk:
        """Load the first page of events in a position range, or the last page with `reverse`."""
        chunk = await self._run(partial(self._read, _entry_id(first), _entry_id(last), reverse))
        if len(chunk):
            self._newest = max(self._newest, chunk.bounds[1])
        return chunk

    def _read(self, first: str, last: str, reverse: bool) -> EventChunk:
        entries: Iterable[tuple[bytes, dict[bytes, bytes]]]
        if reverse:
            entries = self._client.xrevrange(self._stream, last, first, count=READ_COUNT)[::-1]
        else:
            entries = self._client.xrange(self._stream, first, last, count=READ_COUNT)
        chunk = EventChunk()
        for entry, fields in entries:
            position, data = _position(entry), fields[b"record"]
            record = decode_record(data)
            # The low bits of a position are usually 0, so hash it to spread keyless events across
            # the partitions.
            key = key_hash(record.key or f"{position:x}", position)
            chunk.add(record.topic, StoredEvent(position, key, data))
        return chunk

    async def _wait(self, after: int, until: float) -> None:
        """Wait up to about a second for an event to be appended after position `after`."""
        if not self._is_waiting:
            self._is_waiting = True
            self._kernel.tasks.spawn(partial(self._wait_for_all, after))
        with self._clock.timeout_at(until):
            await self._changed.wait()

    async def _wait_for_all(self, after: int) -> None:
        """Block in a single `XREAD` on behalf of all readers, and then wake them."""
        streams = {self._stream: _entry_id(after)}
        try:
            await self._run(partial(self._client.xread, streams, count=1, block=XREAD_BLOCK_MS))
        except MicroosError:
            pass  # Each reader will encounter the error on its own next request.
        finally:
            self._is_waiting = False
            self._changed.set()
            self._changed = trio.Event()

    # Requests.

    async def _run(self, function: Callable[[], R]) -> R:
        """Run a blocking Redis call in a worker thread, and translate its exceptions."""
        try:
            return await trio.to_thread.run_sync(
                function, abandon_on_cancel=True, limiter=self._limiter
            )
        except self._redis.ResponseError as error:
            raise _rejected(error) from error
        except (self._redis.RedisError, OSError) as error:
            raise _unavailable(error) from error


def _unavailable(error: Exception) -> UnavailableError:
    reason = str(error).rstrip(".") or type(error).__name__
    return UnavailableError(
        f"event.backend: {reason}; check that Redis is running and that the address is correct",
        reason="connection_lost",
    )


def _rejected(error: Exception) -> RejectedError:
    return RejectedError(
        f"event.backend: Redis rejected the request: {error}; check the server's configuration"
    )


def _uncertain(detail: str, reason: str) -> UncertainError:
    return UncertainError(
        f"event.backend: {detail}; the events may have been stored, so retrying is only safe for "
        "events published with an `id`",
        reason=reason,
    )


def _position(entry: bytes) -> int:
    """Convert a stream entry ID to a position."""
    ms, _, number = entry.partition(b"-")
    return int(ms) << NUMBER_BITS | int(number)


def _entry_id(position: int) -> str:
    """Convert a position to a stream entry ID."""
    return f"{position >> NUMBER_BITS}-{position & (1 << NUMBER_BITS) - 1}"


def _start_position(event_filter: EventFilter) -> int:
    """Return a position that precedes every event that can match the filter."""
    ms = int(max(0.0, event_filter.since - CLOCK_SKEW_MAX) * 1000)
    return min(ms << NUMBER_BITS, POSITION_MAX - 1)
