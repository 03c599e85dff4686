"""Durable events, as programs publish and read them: `node.event`.

    await node.event.topic("order.placed", Order).publish(order, key=order.id)

An event is first stored (`event/_log.py`). Then it goes to the subscribers of messages, at most
once (`event/_transient.py`), and to the groups of durable subscribers, at least once
(`event/_subscriber.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any, Generic, TypeVar, overload

import msgspec

from microos._base import limits
from microos._base.arguments import require_count, require_seconds, require_str
from microos._base.codec import encode
from microos._base.handle import Handle, any_thread, in_caller, in_node, in_node_now
from microos._base.iterator import ClosableIterator
from microos._cluster.kernel import Kernel
from microos._telemetry.durations import SpanDurations
from microos._values import UNTYPED, Codec, codec_of
from microos.errors import LimitError, MicroosError, RejectedError, UnavailableError, UncertainError
from microos.event._chunk import EventFilter
from microos.event._consumer import DeadLetter
from microos.event._group_machine import ConsumerGroup, DeleteGroup, GroupMachine
from microos.event._log import EventLog
from microos.event._machine import Retention, SetRetention
from microos.event._record import (
    FAILED_ATTEMPTS,
    FAILED_REASON,
    Event,
    EventRecord,
    StoredEvent,
    decode_event,
    decode_record,
    id_of,
    original_id,
    packed_value,
)
from microos.event._store import READ_WAIT, EventPage, EventStore, in_batches
from microos.event._subscriber import ConsumerGroups
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    check_patterns,
    check_publishable,
    check_topic,
    require_read,
)
from microos.event._transient import MessageBus, MessageFailed

T = TypeVar("T")

TIMEOUT = 5.0
"""Default timeout of publishing [s]."""

RETRY_DELAY = 1.0
"""Before a subscription repeats a failed request [s]."""

LAG_MAX = 10_000
"""Maximum number of unhandled events that are counted per group."""


class GroupInfo(msgspec.Struct, frozen=True):
    """A group of durable subscribers."""

    name: str
    patterns: tuple[str, ...]
    members: tuple[str, ...]
    """The names of their nodes."""
    behind: int
    """Events that are not handled yet. At most 10 000 are counted."""
    failing: int
    """Events among them that will be handled again."""


class Events(Handle):
    """The durable events of the cluster."""

    def __init__(self, kernel: Kernel, messages: MessageBus, *, name: str, origin: str) -> None:
        """Called by microos only.

        Args:
            origin: The name of this node's service, or of the node.
        """
        self._kernel = kernel
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self._messages = messages
        self._origin = origin
        # Members always have the machine of the log, because their snapshots may contain its state.
        self._log = None if kernel.settings.client else EventLog(kernel)
        self._store = _open_store(kernel, self._log)
        self._groups_of_node = ConsumerGroups(kernel, self._store, name, self._publish_dead_letter)
        if isinstance(self._store, EventLog):
            self._store.on_expired = self._groups_of_node.expired
        self._durations = SpanDurations(
            kernel.telemetry.metrics,
            "microos_event_publish_duration_seconds",
            "Time to store events.",
            "topic",
        )

    @overload
    def topic(self, topic: str, type: type[T]) -> Topic[T]: ...
    @overload
    def topic(self, topic: str, type: Any = Any) -> Topic[Any]: ...
    @any_thread
    def topic(self, topic: str, type: Any = Any) -> Topic[Any]:
        """Return a topic, to publish its events and to read them.

        Args:
            topic: Words joined by dots, e.g. `order.placed`. For reading, `*` replaces one word and
                `**` any number of words.
            type: Of the values.

        Raises:
            ValueError: The topic is invalid.
        """
        check_patterns([topic])
        return Topic(self, topic, type)

    # Publishing.

    def _require_write(self, topic: str) -> None:
        """Raise an UnauthorizedError if this program may not publish to a topic."""
        self._access.require("event.write", topic)

    async def _append(
        self, topic: str, records: Sequence[EventRecord], timeout: float
    ) -> list[str]:
        """Store records in this order; return the ids of the events.

        Args:
            topic: For traces and metrics. The records can have several topics.

        Raises:
            MicroosError: As `EventStore.publish`; `UncertainError` if some of them are stored.
        """
        ids: list[str] = []
        with self._kernel.telemetry.recorder.span(
            "publish", topic, durations=self._durations
        ) as span:
            packed = span._packed(0)
            # A dead letter gets a new time, so that a search for the last minutes finds it.
            now = int(self._clock.wall() * 1e6)
            records = [msgspec.structs.replace(record, time=now, span=packed) for record in records]
            for part in in_batches(map(encode, records), lambda record: (record,)):
                try:
                    published = await self._store.publish(part, timeout=timeout)
                except MicroosError as error:
                    if not ids:
                        raise
                    raise UncertainError(
                        f"only the first {len(ids)} of {len(records)} events of {topic!r} are "
                        f"stored for certain: {error}; publish the others again",
                        stored=len(ids),
                    ) from error
                repeated = frozenset(published.repeated)
                for i, position in enumerate(published.positions):
                    record = records[len(ids)]
                    ids.append(id_of(record, position))
                    if i not in repeated and not original_id(record):
                        self._messages.send_copy(record.topic, _message_payload(record), packed)
        return ids

    def _record(
        self,
        topic: str,
        value: Any,
        key: str,
        id: str,
        metadata: Mapping[str, str],
        content_type: str,
        origin: str = "",
        codec: Codec[Any] = UNTYPED,
    ) -> EventRecord:
        """Return the record of a new event. `store` sets its time.

        Args:
            origin: Default: the service of this node, or its name.
            codec: Encodes the value unless there is a content type.

        Raises:
            TypeError, ValueError, LimitError: An argument is invalid.
        """
        # Dead letters need a longer topic and further metadata.
        for name, text in (("key", key), ("id", id), ("content_type", content_type)):
            require_str(name, text)
            if len(text) > limits.EVENT_STRING_LENGTH // 2:
                raise LimitError(
                    f"cannot publish to {topic!r}: its {name} has {len(text)} characters, and the "
                    f"limit is {limits.EVENT_STRING_LENGTH // 2}"
                )
        if not isinstance(metadata, Mapping):
            raise TypeError(f"metadata must be a dict of texts, found {metadata!r}")
        if len(metadata) > limits.EVENT_METADATA_PAIRS - 4:
            raise LimitError(
                f"cannot publish to {topic!r}: {len(metadata)} pairs of metadata, and the limit is "
                f"{limits.EVENT_METADATA_PAIRS - 4}"
            )
        for name, text in metadata.items():
            require_str("a name of metadata", name)
            require_str(f"metadata {name!r}", text)
            if max(len(name), len(text)) > limits.EVENT_STRING_LENGTH:
                raise LimitError(
                    f"cannot publish to {topic!r}: the metadata {name[:40]!r} is longer than "
                    f"{limits.EVENT_STRING_LENGTH} characters"
                )
        if content_type:
            data = value.encode() if isinstance(value, str) else value
            if not isinstance(data, bytes):
                raise TypeError(
                    f"cannot publish to {topic!r}: with a content type, the value must be bytes or "
                    f"str; found {type(value).__name__}"
                )
        else:
            data = codec.encode(value, f"topic {topic!r}")
        if len(data) > limits.EVENT_MAX:
            raise LimitError(
                f"an event of {topic!r} has {len(data)} bytes, and the limit is "
                f"{limits.EVENT_MAX}; put the data into the store and publish its key"
            )
        origin = origin or self._origin
        return EventRecord(topic, key, id, 0, origin, data, content_type, dict(metadata))

    async def _publish_dead_letter(self, group: str, letter: DeadLetter) -> None:
        """Publish the dead letter of an event that a group could not handle."""
        record = letter.record(group)
        await self._append(record.topic, [record], TIMEOUT)

    async def retry(self, topic: str, *, timeout: float = TIMEOUT) -> int:
        """Publish the dead letters of a topic again; return how many there were.

        Only the group that has failed to handle an event gets it again. Each dead letter is
        published again once.

        Args:
            topic: With or without `.dlq`.
        """
        check_topic(topic)
        topic = topic.removesuffix(DEAD_LETTER_SUFFIX)
        self._require_write(topic)
        letters = EventFilter((topic + DEAD_LETTER_SUFFIX,))
        first = await self._store.search(letters, limit=1)
        if not first.events:
            return 0
        done = {
            record.id
            async for page in _PageIterator(self, EventFilter((topic,)), first.events[0].position)
            for found in page
            if original_id(record := decode_record(found.record))
        }
        count = 0
        async for page in _PageIterator(self, letters):
            again = [_redelivery_record(found, topic) for found in page]
            records = [record for record in again if record.id not in done]
            count += len(await self._append(topic, records, timeout))
        return count

    # Reading.

    async def _read(self, after: int, selection: EventFilter) -> EventPage:
        """Return the next events after a position, perhaps none."""
        page = await self._store.read(after, selection, until=self._clock.now())
        self._report_missing(page, selection)
        return page

    def _readable(self, events: Sequence[StoredEvent]) -> Sequence[StoredEvent]:
        """Return the events that this program may read."""
        if not self._access.guards_data:
            return events
        return [
            found
            for found in events
            if self._access.allows("event.read", decode_record(found.record).topic)
        ]

    async def search(
        self,
        topic: str = "**",
        *,
        key: str = "",
        origin: str = "",
        since: float = 0.0,
        until: float = 0.0,
        after: int | None = None,
        limit: int = 10,
        offset: int = 0,
        reverse: bool = False,
        timeout: float = inf,
    ) -> list[Event[Any]]:
        """Return events that are still kept, in the order in which they were stored.

        Events that the rules of access forbid to this program are left out. There may then be fewer
        than `limit`.

        Args:
            topic: A topic or a pattern. Default: all, except those of microos and dead letters.
            key: Only events with this key.
            origin: Only events of this service or node.
            since: Only events of this time or later [s since 1970].
            until: Only events before this time. 0: all.
            after: Only events after the one with this `position`. The answer may then have fewer
                events than there are. It is empty if there are none. Excludes `offset` and
                `reverse`.
            limit: Most events to return. There are fewer if these have more than 8 MiB.
            offset: Number of events to leave out first.
            reverse: Return the newest ones first.
            timeout: Seconds after which to raise `UnavailableError`.

        Raises:
            ValueError: The topic is invalid.
            UnauthorizedError: This program may not read it.
        """
        check_patterns([topic])
        require_str("key", key)
        require_str("origin", origin)
        require_read(self._access, [topic])
        require_seconds("since", since)
        require_seconds("until", until)
        for name, number in (("limit", limit), ("offset", offset), ("after", after or 0)):
            require_count(name, number)
        selection = EventFilter(
            (topic,), key=key, origin=origin, since=since, until=until or float("inf")
        )
        with self._within("search", timeout):
            if after is None:
                page = await self._store.search(
                    selection, limit=limit, offset=offset, reverse=reverse
                )
                self._report_missing(page, selection)
            elif offset or reverse:
                raise ValueError("search: `after` excludes `offset` and `reverse`; leave them out")
            else:
                page = await self._read(after, selection)
        return [decode_event(found, UNTYPED) for found in self._readable(page.events[:limit])]

    async def chain(self, key: str, *, timeout: float = inf) -> list[Event[Any]]:
        """Return all events with a key, of all topics, in the order in which they were stored."""
        require_str("key", key)
        if not key:
            raise ValueError("chain: the key is empty; events without a key have no chain")
        pages = _PageIterator(self, EventFilter(key=key))
        with self._within("chain", timeout):
            return [
                decode_event(found, UNTYPED)
                async for page in pages
                for found in self._readable(page)
            ]

    @contextmanager
    def _within(self, operation: str, timeout: float) -> Iterator[None]:
        """Limit a read, which has no side effects and can therefore always be retried."""
        require_seconds("timeout", timeout)
        with self._clock.timeout_at(self._clock.now() + timeout):
            yield
            return
        raise UnavailableError(
            f"event.{operation} did not finish within {timeout:g} s; retry, or allow more time",
            reason="deadline",
        )

    async def _read_after(
        self, after: int, selection: EventFilter
    ) -> tuple[Sequence[StoredEvent], int]:
        """Wait for the next events of a subscription.

        Raises:
            UnauthorizedError: This program may not read its topic, or no longer.
        """
        while True:
            require_read(self._access, selection.patterns)
            until, page = self._clock.now() + READ_WAIT, None
            try:
                with self._kernel.access_control.until_rules_change():
                    page = await self._store.read(after, selection, until=until)
            except (UnavailableError, UncertainError):
                # A subscription continues when the server or a member answers again.
                await self._clock.sleep_until(self._clock.now() + RETRY_DELAY)
                continue
            if page is None:  # The rules have changed.
                continue
            self._report_missing(page, selection)
            after, events = page.position, self._readable(page.events)
            if events:
                return events, after

    def _report_missing(self, page: EventPage, selection: EventFilter) -> None:
        if page.missing:
            why = "some older events are missing, because no node can send them now"
            self._report_failure(selection.patterns[0], why)

    def _report_failure(self, topic: str, why: str) -> None:
        """Report an event that a subscription cannot return."""
        self._kernel.runtime.observe("messages", MessageFailed("node.event", topic, why))

    # Groups and retention.

    async def groups(self, *, timeout: float = inf) -> list[GroupInfo]:
        """Return the groups of durable subscribers, sorted by name."""
        found = sorted(self._groups_of_node.machine.groups.items())
        with self._within("groups", timeout):
            return [await self._info(name, group) for name, group in found]

    async def _info(self, name: str, group: ConsumerGroup) -> GroupInfo:
        progress = [partition.progress for partition in group.partitions]
        # An attempt that has not ended has not failed.
        opened = {
            event.position: event.attempts - event.is_running
            for each in progress
            for event in each.open
        }
        after = min(until for each in progress for _, until in ((0, each.position), *each.later))
        behind = sum(position <= after for position in opened)
        is_handled = group.progress()
        async for page in _PageIterator(self, group.selection(), after):
            behind += sum(not is_handled(found.position, found.key) for found in page)
            if behind >= LAG_MAX:
                break
        nodes = tuple(member.node for _, member in group.members)
        failing = sum(attempts > 0 for attempts in opened.values())
        return GroupInfo(name, group.patterns, nodes, min(behind, LAG_MAX), failing)

    async def forget(self, group: str, *, timeout: float = TIMEOUT) -> None:
        """Delete a group without members. A handler that joins later creates it anew.

        Raises:
            ConflictError: It has members.
            RejectedError: There is no such group.
        """
        if all(each.name != group for each in await self.groups()):
            raise RejectedError(f"there is no group {group!r}; `microos event groups` lists them")
        await self._kernel.log.execute(GroupMachine, DeleteGroup(group), timeout=timeout)

    async def keep(
        self,
        *,
        seconds: float | None = None,
        size: int | None = None,
        quotas: Mapping[str, int] | None = None,
        timeout: float = TIMEOUT,
    ) -> Retention:
        """Change how long, and how many, events are kept; return the values that apply now.

        They apply to the whole cluster. Without arguments, nothing is changed.

        Args:
            seconds: Older events are removed. At least 1. Default of a new cluster: 24 hours.
            size: If there are more bytes, the oldest events are removed. Default: 1 GiB.
            quotas: Most bytes of single topics. Such a topic then accepts no further events. 0 ends
                the quota of a topic.

        Raises:
            TypeError, ValueError: A value is invalid. Nothing is changed.
        """
        if seconds is not None:
            require_seconds("seconds", seconds)
        if size is not None:
            require_count("size", size)
        for value in (seconds, size):
            # In other systems, 0 means no limit. Here it would remove all events.
            if value is not None and not 1 <= value < 1 << 62:
                raise ValueError(f"keep: the time and the size must be at least 1, found {value}")
        for topic, quota in (quotas or {}).items():
            check_topic(topic)
            require_count(f"the quota of {topic!r}", quota)
            if quota >= 1 << 62:
                raise ValueError(f"keep: the quota of {topic!r} is too large: {quota}")
        keep = SetRetention(None if seconds is None else int(seconds), size, dict(quotas or {}))
        return await self._store.keep(keep, timeout=timeout)


class Topic(Handle, Generic[T]):
    """A topic of durable events. `Events.topic` makes it."""

    def __init__(self, events: Events, name: str, type: Any) -> None:
        self.name = name
        """The topic, or the pattern that it was opened with."""
        self._events = events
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
        timeout: float = TIMEOUT,
    ) -> str:
        """Store an event on a majority of the voters; return its id.

        Args:
            value: Up to 1 MiB, of any supported type.
            key: Events with the same key are handled in order.
            id: An event with an id that its topic has had in the last ten minutes is not stored
                again. So publishing with an id can be repeated.
            metadata: Texts by name.
            content_type: The media type of a value that is encoded already, as bytes or str.
            timeout: Longest wait [s].

        Raises:
            NoQuorumError: It was not stored: there was no leader.
            UncertainError: It may have been stored. If it has an `id`, publish it again with the
                same one.
            LimitError: It is too large, or the topic has reached its quota.
            TypeError: The value is not of the topic's type, or cannot be encoded.
        """
        (found,) = await self.publish_many(
            [value],
            keys=[key],
            ids=[id],
            metadata=[metadata or {}],
            content_type=content_type,
            timeout=timeout,
        )
        return found

    @in_caller
    async def publish_many(
        self,
        values: Sequence[T],
        *,
        keys: Sequence[str] = (),
        ids: Sequence[str] = (),
        metadata: Mapping[str, str] | Sequence[Mapping[str, str]] | None = None,
        content_type: str = "",
        timeout: float = TIMEOUT,
    ) -> list[str]:
        """Store several events in this order; return their ids.

        Up to 1024 events of together 512 KiB are stored all or none. Errors are those of `publish`.
        If only some of more events are stored, it is an `UncertainError`, with their number as
        `error.facts["stored"]`.

        Args:
            keys, ids: One for each value, or none.
            metadata: For all events, or one for each.
        """
        check_publishable(self.name)
        require_seconds("timeout", timeout)
        pairs = [metadata or {}] * len(values) if isinstance(metadata, Mapping | None) else metadata
        for name, given in (("keys", keys), ("ids", ids), ("metadata", pairs)):
            if given and len(given) != len(values):
                raise ValueError(
                    f"cannot publish to {self.name!r}: {len(values)} values and {len(given)} {name}"
                )
        records = [
            self._events._record(
                self.name,
                value,
                keys[i] if keys else "",
                ids[i] if ids else "",
                pairs[i],
                content_type,
                codec=self._codec,
            )
            for i, value in enumerate(values)
        ]
        return await in_node(self._store(records, timeout))

    async def _store(self, records: Sequence[EventRecord], timeout: float) -> list[str]:
        self._events._require_write(self.name)
        return await self._events._append(self.name, records, timeout)

    @any_thread
    def subscribe(
        self,
        *,
        since: float | None = None,
        after: int | None = None,
        origin: str = "",
        metadata: Mapping[str, str] | None = None,
    ) -> EventReader[T]:
        """Return an async iterator over the events of this topic.

            async with node.event.topic("order.*", Order).subscribe(since=0) as events:
                async for event in events: ...

        The subscription starts when you enter the block, or at the first read without one. A slow
        reader misses nothing that is kept. To share events between nodes, declare a handler with
        `Service.on` and `durable=True`.

        Args:
            since: Begin with events of this time [s since 1970]. Default: only new ones.
            after: Begin after the event with this `position`.
            origin: Only events of this service or node.
            metadata: Only events with these values.
        """
        if since is not None:
            require_seconds("since", since)
        if after is not None:
            require_count("after", after)
        for name, text in (metadata or {}).items():
            require_str(f"metadata {name!r}", text)
        selection = EventFilter(
            (self.name,), origin=origin, since=since or 0.0, metadata=dict(metadata or {})
        )
        if after is None and since is not None:
            after = 0
        return EventReader(self._events, selection, self._codec, after)


class EventReader(ClosableIterator[Event[T]]):
    """Iterates over the events of a topic, in order. `Topic.subscribe` returns it."""

    def __init__(
        self, events: Events, selection: EventFilter, codec: Codec[T], after: int | None
    ) -> None:
        self._events = events
        self._selection = selection
        self._codec = codec
        self._starts_at_end = after is None
        self._position = after or 0
        self._pending: deque[StoredEvent] = deque()

    async def _acquire(self) -> None:
        if self._starts_at_end:
            self._position = await self._events._store.end()

    @in_caller
    async def __anext__(self) -> Event[T]:
        """Return the next event. Those of another type are left out and logged."""
        while True:
            found = await in_node(self._next())
            try:
                return decode_event(found, self._codec)
            except RejectedError as error:
                in_node_now(
                    partial(self._events._report_failure, self._selection.patterns[0], str(error))
                )

    async def _receive(self) -> StoredEvent:
        while not self._pending:
            read = self._events._read_after(self._position, self._selection)
            found, self._position = await self._unless_closed(read)
            self._pending.extend(found)
        return self._pending.popleft()


class _PageIterator:
    """Iterates over the selected events that are stored now, without loading all at once."""

    def __init__(self, events: Events, selection: EventFilter, after: int = 0) -> None:
        self._events = events
        self._selection = selection
        self._after = after
        self._end: int | None = None

    def __aiter__(self) -> _PageIterator:
        return self

    async def __anext__(self) -> tuple[StoredEvent, ...]:
        if self._end is None:
            self._end = await self._events._store.end()
        if self._after >= self._end:
            raise StopAsyncIteration
        page = await self._events._read(self._after, self._selection)
        self._after = page.position
        return page.events


def _open_store(kernel: Kernel, log: EventLog | None) -> EventStore:
    # Most nodes are members and need neither of these modules.
    if kernel.settings.event.backend:
        from microos.event._redis import RedisLog

        return RedisLog(kernel)
    if log is None:
        from microos.event._publisher import EventPublisher
        from microos.event._remote import RemoteLog

        return RemoteLog(kernel, EventPublisher(kernel))
    return log


def _redelivery_record(dead: StoredEvent, topic: str) -> EventRecord:
    """Return the event that repeats a dead letter for the group that has failed to handle it."""
    record = decode_record(dead.record)
    metadata = dict(record.metadata)
    for name in (FAILED_REASON, FAILED_ATTEMPTS):
        metadata.pop(name, None)
    return msgspec.structs.replace(
        record, topic=topic, id=f"{dead.position:x}/again", metadata=metadata
    )


def _message_payload(record: EventRecord) -> bytes:
    """Return the value for the subscribers of messages: as bytes if it cannot be decoded."""
    try:
        return packed_value(record)
    except ValueError:
        return encode(record.data)
