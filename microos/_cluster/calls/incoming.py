"""An incoming call, as the handler of an endpoint receives it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType
from typing import Any

import msgspec

from microos._base.types import NodeId
from microos._cluster.calls.streams import ItemReceiver, ItemSender
from microos.rpc.messages import HandlerResponse

NO_METADATA: Mapping[str, str] = MappingProxyType({})


class IncomingCall(msgspec.Struct, frozen=True):
    """A call, as its handler receives it."""

    endpoint: str
    body: bytes
    caller: NodeId
    deadline: float
    """On this node's clock [s]."""
    attempt: int
    metadata: Mapping[str, str]
    flags: int = 0
    """`rpc/messages.py` lists them."""
    span: bytes = b""
    """Of the caller (`rpc/messages.py`)."""
    streams: HandlerStreams | None = None
    """None for a call without streams."""
    source: str = ""
    """The first service of the calling process, known from its link; empty if it has none, or if
    the call is made for a command."""
    token: str = ""
    """Of the account for which the call is made; not verified yet."""
    is_own: bool = False
    """Whether this node itself runs the handler, for a message or an event."""
    on_start: Callable[[], object] | None = None
    """Called in the application's thread when it starts working on the call."""


class HandlerStreams(msgspec.Struct, frozen=True):
    """The streams of a call at its handler."""

    results: ItemSender
    connect: Callable[[ItemReceiver[Any]], None]
    """Lets a receiver read what the caller sends."""


Handler = Callable[[IncomingCall], Awaitable[bytes | HandlerResponse]]
