"""Runs a small version of `make scale`, and checks the saved results of the full one."""

from itertools import pairwise
from pathlib import Path

import pytest

from microos._kernel.membership import directory
from tests.simulation.scale import full_nodes, gossip
from tests.simulation.scale.chart import parse, render
from tests.simulation.scale.gossip import GossipResults
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]
TABLE = ROOT / "benchmarks" / "results" / "scale.txt"
CHART = ROOT / "docs" / "images" / "scale.svg"


def assert_scales(found: list[GossipResults]) -> None:
    rates = [each.rate for each in found]
    assert max(rates) <= 1.2 * min(rates), "per-node traffic must not depend on cluster size"
    for each in found:
        assert each.slowest <= each.bound


def test_per_node_traffic_does_not_grow_with_the_cluster(seed: int) -> None:
    assert_scales([gossip.measure(size, seed=seed) for size in (50, 400)])


def test_saved_results_meet_the_bounds_and_match_the_chart() -> None:
    found = parse(TABLE.read_text(encoding="utf-8"))

    assert [each.nodes for each in found] == [100, 1000, 5000]
    assert_scales(found)
    kept = CHART.read_text(encoding="utf-8")
    assert kept == render(found), "run `make scale`"


@pytest.mark.sim
@pytest.mark.slow
def test_many_nodes_recover_from_faults_and_lose_nothing(seed: int) -> None:
    outcome = full_nodes.measure(20, seed=seed)

    assert outcome.roles["observer"] == 5
    assert sum(outcome.failed.values()) <= 0.2 * sum(outcome.done.values())


@pytest.mark.sim
def test_a_node_batches_bursts_of_membership_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(directory, "THROTTLE_ABOVE", 0)
    monkeypatch.setattr(directory, "THROTTLE_PER_MEMBER", 0.05)
    seen: list[tuple[float, int]] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()  # A node that is starting skips the throttle on purpose.
        node = cluster[0]
        node._kernel.members.on_change(lambda: seen.append((cluster.now, len(node.members()))))
        for _ in range(5):
            cluster.start(cluster.add_machine())
        await cluster.ready()
        await cluster.sleep(1.0)

    run_cluster(scenario, 1)
    pauses = [later - at for (at, _), (later, _) in pairwise(seen)]
    assert min(pauses) >= 0.05
    assert seen[-1][1] == 6
