"""Load balancing for requests that the application sends itself, for example over HTTP.

    with node.router.select("billing") as instance:
        requests.get(f"{instance.url}/invoices", timeout=5)

The `with` block is an attempt of a call to `SERVICE.*`, with the same span and `RoutedAttempt` as
in RPC, from which all statistics and findings follow. Since the callee sends no load report, the
block's duration is used as the service time.

Applications in other threads use a `SelectedInstance` directly rather than through a proxy, so it
records the outcome while holding `shared_state.lock`.

Threads: any.
"""

from collections.abc import Mapping
from contextlib import ExitStack
from functools import cached_property
from http import HTTPStatus
from types import TracebackType

from microos._base.concurrency import shared_state
from microos._base.telemetry.durations import (
    FAILED,
    MISMATCH_STATUSES,
    OUTCOME_HEADER,
    OVERLOADED,
    REJECTED,
    outcome_of_status,
)
from microos._base.telemetry.recorded_span import RecordedSpan
from microos._base.telemetry.trace_context import RemoteParent
from microos.discovery._instance import Instance
from microos.errors import (
    MicroosError,
    OverloadedError,
    RejectedError,
    RemoteError,
    UnavailableError,
    UncertainError,
)
from microos.router._balancing.pick import Candidate
from microos.router._calls.attempt import RoutedAttempt, begin_attempt
from microos.router._calls.network_errors import is_network_error, is_timeout
from microos.router._routing import Routing
from microos.router._selection import InstanceSelector
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.explain import rank
from microos.rpc.messages import LoadReport

SHED_STATUSES = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS)
"""The status codes that stand for overload if they come with `Retry-After`."""


class SelectedInstance:
    """The instance chosen for one request, as returned by `Router.select`.

    Send the request inside a `with` block, which yields the `Instance`. The router records how long
    the block takes, and counts a network error or a timeout as a failure of the instance. An
    exception from `raise_for_status()` is judged by its status code, so a 404 isn't held against
    the instance. Neither is a cancellation or any other exception, unless you call `fail`.

    Example:
        >>> node.discovery.announce("billing", port=8080)
        >>> choice = node.router.select("billing")
        >>> with choice as instance:
        ...     print(f"GET {instance.url}/invoices")
        ...     choice.fail("status 503")
        GET http://127.0.0.1:8080/invoices
    """

    def __init__(
        self,
        endpoint: RoutedEndpoint,
        candidate: Candidate,
        routing: Routing,
        earlier: tuple[SelectedInstance, ...] = (),
        key: str | None = None,
        selector: InstanceSelector | None = None,
    ) -> None:
        """Not part of the public API; use `Router.select`.

        Args:
            endpoint: The `SERVICE.*` pseudo-endpoint, which tracks all such requests.
            candidate: The chosen instance.
            routing: The node's routing state.
            earlier: The instances that were already tried for this request and failed.
            key: The request's affinity key.
            selector: The instances that a traffic split has assigned the request to.
        """
        self.instance: Instance = endpoint.service.instances[candidate.node_id]
        """The instance to send the request to."""
        self._earlier = earlier
        self._endpoint = endpoint
        self._candidate = candidate
        self._routing = routing
        self._clock = routing.clock
        self._attempt: RoutedAttempt | None = None
        self._key = key
        self._selector = selector
        self._error: BaseException | None = None
        """The error that an RPC call with the same outcome would have raised."""
        self._is_excused = False
        """Whether that error says nothing about the instance."""
        self._was_shed = False
        """Whether the response says that the instance or one of its dependencies is overloaded."""
        self._is_streamed = False
        """Whether the body arrives at its source's pace, which may be a visitor's."""
        self._status: int | None = None
        self._since = 0.0
        self._block = ExitStack()

        self._span: RecordedSpan | None = None
        """The call's span, for as long as the call is open."""
        self._number = 1
        """The position among the call's attempts."""
        self._is_last = True
        if earlier and earlier[-1]._span is not None:
            # The failed attempt hasn't ended the call yet, so this one takes over its span.
            failed = earlier[-1]
            failed._is_last = False
            self._span = failed._span
            self._number = failed._number + 1

    @cached_property
    def instances(self) -> tuple[Instance, ...]:
        """All instances of the service, best first. The ranking is computed on first access."""
        endpoint = self._endpoint
        with shared_state.lock:
            ranked = (row.candidate for row in rank(endpoint, self._clock.now()))
            others = (
                endpoint.service.instances[each.node_id]
                for each in ranked
                if each is not self._candidate
            )
            return (self.instance, *others)

    def __enter__(self) -> Instance:
        """Start timing the request, and return the instance."""
        self._begin_attempt()
        return self.instance

    def _begin_attempt(self, parent: RemoteParent | None = None) -> RecordedSpan:
        """Start timing the request, and return the span of the call that it belongs to."""
        endpoint = self._endpoint
        if self._span is None:
            self._span = self._routing.begin_call(endpoint, parent)
        self._since = self._clock.now()
        # A streamed request is only reported once it has ended. If it stalled, it would otherwise
        # make the instance look stuck, or hold on to its circuit's only trial call.
        if not self._is_streamed:
            self._report_start(self._since)
        self._block.enter_context(self._span.attempt_as_current(self._number))
        return self._span

    def _report_start(self, now: float) -> None:
        endpoint = self._endpoint
        with shared_state.lock:
            # Recheck the instance, because it may have left the cluster since it was selected, or
            # another thread may have started a trial call through its circuit breaker.
            if endpoint.may_call(self._candidate, now):
                self._attempt = begin_attempt(
                    endpoint,
                    self._candidate,
                    now,
                    self._key,
                    self._selector,
                    is_retry=bool(self._earlier),
                )

    def fail(self, error: str, *, upstream: bool = False) -> None:
        """Mark the request as failed. Use this if it fails without raising an exception.

        Args:
            error: A description of the failure, such as `"status 503"`.
            upstream: Pass True if the instance responded, and the request or a dependency may be
                at fault, as with HTTP 500 or 502. Its circuit then stays closed, and it only loses
                its traffic if it fails more often than its peers. Defaults to False.
        """
        self._error = RemoteError(error) if upstream else UnavailableError(error, reason="failed")

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Record the outcome. Only a network error or a status code is the instance's doing."""
        self._end_attempt(error)
        self._end_call()

    def _end_attempt(self, error: BaseException | None) -> None:
        assert self._span is not None
        self._block.close()
        if error is not None:
            self._classify(error)
        now = self._clock.now()
        took = now - self._since
        self._span.record_attempt(self._number, self.instance.name, took, self._error or "")
        if self._is_streamed:
            self._report_start(now)
        if self._attempt is not None:
            with shared_state.lock:
                self._settle(self._attempt, now)

    def _end_call(self) -> None:
        """End the call with this attempt's outcome, unless a retry has taken it over."""
        assert self._span is not None
        if self._is_last:
            if self._status is not None:
                self._span["status"] = self._status
            self._endpoint.end_call(self._span, self._error)
        self._span = None

    def _classify(self, error: BaseException) -> None:
        """Note the outcome that an exception stands for, and whether the instance is to blame."""
        # The errors of httpx and Requests carry the response, and aiohttp's and urllib's mimic it.
        response = getattr(error, "response", error)
        status = getattr(response, "status_code", None) or getattr(response, "status", None)
        # Keep only the type, because the message may quote the query or a header.
        name = type(error).__name__
        if isinstance(status, int) and status >= HTTPStatus.MULTIPLE_CHOICES:
            record_status(self, status, getattr(response, "headers", None) or {})
        elif not isinstance(error, Exception):
            self._error = BaseException()  # A cancellation, without the frames of its traceback.
        elif self._error is not None:
            pass  # Keep the outcome that the application has set with `fail`.
        elif not is_network_error(error):
            self._error = MicroosError(name)
            self._is_excused = True
        elif is_timeout(error):
            self._error = UncertainError(name, reason="deadline")
            # Don't blame the instance for a timeout that was too short for any instance.
            if self._clock.now() - self._since < self._endpoint.fair_timeout(is_imposed=False):
                self._is_excused = True
        else:
            self._error = UnavailableError(name, reason="connection_lost")

    def _settle(self, attempt: RoutedAttempt, now: float) -> None:
        """Report an outcome to the balancer, the circuit breaker and the instance's metrics."""
        error = self._error
        if self._is_excused:
            attempt.excuse(now)
        elif self._was_shed and error is not None:
            attempt.record_overload(error, now, was_shed=True)
        elif isinstance(error, UnavailableError | UncertainError):
            attempt.failed(error, now)
        elif self._is_streamed and isinstance(error, MicroosError | None):
            attempt.record_untimed_response(error, now)
        elif error is None or isinstance(error, MicroosError):
            # A quick failure or rejection mustn't make the instance look fast.
            load = LoadReport(in_flight=0, service_us=int((now - attempt.since) * 1e6))
            attempt.record_response(load if error is None else None, now)
            attempt.record_outcome(error, now)
        else:
            attempt.record_duration(error, now)  # A cancellation counts for nothing.
        attempt.close()


def record_status(choice: SelectedInstance, status: int, headers: Mapping[str, str]) -> None:
    """Give a request the outcome that an HTTP status code stands for."""
    choice._status = int(status)
    message = f"status {status}"
    outcome = outcome_of_status(status)
    marker = headers.get(OUTCOME_HEADER)
    # A view that has met overload sends no `Retry-After` if a retry could repeat its side effects.
    asks_to_wait = status in SHED_STATUSES and ("Retry-After" in headers or marker == OVERLOADED)
    choice._was_shed = asks_to_wait and marker not in (FAILED, REJECTED)
    if choice._was_shed and marker == OVERLOADED:
        choice._error = RemoteError(message, reason="overloaded")
    elif choice._was_shed and outcome == FAILED:
        choice._error = OverloadedError(message, reason="shed")
    elif outcome == FAILED:
        # Only 503 says that the instance itself can't serve requests.
        is_passed_on = marker == FAILED
        choice.fail(message, upstream=is_passed_on or status != HTTPStatus.SERVICE_UNAVAILABLE)
    elif status in MISMATCH_STATUSES and marker != REJECTED:
        # Naming the endpoint makes this a mismatch (see `is_mismatch`).
        choice._error = RejectedError(message, endpoint=choice._endpoint.name)
    elif outcome == REJECTED:
        choice._error = RejectedError(message)
