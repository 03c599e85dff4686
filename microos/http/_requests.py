"""Let requests find services by name, and choose among their instances like calls.

    session.mount("http://", RequestsAdapter(node))
    session.get("http://billing/invoices")

`_attempts.py` has the rules. Each request carries the trace. Requests to other hosts are sent as
they are. The same for httpx: `_httpx.py`.
"""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

from requests.adapters import BaseAdapter, HTTPAdapter

from microos.http._attempts import IDEMPOTENT, attempts, is_service
from microos.trace import headers


class RequestsAdapter(BaseAdapter):
    """A transport adapter for `requests.Session.mount`.

    Args:
        node: As the program got it from `open`.
        inner: Sends the requests. Default: a new `requests.adapters.HTTPAdapter`.
    """

    def __init__(self, node: Any, inner: Any = None) -> None:
        super().__init__()
        self._node = node
        self._inner = HTTPAdapter() if inner is None else inner

    def send(  # type: ignore[override]
        self, request: Any, **options: Any
    ) -> Any:
        """Send a request; return the answer. `requests` calls this."""
        asked = urlsplit(request.url)
        host = asked.hostname or ""
        if not is_service(self._node, host, asked.port):
            return self._inner.send(request, **options)
        may_repeat = request.method in IDEMPOTENT and isinstance(request.body, bytes | str | None)
        response = None
        for attempt in attempts(self._node, host, may_repeat=may_repeat):
            if response is not None:
                response.close()
                response = None
            with attempt as instance:
                sent = request.copy()
                path = asked._replace(scheme="", netloc="").geturl()
                sent.url = instance.url.rstrip("/") + path
                sent.headers.update(headers())
                response = self._inner.send(sent, **options)
                attempt.answered(response.status_code)
        return response

    def close(self) -> None:
        """Close the inner adapter."""
        self._inner.close()
