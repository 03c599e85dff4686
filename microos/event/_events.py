"""The public API for durable events: `node.event`.

    await node.event.topic("order.placed", Order).publish(order, key=order.id)

An event is stored first (`event/_log.py`), and then delivered at most once to transient subscribers
(`event/_transient.py`) and at least once to each consumer group (`event/_subscriber.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from math import inf
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

import msgspec

from microos._base import limits
from microos._base.arguments import require_count, require_seconds, require_str
from microos._base.codec import DECODE_ERRORS, encode
from microos._base.handle import Handle, any_thread, in_caller, in_node, in_node_now
from microos._base.iterator import ClosableIterator
from microos._cluster.kernel import Kernel
from microos._security.access import actor
from microos._telemetry.durations import SpanDurations
from microos._telemetry.metric_registry import MetricFamily, Sample
from microos._telemetry.span import EVENT_ID
from microos._values import UNTYPED, Codec, codec_of
from microos._values.times import Duration, Instant
from microos.errors import LimitError, MicroosError, RejectedError, UnavailableError, UncertainError
from microos.event._chunk import EventFilter
from microos.event._consumer import DeadLetter
from microos.event._delegated import DelegatedOperations, GroupInfo
from microos.event._group_machine import ConsumerGroup, DeleteGroup, FailingAction, GroupMachine
from microos.event._log import EventLog
from microos.event._machine import Retention, SetRetention
from microos.event._publisher import EventPublisher
from microos.event._record import (
    Event,
    EventRecord,
    FailedEvent,
    StoredEvent,
    decode_event,
    decode_record,
    effective_id,
    original_id,
    packed_value,
)
from microos.event._remote import RemoteLog
from microos.event._store import READ_WAIT, EventPage, EventStore, in_batches
from microos.event._subscriber import ConsumerGroups, GroupConsumer
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    TASK_PREFIX,
    DurableSubscription,
    check_patterns,
    check_publishable,
    check_topic,
    may_read,
    require_read,
    require_write,
)
from microos.event._transient import MessageBus, MessageFailed, MessageSubscriber

if TYPE_CHECKING:
    from microos.event._failures import EventFailures

T = TypeVar("T")

TIMEOUT = 5.0
"""The default timeout for writes, in seconds."""

RETRY_DELAY = 1.0
"""Seconds before a subscription retries a failed read."""

LAG_MAX = 10_000
"""The cap on a group's reported lag, because counting it requires scanning the event log."""

TRACED_IDS_MAX = 25
"""The number of event IDs that the span of a batch lists."""


class Events(Handle):
    """The cluster's durable event log, available as `node.event`.

    Use `topic` to publish and subscribe. The other methods search the log and manage consumer
    groups, dead letters and retention. To consume events in a group, declare a handler with
    `Service.on` and `durable=True`.

    Don't instantiate this class yourself. Reads can be cancelled without side effects, but if you
    cancel any other method, its change may still take effect.

    Example:
        >>> await node.event.topic("order.placed", int).publish(995, key="o-1", id="o-1")
        'o-1'
        >>> [(event.topic, event.value) for event in await node.event.search("order.*")]
        [('order.placed', 995)]
    """

    def __init__(
        self,
        kernel: Kernel,
        messages: MessageBus,
        *,
        name: str,
        origin: str,
        tasks: Callable[[], Any],
    ) -> None:
        """`origin` labels published events with the service name, or else the node name."""
        self._tasks = tasks
        """Returns `node.tasks`, which stores delayed events and belongs to a higher layer."""
        self._kernel = kernel
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self._messages = messages
        self._origin = origin
        # Members register the event state machine even when Redis is the backend, because existing
        # snapshots may contain its state.
        self._log = None if kernel.settings.client else EventLog(kernel)
        self._store = _open_store(kernel, self._log)
        self._consumer_groups = ConsumerGroups(kernel, self._store, name, self._publish_dead_letter)
        if isinstance(self._store, EventLog):
            self._store.on_expired = self._consumer_groups.expired
        self._durations = SpanDurations(
            kernel.telemetry.metrics,
            "microos_event_publish_duration_seconds",
            "Time to store events.",
            "topic",
        )
        self._delegated = DelegatedOperations(
            kernel,
            self._store,
            self._consumer_groups.machine,
            self._publish_dead_letter,
            self._all_groups,
        )
        self._name = name
        self._handled_until: dict[str, tuple[ConsumerGroup, tuple[str, ...], int]] = {}
        """For each group and its patterns, a position up to which it has no lag."""
        if not kernel.settings.client:
            _ = self._failures  # A member serves these operations to untrusted clients.
            kernel.telemetry.add_cluster_metrics("consumer_lag", self._collect_lag)

    def _add_consumer(self, declared: DurableSubscription, subscriber: MessageSubscriber) -> None:
        self._consumer_groups.add(GroupConsumer(self._consumer_groups, declared, subscriber))

    @cached_property
    def _failures(self) -> EventFailures:
        from microos.event._failures import EventFailures  # Few clients need this module.

        machine, scan = self._consumer_groups.machine, partial(_PageIterator, self)
        return EventFailures(self._kernel, self._store, machine, self._name, self._append, scan)

    @overload
    def topic(self, topic: str, type: type[T]) -> Topic[T]: ...
    @overload
    def topic(self, topic: str, type: Any = Any) -> Topic[Any]: ...
    @any_thread
    def topic(self, topic: str, type: Any = Any) -> Topic[Any]:
        """Return a handle for publishing and subscribing to a topic, without performing I/O.

        Args:
            topic: A dot-separated name, such as `order.placed`. For subscribing, this can also be a
                pattern in which `*` matches one segment and `**` matches any number of segments.
            type: The type of the event values. By default, any supported value is accepted.

        Raises:
            ValueError: If `topic` is not a valid name or pattern.
        """
        check_patterns([topic])
        return Topic(self, topic, type)

    # Publishing.

    def _require_write(self, topic: str) -> None:
        """Raise `UnauthorizedError` unless the caller may publish to `topic`."""
        require_write(self._access, topic)

    async def _append(
        self,
        topic: str,
        records: Sequence[EventRecord],
        timeout: float,
        *,
        is_relayed: bool = False,
    ) -> list[int]:
        """Append records in order, and return their positions.

        Args:
            topic: The label for traces and metrics. The records themselves may have other topics.
            is_relayed: Whether the records come from other publishers. They continue their own
                traces, and have already been authorized.

        Raises:
            UncertainError: If a later batch fails after earlier ones were stored.
            MicroosError: Any error raised by `EventStore.publish`.
        """
        positions: list[int] = []
        with self._kernel.telemetry.recorder.span(
            "publish", topic, durations=self._durations
        ) as span:
            packed = span._encode_event_context()
            # Dead letters are also timestamped with the current time, so that they appear in
            # queries for recent events.
            now = int(self._clock.wall() * 1e6)
            # They keep their span, whose trace contains the failed attempts.
            is_relayed |= topic.endswith(DEAD_LETTER_SUFFIX)
            records = [
                msgspec.structs.replace(
                    record, time=now, span=(is_relayed and record.span) or packed
                )
                for record in records
            ]
            for part in in_batches(map(encode, records), lambda record: (record,)):
                try:
                    published = await self._store.publish(part, timeout=timeout)
                except MicroosError as error:
                    if not positions:
                        raise
                    raise UncertainError(
                        f"only the first {len(positions)} of {len(records)} events published to "
                        f"{topic!r} were acknowledged: {error}; republish the remaining events",
                        stored=len(positions),
                    ) from error
                repeated = frozenset(published.repeated)
                for i, position in enumerate(published.positions):
                    record = records[len(positions)]
                    positions.append(position)
                    is_task = record.topic.startswith(TASK_PREFIX)
                    if i not in repeated and not (is_task or original_id(record)):
                        payload = _message_payload(record, is_relayed=is_relayed)
                        self._messages.forward_event(
                            record.topic, payload, record.span, is_relayed=is_relayed
                        )
            ids = map(effective_id, records, positions[:TRACED_IDS_MAX])
            span._fields = {EVENT_ID: " ".join(ids)[: limits.SPAN_TEXT_MAX]}
        return positions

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
        """Validate and build the record for a new event. `_append` sets its timestamp.

        Args:
            origin: Defaults to this node's service name, falling back to the node name.
            codec: Encodes the value, unless a content type is given.

        Raises:
            TypeError, ValueError, LimitError: If an argument is invalid.
        """
        # Enforce a stricter limit than the record format does, to leave room for dead-letter
        # metadata.
        for name, text in (("key", key), ("id", id), ("content_type", content_type)):
            require_str(name, text)
            if len(text) > limits.EVENT_STRING_LENGTH // 2:
                raise LimitError(
                    f"cannot publish to {topic!r}: {name} is too long ({len(text)} characters, "
                    f"maximum {limits.EVENT_STRING_LENGTH // 2})"
                )
        if not isinstance(metadata, Mapping):
            raise TypeError(f"metadata must be a mapping of strings, got {metadata!r}")
        if len(metadata) > limits.EVENT_METADATA_PAIRS - 4:
            raise LimitError(
                f"cannot publish to {topic!r}: too many metadata entries ({len(metadata)}, "
                f"maximum {limits.EVENT_METADATA_PAIRS - 4})"
            )
        for name, text in metadata.items():
            require_str("metadata key", name)
            require_str(f"metadata {name!r}", text)
            if max(len(name), len(text)) > limits.EVENT_STRING_LENGTH:
                raise LimitError(
                    f"cannot publish to {topic!r}: metadata entry {name[:40]!r} exceeds the "
                    f"maximum length of {limits.EVENT_STRING_LENGTH} characters"
                )
        if content_type:
            data = value.encode() if isinstance(value, str) else value
            if not isinstance(data, bytes):
                raise TypeError(
                    f"cannot publish to {topic!r}: the value must be bytes or str when "
                    f"content_type is specified, got {type(value).__name__}"
                )
        else:
            data = codec.encode(value, f"topic {topic!r}")
        if len(data) > limits.EVENT_MAX:
            raise LimitError(
                f"cannot publish to {topic!r}: event size ({len(data)} bytes) exceeds the limit "
                f"of {limits.EVENT_MAX} bytes; store the payload in the KV store and publish its "
                "key instead"
            )
        origin = origin or self._origin
        return EventRecord(topic, key, id, 0, origin, data, content_type, dict(metadata))

    async def _publish_dead_letter(self, group: str, letter: DeadLetter) -> int:
        """Publish a dead letter, and return its position, or 0 if the event has expired."""
        if self._kernel.local.is_untrusted:
            return await self._delegated.publish_dead_letter(group, letter)
        record = letter.record(group)
        (position,) = await self._append(record.topic, [record], TIMEOUT)
        return position

    # Failing events and dead letters.

    async def failing(
        self, group: str, *, limit: int = 100, timeout: float = inf
    ) -> list[FailedEvent]:
        """Return the events that a consumer group has failed to handle and is still retrying.

        Unless its handler is unordered, each of these events blocks the later events with its key.
        Events that the caller isn't authorized to read are omitted.

        Args:
            group: The name of the group.
            limit: The maximum number of events to return, 100 by default. The result is also
                truncated once it reaches 8 MiB.
            timeout: Seconds to wait for the result. By default there is no limit.

        Returns:
            The failing events, oldest first.

        Raises:
            RejectedError: If there is no such group.
            UnauthorizedError: If the caller isn't allowed to read the group's topics.
            UnavailableError: If the timeout expires or the event store is unreachable.
        """
        with self._read_timeout("failing", timeout):
            return await self._failures.find(group, limit, is_dead=False)

    async def dead_letters(
        self, group: str, *, limit: int = 100, timeout: float = inf
    ) -> list[FailedEvent]:
        """Return a consumer group's dead letters that have been neither retried nor skipped.

        Only the group's latest 2,048 dead letters are considered, and those that the caller isn't
        authorized to read are omitted.

        Args:
            group: The name of the group.
            limit: The maximum number of dead letters to return, as for `failing`.
            timeout: Seconds to wait for the result. By default there is no limit.

        Returns:
            The dead letters, oldest first.

        Raises:
            RejectedError, UnauthorizedError, UnavailableError: As for `failing`.
        """
        with self._read_timeout("dead_letters", timeout):
            return await self._failures.find(group, limit, is_dead=True)

    async def retry_one(self, group: str, id: str, *, timeout: float = TIMEOUT) -> bool:
        """Redeliver a failing event without waiting for its backoff, or republish a dead letter.

        This method doesn't wait for the handler. If the group has no consumers, the event is
        delivered once one starts. The request is recorded in the audit log.

        Args:
            group: The name of the group.
            id: The `FailedEvent.id`.
            timeout: Seconds to wait for each change to be committed. Defaults to 5.

        Returns:
            False if there was nothing to do, because the event has already been handled, retried,
            skipped or dead-lettered.

        Raises:
            ValueError: If `id` is malformed.
            RejectedError: If there is no such group.
            UnauthorizedError: If the caller lacks the scope `microos:event:write`, or may not read
                the event. Republishing a dead letter also requires write access to its topic.
            NoQuorumError, UncertainError, LimitError: As for `Topic.publish`. It is safe to call
                this method again.
        """
        return await self._failures.resolve(group, id, "retry", timeout)

    async def skip(
        self, group: str, id: str, *, dead_letter: bool = False, timeout: float = TIMEOUT
    ) -> bool:
        """Give up on a failing event, so that its key moves on, or discard a dead letter.

        An attempt that is already running is allowed to finish. If the group has no consumers, the
        next one to start skips the event. Other groups are unaffected, and the event stays in the
        log until it expires. The request is recorded in the audit log.

        Args:
            group: The name of the group.
            id: The `FailedEvent.id`.
            dead_letter: If true, keep a failing event as a dead letter, so that you can retry it
                later. By default it is acknowledged as if it had been handled.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Returns:
            False if there was nothing to do, as for `retry_one`.

        Raises:
            ConflictError: If the dead letter is being retried.
            ValueError, RejectedError, UnauthorizedError, NoQuorumError, UncertainError: As for
                `retry_one`.
        """
        action: FailingAction = "dead-letter" if dead_letter else "skip"
        return await self._failures.resolve(group, id, action, timeout)

    async def discard(self, group: str, *, timeout: float = TIMEOUT) -> int:
        """Skip all of a consumer group's dead letters, including those too old to be listed.

        Dead letters that the caller isn't authorized to read are left alone, and a retry that is in
        progress may still redeliver its events. The request is recorded in the audit log.

        Args:
            group: The name of the group.
            timeout: Seconds to wait for each topic's change to be committed. Defaults to 5.

        Returns:
            The number of dead letters that were discarded.

        Raises:
            RejectedError, UnauthorizedError, NoQuorumError, UncertainError: As for `retry_one`.
        """
        return await self._failures.discard(group, timeout)

    async def retry(self, topic: str, *, timeout: float = TIMEOUT) -> int:
        """Republish the dead letters of a topic.

        Each event is redelivered only to the consumer group that failed to handle it. Dead letters
        that have already been retried or skipped are left out.

        Args:
            topic: The topic name, with or without the `.dlq` suffix.
            timeout: Seconds to wait for each batch of events to be stored. Defaults to 5.

        Returns:
            The number of events that were republished.

        Raises:
            ValueError: If `topic` is invalid or contains a wildcard.
            UnauthorizedError: If the caller isn't allowed to publish to the topic, or to read its
                dead letters.
            NoQuorumError, UncertainError, LimitError: As for `Topic.publish`.
        """
        check_topic(topic)
        return await self._failures.retry_topic(topic.removesuffix(DEAD_LETTER_SUFFIX), timeout)

    # Reading.

    async def _read(self, after: int, event_filter: EventFilter) -> EventPage:
        """Return the next page of events after a position, without waiting for new ones."""
        page = await self._store.read(after, event_filter, until=self._clock.now())
        self._report_missing(page, event_filter)
        return page

    def _readable(self, events: Sequence[StoredEvent]) -> Sequence[StoredEvent]:
        """Filter out the events that the caller isn't allowed to read."""
        if not self._access.guards_data and actor.get() is None:
            return events
        return [each for each in events if may_read(self._access, decode_record(each.record).topic)]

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
        """Search the retained events.

        Events that the caller isn't authorized to read are omitted, so the result may contain
        fewer than `limit` events even though more of them match.

        Args:
            topic: A topic or a pattern. The default matches everything except platform topics and
                dead letters.
            key: If given, return only events with this key.
            origin: If given, return only events published by this service or node.
            since: Return only events published at or after this Unix time.
            until: Return only events published before this Unix time. The default, 0, sets no
                bound.
            after: Return only events after this `Event.position`. The result may contain fewer than
                `limit` events, but it is empty only if there are no later events. Can't be combined
                with `offset` or `reverse`.
            limit: The maximum number of events to return, 10 by default. The result is also
                truncated once it reaches 8 MiB.
            offset: The number of matching events to skip. Defaults to 0.
            reverse: If true, return the newest events first.
            timeout: Seconds to wait for the result. By default there is no limit.

        Returns:
            The matching events, in log order unless `reverse` is set.

        Raises:
            ValueError: If `topic` is invalid, or `after` is combined with `offset` or `reverse`.
            UnauthorizedError: If the caller isn't allowed to read the topic.
            UnavailableError: If the timeout expires or the event store is unreachable.

        Example:
            >>> ids = await node.event.topic("order.placed", int).publish_many([500, 995, 700])
            >>> [event.value for event in await node.event.search("order.*", limit=2, reverse=True)]
            [700, 995]
        """
        check_patterns([topic])
        require_str("key", key)
        require_str("origin", origin)
        require_read(self._access, [topic])
        require_seconds("since", since)
        require_seconds("until", until)
        for name, number in (("limit", limit), ("offset", offset), ("after", after or 0)):
            require_count(name, number)
        event_filter = EventFilter(
            (topic,), key=key, origin=origin, since=since, until=until or float("inf")
        )
        with self._read_timeout("search", timeout):
            if after is None:
                page = await self._store.search(
                    event_filter, limit=limit, offset=offset, reverse=reverse
                )
                self._report_missing(page, event_filter)
            elif offset or reverse:
                raise ValueError("search: `after` cannot be combined with `offset` or `reverse`")
            else:
                page = await self._read(after, event_filter)
        return [decode_event(found, UNTYPED) for found in self._readable(page.events[:limit])]

    async def chain(self, key: str, *, timeout: float = inf) -> list[Event[Any]]:
        """Return every retained event with the given key, across topics and in log order.

        As with `search`, the result omits platform topics, dead letters and any events that the
        caller isn't authorized to read.

        Args:
            key: The key that the events were published with.
            timeout: Seconds to wait for the result. By default there is no limit.

        Raises:
            ValueError: If `key` is empty.
            UnavailableError: If the timeout expires or the event store is unreachable.
        """
        require_str("key", key)
        if not key:
            raise ValueError(
                "chain: key must not be empty; specify the key used to publish the events"
            )
        pages = _PageIterator(self, EventFilter(key=key))
        with self._read_timeout("chain", timeout):
            return [
                decode_event(found, UNTYPED)
                async for page in pages
                for found in self._readable(page)
            ]

    @contextmanager
    def _read_timeout(self, operation: str, timeout: float) -> Iterator[None]:
        """Apply a timeout to a read, which has no side effects and so is always safe to retry."""
        require_seconds("timeout", timeout)
        with self._clock.timeout_at(self._clock.now() + timeout):
            yield
            return
        raise UnavailableError(
            f"event.{operation} timed out after {timeout:g} s; retry or increase the timeout",
            reason="deadline",
        )

    async def _read_after(
        self, after: int, event_filter: EventFilter
    ) -> tuple[Sequence[StoredEvent], int]:
        """Wait for a subscription's next events, and return them with the new position.

        Raises:
            UnauthorizedError: If the caller isn't, or is no longer, allowed to read the topic.
        """
        while True:
            require_read(self._access, event_filter.patterns)
            until, page = self._clock.now() + READ_WAIT, None
            try:
                with self._kernel.access_control.until_rules_change():
                    page = await self._store.read(after, event_filter, until=until)
            except (UnavailableError, UncertainError):
                # Keep retrying, so that the subscription survives a Redis or cluster outage.
                await self._clock.sleep_until(self._clock.now() + RETRY_DELAY)
                continue
            if page is None:  # The authorization policy changed, so check access again.
                continue
            self._report_missing(page, event_filter)
            after, events = page.position, self._readable(page.events)
            if events:
                return events, after

    def _report_missing(self, page: EventPage, event_filter: EventFilter) -> None:
        if page.missing:
            reason = (
                "some older events were skipped because they are currently unavailable on all nodes"
            )
            self._report_failure(event_filter.patterns[0], reason)

    def _report_failure(self, topic: str, reason: str) -> None:
        """Log an event that a subscription has to skip."""
        self._kernel.runtime.observe("messages", MessageFailed("node.event", topic, reason))

    # Consumer groups and retention.

    async def groups(self, *, timeout: float = inf) -> list[GroupInfo]:
        """Return the status and lag of every consumer group, sorted by name.

        Other services' groups are omitted unless the caller may read their topics.

        Args:
            timeout: Seconds to wait for the result. By default there is no limit.

        Raises:
            UnavailableError: If the timeout expires or the event store is unreachable.
        """
        with self._read_timeout("groups", timeout):
            if self._kernel.local.is_untrusted:
                return await self._delegated.groups()
            return self._delegated.visible_groups(await self._all_groups())

    async def _all_groups(self) -> list[GroupInfo]:
        groups = self._failures.summarize(await self._failures.first_position())
        known = self._consumer_groups.machine.groups
        self._handled_until = {n: each for n, each in self._handled_until.items() if n in known}
        lags = [await self._lag(each.name) for each in groups]
        return [
            msgspec.structs.replace(each, lag=lag, oldest=oldest)
            for each, (lag, oldest) in zip(groups, lags, strict=True)
        ]

    async def _collect_lag(self, timeout: float) -> list[MetricFamily]:
        names = sorted(self._consumer_groups.machine.groups)
        samples = [Sample((name,), float((await self._lag(name))[0])) for name in names]
        help = f"Events that a consumer group has yet to handle, capped at {LAG_MAX}."
        return [MetricFamily("microos_consumer_lag", "gauge", help, ("group",), samples)]

    async def _lag(self, name: str) -> tuple[int, float]:
        """Return a group's lag, and the Unix time of its oldest unhandled event or else 0."""
        group = self._consumer_groups.machine.groups.get(name)
        if group is None:
            return 0, 0.0
        progress = [partition.progress for partition in group.partitions]
        after = min(until for each in progress for _, until in ((0, each.position), *each.lagging))
        # The offsets of idle partitions are rarely committed, so resume where the last scan ended.
        scanned, patterns, until = self._handled_until.get(name, (None, (), 0))
        if scanned is group and patterns == group.patterns:
            after = max(after, until)
        pending = [e.position for each in progress for e in each.pending if e.position <= after]
        lag = len(pending)
        first: Sequence[StoredEvent] = ()
        if pending:
            first = await anext(_PageIterator(self, group.event_filter(), min(pending) - 1), ())
        is_handled, patterns, unread = group.progress(), group.patterns, 0
        pages = _PageIterator(self, group.event_filter(), after)
        async for page in pages:
            unhandled = [found for found in page if not is_handled(found.position, found.key)]
            unread, first = unread + len(unhandled), first or unhandled
            if not (unread or pages.missing):
                self._handled_until[name] = group, patterns, pages.position
            if lag + unread >= LAG_MAX:
                break
        oldest = decode_record(first[0].record).time / 1e6 if first else 0.0
        return min(lag + unread, LAG_MAX), oldest

    async def delete_group(self, group: str, *, timeout: float = TIMEOUT) -> None:
        """Delete a consumer group that has no consumers, along with its offsets.

        If a consumer later joins a group with the same name, the group is recreated from scratch.

        Args:
            group: The name of the group.
            timeout: Seconds to wait for the deletion to be committed. Defaults to 5.

        Raises:
            ConflictError: If the group still has consumers.
            RejectedError: If there is no such group.
            UnauthorizedError: If the caller may not read the group's topics, or if the group
                belongs to another service and the caller lacks the scope `microos:event:write`.
            NoQuorumError: If there is no leader, so nothing was deleted.
            UncertainError: If the group may or may not have been deleted.
        """
        if all(each.name != group for each in await self.groups()):
            raise RejectedError(
                f"consumer group {group!r} does not exist, or you may not read its topics; check "
                "`microos event groups` and `microos policy list`"
            )
        if not self._kernel.local.is_untrusted:
            self._consumer_groups.machine.authorize_deletion(group, self._access)
        await self._kernel.log.execute(GroupMachine, DeleteGroup(group), timeout=timeout)

    async def retention(
        self,
        *,
        seconds: float | None = None,
        size: int | None = None,
        quotas: Mapping[str, int] | None = None,
        timeout: float = TIMEOUT,
    ) -> Retention:
        """Get or change the cluster-wide retention policy.

        Settings that you omit are left unchanged, so calling this method without arguments returns
        the current policy.

        Args:
            seconds: How long events are retained, at least 1. A new cluster uses 24 hours.
            size: The size in bytes above which the oldest events are removed, at least 1. A new
                cluster uses 1 GiB.
            quotas: A mapping from topic names to size limits in bytes. A topic that reaches its
                quota rejects new events. Pass 0 to remove a topic's quota.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Returns:
            The policy that is now in effect.

        Raises:
            TypeError, ValueError: If an argument is invalid. Nothing is changed.
            RejectedError: If you set quotas while events are stored in Redis.
            UnauthorizedError: If a change requires the scope `microos:event:write`, and the caller
                lacks it.
            NoQuorumError: If there is no leader, so nothing was changed.
            UncertainError: If the change may or may not have been applied.
        """
        if seconds is not None:
            require_seconds("seconds", seconds)
        if size is not None:
            require_count("size", size)
        for value in (seconds, size):
            # Other systems treat 0 as unlimited, but here it would remove every event.
            if value is not None and not 1 <= value < 1 << 62:
                raise ValueError(f"retention: `seconds` and `size` must be at least 1, got {value}")
        for topic, quota in (quotas or {}).items():
            check_topic(topic)
            require_count(f"the quota for {topic!r}", quota)
            if quota >= 1 << 62:
                raise ValueError(f"retention: the quota for {topic!r} is too large: {quota}")
        command = SetRetention(None if seconds is None else int(seconds), size, dict(quotas or {}))
        if command != SetRetention():
            command.authorize(self._access)
        return await self._store.set_retention(command, timeout=timeout)


class Topic(Handle, Generic[T]):
    """A typed handle for publishing and subscribing to durable events on one topic.

    Don't instantiate this class; call `Events.topic`. If you cancel `publish` or `publish_many`,
    the events may still be stored, so pass explicit event IDs if you intend to retry.

    Example:
        >>> placed = node.event.topic("order.placed", int)
        >>> async with placed.subscribe() as events:
        ...     await placed.publish(995, key="o-1", id="o-1")
        ...     (await anext(events)).value
        'o-1'
        995
    """

    def __init__(self, events: Events, name: str, type: Any) -> None:
        self.name = name
        """The topic name or pattern that this handle was created with."""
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
        delay: Duration | None = None,
        at: Instant | None = None,
        timeout: float = TIMEOUT,
    ) -> str:
        """Publish an event, and wait until a majority of the voters has stored it.

        Args:
            value: The payload, of the topic's type and at most 1 MiB when encoded.
            key: The partition key, up to 256 characters. A consumer group handles events with the
                same key in order. By default the event has no key and is unordered.
            id: An idempotency key, up to 256 characters. If an event with the same ID was published
                to the topic in the last ten minutes, the duplicate is discarded. By default a
                unique ID is assigned.
            metadata: Up to 28 headers, as a mapping from strings to strings.
            content_type: The media type of `value`, if you have already encoded it as `bytes` or
                `str`.
            delay: How long to hold the event back, in seconds or as a `timedelta`. A delayed event
                is stored durably, counts against `task.quota`, and enters the log once it is due.
            at: When to publish the event, as Unix time or an aware `datetime`, instead of `delay`.
            timeout: Seconds to wait for the event to be stored. Defaults to 5.

        Returns:
            The ID of the event.

        Raises:
            NoQuorumError: If there is no leader, so the event wasn't stored.
            UncertainError: If the event may or may not have been stored. If you passed an `id`, it
                is safe to retry.
            LimitError: If the event is too large, or the topic has reached its quota.
            UnauthorizedError: If the caller isn't allowed to publish to the topic.
            TypeError: If `value` is not of the topic's type, or can't be encoded.
            ValueError: If the topic is a pattern or a platform topic.

        Example:
            >>> placed = node.event.topic("order.placed", int)
            >>> await placed.publish(995, key="o-1", id="o-1")
            'o-1'
            >>> await placed.publish(995, key="o-1", id="o-1")  # A duplicate, which is ignored.
            'o-1'
            >>> len(await node.event.search("order.placed"))
            1
        """
        (found,) = await self.publish_many(
            [value],
            keys=[key],
            ids=[id],
            metadata=[metadata or {}],
            content_type=content_type,
            delay=delay,
            at=at,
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
        delay: Duration | None = None,
        at: Instant | None = None,
        timeout: float = TIMEOUT,
    ) -> list[str]:
        """Publish several events in order. This is much faster than calling `publish` for each.

        A batch of up to 1,024 events and 512 KiB is stored atomically. Larger inputs are split into
        several batches.

        Args:
            values: The payloads, as for `publish`.
            keys: One partition key per value. By default the events have no keys.
            ids: One idempotency key per value. By default unique IDs are assigned.
            metadata: Either one mapping of strings for all events, or a sequence with one per
                value.
            content_type: The media type of all values, if you have already encoded them.
            delay: How long to hold the events back, as for `publish`.
            at: When to publish the events, as for `publish`.
            timeout: Seconds to wait for each batch to be stored. Defaults to 5.

        Returns:
            The IDs of the events, in the order of `values`.

        Raises:
            UncertainError: If the outcome is unknown. If earlier batches succeeded,
                `error.facts["stored"]` is the number of events that were definitely stored.
            ValueError: If `keys`, `ids` or `metadata` doesn't have one item per value.
            NoQuorumError, LimitError, UnauthorizedError, TypeError: As for `publish`.
        """
        check_publishable(self.name)
        require_seconds("timeout", timeout)
        pairs = [metadata or {}] * len(values) if isinstance(metadata, Mapping | None) else metadata
        for name, given in (("keys", keys), ("ids", ids), ("metadata", pairs)):
            if given and len(given) != len(values):
                raise ValueError(
                    f"cannot publish to {self.name!r}: `{name}` must have the same length as "
                    f"`values` (expected {len(values)}, got {len(given)})"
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
        due = 0.0 if delay is None and at is None else self._events._tasks()._due_time(delay, at)
        return await in_node(self._store(records, timeout, due))

    def _outbox_record(
        self, value: T, key: str, id: str, metadata: Mapping[str, str], content_type: str
    ) -> EventRecord:
        """Validate, authorize and trace an event that an outbox will publish later."""
        events = self._events
        check_publishable(self.name)
        events._require_write(self.name)
        record = events._record(
            self.name, value, key, id, metadata, content_type, codec=self._codec
        )
        fields = {EVENT_ID: id} if id else {}
        with events._kernel.telemetry.recorder.span("publish", self.name, fields) as span:
            return msgspec.structs.replace(record, span=span._encode_event_context())

    async def _store(
        self, records: Sequence[EventRecord], timeout: float, due: float = 0.0
    ) -> list[str]:
        self._events._require_write(self.name)
        if due and records:
            ids: list[str] = await self._events._tasks()._delay_events(records, due, timeout)
            return ids
        positions = await self._events._append(self.name, records, timeout)
        return list(map(effective_id, records, positions))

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
        the first read. By default, it yields only the events published from that point on. A slow
        reader doesn't miss events unless they expire before being read.

        Every subscription receives every matching event. To distribute events across nodes instead,
        declare a handler with `Service.on` and `durable=True`.

        Args:
            since: If given, replay the retained events from this Unix time onward. Pass 0 to
                replay all of them.
            after: If given, resume after this `Event.position`.
            origin: If given, yield only events published by this service or node.
            metadata: If given, yield only events whose metadata contains all of these entries.
        """
        if since is not None:
            require_seconds("since", since)
        if after is not None:
            require_count("after", after)
        for name, text in (metadata or {}).items():
            require_str(f"metadata {name!r}", text)
        event_filter = EventFilter(
            (self.name,), origin=origin, since=since or 0.0, metadata=dict(metadata or {})
        )
        if after is None and since is not None:
            after = 0
        return EventReader(self._events, event_filter, self._codec, after)


class EventReader(ClosableIterator[Event[T]]):
    """An async iterator over the events on a topic, as returned by `Topic.subscribe`.

    The iterator waits for new events indefinitely, and keeps retrying while the event store is
    unreachable. Iterating raises `UnauthorizedError` if the caller isn't, or is no longer, allowed
    to read the topic. Cancelling a task that is waiting for an event leaves the subscription open.

    Don't instantiate this class yourself.

    Example:
        >>> placed = node.event.topic("order.placed", int)
        >>> ids = await placed.publish_many([500, 995])
        >>> async with placed.subscribe(since=0) as events:
        ...     print((await anext(events)).value, (await anext(events)).value)
        500 995
    """

    def __init__(
        self, events: Events, event_filter: EventFilter, codec: Codec[T], after: int | None
    ) -> None:
        self._events = events
        self._filter = event_filter
        self._codec = codec
        self._starts_at_end = after is None
        self._position = after or 0
        self._pending: deque[StoredEvent] = deque()

    async def _acquire(self) -> None:
        if self._starts_at_end:
            self._position = await self._events._store.end()

    @in_caller
    async def __anext__(self) -> Event[T]:
        """Return the next event. Events of the wrong type are logged and skipped."""
        while True:
            found = await in_node(self._next())
            try:
                return decode_event(found, self._codec)
            except RejectedError as error:
                in_node_now(
                    partial(self._events._report_failure, self._filter.patterns[0], str(error))
                )

    async def _receive(self) -> StoredEvent:
        while not self._pending:
            read = self._events._read_after(self._position, self._filter)
            found, self._position = await self._unless_closed(read)
            self._pending.extend(found)
        return self._pending.popleft()


class _PageIterator:
    """Pages through the matching events that existed when iteration began."""

    def __init__(self, events: Events, event_filter: EventFilter, after: int = 0) -> None:
        self._events = events
        self._filter = event_filter
        self.position = after
        self.missing = 0
        self._end: int | None = None

    def __aiter__(self) -> _PageIterator:
        return self

    async def __anext__(self) -> tuple[StoredEvent, ...]:
        if self._end is None:
            self._end = await self._events._store.end()
        if self.position >= self._end:
            raise StopAsyncIteration
        page = await self._events._read(self.position, self._filter)
        self.position = page.position
        self.missing += page.missing
        return page.events


def _open_store(kernel: Kernel, log: EventLog | None) -> EventStore:
    if kernel.settings.event.backend:
        from microos.event._redis import RedisLog  # Most nodes use the cluster's own event log.

        return RedisLog(kernel)
    if log is None:
        return RemoteLog(kernel, EventPublisher(kernel))
    return log


def _message_payload(record: EventRecord, *, is_relayed: bool) -> bytes:
    """Return the payload for transient subscribers, falling back to bytes if it is malformed."""
    try:
        payload = packed_value(record)
        if is_relayed:
            # The payload is spliced into a batch, so anything but one value could forge a message.
            msgspec.msgpack.decode(payload, type=msgspec.Raw)
        return payload
    except (ValueError, *DECODE_ERRORS):
        return encode(record.data)
