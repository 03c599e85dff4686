"""The HTTP responses of the health endpoints, which `create_app` and the web frameworks share."""

import logging
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any

from microos import blocking
from microos._admin.web.guard import handle_of_node
from microos._admin.web.responses import RawResponse, encode
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._node.internals import features_of
from microos.errors import MicroosError
from microos.http._clients import hide_error

HEALTH_ENDPOINTS = ("live", "ready", "serving")

PATHS = {f"/microos/health/{endpoint}": endpoint for endpoint in HEALTH_ENDPOINTS}
"""Where an application serves each endpoint."""

FAILED = "the node has failed; its log says why"


def check_health(
    endpoint: str, get_node: Callable[[], Any], *, has_details: bool = False
) -> RawResponse:
    """Return a health endpoint's response. This blocks, so call it in a thread.

    Args:
        get_node: Returns the node, which may be a lazy one.
        has_details: Whether to name the node and its checks, which a public site shouldn't.
    """
    try:
        node = handle_of_node(get_node())
        problem = _problem(endpoint, node)
    except (MicroosError, RuntimeError) as error:
        return health_response(hide_error(error))
    except Exception:
        # A lazy node raises whatever has crashed it, or has kept it from opening.
        logging.getLogger("microos").exception("the node has failed")
        return health_response(FAILED)
    details: dict[str, object] = {}
    if has_details:
        details["node"] = node.name
    if has_details and endpoint != "live":
        # A check's note may be the text of an exception, so it requires authentication.
        details["checks"] = [
            {"service": check.service, "name": check.name, "state": check.state}
            for check in features_of(node).health_reports.readiness().checks
        ]
    return health_response(problem, **details)


def health_response(problem: str, **details: object) -> RawResponse:
    content = {"status": "fail" if problem else "pass", "reason": problem, **details}
    headers = {"Content-Type": "application/json", "Cache-Control": "no-store"}
    return RawResponse(503 if problem else 200, headers, encode(content))


def _problem(endpoint: str, node: Any) -> str:
    features = features_of(node)
    threads = front_ends_of(node).threads
    # Unlike `run`, this raises an error if the node's event loop is blocked.
    if threads.run_now(features.kernel.readiness.failed.is_set):
        return FAILED
    if endpoint == "live":
        return ""
    problem: str = threads.run(getattr(features.health_endpoints, endpoint)())
    return problem


class WsgiHealthMiddleware:
    """Serves the health endpoints of a WSGI application under `/microos/health/`.

    The endpoints are `live`, `ready` and `serving`. The Flask extension and the Django integration
    already include them.

    Args:
        app: The WSGI application to wrap.
        node: The `microos.blocking` node, which may be lazy. Defaults to the process's only node.

    Example:
        >>> from wsgiref.simple_server import demo_app
        >>> application = microos.http.WsgiHealthMiddleware(demo_app)
    """

    def __init__(self, app: Callable[..., Iterable[bytes]], node: Any = None) -> None:
        self._app = app
        self._node = node

    def __call__(
        self, environment: dict[str, Any], start_response: Callable[..., object]
    ) -> Iterable[bytes]:
        """Respond for a health endpoint, or pass the request on to the application."""
        endpoint = PATHS.get(environment.get("PATH_INFO", ""))
        if endpoint is None:
            return self._app(environment, start_response)
        response = check_health(endpoint, lambda: self._node or blocking.current_node())
        status = HTTPStatus(response.status)
        headers = [*response.headers.items(), ("Content-Length", str(len(response.body)))]
        start_response(f"{status.value} {status.phrase}", headers)
        return [] if environment["REQUEST_METHOD"] == "HEAD" else [response.body]
