"""Carries the streams of a data path's call through the node's thread, one batch at a time.

    ItemSender, ItemReceiver ◀─▶ StreamBridge ◀─▶ CallStreams ◀─▶ link
           the data path's loop      │      the node's thread

The two ends stay in the application's loop, so they behave the same with or without a data
connection. Only pull requests and their responses cross threads.

Threads: one at a time, in the data path's loop.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from microos._base.concurrency.callbacks import do_nothing
from microos._kernel.calls.outgoing import CallerStreams, Outcome
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.calls.streams import PullFunction
from microos._kernel.execution.scheduler import Scheduler
from microos.errors import MicroosError, RejectedError, RemoteProtocolError


class StreamBridge:
    """Stands in for the caller's `ItemSender` and `ItemReceiver` during one attempt."""

    def __init__(self, scheduler: Scheduler, streams: CallerStreams) -> None:
        self._scheduler = scheduler
        self._arguments = streams.arguments
        self._results = streams.results
        self._is_closed = False
        self._pull: PullFunction | None = None
        self._cancel_pull: Callable[[], None] = do_nothing
        """Only the node's thread uses these two attributes."""

    @property
    def streams(self) -> CallerStreams:
        """The ends to pass to the node's driver. Threads: node only."""
        end: Any = self
        arguments = None if self._arguments is None else end
        results = None if self._results is None else end
        return CallerStreams(arguments, results)

    def pull(self, position: int, responder: DeferredResponder) -> None:
        """Threads: node only."""
        self._in_path(self._serve_pull, position, responder)

    def connect(self, pull: PullFunction, end_call: Callable[[MicroosError], None]) -> None:
        """Threads: node only."""
        assert self._results is not None
        self._pull = pull
        self._in_path(self._results.connect, self._request, partial(self._in_node, end_call))

    def disconnect(self) -> None:
        """Threads: node only."""
        self._pull = None
        self._cancel_pull()
        self._in_path(self.close)

    def _in_path(self, function: Callable[..., object], *arguments: object) -> None:
        """Threads: node only."""

        def run() -> None:
            """Threads: one at a time."""
            # Once this attempt is over, the ends may already belong to the next one.
            if not self._is_closed:
                function(*arguments)

        self._scheduler.call_threadsafe(run)

    def close(self) -> None:
        """Detach the ends from this attempt. Idempotent."""
        if not self._is_closed and self._results is not None:
            self._results.disconnect()
        self._is_closed = True

    def _serve_pull(self, position: int, responder: DeferredResponder) -> None:
        assert self._arguments is not None
        respond = partial(self._in_node, responder)
        try:
            batch = self._arguments.pull(position, respond)
        except RemoteProtocolError as error:
            self._in_node(responder.fail, RejectedError(str(error)))
        else:
            if batch is not None:
                respond(batch)

    def _request(
        self, position: int, timeout: float, done: Callable[[Outcome], None]
    ) -> Callable[[], None]:
        """The receiver's `PullFunction`, which has the node's thread send the request."""

        def start() -> None:
            """Threads: node only."""
            if self._pull is not None:
                self._cancel_pull = self._pull(position, timeout, partial(self._in_path, deliver))

        def deliver(outcome: Outcome) -> None:
            done(outcome)  # Look `done` up only now, because `cancel` may have replaced it.

        def cancel() -> None:
            # The receiver only cancels when the call is ending, so `disconnect` does the rest.
            nonlocal done
            done = do_nothing

        self._in_node(start)
        return cancel

    def _in_node(self, function: Callable[..., object], *arguments: object) -> None:
        """Threads: any."""
        self._scheduler.call_in_node(partial(function, *arguments))
