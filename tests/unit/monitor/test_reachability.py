"""The reachability protocol, its reports, and the rules that turn them into findings."""

import pytest
from msgspec.structs import replace

from microos._base.encoding.codec import encode
from microos._kernel.net.reachability import TcpResult
from microos.discovery import Address, BootId, GossipMember, Incarnation, MemberState, NodeId
from microos.monitor._evidence.snapshot import STARTUP_GRACE
from microos.monitor._network.reachability import (
    TARGETS_MAX,
    PathResult,
    ReachabilityReport,
    read_reports,
)
from microos.monitor._rules.network import diagnose_paths
from tests.support.scenarios.reachability import CALLER, run, start_members
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


def test_a_client_is_reported_only_if_it_takes_long_to_start() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def is_reported() -> bool:
            findings = await cluster[0].monitor.findings(test_network=True)
            return any(each.problem.startswith(name) for each in findings)

        await start_members(cluster)
        cluster.start(CALLER, client=True)
        await cluster.wait_until(lambda: cluster.machines[CALLER].node is not None, 5.0)
        name, kernel = cluster[CALLER].name, cluster[CALLER]._kernel
        kernel.readiness.disk_problem = "it is stuck"
        kernel.members.health.enter = lambda phase: None  # type: ignore[method-assign]
        await cluster.sleep(1.0)
        assert not await is_reported()

        await cluster.sleep(STARTUP_GRACE)
        assert await is_reported()

        del kernel.members.health.enter
        kernel.members.health.enter("draining")
        await cluster.sleep(1.0)
        assert not await is_reported()

    run(scenario)


def test_one_cause_gives_one_short_finding_however_large_the_cluster() -> None:
    paths = [
        PathResult(f"n{n}", Address(f"10.0.0.{n}", 7946), TcpResult("ok"), "mtu")
        for n in range(200)
    ]
    reports = {f"n{n}": ReachabilityReport(tuple(paths[n + 1 :][:TARGETS_MAX])) for n in range(200)}

    [finding] = diagnose_paths(reports)

    assert "MTU: small datagrams pass" in finding.problem
    assert len(finding.problem) < 700


def member(node_id: NodeId, name: str, host: str) -> GossipMember:
    state, address = MemberState.ALIVE, Address(host, 7946)
    return GossipMember(
        node_id, BootId(1), name, address, state, Incarnation(1), {}, b"", 0, (), 0.0, 0
    )


def test_a_node_that_leaves_while_it_is_tested_is_not_reported() -> None:
    left = replace(member(NodeId("a" * 32), "api", "10.0.0.1"), state=MemberState.LEFT)
    report = ReachabilityReport((PathResult(left.name, left.address, TcpResult("reset")),))
    encoded = {"web": encode(report)}
    assert read_reports(encoded, [left]) == {"web": ReachabilityReport()}

    for state in (MemberState.ALIVE, MemberState.DEAD):
        successor = replace(left, node_id=NodeId("b" * 32), state=state, since=1.0)
        assert read_reports(encoded, [successor, left]) == {"web": report}
