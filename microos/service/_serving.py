"""Answer incoming calls: decode the arguments, run the handler, encode the result.

    incoming ─▶ arguments ─▶ middleware ─▶ handler ─▶ result ─▶ bytes

An error must tell the caller the truth about *its* request, so only these are sent unchanged:

- an error of microos about the request itself, such as invalid arguments (`mark_as_request_error`);
- a `RejectedError` that the application has created, or whose class it has defined;
- an `UnavailableError` that middleware creates before the handler has started.

Everything else becomes a `RemoteError` with an id, which is also logged with the traceback. That
includes the errors of nested calls, locks and the store: sent unchanged, they would claim that
nothing had happened, or that the caller's own request was invalid. They travel as its cause.

Who created an error is recorded by `MicroosError.__new__`, which looks at the calling frame
(`sys._getframe(1)`): code in a `microos.*` module counts as microos, and any other as the
application. So `raise ConflictError(...)` in a handler rejects the call, whereas the same class
raised by a bucket inside that handler fails it.

Exceptions of the user's code are caught here. Cancellation is not caught here. The
middleware of an endpoint is composed once, when the node opens; an endpoint without
middleware has no overhead. Middleware of a streaming endpoint runs until the stream ends.
"""

import traceback
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, closing
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, NamedTuple

import msgspec

from microos._base import limits
from microos._base.clock import Clock
from microos._base.codec import encode
from microos._base.contexts import in_context
from microos._base.exceptions import mark_as_request_error, unwrap_group
from microos._cluster.calls.incoming import NO_METADATA, Handler, IncomingCall
from microos._cluster.calls.streams import ItemReceiver, ItemSender
from microos._portal.activity import activity_context
from microos._portal.proxy import Adapter, SameLoopAdapter
from microos._security.access import LEEWAY, Authorizer, Identity
from microos._telemetry.log_record import safe_str
from microos._values.errors import without_pydantic_input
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
from microos.rpc.messages import JSON, HandlerResponse
from microos.rpc.metadata import Metadata
from microos.service._current import Call, call_context
from microos.service._endpoint import Endpoint
from microos.service._protection import ConcurrencyLimiter, RateLimiter
from microos.service._service import Service
from microos.service._types import is_async
from microos.settings import RpcSettings
from microos.sync._leader_task import BoundLeaderTask, LeaderTask

Function = Callable[..., Awaitable[Any]]


class HandlerRunner(NamedTuple):
    """Runs handlers in the right thread."""

    adapter: Adapter
    node: Any
    """The node, as the handlers get it from `current_node()`."""


class HandlerCall(msgspec.Struct):
    """An incoming call as middleware sees it. Middleware may change it before it proceeds."""

    endpoint: str
    arguments: tuple[Any, ...]
    metadata: Metadata
    caller: str
    """The calling service, known from the link."""
    deadline: float
    """On this node's clock [s]."""

    attempt: int
    reply_metadata: dict[str, str]
    """Sent with the answer."""
    _run: Function
    """The handler."""
    identity: Identity | None = None
    """The account for which the call is made."""


class HandlerFailed(msgspec.Struct, frozen=True):
    """A handler failed with an exception that is not a rejection of its request."""

    _logged_as = ("error", "handler_failed")

    endpoint: str
    id: str
    """Also in the fact `id` of the caller's `RemoteError`."""

    error: str
    """`TypeName: text`."""

    traceback: str
    """Logged on this node. Sent to the caller only if `rpc.remote_traceback` is on."""


Proceed = Callable[[HandlerCall], Awaitable[Any]]
Middleware = Callable[[HandlerCall, Proceed], Awaitable[Any]]
"""`async def m(call, proceed): return await proceed(call)`; the first listed is outermost."""

ID_BYTES = 6
"""Length of the id by which a failure is found in the log."""


def serve_endpoints(
    services: Iterable[Service],
    *,
    application: "HandlerRunner",
    threads: "HandlerRunner",
    clock: Clock,
    observe: Callable[[str, object], None],
    entropy: Callable[[int], bytes],
    middleware: Sequence[Middleware] = (),
    settings: RpcSettings,
    access: Authorizer,
    instances: Callable[[str], int] = lambda service: 1,
) -> dict[str, Handler]:
    """Return a function for each endpoint of these services that answers its calls, by name.

    Args:
        program: Runs `async def` handlers and middleware.
        threads: Runs `def` handlers.
        observe: Called with ("service", `HandlerFailed`).
        entropy: Returns n random bytes, for the ids of errors.
        middleware: Of the kind `handler`, outermost first.
        access: Decides who may call them.
        instances: Returns how many instances of a service share its rate limits.

    Raises:
        ValueError: Two services have the same name.
    """
    names: dict[str, None] = {}
    bound: dict[str, Handler] = {}
    for service in services:
        if service.name in names:
            raise ValueError(f"two services are named {service.name!r}; rename one of them")
        names[service.name] = None
        boundary = _ErrorBoundary(
            observe, entropy, settings.remote_traceback, service._passes_errors_through
        )
        load = ConcurrencyLimiter(service.name, clock) if service.adaptive_limit else None
        for endpoint in service._endpoints.values():
            runner = application if is_async(endpoint.handler) else threads
            if service._is_reserved:
                runner = HandlerRunner(SameLoopAdapter(), None)
            handler = _bind(
                endpoint,
                runner,
                application.node,
                boundary,
                middleware,
                clock,
                settings.idle,
                access,
            )
            if load is not None:
                handler = load.protect(handler)
            if endpoint.limit is not None:
                count = partial(instances, service.name)
                handler = RateLimiter(endpoint.name, endpoint.limit, count, clock).protect(handler)
            bound[endpoint.name] = handler
    return bound


def _bind(
    endpoint: Endpoint,
    runner: HandlerRunner,
    node: Any,
    boundary: "_ErrorBoundary",
    middleware: Sequence[Middleware],
    clock: Clock,
    idle: float,
    access: Authorizer,
) -> Handler:
    """Return the function that answers the calls of an endpoint.

    Args:
        node: The node, as middleware gets it from `current_node()`.
    """
    name = endpoint.name
    has_streams = endpoint.yields or endpoint.stream_index is not None
    needs_scope = endpoint.scope is not None
    adapter, is_coroutine = runner.adapter, is_async(endpoint.handler)
    if endpoint.yields:
        send_all = _send_async_items if is_coroutine else _send_items
        handler = adapter.adapt(partial(send_all, endpoint.handler), has_streams=True)
    else:
        handler = adapter.adapt(endpoint.handler, has_streams=has_streams)
    # Without middleware or streams, one visit to the application's thread does all the work.
    serve = adapter.adapt(partial(_serve_async if is_coroutine else _serve, endpoint))
    decode = adapter.adapt(partial(_arguments_async if is_coroutine else _arguments, endpoint))

    async def innermost(call: HandlerCall) -> Any:
        current = Call(
            call.caller,
            call.deadline,
            call.metadata,
            call.attempt,
            name,
            call.reply_metadata,
            call.identity,
        )
        with call_context(runner.node, current):
            return await call._run(*call.arguments)

    chain = compose(middleware, innermost) if middleware else None
    outer_node = runner.node if chain is None else node

    def run(call: Call, arguments: tuple[Any, ...], function: Function) -> Awaitable[Any]:
        """Run a function through the middleware."""
        if chain is None:
            return function(*arguments)
        metadata = Metadata(call.metadata)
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
            ),
        )

    async def run_in_steps(call: Call, incoming: IncomingCall) -> bytes:
        """Serve a call that has streams or middleware."""
        is_json, streams = bool(incoming.flags & JSON), incoming.streams
        arguments = await decode(incoming)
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
                clock=clock,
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

    async def run_while_valid(call: Call, incoming: IncomingCall, identity: Identity) -> bytes:
        """Answer a call that may last longer than the token of its account."""
        left = identity.expires + LEEWAY - clock.wall()
        with clock.timeout_at(clock.now() + left) as scope:
            access.streams[scope.cancel] = identity.token
            try:
                return await run_in_steps(call, incoming)
            finally:
                del access.streams[scope.cancel]
        message = f"{name}: the token has expired or was revoked; call again with a new one"
        raise mark_as_request_error(UnauthorizedError(message, reason="unauthenticated"))

    async def respond(incoming: IncomingCall) -> bytes | HandlerResponse:
        identity = None
        is_checked = needs_scope or access.mode != "off" or not access.is_known
        if (incoming.token or is_checked) and not incoming.is_own:
            identity = await access.admit(
                name,
                incoming.source,
                incoming.token,
                scope=endpoint.scope,
                public=endpoint.public,
            )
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
        with call_context(outer_node, call):
            try:
                if incoming.flags or has_streams:
                    endpoint.check_streams(incoming.flags)
                if identity is not None and has_streams:
                    body = await run_while_valid(call, incoming, identity)
                elif has_streams or chain is not None:
                    body = await run_in_steps(call, incoming)
                else:
                    body = await serve(incoming)
            except (Exception, SystemExit) as error:  # A call must not end the process.
                failure = boundary.error_for_caller(endpoint, error)
                if has_application_errors(failure):
                    await runner.adapter.run_function(partial(capture, failure))
                raise failure  # noqa: B904 - it has its cause
        return HandlerResponse(body, call.reply_metadata) if call.reply_metadata else body

    return respond


async def _through_middleware(chain: Proceed, call: HandlerCall) -> Any:
    """Run a call through its middleware, which may decline it until the handler has started."""
    handler, has_started = call._run, False

    def start(*arguments: Any) -> Awaitable[Any]:
        nonlocal has_started
        has_started = True
        return handler(*arguments)

    call._run = start
    try:
        return await chain(call)
    except UnavailableError as error:
        if not has_started and error._origin == "application":
            mark_as_request_error(error)
        raise


def bind_checks(
    services: Iterable[Service], *, application: HandlerRunner, threads: HandlerRunner, clock: Clock
) -> list[BoundCheck]:
    """Return the health checks of these services, with functions that run them.

    Args:
        program: Runs `async def` functions.
        threads: Runs `def` functions.
    """
    checks = (check for service in services for check in service._checks.values())
    return [(check, _bind_function(check, application, threads, clock)) for check in checks]


def bind_leader_tasks(
    services: Iterable[Service], *, application: HandlerRunner, threads: HandlerRunner, clock: Clock
) -> list[BoundLeaderTask]:
    """The same for the leader tasks of these services."""
    tasks = (task for service in services for task in service._leader_tasks.values())
    return [(task, _bind_function(task, application, threads, clock)) for task in tasks]


def _bind_function(
    declared: HealthCheck | LeaderTask,
    application: HandlerRunner,
    threads: HandlerRunner,
    clock: Clock,
) -> Function:
    runner = application if iscoroutinefunction(declared.function) else threads
    function = runner.adapter.adapt(declared.function, is_handler=False)

    async def run(*arguments: Any) -> Any:
        # It can use `current_node()`, and its timeout limits the calls that it makes.
        name, deadline = f"{declared.service}.{declared.name}", clock.now() + declared.timeout
        with call_context(runner.node, Call("", deadline, NO_METADATA, 1, name)):
            return await function(*arguments)

    return lambda *arguments: in_context(activity_context(), run(*arguments))


# These functions run in the application's thread. Each has a twin for `def` handlers.


async def _serve_async(endpoint: Endpoint, incoming: IncomingCall) -> bytes:
    value = await endpoint.handler(*_arguments(endpoint, incoming))
    return endpoint.result(value, is_json=bool(incoming.flags & JSON))


def _serve(endpoint: Endpoint, incoming: IncomingCall) -> bytes:
    value = endpoint.handler(*_arguments(endpoint, incoming))
    return endpoint.result(value, is_json=bool(incoming.flags & JSON))


async def _arguments_async(endpoint: Endpoint, incoming: IncomingCall) -> tuple[Any, ...]:
    return _arguments(endpoint, incoming)


def _arguments(endpoint: Endpoint, incoming: IncomingCall) -> tuple[Any, ...]:
    if incoming.on_start is not None:
        incoming.on_start()
    return endpoint.arguments(incoming.body, is_json=bool(incoming.flags & JSON))


async def _send_async_items(
    generator: Callable[..., Any], send: Callable[[Any], Awaitable[None]], *arguments: Any
) -> None:
    """Call a function with each value that an `async def` generator yields."""
    async with aclosing(generator(*arguments)) as values:
        async for value in values:
            await send(value)


def _send_items(
    generator: Callable[..., Any], send: Callable[[Any], None], *arguments: Any
) -> None:
    with closing(generator(*arguments)) as values:
        for value in values:
            send(value)


def _stream_results(
    endpoint: Endpoint, send_all: Function, adapter: Adapter, results: ItemSender, is_json: bool
) -> Function:
    """Return a function that runs a generator and sends what it yields.

    Args:
        send_all: Calls its first argument with each value that the generator yields.
    """

    send_encoded = adapter.callback(results.send)

    def send(value: Any) -> Any:
        item = endpoint.result(value, is_json=is_json)
        # JSON travels as a binary value: the items of a stream are MessagePack.
        return send_encoded(encode(item) if is_json else item)

    async def run(*arguments: Any) -> None:
        failure: Exception | None = None
        try:
            await send_all(send, *arguments)
        except Exception as error:
            failure = error
        # The answer or the failure may only follow once the caller has all items.
        results.end()
        try:
            await results.wait_arrived()
        finally:
            # Also if the caller leaves the stream meanwhile, so that the failure is logged.
            if failure is not None:
                raise failure

    return run


class _ErrorBoundary(NamedTuple):
    """Turns exceptions of the user's code into errors with an id."""

    observe: Callable[[str, object], None]
    entropy: Callable[[int], bytes]
    remote_traceback: bool
    passes_errors_through: bool

    def error_for_caller(self, called: Endpoint, error: Exception | SystemExit) -> MicroosError:
        """Return the error that tells the caller the truth about what a handler has raised."""
        found = unwrap_group(error)  # A nursery puts exceptions into groups.
        if isinstance(found, MicroosError) and (
            self.passes_errors_through or _is_for_caller(found)
        ):
            return found
        failure = self.remote_error(called, error)
        failure.__cause__ = _microos_error_in(error) or error
        return failure

    def remote_error(self, called: Endpoint, error: Exception | SystemExit) -> RemoteError:
        """Report that a handler raised `error`; return the error for its caller."""
        id, endpoint = self.entropy(ID_BYTES).hex(), called.name
        cause = unwrap_group(error)
        # Leave out the frames of microos that called the handler.
        frame = error.__traceback__
        while frame is not None and frame.tb_frame.f_code is not called.handler.__code__:
            frame = frame.tb_next
        # `str(error)` may raise too, because it is the user's code. `traceback` handles that.
        explained = traceback.TracebackException(type(error), error, frame or error.__traceback__)
        text = without_pydantic_input(f"{type(cause).__name__}: {safe_str(cause)}")
        text = text[: limits.HANDLER_ERROR_LENGTH]
        # Keep the end: it has the innermost frame and the error itself.
        frames = without_pydantic_input("".join(explained.format()))
        frames = _replace_surrogates(frames)[-limits.TRACEBACK_LENGTH :]
        self.observe("service", HandlerFailed(endpoint, id, text, frames))
        facts: dict[str, object] = {
            "type": f"{type(cause).__module__}.{type(cause).__qualname__}",
            "id": id,
        }
        if self.remote_traceback:
            facts["traceback"] = frames
        return RemoteError(f"{endpoint}: the handler raised {text}", reason="handler", **facts)


def _is_for_caller(error: MicroosError) -> bool:
    """Return whether an error is about the incoming request rather than the handler's own work."""
    return error._origin == "request" or (
        isinstance(error, RejectedError)
        and (error._origin == "application" or is_application_error(error))
    )


def _microos_error_in(error: BaseException) -> MicroosError | None:
    """Return the error if it is one of microos, or the first such error in an exception group."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_microos_error_in, error.exceptions)), None)
    return error if isinstance(error, MicroosError) else None


def _replace_surrogates(text: str) -> str:
    """Replace what UTF-8 cannot encode, e.g. a lone surrogate from a file name."""
    return text.encode(errors="replace").decode()
