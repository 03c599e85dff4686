"""The choice of an instance for a request that the program itself sends, for example over HTTP.

    with node.router.select("billing") as instance:
        requests.get(f"{instance.url}/invoices", timeout=5)

The block is the request. Its duration and its exception are recorded as those of a call, so
circuit breakers, suspicion and the least load apply. The callee reports no load. The duration
takes its place.

A program in another thread uses the same object, so the outcome travels to the node's thread.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from types import TracebackType

import trio

from microos._base.clock import Clock
from microos.discovery._discovery import Instance
from microos.errors import UnavailableError
from microos.router._explain import rank
from microos.router._pick import Candidate
from microos.router._view import CallAttempt, EndpointView
from microos.rpc.messages import LoadReport


class Choice:
    """The best instance for one request. Enter it to begin the request."""

    def __init__(
        self,
        endpoint: EndpointView,
        candidate: Candidate,
        clock: Clock,
        earlier: tuple[Choice, ...] = (),
    ) -> None:
        """Called by microos only.

        Args:
            endpoint: `SERVICE.*`, which stands for all requests of programs.
            earlier: The failed choices of the same request.
        """
        self.instance: Instance = endpoint.view.instances[candidate.node_id]
        """The instance to send the request to."""
        self._earlier = earlier
        self._endpoint = endpoint
        self._candidate = candidate
        self._clock = clock
        self._attempt: CallAttempt | None = None
        self._error = ""
        self._is_upstream = False
        self._token = trio.lowlevel.current_trio_token()

    @cached_property
    def instances(self) -> tuple[Instance, ...]:
        """All instances of the service, the best one first. They are ranked at the first access."""
        if trio.lowlevel.in_trio_run():
            return self._rank()
        run_sync = trio.from_thread.run_sync  # det: for programs in other threads
        try:
            return run_sync(self._rank, trio_token=self._token)
        except trio.RunFinishedError:  # The node has stopped.
            return (self.instance,)

    def _rank(self) -> tuple[Instance, ...]:
        endpoint = self._endpoint
        ranked = (row.candidate for row in rank(endpoint, self._clock.now()))
        others = (endpoint.view.instances[c.node_id] for c in ranked if c is not self._candidate)
        return (self.instance, *others)

    def __enter__(self) -> Instance:
        """Begin the request; return the instance."""
        self._run(self._begin)
        return self.instance

    def fail(self, error: str, *, upstream: bool = False) -> None:
        """Record that the instance has failed, although the block raises no exception.

        Args:
            error: The reason, such as `status 503`.
            upstream: The instance responded that one of its dependencies failed. It is then avoided
                for a moment, but its circuit stays closed.
        """
        self._error, self._is_upstream = error, upstream

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """End the request. An exception counts as a failure of the instance."""
        if isinstance(error, Exception):
            self._error = repr(error)
        is_cancelled = error is not None and not isinstance(error, Exception)
        self._run(self._cancel if is_cancelled else self._end)

    def _run(self, function: Callable[[], None]) -> None:
        """Run a function in the node's thread, in the order of these calls."""
        if trio.lowlevel.in_trio_run():
            function()
        else:
            with suppress(trio.RunFinishedError):  # The node has stopped.
                self._token.run_sync_soon(function)

    def _begin(self) -> None:
        endpoint, now = self._endpoint, self._clock.now()
        endpoint.calls += 1
        # Since the choice, the instance may have left, or another thread may test its circuit.
        if endpoint.may_call(self._candidate, now):
            self._attempt = CallAttempt(endpoint, self._candidate, now)

    def _end(self) -> None:
        endpoint, attempt, now = self._endpoint, self._attempt, self._clock.now()
        if self._error:
            endpoint.errors += 1
        else:
            endpoint.successes += 1
        if attempt is None:
            return
        if self._is_upstream:
            attempt.upstream_failed(now)
        elif self._error:
            attempt.failed(UnavailableError(self._error), now)
        else:
            elapsed = now - attempt.since
            attempt.record_response(LoadReport(0, int(elapsed * 1e6), 1), now)
        attempt.close()

    def _cancel(self) -> None:
        if self._attempt is not None:
            self._attempt.close()
