"""Operations on durable events and transient pub/sub messages."""

from collections.abc import AsyncIterator, Callable, Mapping
from itertools import groupby
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, Struct

import microos.event
from microos._admin.cluster_view import milliseconds
from microos._admin.masking import declared_masks, events_for, value_type
from microos._admin.output import Output, json_text, local_time, project, table
from microos._admin.parameters import (
    HIDDEN,
    WAIT_MAX,
    CliSyntax,
    Json,
    UnixTime,
    parse_label,
)
from microos._admin.registry import GROUPS, AdminCaller, Arguments, http_operation, operation
from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.telemetry.log_record import format_value
from microos.errors import RejectedError, UnavailableError, UncertainError

if TYPE_CHECKING:
    from microos._node.declared_secrets import SecretMasks
    from microos._node.node import Node
    from microos.event._record import FailedEvent

GROUPS["event"] = """Publish, read and manage durable events.

    When you read events, TOPIC is a pattern in which `*` matches one segment and `**` matches any
    number of segments. It defaults to all topics except platform topics and dead letter topics.
    """

UNITS = {
    "GiB": 1 << 30,
    "GB": 10**9,
    "MiB": 1 << 20,
    "MB": 10**6,
    "KiB": 1 << 10,
    "KB": 1000,
    "B": 1,
}


def _parse_size(text: str) -> int:
    number = text.rstrip("BKMGIbkmgi")
    unit = text[len(number) :].lower() or "b"
    sizes = {name.lower(): size for name, size in UNITS.items()}
    if not number.isdecimal() or unit not in sizes:
        raise ValueError(f"expected a size such as 500MB or 2GiB, got {quoted(text)}")
    return int(number) * sizes[unit]


def _parse_quota(text: str) -> tuple[str, int]:
    topic, size = parse_label(text)
    return topic, _parse_size(size)


def _format_size(size: int) -> str:
    return next(f"{size // unit}{name}" for name, unit in UNITS.items() if size % unit == 0)


Position = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
GroupName = Annotated[
    str, Meta(min_length=1, max_length=limits.SERVICE_NAME_LENGTH), CliSyntax(complete="groups")
]
FailureId = Annotated[str, Meta(min_length=1, max_length=16)]
FailureLimit = Annotated[int, Meta(ge=1, le=limits.DEAD_LETTERS_LISTED)]
TopicName = Annotated[str, CliSyntax(complete="topics")]
Size = Annotated[int, Meta(ge=0), CliSyntax(metavar="SIZE", parse=_parse_size)]


class MessagePublished(Struct):
    subscribers: int


class MessageReceived(Struct):
    topic: str
    message: Any


class EventPublished(Struct):
    id: str


class DeadLettersRetried(Struct):
    count: int


class DeadLettersDiscarded(Struct):
    count: int


class FailureResolved(Struct):
    id: str
    changed: bool
    """False if the event had already been handled, retried, skipped or dead-lettered."""


class GroupAdopted(Struct):
    group: str


class GroupDeleted(Struct):
    group: str


class RetentionPolicy(Struct):
    seconds: int
    size: int
    quotas: dict[str, int]


@operation(
    "publish",
    scope="microos:event:write",
    http="POST /messages/{topic}",
    show="{subscribers} subscribers",
    encodes=("message", "msgpack"),
    is_traffic=True,
)
async def publish_message(node: Node, topic: TopicName, message: Json) -> MessagePublished:
    """Publish a transient message to a topic.

    MESSAGE is JSON. It is delivered to the topic's current subscribers, and the command prints the
    number of subscribers. To store a message durably, use `microos event publish`.

    Examples:
        microos publish order.placed '{"id": "o-1", "total": 995}'
        microos publish chat.lobby "good morning" --text
    """
    return MessagePublished(await node.publish(topic, message))


@operation(
    "subscribe",
    scope="microos:event:read",
    show=lambda item, _: [f"{item['topic']} {json_text(item['message'])}"],
)
async def subscribe(
    node: Node,
    patterns: Annotated[tuple[str, ...], CliSyntax(metavar="PATTERN")],
    *,
    group: Annotated[str, CliSyntax(metavar="NAME")] = "",
    caller: AdminCaller,
) -> AsyncIterator[MessageReceived]:
    """Print transient messages as they are published.

    In a PATTERN, `*` matches one segment of a topic and `**` matches any number of segments. The
    command runs until it is interrupted.

    Args:
        group: Join this consumer group. Each message is delivered to one consumer in the group.

    Examples:
        microos subscribe order.placed
        microos subscribe 'order.*' 'payment.**' --json
    """
    async with node.subscribe(*patterns, type=value_type(caller), group=group) as messages:
        async for message in messages:
            value = declared_masks(caller).event(message.topic, message.value)
            yield MessageReceived(message.topic, value)


@operation("event.publish", scope="microos:event:write", show="{id}")
async def publish(
    node: Node, topic: TopicName, value: Json, *, key: str = "", id: str = "", timeout: float
) -> EventPublished:
    """Publish a durable event and print its ID.

    VALUE is JSON, so enclose strings in double quotes or pass --text.

    Args:
        key: The partition key. Events with the same key are handled in order.
        id: The event ID. The event is dropped as a duplicate if another event with the same ID was
            published to the topic in the last ten minutes.

    Example:
        microos event publish order.placed '{"total": 995}' --key o-1
    """
    return EventPublished(
        await node.events.topic(topic).publish(value, key=key, id=id, timeout=timeout)
    )


def _masked(event: microos.event.Event[Any], masks: SecretMasks) -> "microos.event.Event[Any]":
    return msgspec.structs.replace(event, value=masks.event(event.topic, event.value))


def _make_encodable(
    event: microos.event.Event[Any], caller: AdminCaller
) -> "microos.event.Event[Any]":
    """Encode the event's value as JSON text if it contains an integer too large for MessagePack."""
    if caller.sends_json:
        return event
    try:
        msgspec.msgpack.encode(event.value)
    except OverflowError:
        return msgspec.structs.replace(event, value=json_text(event.value))
    return event


def _show_event(event: Any, _: Arguments) -> Output:
    fields = {"key": event["key"], "origin": event["origin"], **event["metadata"]}
    pairs = "".join(f" {name}={format_value(value)}" for name, value in fields.items() if value)
    yield f"{local_time(event['time'])} {event['topic']} {json_text(event['value'])}{pairs}"


@operation(
    "event.tail",
    scope="microos:event:read",
    http="GET /events/tail",
    cloudevents=True,
    readers=64,
    show=_show_event,
)
async def tail(
    node: Node,
    topic: TopicName = "**",
    *,
    since: UnixTime | None = None,
    key: Annotated[str, HIDDEN] = "",
    after: Annotated[Position | None, CliSyntax(metavar="POSITION")] = None,
    caller: AdminCaller,
) -> "AsyncIterator[microos.event.Event[Any]]":
    """Print events as they are published.

    The command runs until it is interrupted.

    Args:
        since: First replay the events published since this time, such as 10m (ago) or
            2026-12-31T18:00.
        after: Go on after this position: an event's, or the one in an error about expired events.

    Examples:
        microos event tail 'order.*'
        microos event tail --since 10m --json
    """
    from microos.event._reader import pace_decoding  # This loads trio, which the CLI doesn't need.

    handle = node.events.topic(topic, value_type(caller))
    async with handle.subscribe(since=since, after=after) as events:
        pace_decoding(events, caller.wait_for_share)
        await caller.confirm_start()
        async for event in events:
            if key in ("", event.key):
                yield _make_encodable(_masked(event, declared_masks(caller)), caller)


@operation(
    "event.search",
    scope="microos:event:read",
    http="GET /events",
    cloudevents=True,
    show=_show_event,
)
async def search(
    node: Node,
    topic: TopicName = "**",
    *,
    key: str = "",
    origin: Annotated[str, CliSyntax(metavar="NAME")] = "",
    since: UnixTime = 0.0,
    until: UnixTime = 0.0,
    after: Annotated[Position | None, CliSyntax(metavar="POSITION")] = None,
    # Allow one extra event, which the CLI requests to detect whether its output is truncated.
    limit: Annotated[int, Meta(ge=1, le=limits.EVENT_BATCH_SIZE + 1)] = 10,
    reverse: bool = False,
    caller: AdminCaller,
) -> "AsyncIterator[microos.event.Event[Any]]":
    """Search the retained events, oldest first.

    Args:
        key: Show only events with this key.
        origin: Show only events published by this service or node.
        since: Show only events since this time, such as 10m (ago) or 2026-12-31T18:00.
        until: Show only events before this time.
        after: Go on after this position: an event's, or the one in an error about expired events.
        limit: The maximum number of events to print.
        reverse: Print the newest events first.

    Examples:
        microos event search 'order.*' --since 2h --limit 100
        microos event search --key o-1
        microos event search order.placed.dlq --reverse
    """
    events = await events_for(caller).search(
        topic,
        key=key,
        origin=origin,
        since=since,
        until=until,
        after=after,
        limit=limit,
        reverse=reverse,
    )
    masks = declared_masks(caller)
    for event in events:
        yield _make_encodable(_masked(event, masks), caller)


@operation(
    "event.groups",
    scope="microos:event:read",
    http="GET /groups",
    show=table("name patterns consumers lag failing dead_letters"),
)
async def groups(node: Node) -> "list[microos.event.GroupInfo]":
    """List the consumer groups and their lag.

    LAG is the number of events that a group has yet to handle, capped at 10000. FAILING is the
    number of events that are awaiting a retry because their handler raised an exception. To see
    these events or the dead letters, use `microos event failing` or `microos event dead-letters`.

    Example:
        microos event groups
    """
    return await node.events.groups()


def _show_failures(failures: Any, _: Arguments) -> Output:
    for each in failures:
        value = each["value_json"] if each["is_available"] else "(expired or unavailable)"
        fields = {
            "event": each["event_id"],
            "key": each["key"],
            "attempts": each["attempts"],
            "failed": local_time(each["time"]) if each["time"] else "",
            "error": each["error"],
            "payload": value,
            "trace": each["trace"],
        }
        yield f"{each['id']} {each['topic']}"
        for name, text in fields.items():
            if text:
                yield f"  {name:9}{text}"
    if not failures:
        yield "none"


class ListedFailure(Struct):
    id: str
    topic: str
    attempts: int
    error: str
    time: float
    event_id: str
    key: str
    origin: str
    trace: str
    is_available: bool
    value_json: str
    """The payload as JSON text, so that clients don't round large integers."""


def _listed(failure: FailedEvent, masks: SecretMasks) -> ListedFailure:
    fields = msgspec.structs.asdict(failure)
    value = masks.event(failure.topic, fields.pop("value"))
    return ListedFailure(value_json=json_text(value), **fields)


@operation(
    "event.failing",
    scope="microos:event:read",
    http="GET /groups/{group}/failing",
    show=_show_failures,
)
async def failing(
    node: Node, group: GroupName, *, limit: FailureLimit = 100, caller: AdminCaller
) -> list[ListedFailure]:
    """List the events that a consumer group is retrying.

    Each entry starts with the ID that `microos event retry` and `microos event skip` accept,
    and shows the payload, the number of attempts, the last error and the trace. A failing event
    blocks the later events with the same key.

    Args:
        limit: The maximum number of events to print, oldest first.

    Example:
        microos event failing mailer
    """
    masks = declared_masks(caller)
    return [_listed(each, masks) for each in await events_for(caller).failing(group, limit=limit)]


@operation(
    "event.dead_letters",
    scope="microos:event:read",
    http="GET /groups/{group}/dead-letters",
    show=_show_failures,
)
async def dead_letters(
    node: Node, group: GroupName, *, limit: FailureLimit = 100, caller: AdminCaller
) -> list[ListedFailure]:
    """List a consumer group's unresolved dead letters.

    Dead letters that have been retried or skipped are omitted. The output has the same format as
    that of `microos event failing`.

    Args:
        limit: The maximum number of dead letters to print, oldest first.

    Example:
        microos event dead-letters mailer
    """
    masks = declared_masks(caller)
    return [
        _listed(each, masks) for each in await events_for(caller).dead_letters(group, limit=limit)
    ]


def _show_resolved(outcome: str) -> Callable[[Any, Arguments], Output]:
    unchanged = "needs no action: it is already resolved, or the ID is wrong"
    return lambda result, _: [f"{result['id']} {outcome if result['changed'] else unchanged}"]


@operation(
    "event.retry",
    scope="microos:event:write",
    http="POST /groups/{group}/events/{id}/retry",
    show=_show_resolved("will be redelivered"),
)
async def retry(node: Node, group: GroupName, id: FailureId, *, timeout: float) -> FailureResolved:
    """Retry a failing event or dead letters now.

    ID comes from `microos event failing` or `microos event dead-letters`. Only the consumer group
    that failed to handle an event receives it again, and dead letters that were already retried or
    skipped are left out. The command is recorded in the audit log.

    Examples:
        microos event retry mailer 1002a
        microos event retry --topic order.placed
    """
    return FailureResolved(id, await node.events.retry_one(group, id, timeout=timeout))


@operation(
    "event.skip",
    scope="microos:event:write",
    http="POST /groups/{group}/events/{id}/skip",
    confirm="consumer group {group} will never handle event {id}",
    confirm_if=lambda given: not given["dead_letter"],
    show=_show_resolved("skipped"),
)
async def skip(
    node: Node, group: GroupName, id: FailureId, *, dead_letter: bool = False, timeout: float
) -> FailureResolved:
    """Skip one failing event, or discard one dead letter.

    Skipping a failing event unblocks the later events with the same key. ID comes from
    `microos event failing` or `microos event dead-letters`. The command is idempotent, and is
    recorded in the audit log.

    Args:
        dead_letter: Keep the failing event as a dead letter, so that you can retry it later.

    Examples:
        microos event skip mailer 1002a --yes
        microos event skip mailer 1002a --dead-letter
    """
    changed = await node.events.skip(group, id, dead_letter=dead_letter, timeout=timeout)
    return FailureResolved(id, changed)


@operation(
    "event.discard",
    scope="microos:event:write",
    http="DELETE /groups/{group}/dead-letters",
    confirm="consumer group {group} will never handle any of its current dead letters",
    show="dead letters discarded: {count}",
)
async def discard(node: Node, group: GroupName, *, timeout: float) -> DeadLettersDiscarded:
    """Discard all of a consumer group's dead letters.

    Dead letters don't expire, so they take up the group's share of the event log until they are
    retried or discarded. The command is recorded in the audit log.

    Example:
        microos event discard mailer --yes
    """
    return DeadLettersDiscarded(await node.events.discard(group, timeout=timeout))


@http_operation(
    "event.retry_topic",
    "POST /streams/{topic}/retry",
    scope="microos:event:write",
    resource="event.retry",
    show="dead letters republished: {count}",
)
async def retry_topic(node: Node, topic: TopicName, *, timeout: float) -> DeadLettersRetried:
    """Republish a topic's dead letters, each to the consumer group that failed to handle it."""
    return DeadLettersRetried(await node.events.retry(topic, timeout=timeout))


@operation(
    "event.delete_group",
    scope="microos:event:write",
    http="DELETE /groups/{group}",
    confirm="consumer group {group} will be deleted, with its unhandled events and dead letters",
    show="consumer group {group} deleted",
)
async def delete_group(
    node: Node,
    group: GroupName,
    *,
    timeout: float,
) -> GroupDeleted:
    """Delete a consumer group that has no consumers.

    The log stops keeping the group's unhandled events and dead letters, as listed by
    `microos event groups`. If a consumer joins GROUP later, the group is recreated and by default
    starts from the oldest event that hasn't expired.

    Example:
        microos event delete-group mailer
    """
    await node.events.delete_group(group, timeout=timeout)
    return GroupDeleted(group)


@operation(
    "event.adopt_group",
    scope="microos:event:write",
    confirm="this cluster will take the events of consumer group {group} from the one that has it",
    show="consumer group {group} adopted",
)
async def adopt_group(node: Node, group: GroupName, *, timeout: float) -> GroupAdopted:
    """Take over a group on Kafka from another cluster.

    A group belongs to one cluster, so a restored or rebuilt one stands by until you run this. Stop
    the other cluster's consumers first. The group keeps its offsets.

    Example:
        microos event adopt-group mailer
    """
    await node.events.adopt_group(group, timeout=timeout)
    return GroupAdopted(group)


def _show_retention(policy: Any, _: Arguments) -> Output:
    yield (
        f"events are retained for {policy['seconds'] / 3600:g}h, up to "
        f"{_format_size(policy['size'])}"
    )
    for topic, size in policy["quotas"].items():
        yield f"{topic} has a quota of {_format_size(size)}"


@operation(
    "event.retention",
    scope="microos:event:write",
    http="PUT /retention",
    confirm="events beyond the new retention limits will be deleted, unless a group keeps them",
    confirm_if=lambda given: given["seconds"] is not None or given["size"] is not None,
    show=_show_retention,
)
async def set_retention(
    node: Node,
    *,
    seconds: Annotated[float, Meta(ge=0.0, le=WAIT_MAX), CliSyntax("--max-age")] | None = None,
    size: Size | None = None,
    quotas: Annotated[Mapping[str, Size], CliSyntax("--quota", "TOPIC=SIZE", _parse_quota)] = {},
    timeout: float,
) -> RetentionPolicy:
    """Show or change the retention policy.

    Without options, the command prints the current policy. Once there is an authorization policy,
    a change requires the scope `microos:admin`.

    Args:
        seconds: Let events expire at this age; groups keep those that they still need.
        size: Let the oldest events expire when the total size exceeds this limit, at most 4GiB.
        quotas: Reject new events for TOPIC once the topic's size reaches SIZE; 0 removes the quota.

    Examples:
        microos event retention
        microos event retention --max-age 48h --size 2GB
        microos event retention --quota sensor.read=500MB
    """
    retention = await node.events.retention(
        seconds=seconds, size=size, quotas=quotas, timeout=timeout
    )
    return project(RetentionPolicy, retention)


class NewEvent(Struct):
    topic: str
    content_type: str
    traceparent: str
    value: Any
    key: str
    id: str
    metadata: dict[str, str]


@http_operation(
    "event.batch",
    "POST /events",
    scope="microos:event:write",
    resource="event.publish",
    cloudevents=True,
    is_traffic=True,
)
async def publish_batch(node: Node, events: list[NewEvent], *, caller: AdminCaller) -> None:
    """Publish durable events. They are deduplicated by ID, so the request is safe to retry."""
    published_count = 0
    for batch in _split_into_batches(events):
        try:
            await _publish_together(node, batch, caller.headers)
        except (UnavailableError, RejectedError, TypeError, ValueError) as error:
            if published_count == 0:
                raise
            # These errors would tell the client that nothing happened, which is no longer true.
            raise UncertainError(
                f"only the first {published_count} of {len(events)} events were published: "
                f"{error}; it is safe to send them all again",
                reason="interrupted",
            ) from error
        published_count += len(batch)


def _split_into_batches(events: list[NewEvent]) -> list[list[NewEvent]]:
    """Group the consecutive events that have the same topic, content type and trace context."""
    groups = groupby(events, lambda event: (event.topic, event.content_type, event.traceparent))
    return [list(group) for _, group in groups]


async def _publish_together(node: Node, batch: list[NewEvent], headers: Mapping[str, str]) -> None:
    """Publish a batch in its events' trace, or else in the trace that the HTTP headers name."""
    from microos._base.telemetry.open_span import span

    first = batch[0]
    parent: Mapping[str, str]
    if first.traceparent:
        tracestate = first.metadata.get("tracestate", "")
        parent = {"traceparent": first.traceparent, "tracestate": tracestate}
    else:
        parent = headers

    with span("cloudevents", parent=parent):
        await node.events.topic(first.topic).publish_many(
            [event.value for event in batch],
            keys=[event.key for event in batch],
            ids=[event.id for event in batch],
            metadata=[event.metadata for event in batch],
            content_type=first.content_type,
        )


class TopicSummary(Struct):
    name: str
    time: int
    """The Unix time of the topic's newest event, in milliseconds."""
    groups: "list[microos.event.GroupInfo]"
    event_count: int = 0


class TopicList(Struct):
    searched: int
    streams: list[TopicSummary]
    idle_groups: "list[microos.event.GroupInfo]"
    """The consumer groups that don't subscribe to any of these topics."""


@http_operation(
    "event.topics",
    "GET /streams",
    scope="microos:event:read",
    resource="event.search",
    includes=("event.groups",),
    local=True,
)
async def list_topics(node: Node) -> TopicList:
    """Return the topics of the most recent events, with their consumer groups."""
    from microos.event._log.chunk import EventFilter

    newest = await node.events.search(limit=limits.EVENT_BATCH_SIZE, reverse=True)
    groups = [(EventFilter(group.patterns), group) for group in await node.events.groups()]
    topics: dict[str, TopicSummary] = {}
    for event in newest:
        if event.topic not in topics:
            readers = [group for selection, group in groups if selection.matches_topic(event.topic)]
            topics[event.topic] = TopicSummary(event.topic, milliseconds(event.time), readers)
        topics[event.topic].event_count += 1
    idle = [group for selection, group in groups if not any(map(selection.matches_topic, topics))]
    return TopicList(len(newest), [topics[name] for name in sorted(topics)], idle)
