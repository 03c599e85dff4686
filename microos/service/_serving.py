"""The server side of a call: decode the arguments, run the handler and encode the result.

    incoming ─▶ arguments ─▶ middleware ─▶ handler ─▶ result ─▶ bytes

An error must accurately describe the caller's *own* request, so only the following errors are sent
to the caller unchanged:

- a microos error about the request itself, such as invalid arguments (`mark_as_request_error`);
- a `RejectedError` that was created by the application or belongs to an application-defined
  subclass;
- an `UnavailableError` that middleware created before the handler started.

Any other exception is wrapped in a `RemoteError` that carries an error ID, and the same ID is
logged with the traceback. Errors from nested calls, locks and the KV store are also wrapped, and
become the `RemoteError`'s cause. If such errors were sent unchanged, the caller would wrongly
conclude that its call had no effect, or that its request was invalid.

`MicroosError.__new__` records where an error was created by inspecting the calling frame
(`sys._getframe(1)`): an error created in a `microos.*` module is attributed to microos, and any
other error to the application. For example, a `ConflictError` that a handler raises directly
reaches the caller unchanged, whereas one raised by a bucket operation inside the handler becomes a
`RemoteError`.

This module catches exceptions from application code but lets cancellation propagate. An endpoint's
middleware chain is composed once, when the node opens, and an empty chain adds no overhead. For a
streaming endpoint, middleware runs until the stream ends.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, closing, nullcontext
from functools import partial
from inspect import iscoroutinefunction
from math import inf
from typing import Any, NamedTuple

import msgspec

from microos._base import limits
from microos._base.callbacks import do_nothing, in_context
from microos._base.clock import Clock
from microos._base.codec import encode
from microos._base.exceptions import mark_as_request_error, origin_of, unwrap_group
from microos._cluster.calls.incoming import NO_METADATA, Handler, IncomingCall
from microos._cluster.calls.streams import ItemReceiver, ItemSender
from microos._endpoints.endpoint import Endpoint
from microos._endpoints.protection import BY_ACCOUNT, BY_SERVICE, ConcurrencyLimiter, RateLimiter
from microos._endpoints.types import is_async
from microos._execution.handle import run_inline
from microos._execution.portal.activity import activity_context
from microos._execution.portal.proxy import Adapter, SameLoopAdapter
from microos._execution.scheduler import Scheduler
from microos._security.access import LEEWAY, Authorizer, Identity, TokenRecipient
from microos._telemetry import sentry
from microos._telemetry.log_record import describe_error, log_event
from microos._telemetry.span_recorder import current_span
from microos.errors import (
    MicroosError,
    RejectedError,
    RemoteError,
    UnauthorizedError,
    UnavailableError,
)
from microos.monitor._checks import BoundCheck, HealthCheck
from microos.router._error_classes import capture, has_application_errors, is_application_error
from microos.router._middleware import compose
from microos.rpc.messages import COMMAND, JSON, STREAMS, HandlerResponse
from microos.rpc.metadata import Metadata
from microos.service._current import Call, call_context
from microos.service._service import Service
from microos.settings import RpcSettings
from microos.sync._leader_task import BoundLeaderTask, LeaderTask

Function = Callable[..., Awaitable[Any]]

handler_decorators: list[Callable[[Callable[..., Any]], Callable[..., Any]]] = []
"""Decorators that a framework applies to every handler, task and hook of this process's nodes.

Unlike middleware, they run in the function's own thread, where Django keeps its connections.
"""


def _exit_as_failure(error: BaseException) -> SystemExit:
    if isinstance(error, SystemExit):  # A handler must not terminate the process.
        return error
    raise error


class HandlerRunner(NamedTuple):
    """The context for running handlers in either the event loop or a worker thread."""

    adapter: Adapter
    node: Any
    """The object that `current_node()` returns inside the handlers."""
    to_failure: Callable[[BaseException], Exception | SystemExit] = _exit_as_failure
    """Converts a handler's `BaseException` into the failure to report, or re-raises it."""

    def decorated(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Apply the `handler_decorators`, unless the function belongs to a built-in service."""
        if self.node is not None:
            for decorate in handler_decorators:
                function = decorate(function)
        return function


class HandlerCall(msgspec.Struct):
    """An incoming call, as passed to `handler` middleware, which may modify it before proceeding.

    Example:
        >>> from microos.service import HandlerCall
        >>> @microos.middleware("handler")
        ... async def log_calls(call: HandlerCall, proceed) -> object:
        ...     print(call.endpoint, call.arguments)
        ...     return await proceed(call)
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> async with microos.aio.open(stock, middleware=[log_calls]) as node:
        ...     available = await node.call(count, "book")
        stock.count ('book',)
    """

    endpoint: str
    """The endpoint name, as `service.function`."""
    arguments: tuple[Any, ...]
    """The decoded arguments in the order of the handler's parameters, however the caller passed
    them. Trailing defaults may be omitted, and keyword-only parameters are in `keywords`.
    """
    metadata: Metadata
    """The metadata that the caller sent. Its keys are case-insensitive."""
    caller: str
    """The name of the calling service, taken from the connection."""
    deadline: float
    """The time at which the call times out, in seconds on this node's monotonic clock."""

    attempt: int
    """The attempt number, which starts at 1 and increases with each retry or hedge."""
    reply_metadata: dict[str, str]
    """Metadata to send back with the response."""
    _run: Function
    """The handler function to invoke at the end of the middleware chain."""
    identity: Identity | None = None
    """The account on whose behalf the call is made, or None if the call carries no valid token."""
    node: str = ""
    """The ID of the calling node, taken from the connection."""
    keywords: dict[str, Any] = {}
    """The value of each keyword-only parameter, including those left at their defaults."""


Proceed = Callable[[HandlerCall], Awaitable[Any]]
Middleware = Callable[[HandlerCall, Proceed], Awaitable[Any]]
"""The signature of handler middleware. The first middleware in a list is the outermost."""

ID_BYTES = 6
"""The length in bytes of the random ID that correlates a `RemoteError` with its log record."""


def serve_endpoints(
    services: Iterable[Service],
    *,
    application: "HandlerRunner",
    threads: "HandlerRunner",
    clock: Scheduler,
    observe: Callable[[str, object], None],
    entropy: Callable[[int], bytes],
    middleware: Sequence[Middleware] = (),
    settings: RpcSettings,
    access: Authorizer,
    instances: Callable[[str], int] = lambda service: 1,
    only: Callable[[Service, Endpoint], bool] = lambda service, endpoint: True,
) -> dict[str, Handler]:
    """Return a request handler for every endpoint of these services, keyed by endpoint name.

    Args:
        application: Runs `async def` handlers and middleware.
        threads: Runs `def` handlers.
        observe: Receives the log event `service.handler_failed`.
        entropy: Returns n random bytes, for error IDs.
        middleware: The `handler` middleware, outermost first.
        access: Authorizes incoming calls.
        instances: Returns how many instances of a service share its rate limits.
        only: Selects the endpoints.

    Raises:
        ValueError: If two services have the same name.
    """
    names: dict[str, None] = {}
    bound: dict[str, Handler] = {}
    for service in services:
        if service.name in names:
            raise ValueError(
                f"duplicate service name {service.name!r}; service names must be unique within a "
                "node"
            )
        names[service.name] = None
        boundary = _ErrorBoundary(
            observe, entropy, settings.remote_traceback, service._passes_errors_through
        )
        load = ConcurrencyLimiter(service.name, clock) if service.adaptive_limit else None
        for endpoint in service._endpoints.values():
            if not only(service, endpoint):
                continue
            runner = application if is_async(endpoint.handler) else threads
            if service._is_reserved:
                runner = HandlerRunner(SameLoopAdapter(), None)
            limit, limiter = endpoint.limit, None
            if limit is not None:
                count = partial(instances, service.name)
                limiter = RateLimiter(endpoint.name, limit, count, clock, observe)
            is_keyed = limit is not None and limit.key is not None
            handler = _bind(
                endpoint,
                runner,
                application.node,
                boundary,
                middleware,
                clock,
                settings.idle,
                access,
                limiter if is_keyed else None,
                load if is_keyed else None,
            )
            if load is not None and not is_keyed:
                handler = load.protect(handler)
            if limiter is not None and not is_keyed:
                handler = limiter.protect(handler)
            bound[endpoint.name] = handler
    return bound


def _bind(
    endpoint: Endpoint,
    runner: HandlerRunner,
    node: Any,
    boundary: "_ErrorBoundary",
    middleware: Sequence[Middleware],
    clock: Scheduler,
    idle: float,
    access: Authorizer,
    keyed_limiter: RateLimiter | None,
    keyed_load: ConcurrencyLimiter | None,
) -> Handler:
    """Build the request handler for one endpoint.

    Args:
        node: The object that `current_node()` returns inside middleware.
        keyed_limiter: The endpoint's rate limiter, if it has keys. Unlike other limits, it applies
            after authorization, so that a denied call can't use up someone else's allowance.
        keyed_load: The service's concurrency limiter, if the endpoint has a keyed rate limit. It
            applies after that limit, so that one key's waiting calls can't crowd out the others.
    """
    name = endpoint.name
    has_streams = endpoint.yields or endpoint.stream_index is not None
    needs_scope = endpoint.scope is not None
    adapter, is_coroutine = runner.adapter, is_async(endpoint.handler)
    # The worker limits the number of tasks, so they neither wait for nor use up the calls' threads.
    adapt = partial(adapter.adapt, is_handler=not endpoint.is_task)
    if endpoint.yields:
        send_all = _send_async_items if is_coroutine else _send_items
        handler = adapt(runner.decorated(partial(send_all, endpoint.invoke)), has_streams=True)
    else:
        handler = adapt(runner.decorated(endpoint.invoke), has_streams=has_streams)
    # Fast path: without middleware or streams, decode the arguments, run the handler and encode the
    # result in a single hop to the application's thread.
    serve = adapt(runner.decorated(partial(_serve_async if is_coroutine else _serve, endpoint)))
    decode = adapt(partial(_arguments_async if is_coroutine else _arguments, endpoint))
    decode_keyed = adapter.adapt(partial(_keyed_async if is_coroutine else _keyed, endpoint))
    keyword_only = endpoint.keyword_only

    async def innermost(call: HandlerCall) -> Any:
        current = Call(
            call.caller,
            call.deadline,
            call.metadata,
            call.attempt,
            name,
            call.reply_metadata,
            call.identity,
            call.node,
        )
        values = call.arguments
        if keyword_only or call.keywords:
            if call.keywords.keys() != set(keyword_only):
                raise TypeError(
                    f"middleware may only replace the values in call.keywords; expected the names "
                    f"{list(keyword_only)}, got {list(call.keywords)}"
                )
            values = (*values, *map(call.keywords.__getitem__, keyword_only))
        with call_context(runner.node, current):
            return await call._run(*values)

    chain = compose(middleware, innermost) if middleware else None
    outer_node = runner.node if chain is None else node
    needs_steps = chain is not None or keyed_limiter is not None
    # A task's attempt has a scope of its own, and microos's own services have no node to run in.
    is_isolated = not endpoint.is_task and runner.node is not None
    sentry_scope = partial(sentry.isolated, name) if is_isolated else nullcontext

    def run(call: Call, arguments: tuple[Any, ...], function: Function) -> Awaitable[Any]:
        """Run a function through the middleware chain, if there is one."""
        if chain is None:
            return function(*arguments)
        metadata, keywords = Metadata(call.metadata), {}
        if keyword_only:
            keywords = dict(zip(keyword_only, arguments[-len(keyword_only) :], strict=True))
            arguments = arguments[: -len(keyword_only)]
        return _through_middleware(
            chain,
            HandlerCall(
                name,
                arguments,
                metadata,
                call.caller,
                call.deadline,
                call.attempt,
                call.reply_metadata,
                function,
                call.identity,
                call.node,
                keywords,
            ),
        )

    async def decode_within_limit(
        limiter: RateLimiter, call: Call, incoming: IncomingCall
    ) -> tuple[Any, ...]:
        """Apply a keyed rate limit, before decoding the arguments if the key doesn't need them."""
        if endpoint.rate_key is not None:
            keyed: tuple[Any, tuple[Any, ...]] = await decode_keyed(incoming)
            key, decoded = keyed
            await limiter.admit(key, call.deadline)
            return decoded
        assert endpoint.limit is not None
        keys = {BY_SERVICE: call.caller, BY_ACCOUNT: call.identity and call.identity.name}
        await limiter.admit(keys[str(endpoint.limit.key)], call.deadline)
        arguments: tuple[Any, ...] = await decode(incoming)
        return arguments

    async def run_in_steps(call: Call, incoming: IncomingCall) -> bytes:
        """Serve a call that uses streams, middleware or a keyed rate limit, one step at a time."""
        if keyed_limiter is None:
            return await run_decoded(call, await decode(incoming), incoming)
        if keyed_load is not None:
            keyed_load.check(incoming)  # Shed the call before it uses up its key's allowance.
        rest = partial(run_decoded, call, await decode_within_limit(keyed_limiter, call, incoming))
        return await (rest(incoming) if keyed_load is None else keyed_load.run(incoming, rest))

    async def run_decoded(call: Call, arguments: tuple[Any, ...], incoming: IncomingCall) -> bytes:
        is_json, streams = bool(incoming.flags & JSON), incoming.streams
        function = handler
        if streams is not None and endpoint.yields:
            function = _stream_results(endpoint, handler, adapter, streams.results, is_json)
        index = endpoint.stream_index
        if streams is None or index is None:
            value = await run(call, arguments, function)
        else:
            receiver = ItemReceiver[Any](
                name,
                endpoint.takes,
                scheduler=clock,
                idle=idle,
                at_caller=False,
                decode=endpoint.decode_item,
            )
            streams.connect(receiver)
            try:
                value = await run(
                    call, (*arguments[:index], receiver, *arguments[index:]), function
                )
            finally:
                receiver.end()
        if endpoint.yields:
            return b""
        body: bytes = await adapter.run_function(partial(endpoint.result, value, is_json=is_json))
        return body

    def check_command(identity: Identity | None) -> None:
        """Authorize an admin operation's call without a calling service (see `Actor.sources`)."""
        access.check(name, "", identity, scope=endpoint.scope, public=endpoint.public)

    async def run_while_allowed(call: Call, incoming: IncomingCall) -> bytes:
        """Serve a streaming call until its token expires or is revoked, or a rule denies it."""
        identity = call.identity
        message = f"{name}: the token has expired or was revoked; retry with a new token"
        denial = UnauthorizedError(message, reason="unauthenticated")

        def reauthorize() -> None:
            nonlocal denial
            try:
                access.check(
                    name, call.caller, identity, scope=endpoint.scope, public=endpoint.public
                )
                if incoming.flags & COMMAND and incoming.source:
                    check_command(identity)
            except UnauthorizedError as error:
                denial = error
                abort()

        left = inf if identity is None else identity.expires + LEEWAY - clock.wall()
        with clock.timeout_at(clock.now() + left) as scope:
            abort = partial(clock.call_threadsafe, scope.cancel)
            access.stream_checks[reauthorize] = None
            try:
                if identity is None:
                    return await run_in_steps(call, incoming)
                access.streams[abort] = token = identity.token
                # The node's thread may have revoked the token since the call was admitted.
                verify = partial(access.identify, token, TokenRecipient(incoming.caller, name))
                if access.authority.cached_identity(token) or (await clock.in_node(verify()))[0]:
                    return await run_in_steps(call, incoming)
            finally:
                del access.stream_checks[reauthorize]
                access.streams.pop(abort, None)
        raise mark_as_request_error(denial)

    async def respond(incoming: IncomingCall) -> bytes | HandlerResponse:
        identity = None
        if token := incoming.token:
            # Fast path: the same caller was admitted before, and its token is still valid.
            identity = access.admitted.get((name, incoming.caller, incoming.source, token))
            must_check = identity is None or access.authority.cached_identity(token) is not identity
        else:
            must_check = needs_scope or access.mode != "off" or not access.is_known
        if must_check and not incoming.is_own:
            identity = await access.admit(
                name,
                incoming.source,
                token,
                scope=endpoint.scope,
                public=endpoint.public,
                sender=incoming.caller,
                in_node=clock.in_node,
            )
        if incoming.flags & COMMAND and incoming.source:
            check_command(identity)
        metadata = Metadata(incoming.metadata) if incoming.metadata else NO_METADATA
        call = Call(
            incoming.source,
            incoming.deadline,
            metadata,
            incoming.attempt,
            name,
            identity=identity,
            node=incoming.caller,
        )
        with call_context(outer_node, call), sentry_scope():
            try:
                if incoming.flags & STREAMS or has_streams:
                    endpoint.check_streams(incoming.flags)
                if has_streams:
                    body = await run_while_allowed(call, incoming)
                elif needs_steps:
                    body = await run_in_steps(call, incoming)
                else:
                    body = await serve(incoming)
            except BaseException as error:
                cause = error if isinstance(error, Exception) else runner.to_failure(error)
                failure = boundary.error_for_caller(endpoint, cause)
                # A rejection reaches the caller as it is, and a task's attempt reports itself.
                is_for_caller = failure is unwrap_group(cause)
                if not is_for_caller and not endpoint.is_task and sentry.is_active():
                    await sentry.report(name, unwrap_group(cause), _sentry_tags(failure))
                if has_application_errors(failure):
                    await runner.adapter.run_function(partial(capture, failure))
                if failure.reason == "handler":
                    # The node's thread logs the failure. Do that before the caller sees its ID.
                    await clock.in_node(run_inline(do_nothing))
                raise failure  # noqa: B904 - it has its cause
        return HandlerResponse(body, call.reply_metadata) if call.reply_metadata else body

    return respond


def _sentry_tags(failure: MicroosError) -> dict[str, str]:
    span = current_span()
    trace_id = "" if span is None else span.trace.id.hex()
    return {"error_id": str(failure.facts["id"]), "trace": trace_id}


async def _through_middleware(chain: Proceed, call: HandlerCall) -> Any:
    """Run a call through the middleware chain.

    An `UnavailableError` that middleware raises before the handler starts is passed to the caller
    unchanged, so that the call can be retried on another instance.
    """
    handler, has_started = call._run, False

    def start(*arguments: Any) -> Awaitable[Any]:
        nonlocal has_started
        has_started = True
        return handler(*arguments)

    call._run = start
    try:
        return await chain(call)
    except UnavailableError as error:
        if not has_started and origin_of(error) == "application":
            mark_as_request_error(error)
        raise


def bind_checks(
    services: Iterable[Service], *, application: HandlerRunner, threads: HandlerRunner, clock: Clock
) -> list[BoundCheck]:
    """Pair each health check of these services with a function that runs it.

    Args:
        application: Runs `async def` functions.
        threads: Runs `def` functions.
    """
    checks = (check for service in services for check in service._checks.values())
    return [(check, _bind_function(check, application, threads, clock)) for check in checks]


def bind_leader_tasks(
    services: Iterable[Service], *, application: HandlerRunner, threads: HandlerRunner, clock: Clock
) -> list[BoundLeaderTask]:
    """Pair each leader task of these services with a function that runs it (see `bind_checks`)."""
    tasks = (task for service in services for task in service._leader_tasks.values())
    return [(task, _bind_function(task, application, threads, clock)) for task in tasks]


def _bind_function(
    declared: HealthCheck | LeaderTask,
    application: HandlerRunner,
    threads: HandlerRunner,
    clock: Clock,
) -> Function:
    runner = application if iscoroutinefunction(declared.function) else threads
    function = runner.adapter.adapt(runner.decorated(declared.function), is_handler=False)

    async def run(*arguments: Any) -> Any:
        # Make `current_node()` available, and propagate the timeout to nested calls.
        name, deadline = f"{declared.service}.{declared.name}", clock.now() + declared.timeout
        with call_context(runner.node, Call("", deadline, NO_METADATA, 1, name)):
            return await function(*arguments)

    return lambda *arguments: in_context(activity_context(), run(*arguments))


# These functions run in the application's thread. Each has an async and a sync variant.


async def _serve_async(endpoint: Endpoint, incoming: IncomingCall) -> bytes:
    value = await endpoint.invoke(*_arguments(endpoint, incoming))
    return endpoint.result(value, is_json=bool(incoming.flags & JSON))


def _serve(endpoint: Endpoint, incoming: IncomingCall) -> bytes:
    value = endpoint.invoke(*_arguments(endpoint, incoming))
    return endpoint.result(value, is_json=bool(incoming.flags & JSON))


async def _arguments_async(endpoint: Endpoint, incoming: IncomingCall) -> tuple[Any, ...]:
    return _arguments(endpoint, incoming)


def _arguments(endpoint: Endpoint, incoming: IncomingCall) -> tuple[Any, ...]:
    if incoming.on_start is not None:
        incoming.on_start()
    return endpoint.arguments(incoming.body, is_json=bool(incoming.flags & JSON))


async def _keyed_async(endpoint: Endpoint, incoming: IncomingCall) -> tuple[int, tuple[Any, ...]]:
    return _keyed(endpoint, incoming)


def _keyed(endpoint: Endpoint, incoming: IncomingCall) -> tuple[int, tuple[Any, ...]]:
    assert endpoint.rate_key is not None
    arguments = _arguments(endpoint, incoming)
    return endpoint.rate_key(arguments), arguments


async def _send_async_items(
    generator: Callable[..., Any], send: Callable[[Any], Awaitable[None] | None], *arguments: Any
) -> None:
    """Call `send` with each value that an async generator yields, awaiting it if necessary."""
    async with aclosing(generator(*arguments)) as values:
        async for value in values:
            if (waiting := send(value)) is not None:
                await waiting


def _send_items(
    generator: Callable[..., Any], send: Callable[[Any], None], *arguments: Any
) -> None:
    with closing(generator(*arguments)) as values:
        for value in values:
            send(value)


def _stream_results(
    endpoint: Endpoint, send_all: Function, adapter: Adapter, results: ItemSender, is_json: bool
) -> Function:
    """Return a function that runs a generator handler and streams what it yields.

    Args:
        send_all: Calls its first argument with each value that the generator yields.
    """

    wait_for_room, post = adapter.callback(results.wait_for_room), adapter.post

    def send(value: Any) -> Any:
        item = endpoint.result(value, is_json=is_json)
        # Stream items must be valid MessagePack, so wrap JSON in a MessagePack binary value.
        return None if results.offer(encode(item) if is_json else item, post) else wait_for_room()

    async def run(*arguments: Any) -> None:
        failure: Exception | None = None
        try:
            await send_all(send, *arguments)
        except Exception as error:
            failure = error
        # Wait for all items to be delivered, so that the final response or error can't overtake
        # them.
        results.end()
        try:
            await results.wait_arrived()
        finally:
            # Raise even if the caller has abandoned the stream, so that the failure is logged.
            if failure is not None:
                raise failure

    return run


class _ErrorBoundary(NamedTuple):
    """Converts exceptions from application code into errors that can be sent to the caller."""

    observe: Callable[[str, object], None]
    entropy: Callable[[int], bytes]
    remote_traceback: bool
    passes_errors_through: bool

    def error_for_caller(self, called: Endpoint, error: Exception | SystemExit) -> MicroosError:
        """Convert a handler's exception into the error that its caller should receive."""
        unwrapped = unwrap_group(error)  # Nurseries wrap exceptions in groups.
        if isinstance(unwrapped, MicroosError) and (
            self.passes_errors_through or _is_for_caller(unwrapped)
        ):
            return unwrapped
        failure = self.remote_error(called, error)
        failure.__cause__ = _microos_error_in(error) or error
        failure.__context__ = error  # A task's worker takes the original exception from here.
        return failure

    def remote_error(self, called: Endpoint, error: Exception | SystemExit) -> RemoteError:
        """Log a handler's exception, and return a `RemoteError` with the same ID."""
        id, endpoint = self.entropy(ID_BYTES).hex(), called.name
        cause = unwrap_group(error)
        text = describe_error(cause, limits.HANDLER_ERROR_LENGTH)
        frames = called.format_traceback(error)
        if not called.is_task:  # Its worker logs the attempt, possibly in another process.
            log_event(
                self.observe,
                "error",
                "service.handler_failed",
                endpoint=endpoint,
                id=id,
                error=text,
                traceback=frames,
                exc_info=cause,
            )
        facts: dict[str, object] = {
            "type": f"{type(cause).__module__}.{type(cause).__qualname__}",
            "id": id,
        }
        if self.remote_traceback:
            facts["traceback"] = frames
        return RemoteError(f"{endpoint}: the handler raised {text}", reason="handler", **facts)


def _is_for_caller(error: MicroosError) -> bool:
    """Return whether an error concerns the request itself and can reach the caller unchanged."""
    return origin_of(error) == "request" or (
        isinstance(error, RejectedError)
        and (origin_of(error) == "application" or is_application_error(error))
    )


def _microos_error_in(error: BaseException) -> MicroosError | None:
    """Return the error if it is a `MicroosError`, or the first one in an exception group."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_microos_error_in, error.exceptions)), None)
    return error if isinstance(error, MicroosError) else None
