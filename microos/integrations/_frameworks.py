"""What the web framework integrations share: error responses, and finding the process's node.

An application's responses use the status codes of the HTTP API (`_admin/web/responses.py`), but
they are read by the public rather than by operators, and the application's own code chose what to
call. Only a rejection therefore reveals its message, and a missing service is a server error, not a
404. An error's fields are never shown, because a service that adds one can't know who visits the
site.
"""

import logging
import re
import threading
from collections.abc import Callable
from http import HTTPStatus
from typing import Any

from microos import blocking
from microos._admin.web.responses import STATUSES, RawResponse, classify, encode, retry_headers
from microos._base.addresses.urls import redact_path
from microos._base.failures.exceptions import is_overload, origin_of, release_frames
from microos._base.telemetry.durations import (
    FAILED,
    MISMATCH_STATUSES,
    OUTCOME_HEADER,
    OVERLOADED,
    REJECTED,
)
from microos._base.values import InvalidValueError
from microos._kernel.execution.current_node import deferred_node, lazy_nodes, nodes
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos.errors import (
    LimitError,
    MicroosError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
)
from microos.router._calls.error_classes import has_explicit_message, is_application_error
from microos.router._http.call import IDEMPOTENT
from microos.trace._web import _record_handled_exception

logger = logging.getLogger("microos.http")

DEPLOYMENT_FAULTS = (
    *("unknown_endpoint", "cluster", "version", "no_secret"),
    *("no_data_dir", "bucket_kind", "not_durable", "may_evict"),
)
"""Reasons for a `RejectedError` that the HTTP client can't fix by changing its request."""

FAILED_LOGINS = ("invalid_client", "invalid_grant")
"""Reasons for an `UnauthorizedError` that mean wrong credentials rather than missing rights."""

default_nodes: list[Any] = []
"""Holds the lazy node of the Django app, or the one that `process_node` has created."""

_default_lock = threading.Lock()


def public_response(error: MicroosError, method: str, path: str) -> RawResponse:
    """Return the response for an error that is being handled, and log it if it is a failure."""
    kind, api_status = classify(error)
    status = _public_status(error, api_status)

    # An `UnavailableError` only says that one operation had no effect. The view that made it has
    # been running, and may have charged a card already. So unless its method is idempotent, the
    # response must neither claim that nothing happened nor invite a retry. Only the application
    # can know better, when it turns a visitor away with a rate limit of its own.
    is_own_limit = status == HTTPStatus.TOO_MANY_REQUESTS and origin_of(error) == "application"
    is_repeatable = method in IDEMPOTENT or is_own_limit
    if kind == "unavailable" and not is_repeatable:
        kind = "remote"

    failure: dict[str, object] = {"kind": kind, "message": _phrase(status)}
    if status >= 500 and not is_overload(error):  # A traceback each would add to the load.
        logger.error(
            "%s %r failed with status %d", method, redact_path(path), status, exc_info=error
        )
        _record_handled_exception()
    elif kind == "rejected":
        failure.update(type=error.error_name, reason=_public_reason(error))
        if has_explicit_message(error):
            failure["message"] = str(error)
    release_frames(error)
    headers = {"Content-Type": "application/json", "Cache-Control": "no-store"}
    if status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    if status in MISMATCH_STATUSES:
        headers[OUTCOME_HEADER] = REJECTED  # Callers would otherwise suspect a broken contract.
    elif status == HTTPStatus.TOO_MANY_REQUESTS:
        headers[OUTCOME_HEADER] = REJECTED  # One visitor's rate limit doesn't mean that we're full.
    elif status == HTTPStatus.SERVICE_UNAVAILABLE:
        # What is unavailable is something that we have called. If callers opened our circuit, its
        # outage would spread to all our routes, and from there up the chain.
        headers[OUTCOME_HEADER] = OVERLOADED if is_overload(error) else FAILED
    if is_repeatable:
        headers |= retry_headers(error)
    return RawResponse(status, headers, encode({"error": failure}))


def _public_reason(error: MicroosError) -> str:
    """Return the reason if it is a code. A subclass may keep anything in a field of that name."""
    is_code = isinstance(error.reason, str) and re.fullmatch(r"[\w.:-]*", error.reason)
    return error.reason if is_code else RejectedError.reason


def _public_status(error: MicroosError, api_status: int) -> int:
    """Return an error's status code, given the one with which the HTTP API would respond."""
    chosen = getattr(error, "http_status", None)  # The application may set this on its errors.
    if isinstance(chosen, int) and 400 <= chosen < 600:
        return chosen
    if isinstance(error, UnauthorizedError):
        return 401 if error.reason in FAILED_LOGINS else STATUSES.get(error.reason, api_status)
    if _is_deployment_fault(error):
        return 500
    return api_status


def _is_deployment_fault(error: MicroosError) -> bool:
    if origin_of(error) == "application" or is_application_error(error):
        return False
    if type(error) is LimitError:
        return error.reason == "quota"  # A store or a disk is full, however small the request.
    return type(error) is RejectedError and (
        error.reason in DEPLOYMENT_FAULTS
        or "signature_mismatch" in error.facts
        or isinstance(error.__cause__, InvalidValueError)
    )


def _phrase(status: int) -> str:
    return next((each.phrase for each in HTTPStatus if each == status), "Error")


def default_to(create_lazy_node: Callable[[], Any]) -> None:
    """Give the process a default node, unless the application has one."""
    for open_now in deferred_node:
        open_now()
    if not (nodes or lazy_nodes):
        with _default_lock:
            if not lazy_nodes:
                default_nodes.append(create_lazy_node())


def process_node() -> Any:
    """Return the application's node with the blocking API, or a default node if it has none."""
    default_to(blocking.lazy)
    if default_nodes and (default_nodes[0]._node is not None or not nodes):
        return default_nodes[0]
    return blocking.current_node()


async def awaitable_node() -> Any:
    """Return the application's node with the asyncio API, which works in any event loop.

    A node from `microos.blocking` has no such API, and is returned with the blocking one.
    """
    import asyncio  # Threaded applications don't need it.

    node = process_node()
    if node in default_nodes:
        is_open = node._node is not None and not front_ends_of(node._node).portal.has_ended
        node = node._node if is_open else await asyncio.to_thread(node._opened)
    return front_ends_of(node).node_for_application


def open_if_available(node: Any) -> None:
    """Open a lazy node ahead of its first use, unless the cluster is unreachable."""
    try:
        node._opened()
    except UnavailableError as error:
        logger.warning("cannot open the node yet, and will try again when it is used: %s", error)
