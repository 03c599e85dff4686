"""Lists, retries and skips the failing events and dead letters of consumer groups.

The group state machine (`state_machine.py`) knows which events have failed and decides
between concurrent requests, while the event store supplies the payloads. A dead letter is retried
in three steps, because no transaction spans that state machine and the event log:

    claim it ─▶ republish it under a deterministic ID ─▶ mark it as retried

A claimed dead letter can't be skipped, but still counts as unresolved. If the process crashes
between two steps, the operator therefore sees it and retries it again.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

import msgspec

from microos._base import limits
from microos._base.failures.exceptions import MultiStepChange
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_count, require_seconds, require_str
from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos._base.values import Codec
from microos._kernel.kernel import Kernel
from microos.errors import ConflictError, MicroosError, RejectedError
from microos.event._groups.commands import (
    DeadLetterState,
    DiscardDeadLetters,
    EventOperator,
    FailedAttempt,
    FailingAction,
    GroupCommandApplied,
    ListDeadLetters,
    OperatorCommand,
    ResolveDeadLetters,
    ResolveFailing,
    UnackedEvent,
    finished_attempts,
)
from microos.event._groups.info import GroupInfo
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter
from microos.event._reader import PageIterator, StoreReads
from microos.event._record import (
    BROKER_POSITIONS,
    FAILED_ATTEMPTS,
    FAILED_GROUP,
    FAILED_ID,
    FAILED_REASON,
    EventRecord,
    FailedEvent,
    StoredEvent,
    decode_event,
    decode_record,
    original_id,
)
from microos.event._store import EventBroker, suppress_gap
from microos.event._topic import (
    DEAD_LETTER_SUFFIX,
    PLATFORM_PREFIX,
    matches_any,
    may_see,
    require_read,
    require_write,
)
from microos.event._writer import EventWriter
from microos.raft.composite import StateMachineRestored

STUCK_ATTEMPTS = 4
STUCK_DURATION = 5.0
"""An event is stuck after `STUCK_ATTEMPTS` failures, or two that are this many seconds apart."""

FETCH_SIZE = 32
"""The number of failing events to fetch from a broker at a time."""

_EVERYTHING = EventFilter(
    tuple(
        f"{prefix}**{suffix}"
        for prefix in ("", PLATFORM_PREFIX)
        for suffix in ("", DEAD_LETTER_SUFFIX)
    )
)


class _FoundFailure(msgspec.Struct, frozen=True):
    """What the state machine knows about a failure, and the event if the store still has it."""

    position: int
    topic: str
    """Empty if neither the state machine nor the store knows it."""
    attempts: int = 0
    error: str = ""
    time: float = 0.0
    is_dead: bool = False
    """Whether this is a dead letter, rather than an event that is still being retried."""
    stored: StoredEvent | None = None

    @property
    def stored_topic(self) -> str:
        return self.topic + DEAD_LETTER_SUFFIX if self.is_dead else self.topic

    def possible_topics(self, group_patterns: Sequence[str]) -> Sequence[str]:
        """Return the topics to authorize. If the event's is unknown, any of the group's can be."""
        return [self.stored_topic] if self.topic else group_patterns

    def with_event(self, stored: StoredEvent | None, group: str) -> _FoundFailure:
        """Return this failure with the event at its position, or unchanged if that is unusable."""
        if stored is None:
            return self
        # The state machine may not know the topic, so the one to authorize comes from the event.
        record = decode_record(stored.record)
        if not self.is_dead:
            return msgspec.structs.replace(self, topic=record.topic, stored=stored)
        if record.topic != self.stored_topic or record.metadata.get(FAILED_GROUP) != group:
            return self  # The reported position doesn't hold a dead letter of this group.
        return msgspec.structs.replace(self, stored=stored)

    def decode(self, codec: Codec[Any]) -> FailedEvent:
        """Return the failure as the application sees it, with its event if that is available."""
        id = f"{self.position:x}"
        if self.stored is None:
            return FailedEvent(id, self.topic, self.attempts, self.error, self.time)

        event = decode_event(self.stored, codec)
        if self.is_dead:  # A dead letter describes the failure itself.
            attempts = _parse_attempts(event.metadata.get(FAILED_ATTEMPTS, ""))
            error = event.metadata.get(FAILED_REASON, "")
            time = event.time
            event_id = event.metadata.get(FAILED_ID, event.id)
        else:
            attempts = self.attempts
            error = self.error
            time = self.time
            event_id = event.id
        return FailedEvent(
            id=id,
            topic=self.topic,
            attempts=attempts,
            error=error,
            time=time,
            event_id=event_id,
            key=event.key,
            value=event.value,
            origin=event.origin,
            trace=event.trace,
            is_available=True,
        )


def _parse_attempts(text: str) -> int:
    """Return the count in a dead letter's metadata, or 0, since a publisher can put any text."""
    is_plausible = text.isdecimal() and len(text) < 10
    return int(text) if is_plausible else 0


class _Retry(msgspec.Struct, frozen=True):
    """An operator's request to republish dead letters to a topic, while it is carried out."""

    topic: str
    by: EventOperator
    timeout: float
    """Seconds allowed for each step."""
    change: MultiStepChange
    """Records what has taken effect so far."""
    published_ids: set[str]
    """The IDs of the redeliveries that earlier retries are known to have published."""


class EventFailures:
    """Implements the methods of `Events` that concern failing events and dead letters."""

    def __init__(
        self,
        kernel: Kernel,
        broker: EventBroker | None,
        state_machine: GroupStateMachine,
        writer: EventWriter,
        reads: StoreReads,
    ) -> None:
        self._kernel = kernel
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self._store = reads.store
        self._broker = broker
        self._state_machine = state_machine
        self._writer = writer
        self._reads = reads
        self._expired_before = 0
        """A position below which all events have expired, as of the last check."""
        kernel.telemetry.subscribe(StateMachineRestored, self._on_restored)

        if not kernel.settings.client:
            kernel.telemetry.add_cluster_metrics("failed_events", self._collect)

    def _on_restored(self, event: StateMachineRestored) -> None:
        self._expired_before = 0  # A backup may bring back what has expired.

    # Counting.

    async def _collect(self, timeout: float) -> list[MetricFamily]:
        """Return the cluster's gauges of stuck events and dead letters, by group."""
        # If this fails, we may merely count some that have expired.
        with suppress(MicroosError), self._clock.timeout(timeout):
            await self.first_position()
        groups = self.summarize(self._expired_before)
        return [
            MetricFamily(
                "microos_failing_events",
                "gauge",
                "Events that a consumer group has repeatedly failed to handle and is retrying.",
                ("group",),
                [Sample((group.name,), float(group.stuck)) for group in groups],
            ),
            MetricFamily(
                "microos_dead_letters",
                "gauge",
                "Dead letters of a consumer group that have been neither retried nor skipped.",
                ("group",),
                [Sample((group.name,), float(group.dead_letters)) for group in groups],
            ),
        ]

    async def first_position(self) -> int:
        """Return a position below which the log has no events.

        A group is told of the later events that it loses (`RecordLoss`). But it may still list
        failures that expired under format 6, or whose events a restored backup didn't include.
        """
        first = self._expired_before
        # As an optimization, search the log only if that may lower a count.
        if any(
            self._state_machine.failures[name].count(first)
            or (not group.consumers and self._failing(name, first))
            for name, group in self._state_machine.groups.items()
        ):
            with suppress_gap():
                page = await self._store.search(_EVERYTHING, limit=1)
                if not page.evicted:
                    # If retention has emptied the log, everything up to its end has expired.
                    oldest = page.events[0].position if page.events else page.position + 1
                    self._expired_before = oldest
        return self._expired_before

    def _failing(self, group: str, first: int) -> list[tuple[UnackedEvent, FailedAttempt | None]]:
        """Return the failing events that a group may yet retry, oldest first."""
        # A consumer keeps retrying an expired event from memory, and its successor takes it off
        # the list. But if the group has no consumers, it would be listed forever.
        has_consumers = bool(self._state_machine.groups[group].consumers)
        failing = sorted(self._state_machine.failing(group).items())
        return [each for position, each in failing if has_consumers or position >= first]

    def summarize(self, first: int) -> list[GroupInfo]:
        """Return every group, with a lag of 0, given the result of `first_position`."""
        groups = []
        for name, group in sorted(self._state_machine.groups.items()):
            failing = self._failing(name, first)
            info = GroupInfo(
                name=name,
                patterns=group.patterns,
                consumers=tuple(consumer.node for _, consumer in group.consumers),
                lag=0,
                failing=len(failing),
                stuck=sum(1 for event, error in failing if _is_stuck(event, error)),
                dead_letters=self._state_machine.failures[name].count(first),
                service=group.service,
                ejected=group.ejected_nodes(),
                added_patterns=group.added_patterns(),
                idle=self._state_machine.idle_time(group) / 1e6,
                is_holding=group.hold != "ended",
                lost=group.loss.count,
                lost_at=group.loss.time,
                lost_topics=group.broker.lost_topics,
                rejection=group.broker.rejection if group.consumers else "",
            )
            groups.append(info)
        return groups

    # Listing.

    async def find(
        self, group: str, limit: int, codec: Codec[Any], *, is_dead: bool
    ) -> list[FailedEvent]:
        """See `Events.failing` and `Events.dead_letters`."""
        require_str("group", group)
        require_count("limit", limit)

        first = await self.first_position()
        patterns = self._require_group(group)
        candidates = self._candidates(group, first, is_dead=is_dead)
        visible: list[_FoundFailure] = []
        size = 0
        page: dict[int, StoredEvent] = {}  # One read often serves several candidates.
        following = list(islice(candidates, FETCH_SIZE))
        while following and len(visible) < limit and size < limits.RPC_BODY_MAX // 2:
            candidate = following.pop(0)
            following += islice(candidates, 1)
            if candidate.position not in page:
                page = await self._read_page(patterns, candidate, following[: FETCH_SIZE - 1])
            failure = candidate.with_event(page.get(candidate.position), group)
            if all(may_see(self._access, topic) for topic in failure.possible_topics(patterns)):
                visible.append(failure)
                if failure.stored is not None:
                    size += len(failure.stored.record)
        return [each.decode(codec) for each in visible]

    def _require_group(self, name: str) -> tuple[str, ...]:
        """Return the topic patterns of a group that exists and that the caller may read."""
        group = self._state_machine.groups.get(name)
        if group is None:
            raise RejectedError(
                f"consumer group {name!r} does not exist; run `microos event groups` to list the "
                "existing groups"
            )
        require_read(self._access, group.patterns)
        return group.patterns

    def _candidates(self, group: str, first: int, *, is_dead: bool) -> Iterator[_FoundFailure]:
        if is_dead:
            letters = self._state_machine.failures[group].unresolved(first)
            return (_FoundFailure(position, topic, is_dead=True) for position, topic in letters)
        return (_describe_failing(event, error) for event, error in self._failing(group, first))

    def _failure_at(self, group: str, position: int) -> _FoundFailure | None:
        """Return a group's failing event or dead letter at a position, without reading it."""
        # `first=0` includes those that have expired, which can still be skipped.
        failing = self._candidates(group, first=0, is_dead=False)
        topic = self._state_machine.failures[group].topic_of(position)
        letter = None if topic is None else _FoundFailure(position, topic, is_dead=True)
        return next((each for each in failing if each.position == position), letter)

    async def _read_page(
        self, patterns: tuple[str, ...], failure: _FoundFailure, following: Sequence[_FoundFailure]
    ) -> dict[int, StoredEvent]:
        """Read a failure's event and some later ones, and return them by position."""
        if self._broker is not None and failure.position >= BROKER_POSITIONS:
            # The caller was authorized for the group's current topics, so fetch no others.
            group_filter = EventFilter(patterns)
            locations = [
                (each.topic, each.position)
                for each in (failure, *following)
                if group_filter.matches_topic(each.topic)
            ]
            return await self._broker.fetch(locations)
        event_filter = EventFilter((failure.stored_topic,) if failure.is_dead else patterns)
        after = max(0, failure.position - 1)
        page = await self._store.read(after, event_filter, until=self._clock.now())
        return {stored.position: stored for stored in page.events}

    # Retrying and skipping.

    async def resolve(self, group: str, id: str, action: FailingAction, timeout: float) -> bool:
        """See `Events.retry_one` and `Events.skip`."""
        require_str("group", group)
        require_str("id", id)
        require_seconds("timeout", timeout)
        if not re.fullmatch("[0-9a-f]{1,16}", id):
            raise ValueError(
                f"invalid ID {quoted(id)}: use the ID that `microos event failing` or "
                "`microos event dead-letters` lists, not the ID that the publisher chose"
            )
        operation = "event.retry" if action == "retry" else "event.skip"
        self._access.require_scope(operation, "microos:event:write")
        await self._kernel.log.barrier(timeout=timeout)

        patterns = self._require_group(group)
        by = self.operator()

        reported = self._failure_at(group, int(id, 16))
        if reported is None:
            return False
        page = await self._read_page(patterns, reported, following=())
        failure = reported.with_event(page.get(reported.position), group)
        require_read(self._access, failure.possible_topics(patterns))

        if not failure.is_dead:
            command = ResolveFailing(group, failure.position, action, by)
            result = await self._execute(command, timeout)
            return bool(result.accepted)
        match action:
            case "skip":
                return await self._skip_dead_letter(group, failure, by, timeout)
            case "retry":
                return await self._retry_dead_letter(group, failure, by, timeout)
            case "dead-letter":
                return False  # It already is one.

    async def _skip_dead_letter(
        self, group: str, letter: _FoundFailure, by: EventOperator, timeout: float
    ) -> bool:
        position = letter.position
        command = ResolveDeadLetters(group, letter.topic, (position,), "skipped", by)
        result = await self._execute(command, timeout)
        if result.accepted:
            return True
        # A dead letter that can't be skipped although it is unresolved has been claimed by a retry.
        failures = self._state_machine.failures.get(group)
        if failures is not None and failures.topic_of(position) is not None:
            raise ConflictError(
                f"dead letter {position:x} is being retried; if that retry was interrupted, "
                f"finish it with `microos event retry {group} {position:x}`"
            )
        return False

    async def _retry_dead_letter(
        self, group: str, letter: _FoundFailure, by: EventOperator, timeout: float
    ) -> bool:
        require_write(self._access, letter.topic)
        if letter.stored is None:
            raise RejectedError(
                f"dead letter {letter.position:x} has expired or is unavailable on all nodes, so "
                "it can only be skipped"
            )
        if obstacle := self._why_undeliverable(group, letter.topic):
            raise RejectedError(f"dead letter {letter.position:x} was not retried: {obstacle}")
        with MultiStepChange() as change:
            retry = _Retry(letter.topic, by, timeout, change, published_ids=set())
            count = await self._republish(retry, group, [letter.stored])
        return count > 0

    def _why_undeliverable(self, name: str, topic: str) -> str:
        """Return why retrying a group's dead letter would lose it, or an empty string."""
        group = self._state_machine.groups.get(name)
        if group is not None and not matches_any(group.wanted_patterns(), topic):
            return (
                f"consumer group {name!r} no longer has the topic {topic!r}; add it to the handler "
                f"again, or give up its dead letters with `microos event discard {name}`"
            )
        if group is not None and group.hold == "ended":
            return f"consumer group {name!r} has had no consumer for a week; start one first"
        return ""

    async def discard(self, group: str, timeout: float) -> int:
        """See `Events.discard`."""
        require_str("group", group)
        require_seconds("timeout", timeout)
        self._access.require_scope("event.discard", "microos:event:write")
        await self._kernel.log.barrier(timeout=timeout)

        first = await self.first_position()
        self._require_group(group)
        failures = self._state_machine.failures[group]
        by = self.operator()
        count = 0
        with MultiStepChange() as change:
            for topic in sorted(failures.topics()):
                if may_see(self._access, topic + DEAD_LETTER_SUFFIX):
                    command = DiscardDeadLetters(group, topic, first, by)
                    count += (await self._execute(command, timeout)).discarded
                    change.progress = f"{count} dead letters were discarded"
        return count

    async def retry_topic(self, topic: str, timeout: float) -> int:
        """See `Events.retry`."""
        require_write(self._access, topic)
        require_read(self._access, [topic + DEAD_LETTER_SUFFIX])

        by = self.operator()
        dead_letters = EventFilter((topic + DEAD_LETTER_SUFFIX,))
        await self._list_ranges(topic, timeout)
        count = 0
        with MultiStepChange() as change:
            oldest = await self._store.search(dead_letters, limit=1)
            if not oldest.events:
                return 0
            # The state machine knows nothing about the dead letters of deleted groups, so look in
            # the log for those that have been retried already.
            published_ids = await self._redelivery_ids(topic, after=oldest.events[0].position)
            retry = _Retry(topic, by, timeout, change, published_ids)
            async for page in PageIterator(self._reads, dead_letters):
                for group, letters in _by_group(page).items():
                    if not self._why_undeliverable(group, topic):
                        count += await self._republish(retry, group, letters)
        return count

    async def _list_ranges(self, topic: str, timeout: float) -> None:
        """List the dead letters of a topic of which format 6 has only kept the range.

        Such a range doesn't say which of them have been skipped, so we ask the audit log.

        Raises:
            ConflictError: If that has forgotten some records, until the operator has decided on
                each dead letter. A single warning wouldn't do, because its response may be lost.
        """
        await self._kernel.log.barrier(timeout=timeout)
        for group, failures in list(self._state_machine.failures.items()):
            if (unlisted := failures.unlisted.get(topic)) is None:
                continue
            first, last = unlisted.first, unlisted.last
            skipped, is_certain = self._state_machine.skipped_letters(group)
            letters = EventFilter((topic + DEAD_LETTER_SUFFIX,), metadata={FAILED_GROUP: group})
            pages = PageIterator(self._reads, letters, first - 1)
            async for page in pages:
                found = [e.position for e in page if e.position <= last]
                positions = tuple([each for each in found if each not in skipped])
                command = ListDeadLetters(group, topic, positions, pages.position, not is_certain)
                await self._kernel.log.execute(GroupStateMachine, command, timeout=timeout)
                if pages.position >= last:
                    break
        doubtful = [
            f"{len(in_doubt)} of the group {group!r}, up to {in_doubt[-1]:x}"
            for group, failures in self._state_machine.failures.items()
            if (in_doubt := failures.doubtful(topic))
        ]
        if doubtful:
            raise ConflictError(
                f"nothing was retried, because some dead letters of {topic!r} from before the "
                f"upgrade may have been skipped already, which wasn't recorded: "
                f"{'; '.join(doubtful)}; `microos event dead-letters GROUP` lists them, "
                "so retry or skip each of them by its ID, and then repeat this command"
            )

    async def _redelivery_ids(self, topic: str, *, after: int) -> set[str]:
        """Return the IDs under which dead letters have been republished to a topic."""
        ids = set()
        async for page in PageIterator(self._reads, EventFilter((topic,)), after):
            for stored in page:
                record = decode_record(stored.record)
                if original_id(record):
                    ids.add(record.id)
        return ids

    async def _republish(self, retry: _Retry, group: str, letters: Sequence[StoredEvent]) -> int:
        """Retry a group's dead letters, and return how many of them this call has resolved."""
        # A deleted group has no state to update, so each of its steps counts as accepted. But a
        # node that is still catching up can read the dead letters of a group that it doesn't know
        # yet, and would then republish even those that have been skipped.
        if group not in self._state_machine.groups:
            await self._kernel.log.barrier(timeout=retry.timeout)
        is_tracked = group in self._state_machine.groups
        epoch: int | None = None  # The later steps must not apply to a restored state.

        async def mark(state: DeadLetterState, positions: Sequence[int]) -> Sequence[int]:
            """Move dead letters to a state, and return those for which that took effect."""
            nonlocal epoch
            if not is_tracked or not positions:
                return positions
            command = ResolveDeadLetters(
                group, retry.topic, tuple(positions), state, retry.by, epoch
            )
            applied = await self._execute(command, retry.timeout)
            epoch = applied.epoch
            return applied.accepted

        # Claim the dead letters first, so that nobody can skip one that is being republished.
        earlier_progress = retry.change.progress
        claimed = await mark("retrying", [each.position for each in letters])
        if claimed:
            retry.change.progress = f"the retry of dead letters of {retry.topic!r} has begun"

        # Publish the redeliveries, except for those that an earlier retry has published.
        records = {each.position: _redelivery_record(each, retry.topic) for each in letters}
        unpublished = [each for each in claimed if records[each].id not in retry.published_ids]
        new_records = [records[position] for position in unpublished]
        try:
            await self._writer.append(retry.topic, new_records, retry.timeout)
        except RejectedError:
            # Nothing was stored, so give up the claim, or nobody could skip these dead letters.
            await mark("unresolved", unpublished)
            retry.change.progress = earlier_progress
            raise

        # Count only what this call has both published and marked. A concurrent retry may have
        # claimed the same dead letters, but only one of us can mark each as retried.
        retried = await mark("retried", claimed)
        return len(set(unpublished).intersection(retried))

    def operator(self) -> EventOperator:
        """Return who is acting, when and on which node, for the audit log."""
        return EventOperator(self._clock.wall(), self._access.actor(), self._kernel.name)

    async def _execute(self, command: OperatorCommand, timeout: float) -> GroupCommandApplied:
        return await self._kernel.log.execute(GroupStateMachine, command, timeout=timeout)


def _describe_failing(event: UnackedEvent, error: FailedAttempt | None) -> _FoundFailure:
    if event.crashes:
        text = "the process crashed while it was handling the event"
    elif error is not None and error.error:
        text = error.error
    else:
        text = "too many events are failing to record every error; see `microos logs`"
    minimum = 0 if _is_undecodable(event, error) else 1
    attempts = max(minimum, finished_attempts(event))
    if error is None:
        return _FoundFailure(event.position, topic="", attempts=attempts, error=text)
    return _FoundFailure(event.position, error.topic, attempts, text, error.time)


def _by_group(letters: Sequence[StoredEvent]) -> dict[str, list[StoredEvent]]:
    """Sort dead letters by the group that failed to handle them."""
    groups: dict[str, list[StoredEvent]] = {}
    for letter in letters:
        group = decode_record(letter.record).metadata.get(FAILED_GROUP, "")
        groups.setdefault(group, []).append(letter)
    return groups


def _is_undecodable(event: UnackedEvent, error: FailedAttempt | None) -> bool:
    # In a broker, such an event only shows as an error that has cost no attempt.
    return event.undecodable_since > 0 or (error is not None and not event.attempts)


def _is_stuck(event: UnackedEvent, error: FailedAttempt | None) -> bool:
    if _is_undecodable(event, error):
        return True  # It won't fail again while it waits.
    if error is None:  # The process crashed, or a great many events are failing.
        return finished_attempts(event) >= 2
    has_persisted = error.is_final or error.time - error.since >= STUCK_DURATION
    return has_persisted or finished_attempts(event) >= STUCK_ATTEMPTS


def _redelivery_record(dead: StoredEvent, topic: str) -> EventRecord:
    """Return the record that redelivers a dead letter to the group that failed to handle it."""
    record = decode_record(dead.record)
    metadata = dict(record.metadata)
    for name in (FAILED_REASON, FAILED_ATTEMPTS):
        metadata.pop(name, None)
    return msgspec.structs.replace(
        record, topic=topic, id=f"{dead.position:x}/again", metadata=metadata
    )
