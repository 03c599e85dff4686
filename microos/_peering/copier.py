"""Copies another cluster's events into our log, exactly once and in their order.

The offsets are committed together with the copies, and only if they haven't moved since we read
them (`CopyEvents`). So neither a crash nor two members that copy at the same time can lose or
repeat an event, and no election is needed. A copy names its peering, and is never exported again.

A topic that the other cluster refuses, or that has no room here, waits at its own offset while
the others go on (`offsets.py`).
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from math import inf

import trio
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos._kernel.writes.batches import in_batches
from microos._peering.checks import IN_KAFKA
from microos._peering.messages import EVENTS_WAIT, SILENCE_MAX, EventBatch, EventsRequest
from microos._peering.offsets import TopicOffsets, split_old_offset
from microos._peering.remote import MESSAGE_LENGTH, RemoteCluster
from microos._peering.state_machine import Peering
from microos.errors import ConflictError, MicroosError, RemoteProtocolError, UnavailableError
from microos.event._log.commands import CopyEvents, CopyOffset
from microos.event._log.kept import share_advice
from microos.event._log.provenance import Provenance
from microos.event._parts import EventParts
from microos.event._record import SPAN_HEADERS_AT, EventRecord, effective_id, is_redelivery
from microos.event._topic import matches_any
from microos.event._writer import check_foreign

BATCH_BYTES_MIN = 16 * limits.KIB
BATCH_BYTES_MAX = 2 * limits.MIB
BATCH_TIME = 2.0
"""Batches are sized to take about this many seconds, so that a broken connection wastes little."""

RETRY_DELAY = 1.0

STANDBY_DELAY = 5.0
"""Seconds of silence at the members ahead of a standby, for each of them, before it stands in."""

OVERDUE = 3 * EVENTS_WAIT
"""Seconds without a response from which we can't assume that there are no new events."""

REQUEST_INTERVAL = 0.05
"""The minimum seconds between requests, so that each commit gathers several events."""

LOSS_LOG_INTERVAL = 60.0

_decode_batch: Decoder[EventBatch] = Decoder(EventBatch)


class EventCopier:
    """Pulls the topics of one peering. It runs on a member that holds the log.

    Args:
        ask_silence: Returns the lowest `silence` among some other members.
    """

    def __init__(
        self,
        kernel: Kernel,
        events: EventParts,
        peering: Peering,
        remote: RemoteCluster,
        ask_silence: Callable[[Sequence[str]], Awaitable[float]],
    ) -> None:
        assert events.log is not None
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._log = events.log
        self._writer = events.writer
        self._peering = peering
        self._remote = remote
        self._ask_silence = ask_silence

        self.ahead: Sequence[str] = ()
        """The forwarders whose turn comes before ours. If there are any, we are a standby."""
        self._is_standing_in = False
        """Whether this standby's last attempt has succeeded, and those ahead are still silent."""
        self._heard_at = -inf
        """When we last had a good response, or a part of the one that is arriving."""
        self._others_heard_at = self._clock.now()
        self._asked_others_at = -inf

        self._source: tuple[str, Provenance] | None = None
        """The other cluster's ID and the provenance of its log, or None if we have to ask."""
        self._expired = 0
        """The position up to which that log has expired."""
        self._batch_bytes = 4 * BATCH_BYTES_MIN
        self._refused: dict[str, str] = {}
        """Why the other cluster refuses each of these topics and patterns."""
        self._over_quota: dict[str, int] = {}
        """The size of the event that each of these topics has no room for."""

        self._failure = ""
        """Why the last attempt to copy has failed, or an empty string."""
        self._logged_problem = False
        self._complete_at = self._clock.now()
        """When we last had all events."""
        self._is_behind = True

    @property
    def is_copying(self) -> bool:
        """Whether it is this member that the `lag` and the `problem` are up to."""
        return bool(self._peering.topics) and (not self.ahead or self._is_standing_in)

    @property
    def silence(self) -> float:
        """The seconds since copying last made progress here, or found nothing to copy."""
        return self._clock.now() - self._heard_at

    @property
    def lag(self) -> float:
        """The seconds for which events may have been waiting to be copied."""
        waited = self._clock.now() - self._complete_at
        return waited if self._is_behind or waited > OVERDUE else 0.0

    @property
    def problem(self) -> str:
        """Why all topics or some of them are waiting, or an empty string."""
        names_by_reason: dict[str, list[str]] = {}
        for name, text in self._refused.items():
            reason = f"cluster {self._peering.name!r} says: {text[:MESSAGE_LENGTH]!r}"
            names_by_reason.setdefault(reason, []).append(name)
        for topic in self._over_quota:
            reason = "our quota is used up; increase it with `microos event retention`"
            if group := self._log.state_machine.stopping_group(topic):
                reason = f"consumer group {group!r} has filled its share; {share_advice(group)}"
            names_by_reason.setdefault(reason, []).append(topic)
        problems = [
            f"the events of {', '.join(map(repr, names))[:MESSAGE_LENGTH]} wait, because {reason}"
            for reason, names in list(names_by_reason.items())[-3:]
        ]
        return self._failure or "; ".join(problems)

    async def run(self) -> None:
        if self._kernel.settings.event.backend:
            # The setting has changed since `add`. Nobody would read copies in the log.
            self._failure = f"no events are copied, because this cluster's topics {IN_KAFKA}"
            self._log_problem()
            return
        while True:
            await self._stand_by()
            started = self._clock.now()
            try:
                has_copied = await self._copy_batch()
            except MicroosError as error:
                self._is_standing_in = False
                self._heard_at = -inf
                # A conflict only means that another member is copying, or our replica is behind.
                if not isinstance(error, ConflictError):
                    self._start_over(error)
                next_at = self._clock.now() + (STANDBY_DELAY if self.ahead else RETRY_DELAY)
            else:
                self._is_standing_in = bool(self.ahead)
                self._heard_at = self._clock.now()
                self._failure = ""
                # The pace is ours, whatever the response claims. An honest cluster only sends an
                # empty batch after `EVENTS_WAIT`, so waiting for as long costs us nothing.
                next_at = started + (REQUEST_INTERVAL if has_copied else EVENTS_WAIT)
                if has_copied and not self._is_behind:
                    next_at = self._clock.now() + REQUEST_INTERVAL
            self._log_problem()
            await self._clock.sleep_until(next_at)

    async def stay_paused(self) -> None:
        """Copy nothing, but convert an offset of format 5 before an operator changes the topics."""
        while self._peering.topics:
            with suppress(MicroosError):
                await self._offsets()
                break
            await self._clock.sleep(RETRY_DELAY)
        await self._clock.sleep_until(inf)

    async def _stand_by(self) -> None:
        """Wait until it is our turn, or those ahead of us no longer hear from the other cluster.

        The active member may be the only one that can't reach it, and then nobody would copy. We
        have to ask, because the offsets also stand still while a large event crosses a thin link,
        and fetching it a second time would only slow that down.
        """
        while self.ahead:
            now = self._clock.now()
            if now >= self._asked_others_at + RETRY_DELAY:
                self._asked_others_at = now
                silence = await self._ask_silence(self.ahead)
                self._others_heard_at = max(self._others_heard_at, now - silence)
            if now >= self._others_heard_at + STANDBY_DELAY * len(self.ahead):
                return
            self._is_standing_in = False
            await self._clock.sleep_until(now + 2 * RETRY_DELAY)
            self._complete_at = self._clock.now()  # The lag only counts from our turn on.

    def _start_over(self, error: MicroosError) -> None:
        self._failure = str(error)
        self._is_behind = True
        self._source = None  # Asking for it also tells us whether a topic has been withdrawn.
        self._batch_bytes = BATCH_BYTES_MIN
        self._remote.try_next_url()
        self._remote.close()  # A load balancer may give a new connection to another node.

    def _log_problem(self) -> None:
        problem = self.problem
        if problem and not self._logged_problem:
            emit = self._kernel.telemetry.emit
            name = self._peering.name
            log_event(emit, "warning", "peering.copy_failing", peering=name, problem=problem)
        self._logged_problem = bool(problem)

    async def _offsets(self) -> TopicOffsets:
        found = self._log.state_machine.copy_offset(self._peering.name)
        stored = split_old_offset(found, self._peering.topics)
        if stored != found:
            # This can't wait for the first batch. The other cluster may be down or still run 0.6,
            # and a topic that an operator added meanwhile would get that offset too.
            await self._commit(CopyEvents(self._peering.name, found, stored, ()))
        cluster_id, provenance = self._source or ("", Provenance())
        return TopicOffsets(stored, self._peering.topics, cluster_id, provenance, self._expired)

    async def _copy_batch(self) -> bool:
        """Fetch and commit the next events, and return whether there were any."""
        if self._source is None:
            names = tuple((await self._offsets()).names())
            await self._fetch(EventsRequest((), CopyOffset(), waiting=names))
        source = self._source
        room = self._log.state_machine.room
        self._over_quota = {
            topic: size for topic, size in self._over_quota.items() if size > room(topic)
        }

        offsets = await self._offsets()
        request = offsets.next_request(waiting=[*self._refused, *self._over_quota])
        request = replace(request, waiting=tuple(self._refused), size_max=self._batch_bytes)
        batch = await self._fetch(request)
        if self._source != source:
            # The other cluster was rebuilt or restored, so we have asked for the wrong position.
            self._is_behind = True
            return False

        old = offsets.stored
        if offsets.follow(batch.periods):
            # Its disks were rolled back, which may also have destroyed events that we hadn't read.
            new = replace(offsets.stored, lost_at=self._clock.wall())
            await self._commit(CopyEvents(self._peering.name, old, new, ()))
            self._is_behind = True
            return False

        copies, end = self._copies_that_fit(batch, offsets)
        is_waiting = bool(self._refused or self._over_quota)
        is_behind = is_waiting or end < batch.end
        has_lost_backlog = offsets.is_backlog_lost()
        # Each part advances the offsets. We commit even without events while a quota is used up,
        # because only a command makes the old copies expire.
        parts = list(in_batches(copies, lambda copy: (copy[1],))) or [[]]
        for part in parts:
            positions = [position for position, _ in part]
            offsets.advance(request, [*positions, end] if part is parts[-1] else positions)
            if is_waiting:
                offsets.note_backlog(self._refused, batch.end)
            elif has_lost_backlog or (not is_behind and part is parts[-1]):
                offsets.stored = replace(offsets.stored, backlog_end=None)
            if (batch.has_gap or has_lost_backlog) and part is parts[0]:
                offsets.stored = replace(offsets.stored, lost_at=self._clock.wall())
            if offsets.stored != old or self._over_quota:
                records = tuple([record for _, record in part])
                await self._commit(CopyEvents(self._peering.name, old, offsets.stored, records))
            old = offsets.stored

        self._is_behind = is_behind
        if not is_behind:
            self._complete_at = self._clock.now()
        return bool(copies)

    async def _fetch(self, request: EventsRequest) -> EventBatch:
        """Return a valid response, and note what it says about the log, the export and the link."""
        started = self._clock.now()
        response = await self._post(encode(request))
        with self._remote.decoding():
            batch = _decode_batch(response)
            self._check(batch, request)
        self._source = batch.offset.cluster_id, batch.provenance
        self._expired = batch.expired
        imported = self._peering.topics
        self._refused = {
            name: reason
            for name, reason in batch.refused.items()
            if name in imported or ("*" not in name and matches_any(imported, name))
        }

        seconds = self._clock.now() - started
        if seconds > 2 * BATCH_TIME:
            self._batch_bytes = max(BATCH_BYTES_MIN, self._batch_bytes // 2)
        elif seconds < BATCH_TIME and batch.events and batch.offset.position < batch.end:
            self._batch_bytes = min(BATCH_BYTES_MAX, 2 * self._batch_bytes)
        return batch

    async def _post(self, request: bytes) -> bytes:
        connection = await self._remote.connect()
        scope = trio.CancelScope()
        stop_timer = self._clock.call_at(self._clock.now() + SILENCE_MAX, scope.cancel)

        def on_data() -> None:
            nonlocal stop_timer
            self._heard_at = self._clock.now()
            stop_timer()
            stop_timer = self._clock.call_at(self._heard_at + SILENCE_MAX, scope.cancel)

        heard_at = self._heard_at
        try:
            with scope:
                return await self._remote.post(connection, "events", request, inf, on_data=on_data)
        finally:
            stop_timer()
            if self._failure:  # If we can fetch but not commit, a standby has to take over.
                self._heard_at = heard_at
        raise UnavailableError(
            f"cluster {self._peering.name!r} has sent nothing for {SILENCE_MAX:g} s"
        )

    def _check(self, batch: EventBatch, request: EventsRequest) -> None:
        """Raise `RemoteProtocolError` unless a batch has only what we have asked for, in order."""
        for _, record in batch.events:
            is_wanted = matches_any(request.topics, record.topic)
            if not is_wanted or request.leaves_out(record.topic) or is_redelivery(record):
                raise RemoteProtocolError(f"we didn't ask for this event on topic {record.topic!r}")
            check_foreign(record)
        is_same_cluster = request.after.cluster_id in ("", batch.offset.cluster_id)
        after = request.after.position if is_same_cluster else 0
        positions = [after, *[position for position, _ in batch.events], batch.offset.position + 1]
        is_too_far = request.until is not None and batch.offset.position > request.until
        if is_too_far or any(first >= second for first, second in pairwise(positions)):
            raise RemoteProtocolError("we didn't ask for these positions")

    def _copies_that_fit(
        self, batch: EventBatch, offsets: TopicOffsets
    ) -> tuple[list[tuple[int, bytes]], int]:
        """Return the copies up to the first that exceeds its quota, and where to continue."""
        copies: list[tuple[int, bytes]] = []
        sizes: dict[str, int] = {}
        for position, record in batch.events:
            copy = self._copy_of(record, position, offsets)
            sizes[record.topic] = sizes.get(record.topic, 0) + len(copy)
            if sizes[record.topic] > self._log.state_machine.room(record.topic):
                self._over_quota[record.topic] = len(copy)
                return copies, position - 1
            copies.append((position, copy))
        return copies, batch.offset.position

    async def _commit(self, copy: CopyEvents) -> None:
        await self._writer.append_copies(copy)
        if copy.new.lost_at > copy.old.lost_at + LOSS_LOG_INTERVAL:
            emit = self._kernel.telemetry.emit
            log_event(emit, "error", "peering.events_lost", peering=copy.peering)

    def _copy_of(self, record: EventRecord, position: int, offsets: TopicOffsets) -> bytes:
        """Return the encoded copy of an event."""
        name = self._peering.name
        id = effective_id(record, position)
        if not record.id:
            # A generated ID is a position, which a rebuilt or rolled-back cluster uses again.
            rollbacks = offsets.stored.rollbacks
            id = f"{offsets.publisher_of(position)[:8]}{f'.{rollbacks}' if rollbacks else ''}/{id}"
        copy = replace(
            record,
            # Handlers detect redeliveries by the ID, and two clusters may well use the same one.
            id=f"{name}/{id}",
            time=min(record.time, int(self._clock.wall() * 1e6)),  # Their clock may be ahead.
            span=record.span[:SPAN_HEADERS_AT],  # Keep the trace's IDs, but drop its baggage.
            cluster=name,
        )
        return encode(copy)
