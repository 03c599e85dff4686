"""Service discovery and load balancing for the `requests` library.

`router/_http/call.py` has the rules, which the transport for httpx (`_httpx.py`) shares.
"""

from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies

from requests import ConnectTimeout
from requests.adapters import BaseAdapter, HTTPAdapter
from requests.cookies import extract_cookies_to_jar
from urllib3.exceptions import NewConnectionError

from microos._base.python.internals import read_internal
from microos.router._http.address import InstanceAddress
from microos.router._http.call import HttpCall, is_service


class RequestsAdapter(BaseAdapter):
    """A requests adapter that resolves service names and balances requests across instances.

    Mount it on a `requests.Session`, and use a service name as the host, as in
    `http://billing/invoices`. A request to a service is traced and counted as a call. After a
    failure, it is retried on another instance if it is idempotent or was never sent. Requests to
    other hosts are sent unchanged.

    Args:
        node: The node, as returned by `open`.
        inner: The adapter that sends the requests. Defaults to a new
            `requests.adapters.HTTPAdapter`.

    Example:
        >>> import requests
        >>> session = requests.Session()
        >>> session.mount("http://", microos.http.RequestsAdapter(node))
        >>> response = session.get("http://billing/invoices")  # doctest: +SKIP
        >>> session.close()
    """

    def __init__(self, node: Any, inner: Any = None) -> None:
        super().__init__()
        self._node = node
        self._inner = HTTPAdapter() if inner is None else inner

    def send(  # type: ignore[override]
        self, request: Any, **options: Any
    ) -> Any:
        """Send a request and return its `requests.Response`. Called by the session.

        Args:
            request: The `requests.PreparedRequest` to send.
            options: Options such as `timeout` and `verify`, which are passed to the inner adapter.

        Raises:
            UnavailableError: If the service has no usable instance.
            ValueError: If the path could lead out of the service's base path.
        """
        url = urlsplit(request.url)
        host = url.hostname or ""
        if not is_service(self._node, host, url.port, url.scheme):
            return self._inner.send(request, **options)

        if options.get("proxies"):
            # As with httpx, the environment's proxies are for the way out, and not for services.
            options["proxies"] = dict(options["proxies"].items() - getproxies().items())
        call = HttpCall(
            self._node,
            request,
            notes=request.hooks,  # This is all that the copies of a request share.
            body_size=_size_of(request.body),
            was_never_sent=_was_never_sent,
        )
        response: Any = None
        for _ in call.attempts():
            with call:
                if response is not None:
                    response.close()  # Nobody will read it, so release its connection.
                response = self._inner.send(_address_request(request, call), **options)
                call.record_response(response)

        # The session derives redirects and responses to challenges from these.
        response.url = request.url
        response.request = request
        response.connection = self
        _translate_cookies(response, call.address)
        return response

    def close(self) -> None:
        """Close the inner adapter."""
        self._inner.close()


def _address_request(request: Any, call: HttpCall) -> Any:
    """Return a copy of a request that is addressed to the call's current instance."""
    sent = request.copy()
    sent.url = call.address.url
    sent.headers.update(call.trace_headers())
    # The session adds this to redirects. If a proxy is used, the inner adapter adds it again.
    sent.headers.pop("Proxy-Authorization", None)
    return sent


def _size_of(body: object) -> int | None:
    if isinstance(body, str):
        return len(body.encode(errors="replace"))
    return len(body or b"") if isinstance(body, bytes | None) else None


def _was_never_sent(error: Exception) -> bool:
    reason = getattr(error.args[0], "reason", None) if error.args else None
    return isinstance(error, ConnectTimeout) or isinstance(reason, NewConnectionError)


def _translate_cookies(response: Any, address: InstanceAddress) -> None:
    """Rewrite a response's cookies so that they apply to the service, not just this instance."""
    if "Set-Cookie" not in response.headers:
        return
    # Requests reads cookies from the response of `http.client`, and not from its own headers.
    original = read_internal(
        response.raw, "_original_response", None, project="urllib3", effect="cookies may be lost"
    )
    if original is None or "Set-Cookie" not in original.msg:
        return
    cookies = original.msg.get_all("Set-Cookie")
    del original.msg["Set-Cookie"]
    for cookie in cookies:
        original.msg["Set-Cookie"] = address.translate_cookie(cookie)  # This appends a header.
    response.cookies.clear()
    extract_cookies_to_jar(response.cookies, response.request, response.raw)
