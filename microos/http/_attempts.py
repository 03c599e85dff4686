"""Load balancing and retries for the HTTP client adapters.

The host in the request URL is treated as a service name. The router picks an instance and records
the outcome (`router/_choice.py`). A failed request is retried on another instance if its HTTP
method is idempotent and the `SERVICE.*` policy permits retries.

Source: RFC 9110, section 9.2.2, for the idempotent methods.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType
from typing import Any

from microos.discovery._instance import Instance
from microos.errors import MicroosError
from microos.router._choice import SelectedInstance, record_status

IDEMPOTENT = ("GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE")

TRANSIENT = (502, 503, 504)
"""The status codes after which an idempotent request is retried."""


class HttpAttempt:
    """A context manager that wraps one attempt and suppresses its error if a retry will follow."""

    def __init__(
        self, node: Any, service: str, choice: SelectedInstance, *, may_retry: bool
    ) -> None:
        self._node = node
        self._service = service
        self._choice = choice
        self._may_retry = may_retry
        self._is_transient = False
        self.next: SelectedInstance | None = None
        """The instance chosen for the retry, or None if this is the last attempt."""

    def record_response(self, response: Any) -> None:
        """Record a response from httpx or Requests."""
        self._is_transient = response.status_code in TRANSIENT
        record_status(self._choice, response.status_code, response.headers)

    def __enter__(self) -> Instance:
        return self._choice.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        self._choice.__exit__(kind, error, traceback)
        if self._may_retry and (self._is_transient or isinstance(error, Exception)):
            try:
                self.next = self._node.router.select(self._service, after=self._choice)
            except MicroosError:
                pass  # No retry is possible, so report this attempt's outcome to the application.
        return self.next is not None


def attempts(node: Any, service: str, *, may_retry: bool) -> Iterator[HttpAttempt]:
    """Yield an attempt for the initial request, and another after each retryable failure."""
    choice: SelectedInstance | None = node.router.select(service)
    while choice is not None:
        attempt = HttpAttempt(node, service, choice, may_retry=may_retry)
        yield attempt
        choice = attempt.next


def is_service(node: Any, host: str, port: int | None) -> bool:
    """Return whether a URL's host should be resolved as a service name.

    An unknown name with neither a dot nor a port is treated as a service, so that the resulting
    error names the missing service. An unknown name with a port, as in `http://keycloak:8080`, is
    treated as an ordinary host.
    """
    is_address = "." in host or ":" in host or host == "localhost" or port is not None
    return bool(node.discovery.instances(host)) or not is_address
