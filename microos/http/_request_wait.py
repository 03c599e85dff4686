"""Measures how long a web request has waited before the application saw it.

The kernel knows when a TCP connection last received data, and whether its peer has hung up. Neither
WSGI nor ASGI passes on the socket, so each server needs its own way to find it
(`_hosting/servers/`). A proxy can also say when it received the request, in `X-Request-Start`. With
neither, the wait is unknown.
"""

import asyncio
import socket
from collections.abc import Callable, MutableMapping
from math import inf
from typing import Any

from microos._base.process.platform import tcp_silence
from microos._base.security.web_request import WebRequest
from microos._hosting.servers import gunicorn, uvicorn, uwsgi
from microos.http._listen_queue import HARMLESS_WAIT, Wait

_SOCKET_KEY = "microos.socket"


def socket_of(request: MutableMapping[str, Any]) -> Any:
    """Return the socket of the request that we are serving, or None if the server hides it."""
    if "wsgi.version" not in request:
        is_known_server = uvicorn.is_loaded() or gunicorn.is_loaded()
        if is_known_server and _SOCKET_KEY not in request:
            request[_SOCKET_KEY] = _asgi_socket(request)  # Another task may ask again.
        return request.get(_SOCKET_KEY)
    return (
        uwsgi.wsgi_socket(request)
        or gunicorn.wsgi_socket(request)
        or request.get("werkzeug.socket")
    )


def wait_in_kernel(connection: socket.socket) -> Wait | None:
    """Return how long ago a request arrived, or None if that is harmless or unknown."""
    waited, closed_for = tcp_silence(connection)
    if waited >= HARMLESS_WAIT:
        return Wait(waited) if closed_for is None else Wait(waited, waited - closed_for, True)
    # An ASGI server closes the socket once it notices a hangup, and the times are lost with it. We
    # then can't tell a visitor who gave up from one who only sent a beacon. So this is no evidence,
    # and the request is served unless we are refusing others.
    return Wait(inf) if connection.fileno() < 0 else None


def has_hung_up(connection: socket.socket) -> bool:
    return connection.fileno() < 0 or tcp_silence(connection)[1] is not None


def _asgi_socket(scope: WebRequest) -> Any:
    # These servers run each request in a task, as a method of an object that has the transport. We
    # can't get there through `receive`, because middleware such as Sentry's replaces that.
    try:
        frame = asyncio.current_task().get_coro().cr_frame  # type: ignore[union-attr]
    except RuntimeError, AttributeError:  # This isn't asyncio, or not a native coroutine.
        return None
    return uvicorn.asgi_socket(frame, scope) or gunicorn.asgi_socket(frame, scope)


class ProxyClock:
    """Reads `X-Request-Start`, and corrects for a proxy whose clock is behind ours."""

    def __init__(self, report_skew: Callable[[float], object]) -> None:
        self._report_skew = report_skew
        self._skew = 0.0
        self._refusing_since = inf
        """When we first refused a request after the last one that we served."""

    def waited(self, request: WebRequest, wall_time: float) -> float:
        """Return the seconds since the proxy passed a request on, or 0 if it doesn't say."""
        started = _request_start(request)
        if started is None:
            return 0.0
        self._skew = min(self._skew, max(0.0, wall_time - started))
        return wall_time - started - self._skew

    def record(self, waited: float, is_served: bool, now: float, budget: float) -> None:
        # If the proxy's clock is ten seconds behind, every request seems too late, and we would
        # never serve another. A real queue can't last like that, because refusing empties it.
        self._refusing_since = inf if is_served else min(self._refusing_since, now)
        if now > self._refusing_since + budget and waited > HARMLESS_WAIT:
            self._skew += waited
            self._refusing_since = inf
            self._report_skew(self._skew)


def _request_start(request: WebRequest) -> float | None:
    """Return the Unix time in the header, which may be in seconds, milliseconds or microseconds."""
    if "wsgi.version" in request:
        text = request.get("HTTP_X_REQUEST_START", "")
    else:
        text = dict(request["headers"]).get(b"x-request-start", b"").decode("latin-1")
    try:
        value = float(text.removeprefix("t="))
    except ValueError:
        return None
    # Only one of the units gives a date between 2001 and 2286.
    return next((value / unit for unit in (1, 1e3, 1e6) if 1e9 <= value / unit < 1e10), None)
