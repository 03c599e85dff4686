"""Registered instances are routed, measured and blamed like those that have a node."""

from collections import Counter

import httpx
import pytest

from microos import CircuitOpenError, Service
from microos._admin.cluster_view import TrafficSummary
from microos._node.internals import features_of
from microos.discovery._registration import Registration
from microos.http import HttpxTransport
from microos.metrics._reports import MetricRequest
from microos.router import Policy, RoundRobin
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


async def register(
    cluster: Cluster, service: str, name: str, host: str, version: str = "1"
) -> None:
    """Register an instance whose host says how it responds."""
    url = f"http://{host}.example"
    registration = Registration(service, name, url, version, {"zone": name}, ttl=3600.0)
    await features_of(cluster[0]).registry.register(registration, 5.0)
    await cluster.sleep(1.0)


async def send(cluster: Cluster, service: str, count: int, caller: int = 0) -> Counter[str]:
    """Send requests, and return how many attempts each host got."""
    hosts: Counter[str] = Counter()

    async def respond(request: httpx.Request) -> httpx.Response:
        host = request.url.host.removesuffix(".example")
        hosts[host] += 1
        await cluster.sleep(1.0 if host == "slow" else 0.05)
        return httpx.Response({"broken": 500, "busy": 503}.get(host, 200))

    transport = HttpxTransport(cluster[caller], httpx.MockTransport(respond))
    async with httpx.AsyncClient(transport=transport) as client:
        for number in range(count):
            await client.get(f"http://{service}/{number}")
    return hosts


async def problems(cluster: Cluster, service: str) -> dict[str, str]:
    await cluster.sleep(6.0)  # An earlier evaluation may be reused for this long.
    findings = [each for each in await cluster[0].monitor.findings() if each.subject == service]
    assert not any("#/nodes/" in link.href for each in findings for link in each.links)
    return {each.check: each.problem for each in findings}


def test_a_broken_version_is_ejected_reported_and_rolled_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos.metrics._ledger.CALLEE_TTL", 1.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await register(cluster, "rates", "old", "good")
        await send(cluster, "rates", 1)
        await register(cluster, "rates", "new", "broken", "2")

        for caller in (0, 1):
            assert 4 <= (await send(cluster, "rates", 100, caller))["broken"] <= 12
        assert "new (version 2)" in (await problems(cluster, "rates"))["failing_instance"]
        _, worst = cluster[2].router.explain("rates.*")
        assert (worst.node, worst.zone) == ("new", "new")
        assert worst.reasons[0].startswith("ejected by several other nodes")

        # A new version under the same ID doesn't inherit the ejection.
        await register(cluster, "rates", "new", "broken", "3")
        assert not any(each.reasons for each in cluster[0].router.explain("rates.*"))
        await cluster[0].routes.split("rates", {"3": 0.3})
        await send(cluster, "rates", 100)
        assert "version 3 of rates" in (await problems(cluster, "rates"))["rolled_back"]
        assert await send(cluster, "rates", 20) == {"good": 20}

        request = MetricRequest("query", "microos_attempt_duration_seconds")
        report = await features_of(cluster[2]).metric_reporter.gather(request, 1.0)
        callees = {dict(labels)["callee_instance"] for (_, labels), _ in report.series()}
        assert callees >= {"old", "new"}
        assert list((await cluster[2].metrics.calls("rates")).endpoints) == ["rates.*"]

    run_cluster(scenario, 3)


def test_slow_instances_and_open_circuits_are_reported() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster[0].router.apply("*", Policy(pick=RoundRobin()))
        await register(cluster, "rates", "a", "good")
        await register(cluster, "rates", "b", "slow")
        await send(cluster, "rates", 40)
        assert "rates is slow on b" in (await problems(cluster, "rates"))["slow_instance"]

        await register(cluster, "taxes", "c", "busy")
        with pytest.raises(CircuitOpenError):
            await send(cluster, "taxes", 40)
        assert "taxes.* on c" in (await problems(cluster, "taxes"))["open_circuit"]

    run_cluster(scenario, 1)


def test_a_request_counts_once_although_both_sides_measure_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        served = features_of(node).kernel.telemetry.recorder.requests
        assert served is not None
        for _ in range(3):
            choice = node.router.select("web")
            with choice:
                choice.fail("status 502", upstream=True)
                retry = node.router.select("web", after=choice)
            with retry:
                retry.fail("status 500", upstream=True)
                served.add_response("GET /", 500, 0.1)

        assert "3 of the last 3 calls" in (await problems(cluster, "web"))["error_rate"]
        traffic = TrafficSummary(await node.history.read(), 300, is_live=True)
        assert traffic.routes["web GET /"].total.count == 3
        assert traffic.of_service("web").total.count == 3
        assert traffic.instances["web", node.name].total.count == 6

    run_cluster(scenario, 1, services=lambda _: [Service("web")])
