"""An event store for nodes without a local log, which read through a cluster member."""

from functools import partial

from microos._base.encoding.codec import Decoder, encode
from microos._base.timing.backoff import Backoff
from microos._base.types import NodeId
from microos._kernel.consensus.ask_member.failover import MemberAsker, is_verdict
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError, NoQuorumError
from microos.event._log.chunk import EventFilter
from microos.event._store import GAP, READ, READ_WAIT, EventPage, LogStatus, ReadEventsRequest
from microos.rpc.messages import LONG_POLL

RESPONSE_TIMEOUT = 60.0
"""Seconds to wait for a response, in addition to any long-polling timeout.

To serve a request, the member may have to read all of its chunk files.
"""

RETRY_DELAYS = Backoff(0.1, 0.1)
"""Seconds to wait before trying another member."""

_decode: Decoder[EventPage] = Decoder(EventPage)


class RemoteLog:
    """An `EventStore` that reads from the member that this node follows."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock

    async def end(self) -> int:
        """See `EventStore`."""
        return (await self.search(EventFilter(), limit=0)).position

    async def status(self) -> LogStatus:
        """See `EventStore`."""
        page = await self._request(ReadEventsRequest(EventFilter(), asks_for_status=True))
        return page.status or LogStatus()

    async def read(self, after: int, event_filter: EventFilter, *, until: float) -> EventPage:
        """See `EventStore`."""
        while True:
            wait = min(READ_WAIT, max(0.0, until - self._clock.now()))
            page = await self._request(ReadEventsRequest(event_filter, after, wait))
            if page.has_news or self._clock.now() >= until:
                return page
            after = page.position

    async def search(
        self, event_filter: EventFilter, *, limit: int, offset: int = 0, reverse: bool = False
    ) -> EventPage:
        """See `EventStore`."""
        request = ReadEventsRequest(event_filter, None, limit=limit, offset=offset, reverse=reverse)
        return await self._request(request)

    async def _request(self, request: ReadEventsRequest) -> EventPage:
        """Send a request to a member, failing over to others.

        Raises:
            NoQuorumError: If no member responds in time.
            MicroosError: If some events are unavailable, or the members kept rejecting the request.
        """
        deadline = self._clock.now() + request.wait + RESPONSE_TIMEOUT
        while True:
            # Start with the member that streams its state to this node, because that member is
            # guaranteed to store every event that this node has published or read. A new asker does
            # so even if that member has failed an earlier request.
            asker = MemberAsker(
                self._kernel.any_member, READ, is_final=_is_final, delays=RETRY_DELAYS
            )
            try:
                page = await asker.ask(partial(self._attempt, request), deadline)
            except NoQuorumError as error:
                # One member may reject what another can serve. If that has gone on until the
                # deadline, the rejection mustn't pass for an outage, which callers wait out.
                last = error.__cause__
                if isinstance(last, MicroosError) and is_verdict(last):
                    raise last from None
                raise
            if page is not None:
                return page

    async def _attempt(
        self, request: ReadEventsRequest, member: NodeId, until: float
    ) -> EventPage | None:
        """Return a member's response, or None if this node has begun to follow another member."""
        kernel = self._kernel
        flags = LONG_POLL if request.wait else 0
        # A long poll can't distinguish an idle topic from a broken connection, so abort the poll if
        # the state stream fails over to another member.
        with kernel.log.until_following_another(member):
            reply = await kernel.calls.attempt(member, READ, encode(request), until, flags=flags)
            return _decode(reply.body)
        return None


def _is_final(error: MicroosError) -> bool:
    # A member only reports a gap once it has asked all the others for the events.
    return error.reason == GAP
