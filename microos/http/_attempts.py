"""The attempts of an HTTP request to a service, for the adapters of HTTP clients.

The host of the request is the name of a service. The router chooses the instance and learns the
outcome (`router/_choice.py`). A request that has failed is sent to another instance if its method
is idempotent and the policy of `SERVICE.*` allows it.

Source: RFC 9110, section 9.2.2, for the idempotent methods.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType
from typing import Any

from microos.discovery._discovery import Instance
from microos.errors import MicroosError
from microos.router._choice import Choice

IDEMPOTENT = ("GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE")

UNAVAILABLE = 503
"""The instance cannot serve requests, which counts against its circuit breaker."""

UPSTREAM_FAILED = (502, 504)
"""Something that the instance depends on has failed, which leaves its circuit closed."""


class HttpAttempt:
    """One attempt of a request, as a block. An error is suppressed if another attempt follows."""

    def __init__(self, node: Any, service: str, choice: Choice, *, may_repeat: bool) -> None:
        self._node = node
        self._service = service
        self._choice = choice
        self._may_repeat = may_repeat
        self._has_failed = False
        self.next: Choice | None = None
        """For the next attempt; None: this is the last one."""

    def answered(self, status: int) -> None:
        """Record the status of the answer."""
        if status == UNAVAILABLE or status in UPSTREAM_FAILED:
            self._has_failed = True
            self._choice.fail(f"status {status}", upstream=status in UPSTREAM_FAILED)

    def __enter__(self) -> Instance:
        return self._choice.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        self._choice.__exit__(kind, error, traceback)
        if self._may_repeat and (self._has_failed or isinstance(error, Exception)):
            try:
                self.next = self._node.router.select(self._service, after=self._choice)
            except MicroosError:
                pass  # The program gets the outcome of this attempt.
        return self.next is not None


def attempts(node: Any, service: str, *, may_repeat: bool) -> Iterator[HttpAttempt]:
    """Yield the attempts of one request, each after the failure of the one before."""
    choice: Choice | None = node.router.select(service)
    while choice is not None:
        attempt = HttpAttempt(node, service, choice, may_repeat=may_repeat)
        yield attempt
        choice = attempt.next


def is_service(node: Any, host: str, port: int | None) -> bool:
    """Return whether a host is the name of a service.

    An unknown name without a dot and without a port counts as one, so that the error names the
    service. With a port, such as in `http://keycloak:8080`, it is a host.
    """
    is_address = "." in host or ":" in host or host == "localhost" or port is not None
    return bool(node.discovery.instances(host)) or not is_address
