"""Follows the event log, for subscriptions and consumer groups alike.

The reader owns its position, because only the reader knows when to move it: a subscription rewinds
when the cluster's timeline is replaced, and a consumer whenever it is assigned a partition. Either
one cancels `next_page` and calls it again, which loses no events.
"""

from microos._base.timing.clock import Clock
from microos.errors import UnavailableError, UncertainError
from microos.event._log.chunk import EventFilter
from microos.event._store import READ_WAIT, EventPage, EventStore

RETRY_DELAY = 1.0
"""Seconds before a failed read is retried."""


async def next_page(
    store: EventStore,
    clock: Clock,
    after: int,
    event_filter: EventFilter,
    *,
    wait: float = READ_WAIT,
) -> EventPage:
    """Return the next matching events after a position, outlasting any outage of the cluster.

    Args:
        wait: Seconds after which an empty page is returned if there are no new events.

    Raises:
        MicroosError: If the read fails in a way that waiting doesn't cure.
    """
    while True:
        try:
            return await store.read(after, event_filter, until=clock.now() + wait)
        except UnavailableError, UncertainError:
            await clock.sleep(RETRY_DELAY)
