"""Load balancing and retries for the HTTP client adapters.

The host in the request URL is treated as a service name. The router picks an instance and records
the outcome (`router/_choice.py`). If the `SERVICE.*` policy permits, a failed request is retried on
another instance, provided that it was never sent, or that it is idempotent and can be sent again.

Source: RFC 9110, section 9.2.2, for the idempotent methods.

Threads: any.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from http import HTTPStatus
from types import TracebackType
from typing import Any, Self
from urllib.parse import urlsplit

from microos._base.addresses.urls import redact_path
from microos._base.telemetry.recorded_span import current_span
from microos._base.telemetry.trace_context import extract_parent, select_trace_headers
from microos._base.telemetry.trace_headers import request_headers
from microos.discovery._instance import Instance
from microos.discovery._record import is_internal
from microos.errors import MicroosError, NoMemberError
from microos.router._calls.network_errors import is_network_error, is_timeout
from microos.router._choice import SelectedInstance, record_status
from microos.router._http.address import InstanceAddress, check_path
from microos.router._router import Router
from microos.router._selection import ANY, InstanceSelector

IDEMPOTENT = ("GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE")

TRANSIENT = (502, 503, 504)
"""The status codes after which an idempotent request is retried."""

ORDINARY_HEAD = 4096
ORDINARY_BODY = 65536
ORDINARY_HEADERS = 64
"""The bytes and the number of headers up to which every common server accepts a request."""

REDIRECTED_BY = "microos.redirected_by"
"""The note that names the first service in a chain of redirects."""

CHALLENGED_BY = "microos.challenged_by"
"""The note that names the instance that has asked for digest authentication."""

UPGRADED_BY = "microos.upgraded_by"
"""The note that names the service that has redirected to an `https` URL of its own."""

TLS_SCHEMES = ("https", "wss")


class HttpCall:
    """One request to a service. Send it inside a `with` block for each of its `attempts`.

    The block suppresses its error if a retry will follow.

    Args:
        request: A request of httpx or Requests.
        notes: A dictionary that the client passes on to the requests that follow from this one.
        body_size: The body's length, or None for a file or an iterator, which can't be sent twice.
        was_never_sent: Returns whether an error shows that no connection was made.
    """

    address: InstanceAddress
    """Where the current attempt goes."""
    _choice: SelectedInstance

    def __init__(
        self,
        node: Any,
        request: Any,
        notes: dict[str, Any],
        *,
        body_size: int | None,
        was_never_sent: Callable[[Exception], bool],
    ) -> None:
        self._node = node
        self._request = request
        self._url = urlsplit(str(request.url))
        self._service = self._url.hostname or ""
        self._notes = notes
        self._is_repeatable = request.method in IDEMPOTENT and body_size is not None
        self._body_size = body_size
        self.has_body_failed = False
        """Whether the body's source has raised, perhaps with a network error of its own."""
        self._was_never_sent = was_never_sent
        self._next: SelectedInstance | None = None

    def attempts(self) -> Iterator[Self]:
        """Yield once for the initial request, and again after each retryable failure."""
        check_path(self._url.path, self._node.discovery.instances(self._service))
        # Only the instance that has issued a nonce may know it.
        challenger = self._notes.pop(CHALLENGED_BY, None)
        selector = InstanceSelector(node=challenger, fallback=ANY) if challenger else None
        self._next = self._select(selector=selector)
        while self._next is not None:
            self._choice = self._next
            self._next = None
            self.address = InstanceAddress(self._url, self._choice.instance.url)
            yield self

    def _select(
        self, selector: InstanceSelector | None = None, after: SelectedInstance | None = None
    ) -> SelectedInstance:
        """Choose the instance for an attempt. A request that asks for TLS never goes without."""
        router: Router = self._node.router
        needs_tls = self._url.scheme in TLS_SCHEMES or self._notes.get(UPGRADED_BY) == self._service
        if not needs_tls:
            return router._select(self._service, after=after, selector=selector)

        instances = self._node.discovery.instances(self._service)
        secure = {each.node for each in instances if _has_tls(each)}
        if secure or not instances:  # The router has the better error for an unknown service.
            among = secure if len(secure) < len(instances) else None
            choice = router._select(self._service, after=after, selector=selector, among=among)
            if _has_tls(choice.instance):  # The instances may have changed in the meantime.
                return choice
        raise NoMemberError(
            f"the request to {self._service!r} was not sent: its URL or a redirect asks for TLS, "
            f"but no instance has an https URL; give them one, or use http://{self._service}",
            reason="none_usable",
        )

    def trace_headers(self) -> dict[str, str]:
        """Return the headers that make the current attempt the parent of the server's span."""
        headers = request_headers(self._request.headers)
        if self._notes.get(REDIRECTED_BY, self._service) != self._service:
            headers.pop("baggage", None)  # The application didn't choose this recipient.
        return headers

    def record_response(self, response: Any) -> None:
        """Record a response from httpx or Requests, and translate its `Location`."""
        headers = response.headers
        record_status(self._choice, response.status_code, headers)
        if "location" in headers:
            self._notes.setdefault(REDIRECTED_BY, self._service)
            location = self.address.translate_location(headers["location"])
            if location != headers["location"]:
                if headers["location"].lower().startswith("https:"):
                    self._notes[UPGRADED_BY] = self._service  # The translation may say `http`.
                headers["Location"] = location
        is_challenge = response.status_code == HTTPStatus.UNAUTHORIZED
        if is_challenge and "digest" in headers.get("www-authenticate", "").lower():
            self._notes[CHALLENGED_BY] = self._choice.instance.name

    def __enter__(self) -> None:
        parent = None
        if current_span() is None:  # The request may belong to another tracer's trace.
            # Requests also accepts bytes as values.
            own = [(str(name), str(value)) for name, value in self._request.headers.items()]
            parent = extract_parent(select_trace_headers(own))
        self._choice._is_streamed = self._body_size is None
        span = self._choice._begin_attempt(parent)
        # These are fields, because the span's name becomes a label of the metrics.
        span["method"] = self._request.method
        span["path"] = redact_path(self._url.path)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        if isinstance(error, Exception):
            self._excuse_if_caused_by_request(error)
        self._choice._end_attempt(error)
        if self._may_retry(error):
            with suppress(MicroosError):  # The application then gets this attempt's outcome.
                self._next = self._select(after=self._choice)
        self._choice._end_call()
        return self._next is not None

    def _excuse_if_caused_by_request(self, error: Exception) -> None:
        """Keep a network error away from the circuit if the request itself may have caused it."""
        if self.has_body_failed:
            self._choice._is_excused = True
        elif self._was_never_sent(error) or self._is_ordinary():
            pass  # An unsent request can't be the cause, nor can a small, well-formed one.
        elif is_timeout(error) and is_network_error(error):
            # The instance either hangs, or is waiting for a body that was shorter than announced.
            # Only a comparison with its peers can tell which, and `upstream` asks for that.
            self._choice.fail(type(error).__name__, upstream=True)
        else:
            # A healthy server hangs up on a request that is too large or arrives too slowly.
            self._choice._is_excused = True

    def _is_ordinary(self) -> bool:
        """Return whether the request is small, well formed and complete from the start."""
        headers = self._request.headers
        if (
            self._body_size is None
            or self._body_size > ORDINARY_BODY
            or "transfer-encoding" in headers
        ):
            return False
        if headers.get("content-length", "0") != str(self._body_size):
            return False
        sent = {**headers, **self.trace_headers()}
        head = self.address.url + "".join([f"{name}: {value}" for name, value in sent.items()])
        is_small = len(head) <= ORDINARY_HEAD and len(sent) <= ORDINARY_HEADERS
        return is_small and head.isascii() and head.isprintable()

    def _may_retry(self, error: BaseException | None) -> bool:
        if isinstance(error, Exception):
            if self.has_body_failed or not is_network_error(error):
                return False  # It would fail anywhere, and use up everyone's retry budget.
            return self._is_repeatable or self._was_never_sent(error)
        return error is None and self._is_repeatable and self._choice._status in TRANSIENT


def _has_tls(instance: Instance) -> bool:
    return instance.url.partition(":")[0].lower() in TLS_SCHEMES


def is_service(node: Any, host: str, port: int | None, scheme: str = "http") -> bool:
    """Return whether a URL's host should be resolved as a service name.

    An unknown name with neither a dot nor a port is treated as a service, so that the resulting
    error names the missing service. An unknown name with a port, as in `http://keycloak:8080`, is
    treated as an ordinary host.
    """
    if is_internal(host) or host.startswith("db."):
        return False  # Nodes announce these names, on a port that doesn't speak HTTP.
    is_address = "." in host or ":" in host or host == "localhost" or port is not None
    if is_address and scheme in TLS_SCHEMES:
        # Otherwise, whoever registers a service named `api.example.com` would get that host's
        # requests without having its certificate.
        return False
    return bool(node.discovery.instances(host)) or not is_address
