"""Following the event log outlasts an outage, but not a permanent error."""

from typing import Any

import pytest
from trio.testing import MockClock

from microos._base.timing.clock import SystemClock
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    RemoteError,
    UnauthorizedError,
    UncertainError,
)
from microos.event._log.chunk import EventFilter
from microos.event._log.follower import RETRY_DELAY, next_page
from microos.event._store import READ_WAIT, EventPage


class FailingStore:
    """Raises the given errors in turn, and then responds."""

    def __init__(self, *errors: MicroosError) -> None:
        self.reads: list[tuple[int, float]] = []
        self._errors = list(errors)

    async def read(self, after: int, event_filter: EventFilter, *, until: float) -> EventPage:
        self.reads.append((after, until))
        if self._errors:
            raise self._errors.pop(0)
        return EventPage((), after + 1)


async def test_a_failed_read_is_repeated_from_the_same_position_after_a_delay(
    autojump_clock: MockClock,
) -> None:
    store: Any = FailingStore(NoQuorumError(), UncertainError())

    page = await next_page(store, SystemClock(), 7, EventFilter())

    assert page.position == 8
    assert store.reads == [(7, READ_WAIT + retries * RETRY_DELAY) for retries in range(3)]


@pytest.mark.parametrize("error", [UnauthorizedError, RejectedError, RemoteError])
async def test_a_read_that_fails_permanently_is_not_repeated(
    autojump_clock: MockClock, error: type[MicroosError]
) -> None:
    store: Any = FailingStore(error())

    with pytest.raises(error):
        await next_page(store, SystemClock(), 7, EventFilter())
