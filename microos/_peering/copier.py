"""Copies another cluster's events into our log, exactly once and in their order.

The offset is committed together with the copies, and only if it hasn't moved since we read it
(`CopyEvents`). So neither a crash nor two members that copy at the same time can lose or repeat an
event, and no election is needed. A copy names its peering, and is never exported again.
"""

from __future__ import annotations

from math import inf

from msgspec.structs import replace

from microos._base.codec import Decoder, encode
from microos._base.telemetry.log_record import log_event
from microos._kernel.consensus.batches import in_batches
from microos._kernel.kernel import Kernel
from microos._peering.messages import EVENTS_WAIT, EventBatch, EventsRequest
from microos._peering.remote import RemoteCluster
from microos._peering.state_machine import Peering
from microos.errors import ConflictError, LimitError, MicroosError, RemoteProtocolError
from microos.event._log.state_machine import CopyEvents, CopyOffset
from microos.event._parts import EventParts
from microos.event._record import SPAN_HEADERS_AT, EventRecord, effective_id, is_redelivery
from microos.event._topic import matches_any
from microos.event._writer import check_foreign

REQUEST_TIMEOUT = 30.0
"""Seconds for a batch, which may have 2 MiB."""

RETRY_DELAY = 1.0

STANDBY_DELAY = 5.0
"""Seconds for which the offset must stand still before a standby asks for events itself."""

OVERDUE = 3 * EVENTS_WAIT
"""Seconds without a response from which we can't assume that there are no new events."""

LINGER = 0.05
"""Seconds between requests once we have caught up, so that each commit gathers several events."""

_decode_batch: Decoder[EventBatch] = Decoder(EventBatch)


class EventCopier:
    """Pulls the topics of one peering. It runs on a member that holds the log."""

    def __init__(
        self, kernel: Kernel, events: EventParts, peering: Peering, remote: RemoteCluster
    ) -> None:
        assert events.log is not None
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._log = events.log
        self._writer = events.writer
        self._peering = peering
        self._remote = remote

        self.is_active = False
        """Whether it is this member's turn to copy. The other forwarders are standbys."""
        self.is_standing_in = False
        """Whether this standby's last attempt has succeeded, and nobody else has copied since."""
        self.problem = ""
        """Why the last attempt to copy has failed, or an empty string."""
        self._complete_at = self._clock.now()
        """When we last had all events."""
        self._is_behind = True
        self._lacks_space = False
        """Whether the last attempt has failed because of a quota or a full disk."""

    @property
    def lag(self) -> float:
        """The seconds for which events may have been waiting to be copied."""
        waited = self._clock.now() - self._complete_at
        return waited if self._is_behind or waited > OVERDUE else 0.0

    async def run(self) -> None:
        await self._stand_by()
        while True:
            offset = self._offset()
            try:
                await self._copy_batch()
                self.is_standing_in = not self.is_active
                self.problem = ""
                self._lacks_space = False
                delay = 0.0 if self._is_behind else LINGER
            except ConflictError:
                self.is_standing_in = False
                delay = RETRY_DELAY  # Another member is still copying, or our replica is behind.
            except MicroosError as error:
                self.is_standing_in = False
                self._report(error)
                self._remote.try_next_url()
                self._remote.close()  # A load balancer may give a new connection to another node.
                delay = RETRY_DELAY
            await self._clock.sleep_until(self._clock.now() + delay)
            if not self.is_standing_in or self._offset() == offset:
                await self._stand_by()

    async def _stand_by(self) -> None:
        """Wait until it is our turn, or the offset stands still.

        Usually there are just no new events. But the active member may also be the only one that
        can't reach the other cluster, and then nobody would copy them.
        """
        moved_at = self._clock.now()
        while not self.is_active and self._clock.now() < moved_at + STANDBY_DELAY:
            offset = self._offset()
            await self._clock.sleep_until(self._clock.now() + RETRY_DELAY)
            self._complete_at = self._clock.now()  # The lag only counts from our turn on.
            if self._offset() != offset:
                moved_at = self._clock.now()
                self.is_standing_in = False

    def _offset(self) -> CopyOffset:
        return self._log.state_machine.copy_offset(self._peering.name)

    def _report(self, error: MicroosError) -> None:
        if not self.problem:
            emit = self._kernel.telemetry.emit
            name = self._peering.name
            log_event(emit, "warning", "peering.copy_failing", peering=name, problem=str(error))
        self.problem = str(error)
        self._lacks_space = isinstance(error, LimitError)
        self._is_behind = True

    async def _copy_batch(self) -> None:
        """Fetch the events after our offset, and commit them in parts that each advance it."""
        name = self._peering.name
        offset = self._offset()
        request = encode(EventsRequest(self._peering.topics, offset))
        connection = await self._remote.connect()
        response = await self._remote.post(connection, "events", request, REQUEST_TIMEOUT)
        with self._remote.decoding():
            batch = _decode_batch(response)
            copies = [
                (position, self._copy_of(record, position, batch.offset.cluster_id))
                for position, record in batch.events
            ]

        # A gap means that events have expired before we copied them. The offset records when.
        lost_at = self._clock.wall() if batch.has_gap else offset.lost_at
        final = CopyOffset(batch.offset.cluster_id, batch.offset.position, lost_at)
        # A batch that is larger than its topic's quota would never fit. After such a failure, a
        # limit of zero bytes gives each event a command of its own.
        bytes_max = 0 if self._lacks_space else inf
        for part in in_batches(copies, lambda copy: (copy[1],), bytes_max):
            position, _ = part[-1]
            reached = final if part[-1] is copies[-1] else replace(final, position=position)
            records = tuple([record for _, record in part])
            await self._commit(CopyEvents(name, offset, reached, records))
            offset = reached
        if offset != final:  # Only other topics have had events.
            await self._commit(CopyEvents(name, offset, final, ()))

        self._is_behind = final.position < batch.end
        if not self._is_behind:
            self._complete_at = self._clock.now()

    async def _commit(self, copy: CopyEvents) -> None:
        await self._writer.append_copies(copy)
        if copy.new.lost_at != copy.old.lost_at:
            emit = self._kernel.telemetry.emit
            log_event(emit, "error", "peering.events_lost", peering=copy.peering)

    def _copy_of(self, record: EventRecord, position: int, cluster_id: str) -> bytes:
        """Return the encoded copy of an event, or raise `RemoteProtocolError` if it isn't valid."""
        if not matches_any(self._peering.topics, record.topic) or is_redelivery(record):
            raise RemoteProtocolError(f"we didn't ask for this event on topic {record.topic!r}")
        check_foreign(record)
        name = self._peering.name
        id = effective_id(record, position)
        if not record.id:  # A generated ID is a position, which a rebuilt cluster uses again.
            id = f"{cluster_id[:8]}/{id}"
        copy = replace(
            record,
            # Handlers detect redeliveries by the ID, and two clusters may well use the same one.
            id=f"{name}/{id}",
            time=min(record.time, int(self._clock.wall() * 1e6)),  # Their clock may be ahead.
            span=record.span[:SPAN_HEADERS_AT],  # Keep the trace's IDs, but drop its baggage.
            cluster=name,
        )
        return encode(copy)
