"""An outage is reported once, and a deployment not at all."""

from math import inf
from typing import Any

import pytest
from msgspec.structs import replace

from microos._base.types import Address
from microos._kernel.net.reachability import TcpResult
from microos.monitor._evaluator import diagnose
from microos.monitor._evidence.recent_calls import RecentCalls
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._inventory.state_machine import Outage
from microos.monitor._network.reachability import PathResult, ReachabilityReport
from tests.unit.monitor.snapshots import HEALTHY, NOW, calls, changed, group, own

FAILING = RecentCalls({"shop.price": calls(*[0.01] * 20, errors=20)})


def checks(snapshot: ClusterSnapshot) -> list[str]:
    return [f"{each.level} {each.check}" for each in diagnose(snapshot)]


def killed(*names: str, outcome: Any = "refused", missing: tuple[str, ...] = ()) -> ClusterSnapshot:
    paths = tuple(PathResult(n, Address("10.0.0.9", 1), TcpResult(outcome)) for n in names)
    reports = {name: ReachabilityReport(paths, missing) for name in "abcd" if name not in names}
    seen = replace(HEALTHY, reachability=reports)
    for name in names:
        seen = changed(name, state="dead", usage=None, since=NOW)(seen)
    return seen


@pytest.mark.parametrize("outcome", ["refused", "dropped", "unroutable", "reset", "other_node"])
def test_a_killed_service_is_one_finding_without_firewall_advice(outcome: str) -> None:
    seen = changed("d", owns_keys=False)(killed("d", outcome=outcome, missing=("shop",)))
    seen = replace(seen, calls=FAILING, outages=(Outage("service", "shop", NOW, True, "d"),))

    [found] = diagnose(group(service="shop", consumers=())(seen))

    assert found.check == "service_down"
    assert "firewall" not in found.problem + found.advice
    assert ("cut off" in found.advice) == (outcome in ("dropped", "unroutable"))


def test_an_outage_hides_no_other_service() -> None:
    seen = replace(killed(missing=("tax", "bank")), calls=FAILING)

    found = diagnose(replace(seen, outages=(Outage("service", "tax", NOW, True),)))

    assert [each.check for each in found] == ["service_down", "error_rate", "no_instance"]
    assert found[-1].problem.endswith("no live instance of 'bank'")


def test_only_the_calls_that_fail_after_an_outage_count() -> None:
    seen = replace(HEALTHY, calls=FAILING)

    assert checks(replace(seen, seen={("service_down", "shop"): NOW})) == []
    assert checks(replace(seen, seen={("service_down", "shop"): NOW - 10})) == [
        "critical error_rate"
    ]


def test_a_dead_voter_is_one_finding() -> None:
    [found] = diagnose(replace(own(voters_may_fail=0)(killed("c")), under_replicated=700))

    assert (found.check, found.subject) == ("node_down", "c")
    assert "stop no other node" in found.advice


def test_a_lost_quorum_is_one_critical_finding() -> None:
    seen = replace(own(leader="")(killed("b", "c", "d")), is_paused=True, calls=FAILING)

    assert checks(seen) == ["critical no_leader", "warning error_rate"]
    assert all(part in diagnose(seen)[0].advice for part in ("start b, c", "also restart d"))


def test_a_poison_event_is_not_also_lag() -> None:
    seen = group(failing=1, oldest=NOW - 600)(HEALTHY)

    assert checks(seen) == ["warning consumer_lag"]
    assert checks(group(stuck=1)(seen)) == ["warning failing_events"]


@pytest.mark.parametrize(
    ("ready_since", "is_slow"), [(NOW - 20, True), (NOW - 12, False), (NOW, False), (inf, False)]
)
def test_an_instance_is_not_judged_by_its_start_or_its_shutdown(
    ready_since: float, is_slow: bool
) -> None:
    instances = {"shop@a": calls(0.3, 0.3, 0.3, age=10), "shop@b": calls(*[0.01] * 20)}
    seen = replace(HEALTHY, calls=RecentCalls(instances=instances))

    assert (
        checks(changed("a", ready_since=ready_since)(seen)) == ["warning slow_instance"] * is_slow
    )
