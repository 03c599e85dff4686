"""The shop's gateway in Django, which serves the services that this module imports."""

from collections.abc import Callable
from typing import Any

from django.http import HttpRequest, JsonResponse
from django.urls import path
from mysite.invoices import billing  # noqa: F401

import microos
from microos.integrations.django import node
from tests.support.pairs.shop import cart, orders, payment, pricing  # noqa: F401
from tests.system.pairs.mail import mail  # noqa: F401


def respond(action: Callable[[], Any]) -> JsonResponse:
    """Tell the visitor which errors had no effect. Django turns the others into status 500."""
    try:
        return JsonResponse(action(), safe=False)
    except (microos.UnavailableError, microos.RejectedError) as error:
        status = 401 if isinstance(error, microos.UnauthorizedError) else 503
        kind = "rejected" if isinstance(error, microos.RejectedError) else "unavailable"
        return JsonResponse({"error": {"kind": kind, "message": str(error)}}, status=status)


def log_in(request: HttpRequest, user: str) -> JsonResponse:
    return respond(lambda: node.auth.issue(user, request.body.decode(), user=True).access_token)


def call(request: HttpRequest, endpoint: str, request_id: str) -> JsonResponse:
    return respond(lambda: node.call(microos.remote(endpoint, returns=list[str]), request_id))


urlpatterns = [path("login/<user>", log_in), path("<endpoint>/<request_id>", call)]
