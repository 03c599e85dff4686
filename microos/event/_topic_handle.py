"""The public handle for one topic, as returned by `Events.topic`.

Threads: any.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import msgspec

from microos._base.python.arguments import (
    require_count,
    require_seconds,
    require_str,
    require_unix_time,
)
from microos._base.telemetry.span import EVENT_ID
from microos._base.values import Codec, codec_of
from microos._base.values.times import Duration, Instant
from microos._kernel.execution.handle import Handle, any_thread, in_caller, in_node
from microos.event._log.chunk import EventFilter
from microos.event._reader import EventReader, StoreReads
from microos.event._record import EventRecord
from microos.event._writer import EventWriter


class DelayStore(Protocol):
    """Keeps delayed events until they are due. `task/_leader/delayed_events.py` implements it."""

    def due_time(self, delay: Duration | None, at: Instant | None) -> float:
        """Return the Unix time at which an event is due, or 0 if it is due immediately."""

    async def store(self, records: Sequence[EventRecord], due: float, timeout: float) -> list[str]:
        """Store events for the leader to publish at a Unix time, and return their IDs."""


class Topic[T](Handle):
    """A typed handle for publishing and subscribing to durable events on one topic.

    Don't instantiate this class; call `Events.topic`. If you cancel `publish` or `publish_many`,
    the events may still be stored, so pass explicit event IDs if you intend to retry.

    Example:
        >>> placed = node.events.topic("order.placed", int)
        >>> async with placed.subscribe() as events:
        ...     await placed.publish(995, key="o-1", id="o-1")
        ...     (await anext(events)).value
        'o-1'
        995
    """

    def __init__(
        self, name: str, type: Any, writer: EventWriter, reads: StoreReads, delays: DelayStore
    ) -> None:
        self.name: str = name
        """The topic name or pattern that this handle was created with."""
        self._writer = writer
        self._reads = reads
        self._delays = delays
        self._codec: Codec[T] = codec_of(type, f"topic {name!r}")

    @in_caller
    async def publish(
        self,
        value: T,
        *,
        key: str = "",
        id: str = "",
        metadata: Mapping[str, str] | None = None,
        content_type: str = "",
        delay: Duration | None = None,
        at: Instant | None = None,
        timeout: float | None = None,
    ) -> str:
        """Publish an event, and wait until a majority of the voters has stored it.

        Args:
            value: The payload, of the topic's type and at most 1 MiB when encoded.
            key: The partition key, up to 256 characters. A consumer group handles events with the
                same key in order. By default the event has no key and is unordered.
            id: An idempotency key, up to 256 characters. If an event with the same ID was published
                to the topic in the last ten minutes, the duplicate is discarded, except in
                Kafka, which doesn't deduplicate. By default a unique ID is assigned.
            metadata: Up to 28 headers, as a mapping from strings to strings. `microos.group` and
                `microos.id` mark a retried dead letter, and are left out.
            content_type: The media type of `value`, if you have already encoded it as `bytes` or
                `str`.
            delay: How long to hold the event back, in seconds or as a `timedelta`. A delayed event
                is stored durably, counts against `task.quota`, and enters the log once it is due.
            at: When to publish the event, as Unix time or an aware `datetime`, instead of `delay`.
            timeout: Seconds to wait for the event to be stored. By default, an event of more than
                4 KiB waits for as long as earlier ones are being stored, and then gets 5 seconds.
                On Kafka, events don't wait their turn, and the default is 5 seconds.

        Returns:
            The ID of the event.

        Raises:
            NoQuorumError: If there is no leader, so the event wasn't stored.
            OverloadedError: If too many writes are ahead of the event, so it wasn't stored.
            UncertainError: If the event may or may not have been stored. If you passed an `id`, it
                is safe to retry.
            LimitError: If the event is too large, the topic has reached its quota, or one of its
                consumer groups has filled its share with unhandled events and dead letters.
            UnauthorizedError: If the caller isn't allowed to publish to the topic.
            TypeError: If `value` is not of the topic's type, or can't be encoded.
            ValueError: If the topic is a pattern or a platform topic.

        Example:
            >>> placed = node.events.topic("order.placed", int)
            >>> await placed.publish(995, key="o-1", id="o-1")
            'o-1'
            >>> await placed.publish(995, key="o-1", id="o-1")  # A duplicate, which is ignored.
            'o-1'
            >>> len(await node.events.search("order.placed"))
            1
        """
        self._writer.check_publishable(self.name)
        ids = await self._publish(
            (value,), (key,), (id,), (metadata or {},), content_type, delay, at, timeout
        )
        return ids[0]

    @in_caller
    async def publish_many(
        self,
        values: Sequence[T],
        *,
        keys: Sequence[str] = (),
        ids: Sequence[str] = (),
        metadata: Mapping[str, str] | Sequence[Mapping[str, str]] | None = None,
        content_type: str = "",
        delay: Duration | None = None,
        at: Instant | None = None,
        timeout: float | None = None,
    ) -> list[str]:
        """Publish several events in order. This is much faster than calling `publish` for each.

        A batch of up to 1,024 events and 512 KiB is stored atomically. Larger inputs are split into
        several batches. In Kafka, batches are not atomic.

        Args:
            values: The payloads, as for `publish`.
            keys: One partition key per value. By default the events have no keys.
            ids: One idempotency key per value. By default unique IDs are assigned.
            metadata: Either one mapping of strings for all events, or a sequence with one per
                value.
            content_type: The media type of all values, if you have already encoded them.
            delay: How long to hold the events back, as for `publish`.
            at: When to publish the events, as for `publish`.
            timeout: Seconds to wait for each batch to be stored. The default is as for `publish`.

        Returns:
            The IDs of the events, in the order of `values`.

        Raises:
            UncertainError: If the outcome is unknown. If earlier batches succeeded,
                `error.facts["stored"]` is the number of events that were definitely stored.
            ValueError: If `keys`, `ids` or `metadata` doesn't have one item per value.
            NoQuorumError, OverloadedError, LimitError, UnauthorizedError, TypeError: As for
                `publish`.
        """
        self._writer.check_publishable(self.name)

        values = list(values)
        keys = list(keys or ())
        ids = list(ids or ())

        all_metadata: Sequence[Mapping[str, str]]
        if isinstance(metadata, Mapping | None):
            all_metadata = [metadata or {}] * len(values)
        else:
            all_metadata = list(metadata)
        # Each of the three must have one item per value, or be empty for the default.
        for name, items in (("keys", keys), ("ids", ids), ("metadata", all_metadata)):
            if items and len(items) != len(values):
                raise ValueError(
                    f"cannot publish to {self.name!r}: `{name}` must have the same length as "
                    f"`values` (expected {len(values)}, got {len(items)})"
                )

        return await self._publish(
            values, keys, ids, all_metadata, content_type, delay, at, timeout
        )

    @in_caller
    async def _publish(
        self,
        values: Sequence[T],
        keys: Sequence[str],
        ids: Sequence[str],
        metadata: Sequence[Mapping[str, str]],
        content_type: str,
        delay: Duration | None,
        at: Instant | None,
        timeout: float | None,
    ) -> list[str]:
        """Do what `publish` and `publish_many` share, and return the events' IDs."""
        if timeout is not None:
            require_seconds("timeout", timeout)
        due = self._due_time(delay, at)
        writer = self._writer
        writer.require_write(self.name)

        records = [
            writer.record(
                self.name,
                value,
                key=keys[i] if keys else "",
                id=ids[i] if ids else "",
                metadata=metadata[i] if metadata else {},
                content_type=content_type,
                codec=self._codec,
            )
            for i, value in enumerate(values)
        ]
        try:
            with writer.turn(keys, timeout) as turn:
                if writer.is_in_broker(self.name):  # A broker's producer has its own queue.
                    return await self._store(records, due, turn.timeout)
                size = sum([len(record.data) for record in records])
                return await turn.write(size, self._store, records, due)
        finally:
            del records  # A rejection's traceback leads here.

    @in_caller
    async def _store(
        self, records: list[EventRecord], due: float | None, timeout: float
    ) -> list[str]:
        if due is not None and records:
            return await in_node(self._delays.store(records, due, timeout))
        appended = await self._writer.append(self.name, records, timeout)
        return appended.ids

    def _due_time(self, delay: Duration | None, at: Instant | None) -> float | None:
        """Return the Unix time to which a publication is delayed, or None if it isn't delayed."""
        if delay is None and at is None:
            return None
        due = self._delays.due_time(delay, at)
        return None if due == 0 else due

    @any_thread
    def subscribe(
        self,
        *,
        since: float | None = None,
        after: int | None = None,
        origin: str = "",
        metadata: Mapping[str, str] | None = None,
    ) -> EventReader[T]:
        """Return an async iterator over the events on this topic, in log order.

        The subscription starts when you enter its `async with` block or, if you don't use one, on
        the first read. By default, it yields only the events published from that point on. If
        events expire before you have read them, iterating raises `RejectedError` (see
        `EventReader`).

        Every subscription receives every matching event. To distribute events across nodes instead,
        declare a handler with `Service.on` and `durable=True`.

        Args:
            since: If given, replay the events from this Unix time onward, and report it if some may
                have expired, except on Kafka. Pass 0 to replay whatever is retained.
            after: If given, resume after this `Event.position`, and report any gap since. Pass 0
                to start at the oldest retained event. Kafka doesn't support this.
            origin: If given, yield only events published by this service or node.
            metadata: If given, yield only events whose metadata contains all of these entries.
        """
        if since is not None:
            require_unix_time("since", since)
        if after is not None:
            require_count("after", after)
        require_str("origin", origin)
        for name, text in (metadata or {}).items():
            require_str(f"metadata {name!r}", text)

        event_filter = EventFilter(
            (self.name,), origin=origin, since=since or 0.0, metadata=dict(metadata or {})
        )
        start: int | None
        if after is not None:
            start = after
        elif since is not None:
            start = 0  # Read from the beginning, and let the filter skip what is too old.
        else:
            start = None  # Read from the end of the log.
        return EventReader(self._reads, event_filter, self._codec, after=start)


def checked_record[T](
    topic: Topic[T], value: T, key: str, id: str, metadata: Mapping[str, str], content_type: str
) -> EventRecord:
    """Validate and authorize an event without publishing it."""
    writer = topic._writer
    writer.check_publishable(topic.name)
    writer.require_write(topic.name)
    return writer.record(topic.name, value, key, id, metadata, content_type, codec=topic._codec)


def outbox_record[T](
    topic: Topic[T], value: T, key: str, id: str, metadata: Mapping[str, str], content_type: str
) -> EventRecord:
    """Validate, authorize and trace an event that an outbox will publish later."""
    record = checked_record(topic, value, key, id, metadata, content_type)
    fields = {EVENT_ID: id} if id else {}
    with topic._writer._kernel.telemetry.recorder.span("publish", topic.name, fields) as span:
        return msgspec.structs.replace(record, span=span.encode_event_context())
