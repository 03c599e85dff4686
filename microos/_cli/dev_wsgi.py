"""The WSGI server of `microos dev`: Werkzeug's, with a thread for each request.

uvicorn's WSGI adapters don't fit. They have a small thread pool, and never tell an application that
its client has disconnected, so that an endless response holds its thread forever.
"""

import logging
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from shutil import copyfileobj
from tempfile import TemporaryFile
from typing import IO, Any

from werkzeug.serving import ThreadedWSGIServer, WSGIRequestHandler

from microos.trace._web import WsgiApp

POLL_INTERVAL = 0.1
"""Seconds after which an idle server notices that it should stop."""

logger = logging.getLogger("microos.dev")


class WsgiServer(ThreadedWSGIServer):
    """Serves an application on a socket that other workers may share."""

    def __init__(self, app: WsgiApp, listener: socket.socket, grace_period: float) -> None:
        host, port = listener.getsockname()
        super().__init__(host, port, partial(_respond, app), _Handler, fd=listener.fileno())
        # This also ends the wait in `accept` after another worker has taken the connection.
        self.socket.settimeout(POLL_INTERVAL)
        self._grace_period = grace_period
        self._is_stopping = False
        self._requests: list[threading.Thread] = []

    def run(self) -> None:
        """Serve until `stop` is called, and then give running requests the grace period."""
        while not self._is_stopping:
            self.handle_request()
        deadline = time.monotonic() + self._grace_period
        for thread in self._requests:
            thread.join(max(deadline - time.monotonic(), 0.0))
        self.server_close()

    def stop(self, *_: object) -> None:
        """Stop accepting connections. This is safe to use as a signal handler."""
        self._is_stopping = True

    def process_request(self, request: Any, client_address: Any) -> None:
        # The base class doesn't keep track of daemon threads, and would wait forever for others.
        serve = partial(self.process_request_thread, request, client_address)
        thread = threading.Thread(target=serve, name="microos-request", daemon=True)
        thread.start()
        self._requests = [each for each in (*self._requests, thread) if each.is_alive()]


class _Handler(WSGIRequestHandler):
    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Log without the colors and the second timestamp that Werkzeug would add."""
        logger.info("%r %s", self.requestline, code)


def _respond(
    app: WsgiApp, environment: dict[str, Any], start_response: Callable[..., Any]
) -> Iterator[bytes]:
    """Yield an application's response, and close it even if the connection is reset."""
    with ExitStack() as cleanup:
        if environment.get("wsgi.input_terminated"):
            _buffer_upload(environment, cleanup.enter_context(TemporaryFile()))
        response = app(environment, start_response)
        if hasattr(response, "close"):
            cleanup.callback(response.close)
        for chunk in response:
            if environment["REQUEST_METHOD"] == "HEAD":
                return  # Django leaves it to the server to drop the body.
            yield chunk


def _buffer_upload(environment: dict[str, Any], file: IO[bytes]) -> None:
    """Give a chunked request a length, as nginx would. Without one, Django sees an empty body."""
    copyfileobj(environment["wsgi.input"], file)
    environment["CONTENT_LENGTH"] = str(file.tell())
    environment["wsgi.input"] = file
    del environment["HTTP_TRANSFER_ENCODING"]
    file.seek(0)
