"""Bounds on the threads and the memory that HTTP requests can occupy."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TypeVar

import anyio
from starlette.requests import Request

from microos._base.limits import MIB
from microos.errors import LimitError, OverloadedError

T = TypeVar("T")

BODY_MAX = 2 * MIB
"""The size of a request body, which fits an event of 1 MiB in base64."""

WAIT = 10.0
"""Seconds that a request waits for a thread. After that, its client may have given up on it."""


class Threads:
    """Threads for requests that take long, so that health checks still find a free one.

    Args:
        count: Most requests that run at once.
        waiting: Most requests that wait. Further ones are refused.
    """

    def __init__(self, count: int, waiting: int) -> None:
        self._count = count
        self._waiting = waiting

    @cached_property
    def _limiter(self) -> anyio.CapacityLimiter:
        """Made by the first request, because it belongs to the event loop of the server."""
        return anyio.CapacityLimiter(self._count)

    async def run(self, function: Callable[[], T]) -> T:
        """Run a function in one of the threads.

        Raises:
            OverloadedError: Too many requests wait, or no thread became free within `WAIT`.
        """
        borrower, has_thread = object(), False
        if self._limiter.statistics().tasks_waiting < self._waiting:
            with anyio.move_on_after(WAIT):
                await self._limiter.acquire_on_behalf_of(borrower)
                has_thread = True
        if not has_thread:
            raise OverloadedError("too many requests like this one at once; try again later")
        try:
            return await anyio.to_thread.run_sync(function, limiter=anyio.CapacityLimiter(1))
        finally:
            self._limiter.release_on_behalf_of(borrower)


async def read_body(request: Request) -> bytes:
    """Return the body of a request, or raise LimitError if it is too large."""
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > BODY_MAX:
            raise LimitError(f"the request has more than {BODY_MAX} bytes; send less")
    return bytes(body)
