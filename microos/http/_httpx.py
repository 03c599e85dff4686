"""Service discovery and load balancing for httpx.

`router/_http/call.py` has the rules, which the adapter for Requests (`_requests.py`) shares.
"""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import httpx

from microos.router._http.call import HttpCall, is_service


class HttpxTransport(httpx.BaseTransport, httpx.AsyncBaseTransport):
    """An httpx transport that resolves service names and balances requests across instances.

    Pass it to `httpx.Client` or `httpx.AsyncClient`, and use a service name as the host, as in
    `http://billing/invoices`. A request to a service is traced and counted as a call. After a
    failure, it is retried on another instance if it is idempotent or was never sent. Requests to
    other hosts are sent unchanged.

    If an async request is cancelled, the attempt in progress is aborted and isn't retried.

    Args:
        node: The node, as returned by `open`.
        inner: The transport that sends the requests. Defaults to a new `httpx.HTTPTransport` or
            `httpx.AsyncHTTPTransport`.

    Example:
        >>> import httpx
        >>> client = httpx.AsyncClient(transport=microos.http.HttpxTransport(node))
        >>> response = await client.get("http://billing/invoices")  # doctest: +SKIP
        >>> await client.aclose()
    """

    def __init__(self, node: Any, inner: Any = None) -> None:
        self._node = node
        self._inner = inner

    def handle_request(self, request: Any) -> Any:
        """Send a request and return its `httpx.Response`. Called by `httpx.Client`.

        Args:
            request: The `httpx.Request` to send.

        Raises:
            UnavailableError: If the service has no usable instance.
            ValueError: If the path could lead out of the service's base path.
        """
        inner = self._inner_or("HTTPTransport")
        if not is_service(self._node, request.url.host, request.url.port, request.url.scheme):
            return inner.handle_request(request)
        response = None
        for call in _call_for(self._node, request).attempts():
            with call:
                if response is not None:
                    response.close()
                response = inner.handle_request(_address_request(request, call))
                _receive(response, call)
        return response

    async def handle_async_request(self, request: Any) -> Any:
        """Send a request and return its `httpx.Response`. Called by `httpx.AsyncClient`.

        Args:
            request: The `httpx.Request` to send.

        Raises:
            UnavailableError: If the service has no usable instance.
            ValueError: If the path could lead out of the service's base path.
        """
        inner = self._inner_or("AsyncHTTPTransport")
        if not is_service(self._node, request.url.host, request.url.port, request.url.scheme):
            return await inner.handle_async_request(request)
        response = None
        for call in _call_for(self._node, request).attempts():
            with call:
                if response is not None:
                    await response.aclose()
                response = await inner.handle_async_request(_address_request(request, call))
                _receive(response, call)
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


class _WatchedBody(httpx.SyncByteStream, httpx.AsyncByteStream):
    """Notes when a body raises. If it is a download, its errors look just like the instance's."""

    def __init__(self, stream: Any, call: HttpCall) -> None:
        self._stream = stream
        self._call = call

    def __iter__(self) -> Iterator[bytes]:
        try:
            yield from self._stream
        except Exception:
            self._call.has_body_failed = True
            raise

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for chunk in self._stream:
                yield chunk
        except Exception:
            self._call.has_body_failed = True
            raise


def _call_for(node: Any, request: Any) -> HttpCall:
    request.extensions = dict(request.extensions)  # Unrelated requests may share the original.
    return HttpCall(
        node,
        request,
        notes=request.extensions,
        body_size=len(request.read()) if isinstance(request.stream, httpx.ByteStream) else None,
        was_never_sent=lambda error: isinstance(error, httpx.ConnectError | httpx.ConnectTimeout),
    )


def _address_request(request: Any, call: HttpCall) -> Any:
    """Return a copy of an httpx request that is addressed to the call's current instance."""
    is_in_memory = isinstance(request.stream, httpx.ByteStream)
    sent = type(request)(
        request.method,
        call.address.url,
        headers=request.headers.raw,
        stream=request.stream if is_in_memory else _WatchedBody(request.stream, call),
        extensions=request.extensions,
    )
    sent.headers["Host"] = sent.url.netloc.decode()
    sent.headers.update(call.trace_headers())
    return sent


def _receive(response: Any, call: HttpCall) -> None:
    call.record_response(response)
    if "set-cookie" in response.headers:
        headers = response.headers.raw
        for index, (name, value) in enumerate(headers):
            if name.lower() == b"set-cookie":
                cookie = call.address.translate_cookie(value.decode("latin-1"))
                headers[index] = name, cookie.encode("latin-1")
        response.headers = type(response.headers)(headers)
