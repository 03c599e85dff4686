"""Let httpx find services by name, and choose among their instances like calls.

    client = httpx.Client(transport=HttpxTransport(node))            or httpx.AsyncClient
    client.get("http://billing/invoices")

`_attempts.py` has the rules. Each request carries the trace. Requests to other hosts are sent as
they are. The same for requests: `_requests.py`.
"""

from __future__ import annotations

from typing import Any

import httpx

from microos.discovery._discovery import Instance
from microos.http._attempts import IDEMPOTENT, attempts, is_service
from microos.trace import headers


class HttpxTransport(httpx.BaseTransport, httpx.AsyncBaseTransport):
    """A transport for `httpx.Client` and `httpx.AsyncClient`.

    Args:
        node: As the program got it from `open`.
        inner: Sends the requests. Default: a new `httpx.HTTPTransport` or `AsyncHTTPTransport`.
    """

    def __init__(self, node: Any, inner: Any = None) -> None:
        self._node = node
        self._inner = inner

    def handle_request(self, request: Any) -> Any:
        """Send a request; return the answer. `httpx.Client` calls this."""
        inner = self._inner_or("HTTPTransport")
        if not is_service(self._node, request.url.host, request.url.port):
            return inner.handle_request(request)
        response = None
        for attempt in attempts(self._node, request.url.host, may_repeat=_may_repeat(request)):
            if response is not None:
                response.close()
                response = None
            with attempt as instance:
                response = inner.handle_request(_directed(request, instance))
                attempt.answered(response.status_code)
        return response

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request; return the answer. `httpx.AsyncClient` calls this."""
        inner = self._inner_or("AsyncHTTPTransport")
        if not is_service(self._node, request.url.host, request.url.port):
            return await inner.handle_async_request(request)
        response = None
        for attempt in attempts(self._node, request.url.host, may_repeat=_may_repeat(request)):
            if response is not None:
                await response.aclose()
                response = None
            with attempt as instance:
                response = await inner.handle_async_request(_directed(request, instance))
                attempt.answered(response.status_code)
        return response

    def _inner_or(self, name: str) -> Any:
        if self._inner is None:
            self._inner = getattr(httpx, name)()
        return self._inner

    def close(self) -> None:
        """Close the inner transport."""
        if self._inner is not None:
            self._inner.close()

    async def aclose(self) -> None:
        """Close the inner transport."""
        if self._inner is not None:
            await self._inner.aclose()


def _may_repeat(request: Any) -> bool:
    # A body of unknown length comes from an iterator, which can be read only once.
    return request.method in IDEMPOTENT and "transfer-encoding" not in request.headers


def _directed(request: Any, instance: Instance) -> Any:
    """Return a request of httpx as it is sent to an instance."""
    base = type(request.url)(instance.url)
    path = base.raw_path.rstrip(b"/") + request.url.raw_path
    url = base.copy_with(raw_path=path)
    sent = {**request.headers, "host": url.netloc.decode(), **headers()}
    return type(request)(
        request.method, url, headers=sent, stream=request.stream, extensions=request.extensions
    )
