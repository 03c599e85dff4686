"""An incoming call, as its handler sees it.

Threads: any. These objects move along with their call, which only one thread works on at a time.
"""

from collections.abc import Awaitable, Callable, Mapping
from math import inf
from types import MappingProxyType
from typing import Any

import msgspec

from microos._base.overload.shedding import Admission
from microos._base.types import NodeId
from microos._kernel.calls.streams import ItemReceiver, ItemSender
from microos.rpc.messages import HandlerResponse

NO_METADATA: Mapping[str, str] = MappingProxyType({})


class IncomingCall(msgspec.Struct, frozen=True):
    """The request data that is passed to a handler."""

    endpoint: str
    body: bytes
    caller: NodeId
    deadline: float
    """The deadline on this node's clock, in seconds."""
    attempt: int
    metadata: Mapping[str, str]
    flags: int = 0
    """The call flags defined in `rpc/messages.py`."""
    span: bytes = b""
    """The caller's span context (see `rpc/messages.py`)."""
    streams: HandlerStreams | None = None
    """The call's streams, or None if this isn't a streaming call."""
    source: str = ""
    """The primary service of the calling process, as declared in its link handshake.

    This is empty if the process runs no services, or if the call is part of an admin operation.
    """
    token: str = ""
    """The unverified token of the account on whose behalf the call is made."""
    admission: Admission | None = None
    """The call's place in its endpoint's backlog, if the endpoint sheds load."""
    is_own: bool = False
    """Whether this node started the handler itself, to deliver a message or an event."""
    on_start: Callable[[], object] | None = None
    """Called in the application's thread when the handler starts to execute."""
    span_fields: Mapping[str, Any] | None = None
    """The fields of the handler's span, if the call delivers a durable event."""
    waits_until: float = -inf
    """Until when a task or an event handler waits if its own calls and writes are shed."""
    now: Callable[[], float] | None = None
    """Reads the clock of `deadline` and `waits_until`, if that is a task's `AwakeClock`."""


class HandlerStreams(msgspec.Struct, frozen=True):
    """The handler's ends of a call's streams."""

    results: ItemSender
    connect: Callable[[ItemReceiver[Any]], None]
    """Connects a receiver to the stream that the caller sends."""


Handler = Callable[[IncomingCall], Awaitable[bytes | HandlerResponse]]
