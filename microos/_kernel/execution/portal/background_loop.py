"""An asyncio event loop in a thread of its own, for applications that can't lend us theirs.

A Django project may declare `async def` handlers and tasks, but has no event loop under WSGI, and
no lifespan in which to open a node under ASGI.

Threads: any.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from threading import Thread

from microos._kernel.execution.portal.event_loop import CANCEL_TIMEOUT, AsyncioFrontEnd
from microos._kernel.execution.portal.front_ends import AdapterFactory
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.portal.threads import BlockingFrontEnd


@contextmanager
def loop_in_thread() -> Iterator[asyncio.AbstractEventLoop]:
    """Run an asyncio event loop in another thread until the block exits."""
    started: Future[asyncio.AbstractEventLoop] = Future()
    stopping: Future[None] = Future()

    async def run() -> None:
        started.set_result(asyncio.get_running_loop())
        await asyncio.wrap_future(stopping)

    thread = Thread(target=lambda: asyncio.run(run()), name="microos-handlers", daemon=True)
    thread.start()
    try:
        yield started.result()
    finally:
        stopping.set_result(None)
        thread.join(CANCEL_TIMEOUT)


class BackgroundFrontEnd(AsyncioFrontEnd):
    """The front end of an application that mixes threads with event loops of its own."""

    follows_caller = True

    def __init__(
        self, portal: Portal, loop: asyncio.AbstractEventLoop, threads: BlockingFrontEnd
    ) -> None:
        super().__init__(portal, loop, threads)
        threads.is_in_event_loop = lambda: asyncio._get_running_loop() is not None


@asynccontextmanager
async def open_with_background_loop[T](  # det: closed by its own `async with`
    open_node: Callable[[AdapterFactory], AbstractAsyncContextManager[T]],
) -> AsyncIterator[T]:
    """Run a node whose `async def` functions have an event loop to themselves."""
    # Starting and joining the thread blocks trio, but the node isn't running at either time.
    with loop_in_thread() as loop:
        manager = open_node(lambda portal, threads: BackgroundFrontEnd(portal, loop, threads))
        async with manager as node:
            yield node
