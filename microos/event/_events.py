"""The public API for durable events: `node.events`.

    await node.events.topic("order.placed", Order).publish(order, key=order.id)

An event is stored first (`event/_writer.py`), and then delivered at most once to transient
subscribers (`event/_messages/transient.py`) and at least once to each consumer group
(`event/_groups/subscriber.py`). `event/_store.py` describes the backends.
"""

from collections.abc import Mapping, Sequence
from copy import copy
from math import inf
from typing import Any, overload

from microos._base import limits
from microos._base.failures.exceptions import MultiStepChange
from microos._base.python.arguments import (
    require_count,
    require_seconds,
    require_str,
    require_unix_time,
)
from microos._base.security.scopes import ADMIN
from microos._base.telemetry.log_record import log_event
from microos._base.values import UNTYPED, codec_of
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.kernel import Kernel
from microos.errors import RejectedError, UncertainError
from microos.event._groups.commands import DeleteGroup, FailingAction
from microos.event._groups.info import GroupInfo
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter
from microos.event._log.commands import Retention, SetRetention
from microos.event._log.state_machine import RETENTION_BYTES_MAX
from microos.event._parts import EventParts
from microos.event._reader import PageIterator
from microos.event._record import (
    Event,
    FailedEvent,
    StoredEvent,
    decode_event,
)
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    check_patterns,
    check_topic,
    is_broker_topic,
    may_see,
    require_read,
)
from microos.event._topic_handle import DelayStore, Topic
from microos.event._writer import TIMEOUT


class Events(Handle):
    """The cluster's durable event log, available as `node.events`.

    Use `topic` to publish and subscribe. The other methods search the log and manage consumer
    groups, dead letters and retention. To consume events in a group, declare a handler with
    `Service.on` and `durable=True`.

    Don't instantiate this class yourself. Reads can be cancelled without side effects, but if you
    cancel any other method, its change may still take effect.

    Example:
        >>> await node.events.topic("order.placed", int).publish(995, key="o-1", id="o-1")
        'o-1'
        >>> [(event.topic, event.value) for event in await node.events.search("order.*")]
        [('order.placed', 995)]
    """

    def __init__(self, kernel: Kernel, parts: EventParts, delays: DelayStore) -> None:
        self._kernel = kernel
        self._access = kernel.access
        self._parts = parts
        self._store = parts.store
        self._broker = parts.broker
        self._reads = parts.reads
        self._failures = parts.failures
        self._delays = delays
        self._codec = UNTYPED

    @overload
    def topic[T](self, topic: str, type: type[T]) -> Topic[T]: ...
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
        handle: Topic[Any] = Topic(topic, type, self._parts.writer, self._reads, self._delays)
        self._kernel.declare_type("topic", topic, handle._codec)
        return handle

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
        with self._parts.read_timeout("failing", timeout):
            return await self._failures.find(group, limit, self._codec, is_dead=False)

    async def dead_letters(
        self, group: str, *, limit: int = 100, timeout: float = inf
    ) -> list[FailedEvent]:
        """Return a consumer group's dead letters that have been neither retried nor skipped.

        The retention period doesn't remove them. Those that the caller isn't authorized to read are
        omitted.

        Args:
            group: The name of the group.
            limit: The maximum number of dead letters to return, as for `failing`.
            timeout: Seconds to wait for the result. By default there is no limit.

        Returns:
            The dead letters, oldest first.

        Raises:
            RejectedError, UnauthorizedError, UnavailableError: As for `failing`.
        """
        with self._parts.read_timeout("dead_letters", timeout):
            return await self._failures.find(group, limit, self._codec, is_dead=True)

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
            RejectedError: If there is no such group, or if it wouldn't get the dead letter, because
                it no longer has the topic or has had no consumer for a week.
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
        """Skip all of a consumer group's dead letters, which frees the room that they take up.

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
        that have already been retried or skipped are left out. So are those of a group that no
        longer has the topic, or has had no consumer for a week, and they stay unresolved.

        Args:
            topic: The topic name, with or without the `.dlq` suffix.
            timeout: Seconds to wait for each batch of events to be stored. Defaults to 5.

        Returns:
            The number of events that were republished.

        Raises:
            ValueError: If `topic` is invalid or contains a wildcard.
            UnauthorizedError: If the caller isn't allowed to publish to the topic, or to read its
                dead letters.
            ConflictError: Once, if a data directory of format 6 or earlier doesn't say which of its
                oldest dead letters were skipped. Nothing was retried, and they are now listed.
            NoQuorumError, UncertainError, LimitError: As for `Topic.publish`.
        """
        check_topic(topic)
        return await self._failures.retry_topic(topic.removesuffix(DEAD_LETTER_SUFFIX), timeout)

    # Reading.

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
                with `offset` or `reverse`, and Kafka rejects it with `RejectedError`.
            limit: The maximum number of events to return, 10 by default. The result is also
                truncated once it reaches 8 MiB.
            offset: The number of matching events to skip. Defaults to 0.
            reverse: If true, return the newest events first.
            timeout: Seconds to wait for the result. By default there is no limit.

        Returns:
            The matching events, in log order unless `reverse` is set.

        Raises:
            ValueError: If `topic` is invalid, or `after` is combined with `offset` or `reverse`.
            RejectedError: With the reason `expired`, if events on the topic that followed a nonzero
                `after` may have expired, or if a rebuild or a restore has replaced its log. To go
                on, pass `error.facts["position"]` as `after`.
            UnauthorizedError: If the caller isn't allowed to read the topic.
            UnavailableError: If the timeout expires, the event store is unreachable, or no node
                can read some of the events.

        Example:
            >>> ids = await node.events.topic("order.placed", int).publish_many([500, 995, 700])
            >>> newest = await node.events.search("order.*", limit=2, reverse=True)
            >>> [event.value for event in newest]
            [700, 995]
        """
        check_patterns([topic])
        require_str("key", key)
        require_str("origin", origin)
        require_read(self._access, [topic])
        require_unix_time("since", since)
        require_unix_time("until", until)
        require_count("limit", limit)
        require_count("offset", offset)
        if after:
            require_count("after", after)

        event_filter = EventFilter(
            (topic,), key=key, origin=origin, since=since, until=until or inf
        )
        with self._parts.read_timeout("search", timeout):
            if after is not None and (offset or reverse):
                raise ValueError("search: `after` cannot be combined with `offset` or `reverse`")
            events = await self._find(
                event_filter, after=after, limit=limit, offset=offset, reverse=reverse
            )
        return [decode_event(each, self._codec) for each in self._reads.readable(events[:limit])]

    async def _find(
        self,
        event_filter: EventFilter,
        *,
        after: int | None,
        limit: int,
        offset: int,
        reverse: bool,
    ) -> Sequence[StoredEvent]:
        """Run a search wherever its topic is stored. The result may exceed `limit`."""
        broker = self._reads.broker_for(event_filter, after)  # This may reject `after`.
        if broker is not None:
            # Kafka's search has no offset, so we apply that here.
            matches = await broker.search(event_filter, offset + limit, reverse=reverse)
            return _truncate_by_size(matches[offset:])

        if after is not None:
            return await self._reads.resume_search(after, event_filter)

        page = await self._store.search(event_filter, limit=limit, offset=offset, reverse=reverse)
        self._reads.report_evicted(page, event_filter)
        return page.events

    async def chain(self, key: str, *, timeout: float = inf) -> list[Event[Any]]:
        """Return every retained event with the given key, across topics and in log order.

        As with `search`, the result omits platform topics, dead letters and any events that the
        caller isn't authorized to read.

        Args:
            key: The key that the events were published with.
            timeout: Seconds to wait for the result. By default there is no limit.

        Raises:
            ValueError: If `key` is empty.
            UnavailableError: If the timeout expires, the event store is unreachable, or no node
                can read some of the events.
        """
        require_str("key", key)
        if not key:
            raise ValueError(
                "chain: key must not be empty; specify the key used to publish the events"
            )
        event_filter = EventFilter(key=key)
        with self._parts.read_timeout("chain", timeout):
            if self._broker is None:
                pages = PageIterator(self._reads, event_filter)
                events = [stored async for page in pages for stored in page]
            else:
                events = await self._broker.search(event_filter, count=1 << 62)  # No limit.
        return [decode_event(each, self._codec) for each in self._reads.readable(events)]

    # Consumer groups and retention.

    async def groups(self, *, timeout: float = inf) -> list[GroupInfo]:
        """Return the status and lag of every consumer group, sorted by name.

        Other services' groups are omitted unless the caller may read their topics.

        Args:
            timeout: Seconds to wait for the result. By default there is no limit.

        Raises:
            UnavailableError: If the timeout expires or the event store is unreachable.
        """
        with self._parts.read_timeout("groups", timeout):
            return [group for group in await self._parts.all_groups() if self._is_visible(group)]

    def _is_visible(self, group: GroupInfo) -> bool:
        """Return whether a group is the current actor's own, or has only topics it may read."""
        if self._access.runs(group.service):
            return True
        return all(may_see(self._access, pattern) for pattern in group.patterns)

    async def delete_group(self, group: str, *, timeout: float = TIMEOUT) -> None:
        """Delete a consumer group that has no consumers, along with its offsets.

        This gives up the group's unhandled events and dead letters, and logs a warning if it has
        any. If a consumer later joins a group with the same name, it is recreated from scratch.
        Offsets in Kafka that belong to another cluster are kept, which is also logged.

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
        info = next((each for each in await self.groups() if each.name == group), None)
        if info is None:
            raise RejectedError(
                f"consumer group {group!r} does not exist, or you may not read its topics; check "
                "`microos event groups` and `microos policy list`"
            )

        self._authorize_deletion(group)

        # Kafka holds the group's offsets for its topics. Delete those first, because a retry after
        # a failure in between would otherwise find no group, and leave them behind. A group with
        # consumers keeps them, because the command will fail.
        done_so_far = ""
        kept = ""
        if self._broker is not None and not info.consumers:
            if await self._broker.delete_group(group):
                done_so_far = f"the offsets of consumer group {group!r} were deleted"
            else:
                kept = "its offsets in Kafka, which belong to another cluster"

        with MultiStepChange(done_so_far):
            await self._kernel.log.execute(GroupStateMachine, DeleteGroup(group), timeout=timeout)
        if info.lag or info.dead_letters or kept:
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "event.group_deleted",
                group=group,
                lag=info.lag,
                dead_letters=info.dead_letters,
                kept=kept or "nothing",
            )

    async def adopt_group(self, group: str, *, timeout: float = TIMEOUT) -> None:
        """Take over a consumer group on Kafka from the cluster that this one replaces.

        A group belongs to one cluster, so that a copy of the application doesn't take its events.
        After this call, our consumers continue from the group's offsets, and the other cluster's
        stand by. Repeating it is safe, also after a cancellation.

        Args:
            group: The name of the group.
            timeout: Seconds to wait for Kafka. Defaults to 5.

        Raises:
            ConflictError: If the group has running consumers in Kafka.
            RejectedError: If this cluster has no such group, or doesn't use Kafka.
            UnauthorizedError: If the caller may not read the group's topics, or lacks the scope
                `microos:event:write`.
            UnavailableError: If Kafka is unreachable, so nothing was changed.
            UncertainError: If the group may or may not have been adopted.
        """
        require_str("group", group)
        require_seconds("timeout", timeout)
        self._access.require_scope("event.adopt_group", "microos:event:write")
        state = self._parts.consumer_groups.state_machine.groups.get(group)
        if self._broker is None or state is None:
            raise RejectedError(
                f"this cluster has no consumer group {group!r} on Kafka; check `microos event "
                "groups` and the setting event.backend"
            )
        require_read(self._access, state.patterns)
        with self._kernel.runtime.clock.timeout(timeout):
            return await self._broker.adopt_group(group)
        raise UncertainError(
            f"Kafka did not respond within {timeout:g} s, so consumer group {group!r} may or may "
            "not have been adopted; try again",
            reason="deadline",
        )

    def _authorize_deletion(self, name: str) -> None:
        """Raise `UnauthorizedError` unless the current actor may delete a group."""
        group = self._parts.consumer_groups.state_machine.groups.get(name)
        if group is not None:
            require_read(self._access, group.patterns)
        if group is None or not self._access.runs(group.service):
            self._access.require_scope("event.delete_group", "microos:event:write")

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
        the current policy. With Kafka, the policy applies only to platform events and dead letters;
        Kafka's own configuration governs the rest.

        Args:
            seconds: The age at which events expire, at least 1. A new cluster uses 24 hours. A
                consumer group keeps the expired events that it still needs.
            size: The size in bytes above which the oldest events expire, from 1 byte to 4 GiB. A
                new cluster uses 1 GiB. Each group may keep a quarter as much again.
            quotas: A mapping from topic names to size limits in bytes. A topic that reaches its
                quota rejects new events. Pass 0 to remove a topic's quota.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Returns:
            The policy that is now in effect.

        Raises:
            TypeError, ValueError: If an argument is invalid. Nothing is changed.
            RejectedError: If you set a quota on a topic that is stored in Kafka.
            UnauthorizedError: If the caller lacks the scope `microos:event:write`. Once there is an
                authorization policy, values that differ from the current ones need `microos:admin`.
            NoQuorumError: If there is no leader, so nothing was changed.
            UncertainError: If the change may or may not have been applied.
        """
        command = _retention_command(seconds, size, quotas or {})
        if command != SetRetention():  # An empty command only reads the policy.
            self._access.require_scope("event.retention", "microos:event:write")
            for topic in command.quotas:
                self._access.protect_internal("event.write", topic)
        if self._broker is not None and any(map(is_broker_topic, command.quotas)):
            raise RejectedError(
                f"event.backend: topic quotas are not supported by {self._broker.name}; configure "
                "the topic's retention there instead"
            )

        publisher = self._parts.publisher
        if command != SetRetention() and self._access.mode != "off":
            # A quota that its own publisher could lift would protect nobody, so a change takes an
            # administrator. An application may still repeat the current values whenever it starts.
            clock = self._kernel.runtime.clock
            deadline = clock.now() + timeout
            current = await publisher.set_retention(SetRetention(), timeout=timeout)
            if current._changed(command) == current:
                return current
            self._access.require_scope("event.retention", ADMIN)
            timeout = max(0.0, deadline - clock.now())
        return await publisher.set_retention(command, timeout=timeout)


def _retention_command(
    seconds: float | None, size: int | None, quotas: Mapping[str, int]
) -> SetRetention:
    """Validate the arguments of `Events.retention`."""
    too_large = 1 << 62  # The state machine couldn't decode the command.
    if seconds is not None:
        require_seconds("seconds", seconds)
    if size is not None:
        require_count("size", size)
        if size > RETENTION_BYTES_MAX:
            raise ValueError(
                f"retention: the event log holds at most {RETENTION_BYTES_MAX >> 30} GiB "
                f"({RETENTION_BYTES_MAX} bytes), but `size` is {size}; to keep more, move events "
                "to Kafka with the setting event.backend"
            )
    for value in (seconds, size):
        # Other systems treat 0 as unlimited, but here it would remove every event.
        if value is not None and not 1 <= value < too_large:
            raise ValueError(f"retention: `seconds` and `size` must be at least 1, got {value}")
    for topic, quota in quotas.items():
        check_topic(topic)
        require_count(f"the quota for {topic!r}", quota)
        if quota >= too_large:
            raise ValueError(f"retention: the quota for {topic!r} is too large: {quota}")
    whole_seconds = None if seconds is None else int(seconds)
    return SetRetention(whole_seconds, size, dict(quotas))


def _truncate_by_size(events: Sequence[StoredEvent]) -> Sequence[StoredEvent]:
    """Cut a broker's search result off at the same size as the event log does."""
    size = 0
    for count, stored in enumerate(events, start=1):
        size += len(stored.record)
        if size >= limits.RPC_BODY_MAX // 2:
            return events[:count]
    return events


def reading_as(events: Events, type: Any) -> Events:
    """Return a handle whose searches and lists of failures decode the values as `type`."""
    handle = copy(events)
    handle._codec = codec_of(type, "events")
    return handle
