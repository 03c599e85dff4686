"""Middleware: functions that wrap calls and handlers, the first one listed outermost.

    async def timed(call: OutgoingCall, proceed: Proceed) -> object:
        call.metadata["began"] = ...            before
        try:
            return await proceed(call)          the rest of the chain, and the call itself
        finally:
            ...                                 after

        call ──▶ first ──▶ second ──▶ innermost
     result ◀──       ◀──        ◀──

A middleware may change the metadata before it proceeds, return a result without proceeding,
raise, or proceed several times. It must pass on the call object that it was given.

| kind | runs | `call.instance` |
|---|---|---|
| `call` | once per logical call, retries within it | None at first |
| `attempt` | once per attempt | the instance that is called |
| `handler` | once per incoming call, at the callee | |

By default a middleware is of every kind; `@middleware("attempt")` restricts it. Without
middleware, `compose` returns the innermost function itself, so there is no overhead.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeVar

import msgspec

from microos._base import limits
from microos._cluster.calls.incoming import NO_METADATA
from microos._cluster.calls.outgoing import CallerStreams
from microos._telemetry.span_recorder import OpenSpan
from microos.discovery._discovery import Instance
from microos.router._selection import InstanceSelector

KINDS = ("call", "attempt", "handler")

C = TypeVar("C")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])

Middleware = Callable[[C, Callable[[C], Awaitable[R]]], Awaitable[R]]


class EndpointContract(Protocol):
    """The properties of an endpoint that the router needs."""

    @property
    def name(self) -> str:
        """`service.function`. The service may contain dots, the function may not."""

    @property
    def idempotent(self) -> bool:
        """Whether a second call changes nothing."""

    @property
    def timeout(self) -> float | None:
        """Default timeout of a call [s]; None: that of the node."""

    @property
    def flags(self) -> int:
        """Flags of the call (`rpc/messages.py`)."""

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        """Return the body of a call.

        Raises:
            TypeError: There are too few or too many arguments, or one cannot be encoded.
        """

    def decode(self, body: bytes) -> Any:
        """Return the result in the body of an answer.

        Raises:
            RemoteProtocolError: It is not of the declared type.
        """


class OutgoingCall(msgspec.Struct, eq=False):
    """A logical call, as its middleware sees it."""

    _contract: EndpointContract
    service: str
    endpoint: str
    """`service.function`."""
    arguments: tuple[Any, ...]
    deadline: float
    """On this node's clock [s]."""
    span: OpenSpan
    """Of this call (`microos.span`)."""
    key: str | None = None
    """Calls with the same key go to the same instance while it is usable."""
    metadata: dict[str, str] = {}
    """Sent with each attempt. The callee compares keys without case."""
    reply_metadata: Mapping[str, str] = NO_METADATA
    """Received with the answer. Keys compare without case."""
    attempt: int = 0
    """Number of the current attempt, from 1; 0 before the first."""
    instance: Instance | None = None
    """The instance of the current attempt; None before the first."""
    _only: InstanceSelector | None = None
    """The instances that may be called; None: all."""
    _streams: CallerStreams | None = None
    """If it has any. `proceed` returns when they have ended."""
    _token: str = ""
    """Of the account for which the call is made."""
    _flags: int = 0
    """Sent with each attempt (`rpc/messages.py`)."""
    _started: int = 0
    """Number of attempts so far that may have started a handler."""

    @property
    def idempotent(self) -> bool:
        """Whether the endpoint is declared safe to retry."""
        return self._contract.idempotent

    @property
    def _sent_metadata(self) -> Mapping[str, str] | None:
        """The metadata, and the headers of other programs that the trace passes on."""
        metadata, passed_on = self.metadata, self.span._trace.passed_on
        if passed_on:
            left = limits.RPC_METADATA_MAX - limits.TRACE_HEADERS_MAX - limits.KIB
            own = sum(
                len(text.encode(errors="replace")) for pair in metadata.items() for text in pair
            )
            if own <= left and len(metadata) <= limits.RPC_METADATA_PAIRS - len(passed_on):
                return {**passed_on, **metadata}
        return metadata or None


Proceed = Callable[[OutgoingCall], Awaitable[Any]]
"""The second argument of a middleware, which runs the rest of the chain."""

CallMiddleware = Callable[[OutgoingCall, Proceed], Awaitable[Any]]


def middleware(*kinds: str) -> Callable[[F], F]:
    """Restrict a middleware to some of the kinds `call`, `attempt` and `handler`.

    Raises:
        ValueError: No kind is given, or one that does not exist.
    """
    unknown = [kind for kind in kinds if kind not in KINDS]
    if unknown or not kinds:
        raise ValueError(f"the kinds of middleware are {', '.join(KINDS)}; found {kinds}")

    def mark(function: F) -> F:
        function.__dict__["kinds"] = kinds
        return function

    return mark


def filter_middleware(kind: str, middlewares: Iterable[F]) -> tuple[F, ...]:
    """Return the middleware of one kind, in order."""
    assert kind in KINDS
    return tuple(m for m in middlewares if kind in getattr(m, "kinds", KINDS))


def compose(
    middlewares: Sequence[Middleware[C, R]], innermost: Callable[[C], Awaitable[R]]
) -> Callable[[C], Awaitable[R]]:
    """Return `innermost` wrapped in the middleware, the first one outermost."""
    for outer in reversed(middlewares):
        innermost = _around(outer, innermost)
    return innermost


def _around(
    outer: Middleware[C, R], inner: Callable[[C], Awaitable[R]]
) -> Callable[[C], Awaitable[R]]:
    def proceed(call: C) -> Awaitable[R]:
        return outer(call, inner)

    return proceed
