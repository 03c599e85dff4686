"""The server side of a call: decode the arguments, run the handler and encode the result.

    incoming ─▶ arguments ─▶ middleware ─▶ handler ─▶ result ─▶ bytes

`_error_boundary.py` decides which error the caller receives if one of these steps fails.

This module catches exceptions from application code but lets cancellation propagate. An endpoint's
middleware chain is composed once, when the node opens, and an empty chain adds no overhead. For a
streaming endpoint, middleware runs until the stream ends.

Threads: any. A call is served in the event loop whose driver received it, and its `def` steps run
in worker threads. The servers never change, and the rest belongs to one call.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from math import inf
from typing import Any

from microos._base.concurrency.callbacks import do_nothing
from microos._base.failures.exceptions import (
    is_overload,
    mark_as_request_error,
    release_frames,
    unwrap_group,
)
from microos._base.security.authentication import (
    LEEWAY,
    PEERING_CALLER,
    PEERING_TOKEN_PREFIX,
    Identity,
    TokenRecipient,
)
from microos._base.security.authorizer import Authorizer
from microos._base.telemetry import sentry
from microos._base.telemetry.recorded_span import current_span
from microos._endpoints.endpoint import Endpoint
from microos._endpoints.protection import BY_SERVICE, RateLimiter
from microos._endpoints.types import is_async
from microos._kernel.calls.incoming import NO_METADATA, Handler, HandlerStreams, IncomingCall
from microos._kernel.calls.streams import ItemReceiver
from microos._kernel.execution.handle import current_deadline, run_inline
from microos._kernel.execution.portal.proxy import SameLoopAdapter
from microos._kernel.execution.scheduler import Scheduler
from microos.errors import MicroosError, UnauthorizedError, UnavailableError
from microos.router._calls.error_classes import capture, has_application_errors
from microos.router._calls.middleware import compose
from microos.rpc.messages import COMMAND, INHERITED, JSON, REPEATABLE, STREAMS, HandlerResponse
from microos.rpc.metadata import Metadata
from microos.service._current import Call, call_context
from microos.service._error_boundary import ErrorBoundary
from microos.service._handler_runner import Function, HandlerRunner
from microos.service._handler_steps import ASYNC_STEPS, BLOCKING_STEPS
from microos.service._middleware import HandlerCall, Middleware, Proceed, through_middleware
from microos.service._service import Service, task_context_of
from microos.service._streaming import ResultStream, StreamPermission
from microos.settings import RpcSettings
from microos.task._functions.context import in_task_thread

EndpointFilter = Callable[[Service, Endpoint], bool]


def every_endpoint(service: Service, endpoint: Endpoint) -> bool:
    """The `EndpointFilter` that leaves nothing out."""
    return True


def serve_endpoints(
    services: Iterable[Service],
    *,
    application: HandlerRunner,
    threads: HandlerRunner,
    clock: Scheduler,
    observe: Callable[[str, object], None],
    entropy: Callable[[int], bytes],
    middleware: Sequence[Middleware] = (),
    settings: RpcSettings,
    access: Authorizer,
    count_instances: Callable[[str], int] = lambda service: 1,
    is_served: EndpointFilter = every_endpoint,
) -> dict[str, Handler]:
    """Return a request handler for every endpoint of these services, keyed by endpoint name.

    Args:
        application: Runs `async def` handlers and middleware.
        threads: Runs `def` handlers.
        observe: Receives the log event `service.handler_failed`.
        entropy: Returns n random bytes, for error IDs.
        middleware: The `handler` middleware, outermost first.
        access: Authorizes incoming calls.
        settings: Supplies the idle timeout of streams, and whether errors include tracebacks.
        count_instances: Returns how many instances of a service share its rate limits.
        is_served: Returns whether an endpoint gets a handler.

    Raises:
        ValueError: If two services have the same name.
    """
    service_names: set[str] = set()
    handlers: dict[str, Handler] = {}
    for service in services:
        if service.name in service_names:
            raise ValueError(
                f"duplicate service name {service.name!r}; service names must be unique within a "
                "node"
            )
        service_names.add(service.name)

        boundary = ErrorBoundary(
            observe,
            entropy,
            remote_traceback=settings.remote_traceback,
            passes_errors_through=service._passes_errors_through,
        )

        for endpoint in service._endpoints.values():
            if not is_served(service, endpoint):
                continue
            rate_limiter = _rate_limiter_for(service, endpoint, count_instances, clock, observe)
            server = _EndpointServer(
                endpoint,
                _runner_for(service, endpoint, application, threads),
                node=application.node,
                boundary=boundary,
                middleware=middleware,
                scheduler=clock,
                idle=settings.idle,
                access=access,
                rate_limiter=rate_limiter,
            )
            handlers[endpoint.name] = server.limited_handler()
    return handlers


def _rate_limiter_for(
    service: Service,
    endpoint: Endpoint,
    count_instances: Callable[[str], int],
    clock: Scheduler,
    observe: Callable[[str, object], None],
) -> RateLimiter | None:
    if endpoint.limit is None:
        return None
    count_own_instances = partial(count_instances, service.name)
    return RateLimiter(endpoint.name, endpoint.limit, count_own_instances, clock, observe)


def _runner_for(
    service: Service, endpoint: Endpoint, application: HandlerRunner, threads: HandlerRunner
) -> HandlerRunner:
    if service._is_reserved:  # Built-in handlers run in the node's own thread.
        return HandlerRunner(SameLoopAdapter(), None)
    if is_async(endpoint.handler):
        return application
    if endpoint.is_task:
        return threads._replace(find_task_context=partial(task_context_of, service))
    return threads


class _EndpointServer:
    """Serves the calls to one endpoint, starting with `respond`.

    Args:
        node: The object that `current_node()` returns inside middleware.
        idle: Seconds for which a stream may wait for its next item.
        rate_limiter: The endpoint's rate limiter, if it has one.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        runner: HandlerRunner,
        *,
        node: Any,
        boundary: ErrorBoundary,
        middleware: Sequence[Middleware],
        scheduler: Scheduler,
        idle: float,
        access: Authorizer,
        rate_limiter: RateLimiter | None,
    ) -> None:
        self._endpoint = endpoint
        self._name = endpoint.name
        self._runner = runner
        self._boundary = boundary
        self._scheduler = scheduler
        self._idle = idle
        self._access = access
        self._rate_limiter = rate_limiter

        # Whatever is the same for all calls is decided here, to keep `respond` fast.
        self._has_keyed_limit = endpoint.limit is not None and endpoint.limit.key is not None
        self._needs_steps = bool(middleware) or self._has_keyed_limit
        """Whether something happens between decoding the arguments and running the handler."""
        self._has_streams = endpoint.has_streams

        self._chain: Proceed | None
        """The middleware, composed around `_innermost`."""
        self._initial_node: Any
        """What `current_node()` returns when a call begins."""
        if middleware:
            # Middleware may need another kind of node than the handler does, so `_innermost`
            # switches to the handler's.
            self._chain = compose(middleware, self._innermost)
            self._initial_node = node
        else:
            self._chain = None
            self._initial_node = runner.node

        # Each of the application's calls gets its own Sentry scope. A task's attempt opens one
        # itself, and microos's own services need none.
        is_isolated = not (endpoint.is_task or runner.is_builtin)
        self._sentry_scope = partial(sentry.isolated, endpoint.name) if is_isolated else nullcontext
        self._adapt_steps(endpoint, runner)

    def _adapt_steps(self, endpoint: Endpoint, runner: HandlerRunner) -> None:
        """Make the steps that run application code callable from the thread that receives calls."""
        steps = ASYNC_STEPS if is_async(endpoint.handler) else BLOCKING_STEPS
        # The worker limits the number of tasks, so they neither wait for nor use up the threads of
        # calls.
        adapt = partial(runner.adapter.adapt, is_handler=not endpoint.is_task)
        invoke: Callable[..., Any] = endpoint.invoke
        if endpoint.yields:
            invoke = partial(steps.send_items, invoke)
        invoke = runner.decorated(invoke)
        serve = runner.decorated(partial(steps.serve, endpoint))
        self._handler = adapt(invoke, has_streams=self._has_streams)
        self._decode = adapt(partial(steps.decode, endpoint))
        self._decode_keyed = runner.adapter.adapt(partial(steps.decode_keyed, endpoint))
        self._serve = adapt(serve)
        """Decodes, runs the handler and encodes, in a single hop to the application's thread."""
        if runner.find_task_context is not None:
            self._handler = in_task_thread(invoke, self._handler)
            self._serve = in_task_thread(serve, self._serve)

    def limited_handler(self) -> Handler:
        """Return `respond`, wrapped in the rate limit if that applies before authorization."""
        if self._rate_limiter is None or self._has_keyed_limit:
            return self.respond
        return self._rate_limiter.protect(self.respond)

    async def respond(self, incoming: IncomingCall) -> bytes | HandlerResponse:
        """Authorize a call, run its handler, and return the encoded result."""
        # Full authorization (`_admit`) is too slow for every call, so first see if we can skip it.
        access = self._access
        if token := incoming.token:
            # We can if this caller has been admitted to this endpoint before, and its token still
            # stands for the same identity.
            identity = access.admitted.get((self._name, incoming.caller, incoming.source, token))
            can_skip = identity is not None and access.authority.cached_identity(token) is identity
        else:
            # We can for an anonymous call if neither a scope nor the policy could deny it. Until
            # this node has loaded the policy, the mode is "off" only by default.
            identity = None
            can_skip = self._endpoint.scope is None and access.mode == "off" and access.is_known
        # A handler that this node has started itself has no caller to authorize.
        if not (can_skip or incoming.is_own):
            identity = await self._admit(incoming)
        # The check above grants a call the rights of the service that has sent it. An admin command
        # must not benefit from those, so it is checked again without them.
        if incoming.flags & COMMAND and incoming.source:
            self._check_command(identity)
        if incoming.flags & REPEATABLE and not self._endpoint.idempotent:
            raise UnavailableError(
                f"{self._name} is not idempotent here, so it declined a call that may be repeated",
                reason="not_idempotent",
            )

        metadata = Metadata(incoming.metadata) if incoming.metadata else NO_METADATA
        reply_metadata: dict[str, str] = {}
        calling_service = incoming.source
        calling_node = incoming.caller
        if identity is not None and token.startswith(PEERING_TOKEN_PREFIX):
            # The account has served to authorize the call, and the application never sees it. All
            # visitors of the other cluster would otherwise be one user, who is logged in.
            calling_service = PEERING_CALLER + identity.name
            identity = None
        call = Call(
            calling_service,
            incoming.deadline,
            metadata,
            incoming.attempt,
            self._name,
            reply_metadata,
            identity,
            calling_node,
        )

        # Run the handler in the cheapest way that this endpoint allows.
        inherited = incoming.flags & INHERITED
        now = incoming.now or self._scheduler.now
        context = call_context(self._initial_node, call, now, inherited, incoming.waits_until)
        with context, self._sentry_scope():
            try:
                if self._has_streams or incoming.flags & STREAMS:
                    self._endpoint.check_streams(incoming.flags)
                    body = await self._run_while_allowed(call, incoming)
                elif self._needs_steps:
                    body = await self._run_in_steps(call, incoming)
                else:
                    body = await self._serve(incoming)
            except Exception as error:
                raise await self._report(error, incoming)  # noqa: B904 - it has its cause
            except BaseException as error:
                raise await self._report(self._to_failure(error), incoming)  # noqa: B904
        return HandlerResponse(body, reply_metadata) if reply_metadata else body

    def _to_failure(self, error: BaseException) -> Exception | SystemExit:
        """Return what to report for an error, or re-raise it if it is the call's cancellation."""
        try:
            return self._runner.to_failure(error)
        except BaseException:
            release_frames(error)
            raise
        finally:
            del error  # Its traceback leads back to this frame.

    async def _report(self, cause: Exception | SystemExit, incoming: IncomingCall) -> MicroosError:
        """Report a handler's exception, and return the error for the caller."""
        failure = self._boundary.error_for_caller(self._endpoint, cause, is_own=incoming.is_own)
        # Rejections and overload are the caller's business, and a task's attempt reports itself.
        is_for_caller = failure is unwrap_group(cause) or is_overload(failure)
        try:
            if not is_for_caller and not self._endpoint.is_task and sentry.is_active():
                await sentry.report(self._name, unwrap_group(cause), _sentry_tags(failure))
            # Serializing the application's own error classes can run its code, so it happens in the
            # handler's thread.
            if has_application_errors(failure):
                await self._runner.adapter.run_function(partial(capture, failure))
            if failure.reason == "handler":
                # The node's thread logs the failure. Do that before the caller sees its ID.
                await self._scheduler.in_node(run_inline(do_nothing))
        except BaseException:  # We have been cancelled, so not even a task's attempt gets it.
            self._runner.adapter.discard(cause)
            raise
        if not self._endpoint.is_task:
            self._runner.adapter.discard(cause)
        return failure

    # Authorization.

    async def _admit(self, incoming: IncomingCall) -> Identity | None:
        return await self._access.admit(
            self._name,
            incoming.source,
            incoming.token,
            scope=self._endpoint.scope,
            public=self._endpoint.public,
            sender=incoming.caller,
            in_node=self._scheduler.in_node,
        )

    def _check(self, source: str, identity: Identity | None) -> None:
        endpoint = self._endpoint
        self._access.check(
            self._name, source, identity, scope=endpoint.scope, public=endpoint.public
        )

    def _check_command(self, identity: Identity | None) -> None:
        """Authorize an admin operation's call without a calling service (see `Actor.source`)."""
        self._check("", identity)

    def _check_again(self, call: Call, incoming: IncomingCall) -> None:
        """Raise `UnauthorizedError` if the current rules deny a call that was admitted earlier."""
        self._check(call.caller, call.identity)
        if incoming.flags & COMMAND and incoming.source:
            self._check_command(call.identity)

    async def _run_while_allowed(self, call: Call, incoming: IncomingCall) -> bytes:
        """Serve a streaming call until its token expires or is revoked, or a rule denies it."""
        scheduler = self._scheduler
        identity = call.identity
        valid_for = inf if identity is None else identity.expires + LEEWAY - scheduler.wall()

        # The scope is cancelled by its deadline when the token expires, or else by the permission.
        with scheduler.timeout(valid_for) as scope:
            permission = StreamPermission(
                self._access,
                identity,
                check_rules=partial(self._check_again, call, incoming),
                # This is called in the node's thread, which may not be this one.
                abort=partial(scheduler.call_threadsafe, scope.cancel),
            )
            with permission:
                # The token may have been revoked just before this block, so check it once more.
                if identity is None or await self._is_valid(identity.token, incoming):
                    return await self._run_in_steps(call, incoming)

        # The call was cut off, either by a rule or because of its token.
        if permission.denial is not None:
            raise mark_as_request_error(permission.denial)
        message = f"{self._name}: the token has expired or was revoked; retry with a new token"
        raise mark_as_request_error(UnauthorizedError(message, reason="unauthenticated"))

    async def _is_valid(self, token: str, incoming: IncomingCall) -> bool:
        if self._access.authority.cached_identity(token):
            return True
        recipient = TokenRecipient(incoming.caller, self._name)
        identity, _ = await self._scheduler.in_node(self._access.identify(token, recipient))
        return identity is not None

    # Calls that use streams, middleware or a keyed rate limit take one step at a time.

    async def _run_in_steps(self, call: Call, incoming: IncomingCall) -> bytes:
        if not self._has_keyed_limit:
            return await self._run_decoded(call, await self._decode(incoming), incoming)
        # Unlike other limits, a keyed one applies after authorization, so that a denied call can't
        # use up someone else's allowance.
        assert self._rate_limiter is not None
        arguments = await self._decode_within_limit(self._rate_limiter, call, incoming)
        return await self._run_decoded(call, arguments, incoming)

    async def _decode_within_limit(
        self, limiter: RateLimiter, call: Call, incoming: IncomingCall
    ) -> tuple[Any, ...]:
        """Apply a keyed rate limit, before decoding the arguments if the key doesn't need them."""
        key: object
        if self._endpoint.rate_key is not None:
            keyed: tuple[int, tuple[Any, ...]] = await self._decode_keyed(incoming)
            key, decoded = keyed
            await limiter.admit(key, incoming)
            return decoded
        assert self._endpoint.limit is not None
        if self._endpoint.limit.key == BY_SERVICE or call.caller.startswith(PEERING_CALLER):
            key = call.caller
        else:
            # The limit is by account, and all anonymous callers share one allowance.
            key = None if call.identity is None else call.identity.name
        await limiter.admit(key, incoming)
        arguments: tuple[Any, ...] = await self._decode(incoming)
        return arguments

    async def _run_decoded(
        self, call: Call, arguments: tuple[Any, ...], incoming: IncomingCall
    ) -> bytes:
        """Connect the call's streams, run its handler, and encode the result."""
        endpoint = self._endpoint
        adapter = self._runner.adapter
        is_json = bool(incoming.flags & JSON)
        streams = incoming.streams
        handler: Function
        if streams is not None and endpoint.yields:
            handler = ResultStream(endpoint, self._handler, adapter, streams.results, is_json).run
        else:
            handler = self._handler

        stream_index = endpoint.stream_index  # The position of a parameter that receives a stream.
        if streams is None or stream_index is None:
            value = await self._call_handler(handler, call, arguments)
        else:
            # The stream isn't part of the request body, so it has to be put in its place.
            receiver = self._connect_receiver(streams)
            with_receiver = (*arguments[:stream_index], receiver, *arguments[stream_index:])
            try:
                value = await self._call_handler(handler, call, with_receiver)
            finally:
                receiver.end()

        if endpoint.yields:
            return b""  # The items have been sent, and a stream has no final result.
        # Encoding can run application code, such as a property of the returned object.
        body: bytes = await adapter.run_function(partial(endpoint.result, value, is_json=is_json))
        return body

    def _connect_receiver(self, streams: HandlerStreams) -> ItemReceiver[Any]:
        """Return the iterator through which the handler reads the items that its caller sends."""
        receiver = ItemReceiver[Any](
            self._name,
            self._endpoint.takes,
            scheduler=self._scheduler,
            idle=self._idle,
            at_caller=False,
            decode=self._endpoint.decode_item,
        )
        streams.connect(receiver)
        return receiver

    def _call_handler(
        self, handler: Function, call: Call, arguments: tuple[Any, ...]
    ) -> Awaitable[Any]:
        """Call the handler, through the middleware chain if there is one."""
        if self._chain is None:
            return handler(*arguments)

        if keyword_only := self._endpoint.keyword_only:
            # Their values are the last arguments, but middleware sees them by name. `_innermost`
            # puts them back.
            positional_count = len(arguments) - len(keyword_only)
            positional = arguments[:positional_count]
            keywords = dict(zip(keyword_only, arguments[positional_count:], strict=True))
        else:
            positional = arguments
            keywords = {}

        # Middleware may modify this, so it gets a copy of the metadata. The fields are passed by
        # position, because this runs for every call.
        handler_call = HandlerCall(
            self._name,
            positional,
            Metadata(call.metadata),
            call.caller,
            call.deadline,
            call.attempt,
            call.reply_metadata,
            handler,  # `_innermost` calls this as `_run`.
            call.identity,
            call.node,
            keywords,
        )
        return through_middleware(self._chain, handler_call)

    async def _innermost(self, call: HandlerCall) -> Any:
        """Run the handler at the end of the middleware chain, which may have changed the call."""
        # Rebuild the handler's context, so that it reflects the middleware's changes.
        current = Call(
            call.caller,
            call.deadline,
            call.metadata,
            call.attempt,
            self._name,
            call.reply_metadata,
            call.identity,
            call.node,
        )

        if self._endpoint.keyword_only or call.keywords:
            # `Endpoint.invoke` takes the values of keyword-only parameters last.
            arguments = (*call.arguments, *self._keyword_values(call))
        else:
            arguments = call.arguments

        outer = current_deadline.get()
        inherited = 0 if outer is None else outer.inherited_flags
        waits_until = -inf if outer is None else outer.waits_until
        now = self._scheduler.now if outer is None else outer.now
        with call_context(self._runner.node, current, now, inherited, waits_until):
            return await call._run(*arguments)

    def _keyword_values(self, call: HandlerCall) -> list[Any]:
        """Return the values in `call.keywords`, in the order of the handler's parameters."""
        names = self._endpoint.keyword_only
        if call.keywords.keys() != set(names):
            raise TypeError(
                f"middleware may only replace the values in call.keywords; expected the names "
                f"{list(names)}, got {list(call.keywords)}"
            )
        return [call.keywords[name] for name in names]


def _sentry_tags(failure: MicroosError) -> dict[str, str]:
    span = current_span()
    trace_id = "" if span is None else span.trace.id.hex()
    return {"error_id": str(failure.facts["id"]), "trace": trace_id}
