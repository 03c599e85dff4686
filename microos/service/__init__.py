"""Declaring services and their RPC handlers, and calling remote endpoints."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._endpoints.remote import Caller, Remote, RemoteStream, in_cluster, remote
    from microos._endpoints.stream import Stream
    from microos.rpc.metadata import Metadata
    from microos.service._current import Call, Resource, current_call
    from microos.service._middleware import HandlerCall
    from microos.service._service import Service

__all__ = [
    "Call",
    "Caller",
    "HandlerCall",
    "Metadata",
    "Remote",
    "RemoteStream",
    "Resource",
    "Service",
    "Stream",
    "current_call",
    "in_cluster",
    "remote",
]

export_lazily(globals())
