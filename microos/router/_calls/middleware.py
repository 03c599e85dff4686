"""Middleware (interceptors, in gRPC terms): functions that wrap calls and handlers.

    async def timed(call: OutgoingCall, proceed: Proceed) -> object:
        call.metadata["started"] = ...          before
        try:
            return await proceed(call)          the rest of the chain, and the call itself
        finally:
            ...                                 after

        call ──▶ first ──▶ second ──▶ innermost
     result ◀──       ◀──        ◀──

Middleware may change the metadata before proceeding, return a result without proceeding, raise an
exception, or proceed several times. It must call `proceed` with the same call object that it
received.

| kind | runs | `call.instance` |
|---|---|---|
| `call` | once per logical call, around all retries | initially None |
| `attempt` | once per attempt | the instance being called |
| `handler` | once per incoming call, at the callee | |

A middleware function runs at all three stages unless it is restricted with a decorator such as
`@middleware("attempt")`. If no middleware is configured, `compose` returns the innermost function
unwrapped, so there is no overhead.

Threads: any. An `OutgoingCall` moves along with its call, so only one thread uses it at any moment.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, Protocol

import msgspec

from microos._base import limits
from microos._base.telemetry.open_span import OpenSpan
from microos._base.telemetry.recorded_span import RecordedSpan
from microos._base.telemetry.trace_context import replace_split_entry, with_split_entry
from microos._kernel.calls.incoming import NO_METADATA
from microos._kernel.calls.outgoing import CallerStreams
from microos.discovery._instance import Instance
from microos.errors import MicroosError, _causes
from microos.router._selection import InstanceSelector, confined_to
from microos.rpc.messages import REPEATABLE

KINDS = ("call", "attempt", "handler")

type Middleware[C, R] = Callable[[C, Callable[[C], Awaitable[R]]], Awaitable[R]]


class EndpointContract(Protocol):
    """The interface through which the router accesses an endpoint's options and serialization."""

    @property
    def name(self) -> str:
        """The name, as `service.function`. Only the service part may contain dots."""

    @property
    def idempotent(self) -> bool | None:
        """Whether the caller considers the call safe to repeat, or None if it doesn't say."""

    @property
    def timeout(self) -> float | None:
        """The default timeout in seconds, or None to inherit it."""

    @property
    def flags(self) -> int:
        """The call's flag bits, as defined in `rpc/messages.py`."""

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode the arguments as a request body.

        Raises:
            TypeError: If the arguments don't fit the signature, or one can't be encoded.
        """

    def decode(self, body: bytes) -> Any:
        """Decode the result from a response body.

        Raises:
            RemoteProtocolError: If the result isn't of the declared type.
        """


class EncodedContract(msgspec.Struct, frozen=True):
    """An `EndpointContract` for a caller that encodes and decodes in its own thread.

    A call takes the encoded body as its only argument, and returns an `UndecodedResult`.
    """

    name: str
    idempotent: bool | None
    timeout: float | None
    flags: int
    raises: tuple[type[MicroosError], ...]

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        body: bytes = arguments[0]
        return body

    def decode(self, body: bytes) -> Any:
        return body


class OutgoingCall(msgspec.Struct, eq=False):
    """An outgoing call, as passed to `call` and `attempt` middleware.

    The same object is used for every attempt of the call.

    Example:
        >>> from microos.router import OutgoingCall, Proceed
        >>> @microos.middleware("call")
        ... async def add_tenant(call: OutgoingCall, proceed: Proceed) -> object:
        ...     call.metadata["tenant"] = "acme"
        ...     return await proceed(call)
        >>> orders = microos.Service("orders")
        >>> @orders.rpc
        ... async def tenant() -> str:
        ...     return microos.current_call().metadata["tenant"]
        >>> async with microos.aio.open(orders, middleware=[add_tenant]) as client:
        ...     print(await client.call(tenant))
        acme
    """

    _contract: EndpointContract
    service: str
    """The name of the service being called."""
    endpoint: str
    """The endpoint name, as `service.function`."""
    arguments: tuple[Any, ...]
    """The positional arguments for the handler."""
    deadline: float
    """The time at which the call times out, in seconds on this node's monotonic clock."""
    _span: RecordedSpan
    key: str | None = None
    """The affinity key, if any. Calls with the same key are routed to the same instance for as long
    as that instance is available.
    """
    _token: str = ""
    """The access token of the account on whose behalf the call is made."""
    _flags: int = 0
    """The call's flag bits, as defined in `rpc/messages.py`."""
    metadata: dict[str, str] = {}
    """Metadata to send with every attempt. The callee treats the keys as case-insensitive."""
    reply_metadata: Mapping[str, str] = NO_METADATA
    """The metadata that arrived with the response. Its keys are case-insensitive."""
    attempt: int = 0
    """The current attempt number, starting at 1. It is 0 before the first attempt."""
    instance: Instance | None = None
    """The target instance of the current attempt, or None before the first attempt."""
    _selector: InstanceSelector | None = None
    """Restricts which instances may be called."""
    _streams: CallerStreams | None = None
    """The streams of a streaming call. `proceed` doesn't return until they have finished."""
    _attempts_started: int = 0
    """The number of attempts so far that may have started a handler."""
    _was_hedged: bool = False
    _fair_timeout: float = 0.0
    """The seconds that an attempt must be given before a timeout counts against its instance."""
    _latest_attempt: Any = None
    """The latest `RoutedAttempt`."""
    _is_peering: bool = False
    """Whether the call comes from another cluster. `FOR_PEERING` marks its handler's calls too."""
    _may_fail_over: bool = False
    """False for a user's call, whose identity wouldn't cross, and for a saga's, whose compensation
    would run in a cluster that has never seen the step. It is also false while we serve another
    cluster, whose call may be a saga's step without our knowing.
    """
    _split_entry: str | None = None
    """The call's encoded tags (`_splits/tags.py`), or None to pass on the trace's baggage as is."""

    @property
    def span(self) -> OpenSpan:
        """The call's tracing span (see `microos.span`)."""
        return OpenSpan(self._span)

    @property
    def keywords(self) -> dict[str, Any]:
        """The keyword arguments for the handler, which `call` middleware may modify in place."""
        return getattr(self._contract, "keywords", {})

    @property
    def idempotent(self) -> bool:
        """Whether `instance` declares the endpoint safe to retry, and the stub doesn't object.

        Before the first attempt, this is true only if it holds for every instance.
        """
        return bool(self._flags & REPEATABLE)

    @property
    def _may_have_run(self) -> bool:
        return self._attempts_started > 0 or self._was_hedged

    def _stay_in_cluster(self, has_imports: bool) -> None:
        """Keep further attempts in the cluster of the latest one, because that may have started.

        An idempotent handler recognizes a repetition by its own cluster's data. In another one, it
        would charge the customer again.
        """
        if self.instance is not None and (has_imports or self.instance.cluster):
            self._selector = confined_to(self.instance.cluster, self._selector)

    def _was_hurried(self, sent_at: float, error: BaseException, now: float) -> bool:
        """Return whether an attempt has missed a deadline that was too short for any instance.

        If that counted as a failure, anyone who can shorten a deadline could open every circuit.
        """
        if self.deadline - sent_at >= self._fair_timeout:
            return False
        if not isinstance(error, MicroosError):  # A cancellation, for one, carries no reason.
            return now >= self.deadline
        # The handler's own calls inherit the deadline, and are the first to miss it.
        return any(each.reason == "deadline" for each in _causes(error))

    @property
    def _sent_metadata(self) -> Mapping[str, str] | None:
        """The metadata to send, including any propagated trace headers."""
        metadata = self.metadata
        propagated = self._span.trace.propagated
        if self._split_entry is not None:
            propagated = with_split_entry(propagated, self._split_entry)
            if "baggage" in metadata:  # Middleware has set its own, which replaces the trace's.
                baggage = replace_split_entry(metadata["baggage"], self._split_entry)
                metadata = {**metadata, "baggage": baggage}
        if propagated:
            # Exceeding a limit would fail the call, so leave the headers out unless they fit.
            size_max = limits.RPC_METADATA_MAX - limits.TRACE_HEADERS_MAX - limits.KIB
            size = sum(len(text.encode(errors="replace")) for text in chain(*metadata.items()))
            pairs = len(metadata) + len(propagated)
            if size <= size_max and pairs <= limits.RPC_METADATA_PAIRS:
                return {**propagated, **metadata}
        return metadata or None


Proceed = Callable[[OutgoingCall], Awaitable[Any]]
"""The type of a middleware's second argument, which runs the rest of the chain."""

CallMiddleware = Callable[[OutgoingCall, Proceed], Awaitable[Any]]


def middleware[F: Callable[..., Any]](*kinds: str) -> Callable[[F], F]:
    """Return a decorator that restricts where a middleware function runs.

    A middleware function has the signature `(call, proceed)` and is registered with
    `open(middleware=[...])`. Without this decorator, the function runs at all three of the stages
    listed below.

    Args:
        kinds: One or more of `"call"` (at the caller, once around all retries), `"attempt"` (at the
            caller, once per attempt) and `"handler"` (at the callee).

    Raises:
        ValueError: If `kinds` is empty or contains an unknown kind.

    Example:
        >>> @microos.middleware("handler")
        ... async def require_tenant(call, proceed):
        ...     if "tenant" not in call.metadata:
        ...         raise microos.RejectedError("missing tenant")
        ...     return await proceed(call)
    """
    unknown = [kind for kind in kinds if kind not in KINDS]
    if unknown or not kinds:
        raise ValueError(f"middleware kinds must be one or more of {', '.join(KINDS)}, got {kinds}")

    def mark(function: F) -> F:
        function.__dict__["kinds"] = kinds
        return function

    return mark


def filter_middleware[F: Callable[..., Any]](kind: str, middlewares: Iterable[F]) -> tuple[F, ...]:
    """Return the middleware of the given kind, in order."""
    assert kind in KINDS
    return tuple(each for each in middlewares if kind in getattr(each, "kinds", KINDS))


def compose[C, R](
    middlewares: Sequence[Middleware[C, R]], innermost: Callable[[C], Awaitable[R]]
) -> Callable[[C], Awaitable[R]]:
    """Wrap a function in a chain of middleware, which is useful for testing middleware.

    Args:
        middlewares: Async functions with the signature `(call, proceed)`, outermost first.
        innermost: The async function that receives the call at the end of the chain.

    Returns:
        An async function that takes a call and runs the whole chain.
    """
    for outer in reversed(middlewares):
        innermost = _around(outer, innermost)
    return innermost


def _around[C, R](
    outer: Middleware[C, R], inner: Callable[[C], Awaitable[R]]
) -> Callable[[C], Awaitable[R]]:
    def proceed(call: C) -> Awaitable[R]:
        return outer(call, inner)

    return proceed
