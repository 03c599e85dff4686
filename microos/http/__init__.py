"""HTTP: the node's web application, authentication middleware and client adapters.

To run a node inside a web framework, see `microos.integrations`.
"""

from typing import TYPE_CHECKING

from microos._base.exports import export_lazily

if TYPE_CHECKING:
    from microos.http._application import create_app
    from microos.http._authentication import AsgiAuthMiddleware, WsgiAuthMiddleware, requires
    from microos.http._health import WsgiHealthMiddleware
    from microos.http._httpx import HttpxTransport
    from microos.http._requests import RequestsAdapter

__all__ = [
    "AsgiAuthMiddleware",
    "HttpxTransport",
    "RequestsAdapter",
    "WsgiAuthMiddleware",
    "WsgiHealthMiddleware",
    "create_app",
    "requires",
]

export_lazily(globals())
