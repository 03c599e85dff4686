"""Who is blamed when requests are shed in the chain web ─▶ shop ─▶ stock."""

import pytest
from msgspec.structs import replace

from microos.monitor._evaluator import diagnose
from microos.monitor._evidence.recent_calls import RecentCalls, Series
from microos.monitor._evidence.reports import ServiceHealth
from microos.monitor._evidence.snapshot import ClusterSnapshot
from tests.unit.monitor.snapshots import HEALTHY, calls, node


def took(seconds: float, *, shed: int = 0, errors: int = 0) -> Series:
    series = calls(*[seconds] * 100, errors=errors)
    return {begin: replace(point, shed=shed) for begin, point in series.items()}


def chain(
    web: Series, shop: Series, stock: Series, beside: Series | None = None
) -> ClusterSnapshot:
    return replace(
        HEALTHY,
        nodes=(*HEALTHY.nodes, node("web")),
        services=(*HEALTHY.services, ServiceHealth("stock", "passing", 1, 0, 0)),
        calls=RecentCalls(
            endpoints={"shop.buy": shop, "stock.take": stock, "stock.fill": beside or {}},
            routes={"web POST /buy": web},
            endpoints_by_caller={"web": {"shop.buy": shop}, "shop": {"stock.take": stock}},
        ),
    )


def blamed(snapshot: ClusterSnapshot) -> list[str]:
    return sorted(f"{each.check} {each.subject}" for each in diagnose(snapshot))


@pytest.mark.parametrize(
    ("snapshot", "bottleneck"),
    [
        (chain(took(1, errors=50), took(1, errors=50), took(1, shed=50)), "stock"),
        (chain(took(1, shed=50), took(0.9, shed=20), took(0.8, shed=20, errors=9)), "stock"),
        (chain(took(1, shed=50), took(0.9), took(0.8)), "stock"),
        (chain(took(1, shed=50, errors=9), took(0.9, errors=9), took(0.8, errors=9)), "stock"),
        (chain(took(1, shed=50), took(0.9), took(0.01)), "shop"),
        (chain(took(1, shed=50), took(0.02), took(0.01)), "web"),
    ],
)
def test_only_the_bottleneck_is_reported(snapshot: ClusterSnapshot, bottleneck: str) -> None:
    assert blamed(snapshot) == [f"overloaded {bottleneck}"]
    assert blamed(replace(snapshot, time=snapshot.time + 25)) == []


def test_overload_does_not_hide_a_broken_endpoint() -> None:
    snapshot = chain(took(1), took(1), took(1, shed=900), beside=took(0.01, errors=20))
    assert blamed(snapshot) == ["error_rate stock", "overloaded stock"]


def test_a_hung_service_is_not_merely_overloaded() -> None:
    hung = took(1, shed=100_000, errors=100)
    assert blamed(chain(took(1), took(1), hung)) == ["error_rate stock"]


def test_a_machine_is_the_bottleneck_only_of_what_runs_on_it() -> None:
    snapshot = chain(took(1, shed=100), took(0.02), took(0.01))
    [finding] = diagnose(replace(snapshot, shortages={"web": "starved"}))
    assert (finding.check, finding.level) == ("cpu_starved", "critical")
    assert "web POST /buy sheds 50%" in finding.problem
    assert "overloaded web" in blamed(replace(snapshot, shortages={"d": "starved"}))


def test_overload_does_not_hide_a_broken_route_of_a_caller() -> None:
    snapshot = chain(took(1, errors=50), took(1, shed=900), took(0.01))
    routes = {**snapshot.calls.routes, "web POST /login": took(0.01, errors=100)}
    snapshot = replace(snapshot, calls=replace(snapshot.calls, routes=routes))
    assert blamed(snapshot) == ["error_rate web", "overloaded shop"]
