"""HTTP: the node's web application, authentication middleware and client adapters.

To run a node inside a web framework, see `microos.integrations`.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos.http._application import create_app
    from microos.http._authentication import AsgiAuthMiddleware, WsgiAuthMiddleware, requires
    from microos.http._health import WsgiHealthMiddleware
    from microos.http._httpx import HttpxTransport
    from microos.http._requests import RequestsAdapter
    from microos.http._shedding import shedding_exempt

__all__ = [
    "AsgiAuthMiddleware",
    "HttpxTransport",
    "RequestsAdapter",
    "WsgiAuthMiddleware",
    "WsgiHealthMiddleware",
    "create_app",
    "requires",
    "shedding_exempt",
]

export_lazily(globals())
