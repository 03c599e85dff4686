"""The responses to Prometheus: `/metrics` for this process, and `/metrics/cluster` for all."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

from microos._admin.operations import operations
from microos._admin.web.endpoint import ApiRequest, HttpCaller
from microos._admin.web.guard import authenticate
from microos._admin.web.responses import RawResponse
from microos._base.telemetry.metric_registry import registry
from microos._hosting.workers.siblings import parent_server
from microos._node.internals import features_of
from microos._node.node import Node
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


def scrape_cluster(
    scope: Mapping[str, Any], headers: Mapping[str, str], get_node: Callable[[], Any], node: Node
) -> RawResponse:
    """Collect the cluster's metrics in the node's thread, and render them in the calling one."""
    timeout = _timeout_per_process(headers)
    # This path is outside the API, but it borrows the API's caller to authorize the scrape and to
    # reach the node's thread. It only gets a token if one is needed.
    request = ApiRequest(method="GET", path="", token="", headers=headers, names={}, query={})
    caller = HttpCaller.from_request(node, request)

    # Only an enforced policy requires a token. A node that has just started may not know yet
    # whether there is one, and has to find out before it serves anything.
    if not caller.access.is_known:
        caller.wait_for(_load_policy(caller, timeout))
    if caller.access.mode == "enforce":
        _require_authorization_header(headers)
        caller.token = authenticate(scope, get_node).token
        caller.wait_for(caller.authorize(operations()["metrics.cluster"], {}))

    is_from_prometheus = TIMEOUT_HEADER in headers
    purpose: MetricPurpose = "prometheus" if is_from_prometheus else "scrape"
    reporter = features_of(node).metric_reporter
    report: ClusterReport = caller.wait_for(reporter.scrape(MetricRequest(purpose), timeout))
    return RawResponse(
        status=200, body=render_cluster(report).encode(), headers={"Content-Type": PLAIN}
    )


async def _load_policy(caller: HttpCaller, timeout: float) -> None:
    await caller.access.authority.load_policy(timeout)


def _require_authorization_header(headers: Mapping[str, str]) -> None:
    """Tell a scraper that sends no credentials how to configure them."""
    if "authorization" not in headers:
        raise UnauthorizedError(
            "the policy is enforced, so this path requires the token of an account with the "
            "scope 'microos:metrics:read'; add `oauth2` to the scrape configuration",
            reason="unauthenticated",
        )


def _timeout_per_process(headers: Mapping[str, str]) -> float:
    try:
        scrape_timeout = float(headers.get(TIMEOUT_HEADER, ""))
    except ValueError:
        return TIMEOUT_MAX
    return min(TIMEOUT_MAX, max(TIMEOUT_MIN, scrape_timeout / 3))
