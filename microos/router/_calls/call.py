"""The logical call, which produces one result or error from one or more attempts.

    call ─▶ call middleware ─▶ encode ─▶ pick ─▶ attempt middleware ─▶ calls.post
                                          ▲                                 │
                                          └── backoff, another instance ◀───┤ retryable error
                                                                            ▼
                                                                   decode ─▶ result

The deadline is computed up front from the call's `timeout` argument, falling back to the stub's,
the instances' and then the node's default. Deadlines propagate: a call made inside a handler
expires at least max(2 ms, 5%) before the handler's own deadline, which leaves the handler time to
respond. No attempt or backoff extends past the deadline, and middleware is cancelled if it overruns
the deadline by `MIDDLEWARE_GRACE` seconds.

A call has no retry state until an attempt fails or becomes overdue (`encoded_call.py`).

Threads: one at a time, whichever runs the dispatcher's data path.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

import msgspec

from microos._base.concurrency import shared_state
from microos._base.failures.exceptions import is_overload, is_raised_as
from microos._base.security.actors import actor, current_identity
from microos._base.security.authorizer import Authorizer
from microos._base.telemetry.durations import SpanDurations, is_mismatch
from microos._base.telemetry.log_record import safe_str
from microos._base.telemetry.span import CANCELLED
from microos._base.telemetry.span_recorder import SpanRecorder
from microos._base.types import RandomSource
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.outgoing import CallerStreams, OutcomeWaiter, command_flags
from microos._kernel.execution.handle import Executor, current_deadline, run_inline
from microos.errors import MicroosError, NoMemberError, UnavailableError, UncertainError
from microos.router._calls.attempt import RoutedAttempt, begin_attempt
from microos.router._calls.encoded_call import EncodedCall
from microos.router._calls.error_classes import has_application_errors, restore
from microos.router._calls.hedges import HedgeableRequest, HedgedRequest
from microos.router._calls.middleware import (
    CallMiddleware,
    EncodedContract,
    EndpointContract,
    OutgoingCall,
    compose,
    filter_middleware,
)
from microos.router._retries.retry import lacks_endpoint, never_started, refuses_repeats
from microos.router._selection import OWN_CLUSTER, InstanceSelector, confined_to
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.service import NO_NODES, RoutedService
from microos.router._splits.tags import SplitTags
from microos.rpc.failure import load_of
from microos.rpc.messages import FOR_PEERING, JSON, NO_FAILOVER, REPEATABLE, SAGA, ResponseFrame
from microos.rpc.metadata import Metadata

MARGIN_MIN = 0.002
MARGIN_RATIO = 0.05
"""A nested call reserves max(2 ms, 5%) of the remaining time for the enclosing handler."""

MIDDLEWARE_GRACE = 0.02
"""Seconds that middleware may run past the deadline, since attempts can time out 10 ms late."""

HEDGE_INTERVAL = 0.05
"""Seconds between checks for in-flight requests that should be hedged."""


class DispatchContext(msgspec.Struct, frozen=True):
    """What all of a node's dispatchers share."""

    endpoints: Mapping[str, RoutedEndpoint]
    look_up: Callable[[str], RoutedEndpoint]
    """Creates or refreshes an endpoint's routing state. Only the node's thread may call this."""
    timeout: float
    """The default timeout in seconds, for endpoints that don't declare one."""
    random: RandomSource
    access: Authorizer
    recorder: SpanRecorder
    durations: SpanDurations
    tags: SplitTags
    is_in_saga: Callable[[], bool]


class _DurationsFor(msgspec.Struct, frozen=True):
    """Lets the call history show another cluster as a call's source, instead of this process.

    Threads: any.
    """

    account: str
    durations: SpanDurations

    def add(self, name: str, error: BaseException | None, duration: float) -> None:
        self.durations.add((name, self.account), error, duration)


class UndecodedResult(msgspec.Struct):
    """A response whose outcome isn't known yet, because its body may not fit the declared type.

    Threads: any.
    """

    encoded: EncodedCall
    attempt: RoutedAttempt
    """The request or hedge that got the response."""
    body: bytes
    received_at: float

    def decode(self, contract: EndpointContract) -> Any:
        """Return the result and end the call. This runs application code, such as validators."""
        try:
            result = self.decode_attempt(contract)
        except BaseException as error:
            self.encoded.endpoint.end_call(self.encoded.call._span, error)
            raise
        self.encoded.endpoint.end_call(self.encoded.call._span, None)
        return result

    def decode_attempt(self, contract: EndpointContract) -> Any:
        """Like `decode`, but only end the attempt, because middleware has yet to see the result."""
        try:
            result = contract.decode(self.body)
        except MicroosError as error:
            self.attempt.record_outcome(error, self.received_at)
            raise
        if self.encoded.call._streams is None:
            self.attempt.record_outcome(None, self.received_at)
        else:  # A stream's duration doesn't belong in the instance's latency.
            self.attempt.record_evidence(None, self.received_at)
        return result


class CallDispatcher:
    """Runs logical calls, including their middleware, retries and hedging.

    Each data path has its own dispatcher. They share the routing state, and only change it while
    holding `shared_state.lock`.

    Args:
        calls: The data path's RPC driver.
        middleware: All configured middleware. Only the `call` and `attempt` kinds are used.
        executor: Runs serialization in the application's thread when middleware is configured.
            Without middleware, `Node.call` encodes the arguments and decodes the result itself.
    """

    def __init__(
        self,
        shared: DispatchContext,
        calls: CallDriver,
        middleware: Sequence[CallMiddleware],
        executor: Executor,
    ) -> None:
        self._shared = shared
        self._calls = calls
        self._scheduler = calls.scheduler
        self._access = shared.access
        self._random = shared.random
        self._tags = shared.tags
        self._executor = executor

        # The call middleware is composed once. The attempt middleware wraps a particular attempt,
        # so `_through_middleware` composes it each time.
        call_middleware = filter_middleware("call", middleware)
        self._call_chain = compose(call_middleware, self._encode_and_send)
        """Runs a call through the call middleware, and then sends it."""
        self._attempt_middleware = filter_middleware("attempt", middleware)
        self.has_middleware = bool(call_middleware or self._attempt_middleware)

        self._hedgeable: dict[OutcomeWaiter, HedgeableRequest] = {}
        """In-flight requests that are eligible for hedging, oldest first."""
        self._hedges: dict[OutcomeWaiter, HedgedRequest] = {}
        """The hedging state of the requests that have become overdue."""
        self._is_hedge_check_scheduled = False
        """Whether the timer is set that looks for overdue requests. All requests share it."""

    async def call(
        self,
        contract: EndpointContract,
        arguments: tuple[Any, ...],
        timeout: float | None,
        key: str | None,
        selector: InstanceSelector | None,
        streams: CallerStreams | None,
    ) -> Any:
        """Make a call and return its result. See `Routing.call` for arguments and errors."""
        now = self._scheduler.now()
        name = contract.name
        shared = self._shared
        endpoint = shared.endpoints.get(name)
        if endpoint is None or not endpoint.service.was_known:
            endpoint = await self._look_up_in_node(name)
        flags = contract.flags
        if (handler := current_deadline.get()) is not None:
            flags |= handler.inherited_flags
        if shared.is_in_saga():
            flags |= SAGA
        fallback = shared.timeout if streams is None else inf
        usual_timeout = contract.timeout or endpoint.default_timeout(selector, fallback)
        if timeout is None:
            timeout = usual_timeout
        deadline = self._deadline(contract, timeout, now)

        # Describe the call, in the form in which middleware sees it too.
        span = shared.recorder.span("call", name, durations=shared.durations)
        service = endpoint.service.name
        access_token = self._access.token_for(service)
        if actor.get() is not None:
            # This is an admin command, which must not inherit the permissions of our service.
            flags |= command_flags()
        call = OutgoingCall(
            contract, service, name, arguments, deadline, span, key, access_token, flags
        )
        call._selector = selector
        call._streams = streams
        user = current_identity()
        call._may_fail_over = not flags & NO_FAILOVER and (user is None or user.is_service)
        # Someone else has chosen the deadline if an inherited one leaves less than half of our
        # timeout, or if the call is in JSON, which means that it comes from a gateway's client.
        is_imposed = deadline < now + timeout / 2 or bool(flags & JSON)
        # However slow an endpoint has become, missing its usual timeout always counts.
        call._fair_timeout = min(endpoint.fair_timeout(is_imposed=is_imposed), usual_timeout / 2)
        if flags & FOR_PEERING:
            call._fair_timeout = inf  # Another cluster has chosen the input (`call_for_peering`).

        # From here on, the call counts in the statistics, and its span must end whatever happens.
        endpoint.calls += 1
        endpoint.in_progress += 1
        try:
            if self.has_middleware:
                _set_repeatable(call, is_repeatable=endpoint.is_idempotent(contract.idempotent))
                with span.as_current():
                    result = await self._run_middleware(call)
            else:
                # Most calls get here, so this inlines `_encode_and_send`, minus the executor.
                encoded = self._route(call, contract.encode(arguments), endpoint, now)
                try:
                    result = await self._attempt(encoded, encoded.first_attempt)
                except MicroosError as error:
                    result = await self._retry(encoded, error)
        except BaseException as error:
            if call._latest_attempt is not None:
                # It is still open if a signal handler has raised outside `_attempt`'s `try`.
                call._latest_attempt.close()
            endpoint.end_call(call._span, error)
            raise
        finally:
            endpoint.in_progress -= 1

        if self.has_middleware:
            endpoint.end_call(call._span, None)
            return result
        # We may be in the node's thread, which must leave decoding to the application's.
        has_result = streams is None or streams.results is None
        if has_result and isinstance(contract, EncodedContract):
            return result
        return result.decode(contract)

    async def call_for_peering(
        self,
        contract: EncodedContract,
        body: bytes,
        timeout: float,
        metadata: dict[str, str],
        key: str | None,
        account: str,
    ) -> tuple[bytes, Mapping[str, str]]:
        """Make another cluster's call. See `Routing.call_for_peering`."""
        now = self._scheduler.now()
        shared = self._shared
        name = contract.name
        endpoint = shared.look_up(name)
        service = endpoint.service.name
        durations = _DurationsFor(account, shared.durations)
        span = shared.recorder.span("call", name, durations=durations)
        token = self._access.token_for(service)
        call = OutgoingCall(
            contract, service, name, (), now + timeout, span, key, token, contract.flags, metadata
        )
        call._selector = OWN_CLUSTER
        call._is_peering = True
        # The other cluster may have sent a repeatable call elsewhere too, so it may have run.
        call._was_hedged = bool(contract.idempotent)
        # It has also chosen the deadline and the input, so its timeouts never open our circuits.
        # Outlier detection still finds an instance that hangs.
        call._fair_timeout = inf

        endpoint.calls += 1
        endpoint.in_progress += 1
        try:
            encoded = self._route(call, body, endpoint, now)
            try:
                result = await self._attempt(encoded, encoded.first_attempt)
            except MicroosError as error:
                result = await self._retry(encoded, error)
        except BaseException as error:
            endpoint.end_call(span, error)
            raise
        finally:
            endpoint.in_progress -= 1
        return result.decode(contract), call.reply_metadata

    async def _look_up_in_node(self, name: str) -> RoutedEndpoint:
        """Return an endpoint's routing state, which only the node's thread may create.

        If the service is unknown, this also refreshes the advice that the call's error will give.
        """
        look_up = partial(self._shared.look_up, name)
        return await self._scheduler.in_node(run_inline(look_up))

    def _deadline(self, contract: EndpointContract, timeout: float, now: float) -> float:
        """Return the deadline for a call that starts now.

        Raises:
            UnavailableError: If the enclosing handler's deadline leaves no time for the call.
        """
        if not timeout > 0.0:  # Unlike `<=`, this also rejects NaN.
            raise ValueError(f"{contract.name}: the timeout must be positive, got {timeout!r}")
        outer = current_deadline.get()
        if outer is not None and outer.deadline < inf:
            remaining = outer.time_left()
            timeout = min(timeout, remaining - max(MARGIN_MIN, MARGIN_RATIO * remaining))
            if timeout <= 0.0:
                raise UnavailableError(
                    f"call to {contract.name!r} was not sent: only {max(0.0, remaining):.3f} s "
                    "remain until the current handler's deadline; increase the upstream timeout",
                    reason="deadline",
                )
        return now + timeout

    async def _run_middleware(self, call: OutgoingCall) -> Any:
        """Run the middleware chain, cancelling it if it overruns the deadline."""
        with self._scheduler.timeout_at(call.deadline + MIDDLEWARE_GRACE):
            try:
                return await self._call_chain(call)
            except UnavailableError as error:
                # `UnavailableError` promises that no handler ran, but middleware may raise it after
                # an attempt that did start one.
                if call._attempts_started and is_raised_as(error, UnavailableError):
                    raise _interrupted_error(call, error) from error
                raise
        # We only get here if the timeout has cancelled the chain.
        message = (
            f"call to {call.endpoint!r} timed out in middleware; increase the timeout or reduce "
            "the middleware's latency"
        )
        if call.attempt:
            raise UncertainError(message, reason="deadline")
        raise UnavailableError(message, reason="deadline")

    async def _encode_and_send(self, call: OutgoingCall) -> Any:
        """Send the call at the end of the middleware chain, using whatever time remains."""
        endpoint = self._shared.endpoints.get(call.endpoint)
        if endpoint is None or not endpoint.service.was_known:
            endpoint = await self._look_up_in_node(call.endpoint)
        body = await self._executor(partial(call._contract.encode, call.arguments))
        encoded = self._route(call, body, endpoint, self._scheduler.now())
        try:
            return await self._through_middleware(encoded, encoded.first_attempt)
        except MicroosError as error:
            return await self._retry(encoded, error)

    def _route(
        self, call: OutgoingCall, body: bytes, endpoint: RoutedEndpoint, now: float
    ) -> EncodedCall:
        """Choose the instance for a call's first attempt."""
        service = endpoint.service
        tags = call.metadata
        if self._tags.conditions:
            # The entry belongs to this call, because its siblings share the trace.
            tags = self._tags.of(call._span.trace, call.metadata)
            call._split_entry = self._tags.encode(call._span.trace, tags)
        if now >= call.deadline:
            raise UnavailableError(
                f"call to {call.endpoint!r} was not sent: deadline exceeded; increase the timeout",
                reason="deadline",
            )
        may_have_run = call.attempt > 0 and call._may_have_run  # Middleware may proceed twice.
        with shared_state.lock:
            service.budget.record_call(now)
            _restrict_clusters(call, service)
            if service.splits:
                call._selector = endpoint.select(call._selector, call.key, tags)
            unsafe = endpoint.not_idempotent if may_have_run and call.idempotent else NO_NODES
            candidate = endpoint.choose(now, call.key, call._selector, declined=unsafe)
            if candidate is None:
                raise UnavailableError(
                    f"call to {call.endpoint!r} was not repeated: no instance is idempotent",
                    reason="not_idempotent",
                )
            attempt = begin_attempt(endpoint, candidate, now, call.key, call._selector)
            call._latest_attempt = attempt
        call.attempt += 1
        call.instance = attempt.instance
        if not may_have_run:
            claim = call._contract.idempotent
            _set_repeatable(call, is_repeatable=endpoint.is_idempotent_on(attempt.instance, claim))
        return EncodedCall(call, body, endpoint, endpoint.policy.retry, attempt)

    async def _retry(self, encoded: EncodedCall, failure: MicroosError) -> Any:
        """Retry a call whose first attempt has failed, for as long as the policy allows."""
        call = encoded.call
        try:
            while True:
                retry_at = await self._prepare_retry(encoded, failure)
                if retry_at is None:
                    raise encoded.retry_state.final_error(failure)
                if retry_at > self._scheduler.now():
                    await self._scheduler.sleep_until(retry_at)
                with shared_state.lock:
                    attempt = _route_retry(encoded, failure, self._scheduler.now())
                    if attempt is None:
                        raise encoded.retry_state.final_error(failure)
                    call._latest_attempt = attempt
                call.attempt += 1
                call.instance = attempt.instance
                try:
                    return await self._through_middleware(encoded, attempt)
                except MicroosError as error:
                    failure = error
        finally:
            # The errors' tracebacks lead back here, which would keep the request in memory.
            encoded.retry_state.forget_errors()
            del failure

    async def _prepare_retry(self, encoded: EncodedCall, error: MicroosError) -> float | None:
        """Return when to retry a failed attempt, or None if its error is final."""
        call = encoded.call
        endpoint = encoded.endpoint
        retry_state = encoded.retry_state
        if call._streams is not None and call._streams.have_started:
            return None  # The items can't be transferred again.

        # A rejected token is renewed once per call, and doesn't count as a failure or a retry.
        if not encoded.has_renewed_token and self._access.is_token_rejection(call.endpoint, error):
            encoded.has_renewed_token = await self._try_to_renew_token(call)
            if encoded.has_renewed_token:
                return self._scheduler.now()

        if refuses_repeats(error) and call.idempotent and not call._may_have_run:
            encoded.was_refused = True
            return self._scheduler.now()

        assert call.instance is not None
        retry_state.failed(call.instance.node, error)
        if lacks_endpoint(error) and endpoint.is_missing:
            # Every instance has rejected the endpoint, so report which ones they do serve.
            raise retry_state.final_error(endpoint.missing_endpoint_error())

        # Leave the decision to the policy. The candidates and the budget are shared by all threads.
        now = self._scheduler.now()
        with shared_state.lock:
            if call._may_have_run:
                call._stay_in_cluster(endpoint.service.has_imports)
            selected = endpoint.selected(call._selector)
            has_untried = any(each.node_id not in retry_state.nodes for each in selected)
            delay = retry_state.next_delay(
                now, endpoint.service.budget, self._random, has_untried=has_untried
            )
        if delay is None:
            return None
        if not is_overload(error):  # `_route_retry` may yet find that no instance has room.
            endpoint.retries += 1
        return now + delay

    async def _try_to_renew_token(self, call: OutgoingCall) -> bool:
        """Replace the call's access token, or return False if no new one is available."""
        renewal = self._access.authority.renewed(call._token, call.deadline)
        token = await self._scheduler.in_node(renewal)
        if not token:
            return False
        call._token = token
        return True

    async def _through_middleware(self, encoded: EncodedCall, attempt: RoutedAttempt) -> Any:
        """Make one attempt, wrapped in the `attempt` middleware if there is any."""
        if not self._attempt_middleware:
            return await self._attempt(encoded, attempt)

        async def innermost(call: OutgoingCall) -> Any:
            return await self._attempt(encoded, attempt)

        call = encoded.call
        started_before = call._attempts_started
        try:
            return await compose(self._attempt_middleware, innermost)(call)
        except MicroosError as error:
            # If this attempt may have started a handler, an error from middleware that says
            # otherwise would make an unsafe retry look safe.
            if call._attempts_started > started_before and never_started(error):
                raise _interrupted_error(call, error) from error
            raise
        finally:
            attempt.close()  # The middleware may never have proceeded to `_attempt`.

    async def _attempt(self, encoded: EncodedCall, attempt: RoutedAttempt) -> Any:
        """Send the request, and return the result or raise the attempt's error.

        Either way, the outcome is reported to the balancer, the circuit breaker and the span.
        Unless middleware needs its value, the result is an `UndecodedResult`.
        """
        call = encoded.call
        number = call.attempt  # A hedge would increment `call.attempt` while we wait.
        call._attempts_started += 1  # Assume that a handler starts, until an error says otherwise.
        try:
            if call._streams is not None:
                # `_stream` closes the attempt, because a stream's duration says nothing about load.
                response = await self._stream(encoded, attempt)
                now = self._scheduler.now()
            else:
                waiter: OutcomeWaiter = self._scheduler.waiter()
                cancel = encoded.post(self._calls, attempt, waiter.settle)
                if call._flags & REPEATABLE:  # Only then may a second instance run the call too.
                    request = HedgeableRequest(encoded, attempt, cancel)
                    response = await self._wait_hedged(request, waiter)
                else:
                    response = await waiter.wait(cancel)
                now = self._scheduler.now()
                with shared_state.lock:
                    attempt.record_response(response.load, now)
        except BaseException as error:
            now = self._scheduler.now()
            _record_failure(call, attempt, error, now)
            to_raise = _explained(call, attempt, error)
            call._span.record_attempt(number, attempt.instance.name, now - attempt.since, to_raise)

            try:
                if isinstance(to_raise, MicroosError) and self._must_restore(call, to_raise):
                    # Rebuilding the application's exception class runs its code, so it needs the
                    # executor.
                    raises = getattr(call._contract, "raises", ())
                    is_stub = getattr(call._contract, "is_stub", True)
                    rebuild = partial(restore, to_raise, raises, is_stub=is_stub)
                    to_raise = await self._executor(rebuild)
                    # A plain `raise` would add `error` to the traceback, as the context.
                    raise to_raise from to_raise.__cause__
                if to_raise is error:
                    raise
                raise to_raise from error
            finally:
                del to_raise  # Its traceback leads back to this frame.

        # The call has succeeded. Tell its span what became of this attempt.
        instance = attempt.instance
        has_hedge_won = call.instance is not instance  # `call.instance` is the one that responded.
        if has_hedge_won:
            call._span.record_attempt(number, instance.name, now - attempt.since, CANCELLED)
            attempt = encoded.winning_hedge or attempt
        elif number == 1:  # The only attempt needs no record apart from the call's span.
            call._span.node = instance.name
        else:  # A retry has succeeded, which an empty error stands for.
            call._span.record_attempt(number, instance.name, now - attempt.since, "")

        if response.metadata:
            call.reply_metadata = Metadata(response.metadata)
        result = UndecodedResult(encoded, attempt, response.body, now)
        if self.has_middleware:  # We may then be outside the application's thread.
            return await self._executor(partial(result.decode_attempt, call._contract))
        return result

    def _must_restore(self, call: OutgoingCall, error: MicroosError) -> bool:
        """Return whether to turn a received error back into the application's exception class."""
        # What a gateway passes on must not depend on the classes that its process happens to have.
        is_for_application = self.has_middleware or not (call._flags & JSON or call._is_peering)
        return is_for_application and has_application_errors(error)

    def _stream(self, encoded: EncodedCall, attempt: RoutedAttempt) -> Awaitable[ResponseFrame]:
        """Send a streaming call, and transfer its items until it ends.

        Neither a stream's duration nor a failure after its first item affects its circuit.
        """
        call = encoded.call
        attempt.close()
        return self._calls.attempt(
            attempt.node_id,
            call.endpoint,
            encoded.body,
            call.deadline,
            attempt=call.attempt,
            metadata=call._sent_metadata,
            flags=call._flags,
            span=call._span.encode_context(call.attempt),
            token=call._token,
            streams=call._streams,
            fail_if_peer_dead=partial(_can_fail_over, encoded),
        )

    async def _wait_hedged(self, request: HedgeableRequest, waiter: OutcomeWaiter) -> ResponseFrame:
        """Wait for the response to a request, and hedge the request if it becomes overdue."""
        self._hedgeable[waiter] = request
        if not self._is_hedge_check_scheduled:
            self._schedule_hedge_check()
        try:
            return await waiter.wait(request.cancel)
        except MicroosError as error:
            if waiter not in self._hedges:
                raise
            # The request has failed, but one of its hedges may still succeed.
            return await self._hedges[waiter].wait_for_response(error)
        finally:
            del self._hedgeable[waiter]
            if waiter in self._hedges:
                self._hedges.pop(waiter).end()

    def _schedule_hedge_check(self) -> None:
        self._scheduler.call_at(self._scheduler.now() + HEDGE_INTERVAL, self._hedge_late)
        self._is_hedge_check_scheduled = True

    def _hedge_late(self) -> None:
        """Hedge overdue requests, and reschedule this check while requests remain in flight."""
        self._is_hedge_check_scheduled = False
        if not self._hedgeable:
            return
        self._schedule_hedge_check()
        now = self._scheduler.now()
        for waiter, request in list(self._hedgeable.items()):
            hedges = self._hedges.get(waiter)
            newest = request.attempt if hedges is None else hedges.newest
            if not _is_hedge_due(request.encoded, newest, now):
                continue
            if hedges is None:
                hedges = HedgedRequest(request, waiter, self._calls)
                self._hedges[waiter] = hedges
            with shared_state.lock:
                hedges.send(now)


def _restrict_clusters(call: OutgoingCall, service: RoutedService) -> None:
    """Narrow a call's selector, so that its next attempt can't go where it would mean otherwise.

    This runs before each attempt, because the service's instances and its rule can change.

    Raises:
        NoMemberError: If that leaves no cluster.
    """
    if call._may_have_run:
        call._stay_in_cluster(service.has_imports)
    if not service.has_imports:
        return
    rule = service.import_rule
    selector = call._selector
    is_named = selector is not None and bool(selector.cluster)

    if call._streams is not None:
        if is_named or rule.is_only_imported:
            raise NoMemberError(
                f"{call.endpoint} was not sent, because a stream can't cross to another cluster; "
                "run an instance in this one",
                reason="none_usable",
            )
        call._selector = confined_to("", selector)
    elif rule.failover and not call._may_fail_over:
        if selector is None or not is_named:
            call._selector = confined_to("", selector)
        elif selector.fallback is not None:
            # The caller has chosen that cluster, but its fallback mustn't lead to a third one.
            fallback = confined_to("", selector.fallback)
            call._selector = msgspec.structs.replace(selector, fallback=fallback)


def _is_hedge_due(encoded: EncodedCall, newest: RoutedAttempt, now: float) -> bool:
    """Return whether a call's newest request is overdue, and another instance could take it."""
    endpoint = encoded.endpoint
    if newest.is_orphaned:
        return bool(endpoint.candidates)  # Its own instance is no longer among them.
    delay = endpoint.hedge_delay(encoded.call.deadline - newest.since) + newest.distance
    is_overdue = now - newest.since >= delay and not newest.is_queued(now)
    return len(endpoint.candidates) > 1 and is_overdue


def _set_repeatable(call: OutgoingCall, *, is_repeatable: bool) -> None:
    """Decide whether a call may be repeated. This must not change once it may have run."""
    if is_repeatable:
        call._flags |= REPEATABLE
    else:
        call._flags &= ~REPEATABLE


def _route_retry(encoded: EncodedCall, failure: MicroosError, now: float) -> RoutedAttempt | None:
    """Choose the instance for a call's next attempt, or return None if `failure` is final."""
    call = encoded.call
    retry_state = encoded.retry_state
    endpoint = encoded.endpoint
    declined: dict[str, None] = retry_state.declined
    if call._may_have_run and call.idempotent:
        declined = declined | endpoint.not_idempotent
    was_shed = is_overload(failure)
    choose = endpoint.choose_with_room if was_shed or retry_state.has_spilled else endpoint.choose
    try:
        _restrict_clusters(call, endpoint.service)
        candidate = choose(now, call.key, call._selector, retry_state.nodes, declined)
    except MicroosError as error:
        if retry_state.last is not None:
            error.__cause__ = retry_state.last
        raise retry_state.final_error(error)  # noqa: B904 - `from` would replace a handler's cause
    if candidate is None:  # Every instance has declined the call, or has no room for it.
        return None
    if was_shed:
        retry_state.has_spilled = True
        retry_state.retries += 1
        endpoint.retries += 1
    attempt = begin_attempt(endpoint, candidate, now, call.key, call._selector, is_retry=True)
    if not call._may_have_run:
        claim = False if encoded.was_refused else call._contract.idempotent
        _set_repeatable(call, is_repeatable=endpoint.is_idempotent_on(attempt.instance, claim))
        retry_state.idempotent = call.idempotent
    return attempt


def _can_fail_over(encoded: EncodedCall) -> bool:
    """Return whether a streaming call can fail over if its instance is declared dead."""
    call = encoded.call
    assert call._streams is not None
    assert call.instance is not None
    with shared_state.lock:
        selected = encoded.endpoint.selected(call._selector)
    excluded = {call.instance.node, *encoded.endpoint.not_idempotent}
    has_others = any(each.node_id not in excluded for each in selected)
    return encoded.retry_state.has_spare_attempt and not call._streams.have_started and has_others


def _record_failure(
    call: OutgoingCall, attempt: RoutedAttempt, error: BaseException, now: float
) -> None:
    """Report a failed attempt to the balancer and the circuit breaker, and close it."""
    if never_started(error):
        call._attempts_started -= 1  # `_attempt` had assumed that a handler would start.

    # An error that isn't a `MicroosError` is normally a cancellation.
    streams = call._streams
    with shared_state.lock:
        if _may_be_senders_fault(streams, error):
            attempt.excuse(now)
        elif call._flags & FOR_PEERING and is_overload(error) and not attempt.instance.cluster:
            # The instance may well have room for our own calls. If they avoided it, they could even
            # fail over to the very cluster that is overloaded.
            attempt.excuse(now, error)
        elif call._was_hurried(attempt.since, error, now):
            if streams is not None and streams.have_started:
                attempt.excuse(now)
            else:
                attempt.missed_short_deadline(now)
        elif streams is not None:
            # Cancelling is an ordinary way to end a stream. After the first item, so are a timeout
            # and a restart, and only the handler's own errors count against the instance.
            if isinstance(error, MicroosError) and not streams.have_started:
                attempt.failed(error, now)
            elif isinstance(error, MicroosError) and _is_handlers_fault(call, error):
                attempt.record_evidence(error, now)
        elif isinstance(error, MicroosError):
            attempt.failed(error, now)
        elif now >= call.deadline:
            # A cancellation at or after the deadline is a timeout in all but name.
            attempt.timed_out(now)
        else:
            # Record how long the caller waited before it cancelled. Otherwise a caller with its
            # own, shorter timeout would hide an instance that hangs.
            attempt.record_duration(error, now)
        attempt.close()


def _may_be_senders_fault(streams: CallerStreams | None, error: BaseException) -> bool:
    """Return whether a call may have failed because the stream that it sends stalled or raised."""
    if streams is None or streams.arguments is None or not isinstance(error, MicroosError):
        return False
    is_our_own = load_of(error) is None and error.reason != "connection_lost"
    return is_our_own or error.reason == "deadline"


def _is_handlers_fault(call: OutgoingCall, error: MicroosError) -> bool:
    return error.reason == "handler" or is_mismatch(error, call.endpoint)


def _explained(call: OutgoingCall, attempt: RoutedAttempt, error: BaseException) -> BaseException:
    """Return `error` or, if no response arrived, one that names the endpoint and the node."""
    # Every response reports the callee's load, so an error without one came from the transport.
    if isinstance(error, UncertainError) and load_of(error) is None:
        return _no_response_error(call, call.deadline - attempt.since, error)
    return error


def _interrupted_error(call: OutgoingCall, error: MicroosError) -> UncertainError:
    """Return an `UncertainError` to replace an error raised by middleware.

    The original error would imply that the call was never executed, which can't be guaranteed once
    a request has been sent.
    """
    return UncertainError(
        f"{call.endpoint}: the handler may have run, so retry the call only if it is idempotent; "
        f"middleware failed after the request was sent: {type(error).__name__}: {safe_str(error)}",
        reason="interrupted",
    )


def _no_response_error(call: OutgoingCall, timeout: float, error: UncertainError) -> UncertainError:
    """Return a copy of a transport error whose message names the endpoint and the node."""
    assert call.instance is not None
    node = call.instance.name
    if error.reason == "deadline":
        message = (
            f"{call.endpoint}: node {node!r} did not respond within {timeout:.3g} s; the call may "
            "have been executed, so retry it only if it is idempotent"
        )
    else:
        message = f"{call.endpoint} on node {node!r}: {error}"
    return UncertainError(message, reason=error.reason, **error.facts)
