"""Serves the probes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.http import HttpRequest, HttpResponse

from microos.http._probes import PATHS, run_probe
from microos.integrations._frameworks import process_node


class ProbeMiddleware:
    """Serves the health probes `live`, `ready` and `serving` under `/microos/health/`.

    List it first in `MIDDLEWARE`, so that a load balancer's requests needn't pass `ALLOWED_HOSTS`.

    Args:
        get_response: The next middleware, which Django provides.

    Example:
        >>> MIDDLEWARE = ["microos.integrations.django.ProbeMiddleware"]
    """

    sync_capable: bool = True
    """Tells Django that this middleware works under WSGI."""
    async_capable: bool = True
    """Tells Django that this middleware works under ASGI."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        """Respond to a probe, or pass the request on."""
        probe = PATHS.get(request.path_info)
        if probe is None:
            return self._get_response(request)
        if self._is_async:
            return sync_to_async(_probe_response, thread_sensitive=False)(request, probe)
        return _probe_response(request, probe)


def _probe_response(request: HttpRequest, probe: str) -> HttpResponse:
    found = run_probe(probe, process_node)
    # Django leaves it to the server to drop the body, and gunicorn warns each time that it does.
    body = b"" if request.method == "HEAD" else found.body
    response = HttpResponse(body, status=found.status, headers=found.headers)
    response["Content-Length"] = len(found.body)
    response._has_been_logged = True  # Django would mail each failing probe to the `ADMINS`.
    return response
