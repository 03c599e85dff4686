"""Validates new events, stores each in the backend for its topic, and notifies subscribers.

Threads: any. Events are published from their caller's thread, and a writer's attributes never
change.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import groupby
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, encode
from microos._base.python.arguments import require_str
from microos._base.security.actors import on_behalf_of
from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import EVENT_ID
from microos._base.values import UNTYPED, Codec
from microos._kernel.execution.handle import context_for_node, current_front_end, in_caller, in_node
from microos._kernel.kernel import Kernel
from microos._kernel.writes.batches import in_batches
from microos._kernel.writes.queue import Turn
from microos.errors import (
    LimitError,
    MicroosError,
    RejectedError,
    RemoteProtocolError,
    UncertainError,
)
from microos.event._log.commands import CopyEvents
from microos.event._log.publisher import EventPublisher
from microos.event._log.state_machine import EventStateMachine
from microos.event._messages.transient import MessageBus
from microos.event._record import (
    FAILED_GROUP,
    FAILED_ID,
    EventRecord,
    decode_record,
    effective_id,
    is_redelivery,
    original_id,
    packed_value,
)
from microos.event._store import (
    EventBroker,
)
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    check_publishable,
    is_broker_topic,
    require_write,
    require_write_from,
)

TIMEOUT = 5.0
"""The default timeout for writes, in seconds."""

TRACED_IDS_MAX = 25
"""The number of event IDs that the span of a batch lists."""


def is_refusal(error: MicroosError) -> bool:
    """Return whether publishing the same events again would fail too, whatever has been stored."""
    is_by_broker = isinstance(error, UncertainError) and error.reason == "refused"
    return is_by_broker or isinstance(error, RejectedError)


class Appended(msgspec.Struct, frozen=True, gc=False):
    """The positions and IDs of newly stored events, in the order of their records."""

    positions: list[int]
    ids: list[str]


class EventWriter:
    """Publishes this node's events.

    Args:
        origin: Labels published events with the service name, or else the node name.
    """

    def __init__(
        self,
        kernel: Kernel,
        publisher: EventPublisher,
        broker: EventBroker | None,
        messages: MessageBus,
        origin: str,
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._publisher = publisher
        self._broker = broker
        self._messages = messages
        self._origin = origin
        self._random = kernel.runtime.random("event.ids") if broker else None
        """Generates event IDs, which only a broker needs: the store derives them from positions."""
        self.check_publishable = lru_cache(limits.TOPIC_CACHE_SIZE)(self._check_publishable)
        """Raises `ValueError` unless an application may publish to a topic in its backend."""
        self._durations = SpanDurations(
            kernel.telemetry.metrics,
            "microos_event_publish_duration_seconds",
            "Time to store events.",
            "topic",
        )

    def is_in_broker(self, topic: str) -> bool:
        """Return whether a topic's events go to the broker rather than to the store."""
        return self._broker is not None and is_broker_topic(topic)

    def _is_for_broker(self, record: EventRecord) -> bool:
        # A retried dead letter is for one group, which also reads the store. In the broker, all
        # other consumers of the topic would get it, and it would replace its key's latest value.
        return self.is_in_broker(record.topic) and not is_redelivery(record)

    def _check_publishable(self, topic: str) -> None:
        check_publishable(topic)
        if self._broker is not None and is_broker_topic(topic):
            self._broker.check_topic(topic)

    def require_write(self, topic: str) -> None:
        """Raise `UnauthorizedError` unless the caller may publish to `topic`."""
        require_write(self._kernel.access, topic)

    def authorize_relayed(self, record: EventRecord, *, is_for_callers: bool) -> None:
        """Check that this node may publish an event from an outbox, whose rows can be forged.

        Args:
            is_for_callers: Whether the outbox holds the events of other services.

        Raises:
            RejectedError: If the policy denies the event, or `publish` would have rejected it.
        """
        try:
            self.check_publishable(record.topic)
            _check_attributes(record.topic, record.key, record.id, record.content_type)
            _check_metadata(record.topic, _without_redelivery(record.metadata))
        except (TypeError, ValueError) as error:
            raise RejectedError(str(error)) from None

        access = self._kernel.access
        if is_for_callers and not (access.source or access.has_account):
            # This node has neither a service nor an account that a policy rule could name, so check
            # the rights of the service that the row claims to come from.
            require_write_from(access, record.topic, record.origin)
        else:
            with on_behalf_of(None):  # Check this process's own rights, not those of a caller.
                self.require_write(record.topic)

    def turn(self, keys: Sequence[str], timeout: float | None) -> Turn:
        """Return the turn of a publication. Events without a key are unordered."""
        ordered = [key for key in keys if key and isinstance(key, str)]  # `record` rejects others.
        return self._kernel.log_writes.turn("events", timeout, TIMEOUT, ordered)

    @in_caller
    async def append(
        self,
        topic: str,
        records: Sequence[EventRecord],
        timeout: float,
        *,
        is_republished: bool = False,
    ) -> Appended:
        """Append records in order, and forward them to transient subscribers.

        Args:
            topic: The label for traces and metrics. The records themselves may have other topics.
            is_republished: Whether the records come from other publishers. They continue their own
                traces, and have already been authorized.

        Raises:
            UncertainError: If a later batch fails after earlier ones were stored.
            MicroosError: Any error raised by the backend: `EventPublisher.publish` or
                `EventBroker.publish`.
        """
        if is_republished:  # `record` may not have built them: anyone can write an outbox's rows.
            records = list(map(_as_new_event, records))

        recorder = self._kernel.telemetry.recorder
        with recorder.span("publish", topic, durations=self._durations) as span:
            # A dead letter counts as republished, so that it stays in its failed attempts' trace.
            counts_as_republished = is_republished or topic.endswith(DEAD_LETTER_SUFFIX)
            stamped = self._stamp(records, span.encode_event_context(), counts_as_republished)

            positions: list[int] = []
            for batch in self._batches(stamped):
                first = len(positions)  # The index of the batch's first record.
                duplicates: Collection[int]  # Their indexes within the batch.
                try:
                    if self._broker is not None and self._is_for_broker(stamped[first]):
                        positions += await self._broker.publish(batch, timeout)
                        duplicates = ()  # A broker doesn't deduplicate.
                    else:
                        time_left = await self._require_data_dirs(stamped[first].topic, timeout)
                        published = await self._publisher.publish(batch, timeout=time_left)
                        positions += published.positions
                        duplicates = frozenset(published.repeated)
                except MicroosError as error:
                    if not positions:
                        raise
                    # Whatever the error says about this batch, the call as a whole had an effect.
                    raise _partly_stored(topic, len(positions), len(stamped), error) from error

                # Transient subscribers get each event at most once, so leave out the duplicates.
                fresh = stamped[first : len(positions)]
                if duplicates:
                    fresh = [each for index, each in enumerate(fresh) if index not in duplicates]
                if fresh and not self._messages.is_prepared:
                    await self._learn_subscribers(timeout)
                self._notify_subscribers(fresh, counts_as_republished)

            ids = list(map(effective_id, stamped, positions))
            span.fields = {EVENT_ID: " ".join(ids[:TRACED_IDS_MAX])[: limits.SPAN_TEXT_MAX]}
        return Appended(positions, ids)

    async def append_copies(self, command: CopyEvents) -> None:
        """Append another cluster's events, and forward them to transient subscribers."""
        if command.records:
            await self._kernel.log.require_data_dirs("another cluster's events", TIMEOUT)
        command = msgspec.structs.replace(command, spares_needed=True)
        await self._kernel.log.execute(EventStateMachine, command, timeout=TIMEOUT)
        if command.records and not self._messages.is_prepared:
            await self._learn_subscribers(TIMEOUT)
        self._notify_subscribers(list(map(decode_record, command.records)), is_republished=True)

    @in_caller
    async def _require_data_dirs(self, topic: str, timeout: float) -> float:
        # Platform events and dead letters are the platform's own writes. Refusing a dead letter
        # would stall its group, even if all of the application's events are safe in a broker.
        # With a broker, the store gets nothing else but the retries of those dead letters.
        if self._broker is not None or not is_broker_topic(topic):
            return timeout
        return await self._kernel.log.require_data_dirs(f"the event on {topic!r}", timeout)

    def _stamp(
        self, records: Sequence[EventRecord], span: bytes, is_republished: bool
    ) -> list[EventRecord]:
        """Return copies of the records with their timestamps, trace contexts and broker IDs."""
        # Dead letters also get the current time, so that they appear in queries for recent events.
        now = int(self._clock.wall() * 1e6)
        stamped = []
        for record in records:
            id = record.id
            if not id and self.is_in_broker(record.topic):
                # Unlike our own consumers, a broker's expect the ID in the record.
                id = self._new_id()
            own_span = record.span if is_republished and record.span else span
            stamped.append(msgspec.structs.replace(record, id=id, time=now, span=own_span))
        return stamped

    def _new_id(self) -> str:
        assert self._random is not None
        return self._random.getrandbits(128).to_bytes(16).hex()

    async def _learn_subscribers(self, timeout: float) -> None:
        """Wait in the caller, rather than in a task, because its process may exit next."""
        # The events are stored, so a node that has just stopped must not report that they aren't.
        with suppress(MicroosError):
            await in_node(self._messages.prepare(timeout))

    def _notify_subscribers(self, records: list[EventRecord], is_republished: bool) -> None:
        """Forward newly stored events to transient subscribers."""
        for record in records:
            # A retried dead letter was forwarded when it was first published.
            if not self._messages.may_have_subscribers(record.topic) or original_id(record):
                continue
            if current_front_end.get() is None:
                self._forward(record, is_republished)
            else:
                forward = partial(self._forward, record, is_republished)
                self._kernel.tasks.portal.post(partial(context_for_node().run, forward))

    def _forward(self, record: EventRecord, is_republished: bool) -> None:
        payload = _message_payload(record, is_republished=is_republished)
        self._messages.forward_event(
            record.topic, payload, record.span, is_republished=is_republished
        )

    def _batches(self, records: list[EventRecord]) -> Iterable[list[Any]]:
        """Split records into batches: of records for the broker, or of bytes for the store."""
        if len(records) != 1:
            return self._split(records)
        # This is by far the most common case, and needs no measuring.
        if self._is_for_broker(records[0]):
            return [records]
        return [[encode(records[0])]]

    def _split(self, records: list[EventRecord]) -> Iterator[list[Any]]:
        """Yield one batch at a time, so that the records aren't all copied at once."""
        for is_for_broker, run in groupby(records, self._is_for_broker):
            if is_for_broker:
                yield from in_batches(run, lambda record: (record.data,))
            else:
                yield from in_batches(map(encode, run), lambda record: (record,))

    async def append_dead_letter(self, record: EventRecord) -> int:
        """Store a dead letter, and return its position.

        The broker gets a copy of its own events' dead letters, for other consumers and tools,
        unless it rejects that.
        """
        appended = await self.append(record.topic, [record], TIMEOUT)
        source = record.topic.removesuffix(DEAD_LETTER_SUFFIX)
        if self._broker is not None and is_broker_topic(source):
            copy = msgspec.structs.replace(record, time=int(self._clock.wall() * 1e6))
            try:
                await self._broker.publish([copy], TIMEOUT)
            except MicroosError as error:
                if not is_refusal(error):
                    raise
                # We may have no right to write beside another team's topic. That must not block
                # the event's key, since the dead letter itself is stored.
                log_event(
                    self._kernel.runtime.observe,
                    "warning",
                    "messages.message_failed",
                    subscriber=record.metadata[FAILED_GROUP],
                    topic=source,
                    error=f"{self._broker.name} has refused the dead letter's copy: {error}",
                )
        return appended.positions[0]

    def record(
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
        """Validate and build the record for a new event. `append` sets its timestamp.

        Args:
            topic: A platform topic, or one that has passed `check_publishable`.
            origin: Defaults to this node's service name, falling back to the node name.
            codec: Encodes the value, unless a content type is given or a service declares the type.

        Raises:
            TypeError, ValueError, LimitError: If an argument is invalid.
        """
        _check_attributes(topic, key, id, content_type)
        is_empty_dict = type(metadata) is dict and not metadata
        if not is_empty_dict:  # The usual case needs no checking, so save the call.
            metadata = _without_redelivery(metadata)
            _check_metadata(topic, metadata)

        # A content type means that the publisher has already encoded the value.
        if content_type:
            data = value.encode() if isinstance(value, str) else value
            if not isinstance(data, bytes):
                raise TypeError(
                    f"cannot publish to {topic!r}: the value must be bytes or str when "
                    f"content_type is specified, got {type(value).__name__}"
                )
        else:
            codec = self._messages.declared_codecs.get(topic, codec)
            data = codec.encode_marked(value, f"topic {topic!r}", limit=limits.EVENT_MAX)
        if len(data) > limits.EVENT_MAX:
            raise LimitError(
                f"cannot publish to {topic!r}: event size ({len(data)} bytes) exceeds the limit "
                f"of {limits.EVENT_MAX} bytes; store the payload in the KV store and publish its "
                "key instead"
            )

        origin = origin or self._origin
        time = 0  # `append` sets it.
        return EventRecord(topic, key, id, time, origin, data, content_type, dict(metadata))


def check_foreign(record: EventRecord) -> None:
    """Raise `RemoteProtocolError` for another cluster's event that `publish` would reject."""
    try:
        check_publishable(record.topic)
        _check_attributes(record.topic, record.key, record.id, record.content_type)
        _check_metadata(record.topic, record.metadata)
    except (ValueError, LimitError) as error:
        raise RemoteProtocolError(str(error)) from None


def _partly_stored(topic: str, stored: int, total: int, error: MicroosError) -> UncertainError:
    return UncertainError(
        f"only the first {stored} of {total} events published to {topic!r} were acknowledged: "
        f"{error}; republish the remaining events",
        stored=stored,
    )


def _check_attributes(topic: str, key: str, id: str, content_type: str) -> None:
    # This is stricter than the record format, to leave room for dead-letter metadata.
    length_max = limits.EVENT_STRING_LENGTH // 2
    for name, text in (("key", key), ("id", id), ("content_type", content_type)):
        if type(text) is not str:
            require_str(name, text)
        if len(text) > length_max:
            raise LimitError(
                f"cannot publish to {topic!r}: {name} is too long ({len(text)} characters, "
                f"maximum {length_max})"
            )
        if not text.isascii():
            _check_encodable(topic, name, text)


def _without_redelivery(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return metadata without the entries that mark a retried dead letter.

    Handlers often pass their event's metadata on. With these entries, the new event would count as
    a retry too: it would take the old one's ID, and every other group would skip it.
    """
    if not isinstance(metadata, Mapping):
        raise TypeError(f"metadata must be a mapping of strings, got {type(metadata).__name__}")
    return {name: text for name, text in metadata.items() if name not in (FAILED_GROUP, FAILED_ID)}


def _as_new_event(record: EventRecord) -> EventRecord:
    if not is_redelivery(record):  # This is only an optimization.
        return record
    return msgspec.structs.replace(record, metadata=_without_redelivery(record.metadata))


def _check_metadata(topic: str, metadata: Mapping[str, str]) -> None:
    pairs_max = limits.EVENT_METADATA_PAIRS - 4  # A dead letter adds four entries.
    if len(metadata) > pairs_max:
        raise LimitError(
            f"cannot publish to {topic!r}: too many metadata entries ({len(metadata)}, "
            f"maximum {pairs_max})"
        )
    for name, text in metadata.items():
        require_str("metadata key", name)
        require_str(f"metadata {name!r}", text)
        if max(len(name), len(text)) > limits.EVENT_STRING_LENGTH:
            raise LimitError(
                f"cannot publish to {topic!r}: metadata entry {name[:40]!r} exceeds the "
                f"maximum length of {limits.EVENT_STRING_LENGTH} characters"
            )
        _check_encodable(topic, f"metadata entry {name[:40]!r}", name + text)


def _check_encodable(topic: str, name: str, text: str) -> None:
    # Kafka's producer would only notice this after it had sent the call's earlier events.
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(
            f"cannot publish to {topic!r}: {name} is not valid Unicode ({error.reason})"
        ) from None


def _message_payload(record: EventRecord, *, is_republished: bool) -> bytes:
    """Return the payload for transient subscribers, falling back to bytes if it is malformed."""
    try:
        payload = packed_value(record)
        if is_republished:
            # The payload is spliced into a batch, so anything but one value could forge a message.
            msgspec.msgpack.decode(payload, type=msgspec.Raw)
        return payload
    except (ValueError, *DECODE_ERRORS):
        return encode(record.data)
