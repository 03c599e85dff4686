"""microos: a peer-to-peer platform for microservices, embedded in your process.

    import microos

    orders = microos.Service("orders")

    @orders.rpc
    async def place(order: Order) -> Receipt: ...

    async with microos.open(orders, seeds=["127.0.0.1:7946"]) as node:
        receipt = await node.call(charge, "o-1", "4711", 995)

Importing this package imports neither trio nor the node. Names that need them are loaded on
first use (PEP 562). The command line and programs that only declare services start fast.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from microos.errors import (
    CircuitOpenError,
    ConflictError,
    LeaseLostError,
    LimitError,
    MicroosError,
    NoMemberError,
    NoQuorumError,
    OverloadedError,
    ProtocolError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    SettingsError,
    StorageError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.settings import Settings

# No module inside the package imports `microos` itself, so these imports create no cycle.
if TYPE_CHECKING:
    from microos._node.cached import cached
    from microos._node.node import Node, current_node
    from microos._node.open import open
    from microos._telemetry.span_recorder import span
    from microos.event._record import Event
    from microos.router._middleware import middleware
    from microos.service._current import Call, current_call
    from microos.service._remote import remote
    from microos.service._service import Service
else:
    _LAZY = {
        "Call": "microos.service._current",
        "Event": "microos.event._record",
        "Node": "microos._node.node",
        "Service": "microos.service._service",
        "cached": "microos._node.cached",
        "current_call": "microos.service._current",
        "current_node": "microos._node.node",
        "middleware": "microos.router._middleware",
        "open": "microos._node.open",
        "remote": "microos.service._remote",
        "span": "microos._telemetry.span_recorder",
    }

    def __getattr__(name: str) -> object:
        """Import a lazy name on first use and keep it."""
        import importlib  # Imported here because most programs never get here.

        if name not in _LAZY:
            raise AttributeError(f"module 'microos' has no attribute {name!r}")
        value = getattr(importlib.import_module(_LAZY[name]), name)
        globals()[name] = value
        return value


__version__ = "0.5.0"

__all__ = [
    "Call",
    "CircuitOpenError",
    "ConflictError",
    "Event",
    "LeaseLostError",
    "LimitError",
    "MicroosError",
    "NoMemberError",
    "NoQuorumError",
    "Node",
    "OverloadedError",
    "ProtocolError",
    "RejectedError",
    "RemoteError",
    "RemoteProtocolError",
    "Service",
    "Settings",
    "SettingsError",
    "StorageError",
    "UnauthorizedError",
    "UnavailableError",
    "UncertainError",
    "cached",
    "current_call",
    "current_node",
    "middleware",
    "open",
    "remote",
    "span",
]
