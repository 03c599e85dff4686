"""The responses to Prometheus: `/metrics` for this process, and `/metrics/cluster` for all."""

import os
from collections.abc import Callable, Mapping
from typing import Any

from microos._admin.operations import operations
from microos._admin.web.endpoint import ApiRequest, HttpCaller
from microos._admin.web.guard import authenticate, handle_of_node
from microos._admin.web.responses import RawResponse
from microos._base.telemetry.metric_registry import registry
from microos._hosting.workers.siblings import parent_server
from microos._node.internals import features_of
from microos.errors import UnauthorizedError
from microos.metrics._process import prometheus_client_metrics
from microos.metrics._prometheus import PLAIN, accepted_type, render_cluster, render_metrics
from microos.metrics._reports import ClusterReport, MetricPurpose, MetricRequest

TIMEOUT_HEADER = "x-prometheus-scrape-timeout-seconds"
"""Sent by Prometheus and compatible agents, so it also tells their scrapes from those of `curl`."""

TIMEOUT_MIN = 0.1
TIMEOUT_MAX = 1.5
"""The range of seconds to wait for each process, which is a third of the scrape timeout."""


def scrape_process(headers: Mapping[str, str]) -> RawResponse:
    """Render the metrics of this process. This blocks."""
    content_type = accepted_type(headers.get("accept", ""))
    # Workers share a port, so each scrape may reach a different one.
    labels = () if parent_server() is None else (("pid", str(os.getpid())),)
    text = render_metrics(registry.collect(), content_type, prometheus_client_metrics(), labels)
    return RawResponse(status=200, body=text.encode(), headers={"Content-Type": content_type})


def scrape_cluster(headers: Mapping[str, str], get_node: Callable[[], Any]) -> RawResponse:
    """Collect the cluster's metrics in the node's thread, and render them in the calling one."""
    timeout = _timeout_per_process(headers)
    caller = _caller(headers, get_node)
    is_from_prometheus = TIMEOUT_HEADER in headers
    purpose: MetricPurpose = "prometheus" if is_from_prometheus else "scrape"
    reporter = features_of(caller.node).metric_reporter
    report: ClusterReport = caller.wait_for(reporter.scrape(MetricRequest(purpose), timeout))
    return RawResponse(
        status=200, body=render_cluster(report).encode(), headers={"Content-Type": PLAIN}
    )


def is_policy_enforced(headers: Mapping[str, str], get_node: Callable[[], Any]) -> bool:
    """Return whether the policy is enforced. A node that has just started has to find out first."""
    caller = _caller(headers, get_node)
    if not caller.access.is_known:
        caller.wait_for(_load_policy(caller, _timeout_per_process(headers)))
    return caller.access.mode == "enforce"


async def _load_policy(caller: HttpCaller, timeout: float) -> None:
    await caller.access.authority.load_policy(timeout)


def authorize_scrape(
    scope: Mapping[str, Any], headers: Mapping[str, str], get_node: Callable[[], Any]
) -> None:
    """Raise `UnauthorizedError` unless a request has a token that may read the metrics."""
    if "authorization" not in headers:
        raise UnauthorizedError(
            "this path requires the token of an account with the scope 'microos:metrics:read'; "
            "add `oauth2` to the scrape configuration",
            reason="unauthenticated",
        )
    token = authenticate(scope, get_node).token
    caller = _caller(headers, get_node, token)
    caller.wait_for(caller.authorize(operations()["metrics.cluster"], {}))


def _caller(headers: Mapping[str, str], get_node: Callable[[], Any], token: str = "") -> HttpCaller:
    """Borrow the API's caller, to authorize a scrape and to reach the node's thread."""
    node = handle_of_node(get_node())  # This blocks while a lazy node opens.
    request = ApiRequest(method="GET", path="", token=token, headers=headers, names={}, query=())
    return HttpCaller.from_request(node, request)


def _timeout_per_process(headers: Mapping[str, str]) -> float:
    try:
        scrape_timeout = float(headers.get(TIMEOUT_HEADER, ""))
    except ValueError:
        return TIMEOUT_MAX
    return min(TIMEOUT_MAX, max(TIMEOUT_MIN, scrape_timeout / 3))
