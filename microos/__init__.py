"""microos: a peer-to-peer platform for microservices, embedded in your process.

    import microos

    orders = microos.Service("orders")

    @orders.rpc
    async def place(order: Order) -> Receipt: ...

    async with microos.open(orders, seeds=["127.0.0.1:7946"]) as node:
        receipt = await node.call(charge, "o-1", "4711", 995)

Importing this package loads neither trio nor the node implementation. Names that depend on either
are imported lazily (PEP 562), which keeps startup fast for the CLI and for modules that only
declare services.
"""

from typing import TYPE_CHECKING

from microos._base.process import test_runs as _test_runs  # noqa: F401  # It records the environment.
from microos._base.python.exports import export_lazily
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

# Nothing inside the package imports `microos` itself, so these imports can't form a cycle.
if TYPE_CHECKING:
    from microos._base.telemetry.open_span import span
    from microos._endpoints.remote import remote
    from microos._hosting.open import open
    from microos._node.node import Node, current_node
    from microos.event._record import Event
    from microos.kv._caching.cached import cached
    from microos.router._calls.middleware import middleware
    from microos.service._current import Call, current_call
    from microos.service._service import Service
    from microos.task._functions.current import current_task

__version__ = "0.7.0"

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
    "current_task",
    "middleware",
    "open",
    "remote",
    "span",
]

export_lazily(globals())
