"""A node that cannot join reports the reason and the seed within two seconds."""

from typing import Any

import pytest

from microos._base.security.keyring import format_key
from microos.errors import NoQuorumError
from microos.gossip.members import MemberState, listed_members
from microos.settings import Settings
from microos.testing._sim.machine import PORT
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster

KEY, OTHER = (format_key(bytes([byte]) * 32) for byte in (1, 2))
SEED = f"10.0.0.1:{PORT}"
NOBODY = "10.0.0.1:1"
SILENT = f"10.0.0.3:{PORT}"
NEWCOMER = f"10.0.0.2:{PORT}"


@pytest.mark.repetitive
@pytest.mark.parametrize("preset", [Settings.local, Settings.wan])
@pytest.mark.parametrize(
    ("secret", "changes", "problem"),
    [
        (
            None,
            {"name": "n0"},
            f"{SEED}: the node name 'n0' is already in use by the node at {SEED}; choose a",
        ),
        (None, {"seeds": (NOBODY,)}, f"{NOBODY}: connection refused"),
        (None, {"seeds": (SILENT,)}, f"{SILENT}: connection timed out"),
        (None, {"seeds": (f"n9:{PORT}",)}, f"seeds: cannot resolve n9:{PORT}; check the"),
        (None, {"seeds": (NEWCOMER,), "bootstrap": "join"}, f"the only seed ({NEWCOMER}) is this"),
        (None, {"cluster": "shop"}, f"{SEED}: the peer's cluster label does not match 'shop'"),
        (None, {"secret": KEY}, f"{SEED}: the peer is not configured with a cluster secret"),
        (None, {"secret": KEY}, "runs an incompatible release (see the upgrade runbook)"),
        (KEY, {"secret": None}, f"{SEED}: the peer requires the cluster secret; set MICROO"),
        (
            KEY,
            {"secret": OTHER},
            f"{SEED}: authentication failed: the peer uses a different secret",
        ),
        (
            KEY,
            {"cluster": "shop"},
            f"{SEED}: authentication failed: the peer uses a different secret",
        ),
    ],
)
def test_the_reason_that_prevents_joining_is_reported_within_two_seconds(
    preset: Any, secret: str | None, changes: dict[str, Any], problem: str
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(60.0)
        cluster.start(1, **changes)
        await cluster.machines[1].opened.wait()

        with pytest.raises(NoQuorumError) as caught:
            await cluster[1].wait_ready(2.0)

        assert problem in str(caught.value)
        assert problem in cluster[1].statistics().reason
        logged = [each.what for each in cluster.notes if is_logged(each.what, "node.not_ready")]
        assert [problem in each.fields["reason"] for each in logged] == [True]
        for key in (KEY, OTHER):
            assert key not in str(caught.value) + str(logged)

    run_cluster(scenario, 3, seeds=1, first=1, settings=preset(secret=secret))


def test_different_seeds_are_reported_by_both_nodes() -> None:
    async def scenario(cluster: Cluster) -> None:
        a, b, c = (f"10.0.0.{number}:{PORT}" for number in (1, 2, 3))
        cluster.start(0, seeds=(a, b))
        cluster.start(1, seeds=(a, b, c))
        await cluster.sleep(20.0)

        said = [node.statistics().reason for node in cluster.nodes]
        assert (
            f"{b} is configured with different seeds ({a}, {b}, {c}); configure the same seeds"
            in said[0]
        )
        assert (
            f"{a} is configured with different seeds ({a}, {b}); configure the same seeds"
            in said[1]
        )

    run_cluster(scenario, 3, first=0)


@pytest.mark.slow
def test_nodes_that_have_only_each_other_as_seeds_report_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            cluster.start(number, seeds=cluster.seeds[:number] + cluster.seeds[number + 1 :])
        await cluster.sleep(20.0)

        logged = [
            each.what.fields["reason"]
            for each in cluster.notes
            if is_logged(each.what, "node.not_ready")
        ]
        assert len(logged) == 3
        assert all("configure the same seeds on all nodes" in w for w in logged)

    run_cluster(scenario, 3, first=0)


def test_a_node_that_is_its_own_only_seed_bootstraps_a_cluster_and_reports_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()

        [alone] = [
            each.what for each in cluster.notes if is_logged(each.what, "bootstrap.single_node")
        ]
        assert str(alone.fields["seed"]) == SEED

    run_cluster(scenario, 1, seeds=1)


def test_a_cluster_without_problems_logs_none() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()

        assert not [each for each in cluster.notes if is_logged(each.what, "node.not_ready")]

    run_cluster(scenario, 3, settings=Settings.lan())


@pytest.mark.sim
@pytest.mark.slow
def test_a_node_that_returns_without_its_disk_is_listed_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(3):
            cluster.crash(2)
            await cluster.sleep(1.0)
            cluster.restart(2, disk=False)
            await cluster.ready()

        members = cluster[0].members()
        assert sorted(member.name for member in members) == ["n0", "n1", "n2", "n2", "n2", "n2"]
        assert [m.state.name for m in listed_members(members)] == ["ALIVE"] * 3
        assert cluster[0].statistics().members_dead == 0

        # No process of that name is alive, so the last one is still listed.
        last = cluster[2].id
        cluster.crash(2)
        await cluster.wait_until(lambda: cluster[0].statistics().members_dead == 1, 30.0)
        [dead] = [m for m in listed_members(cluster[0].members()) if m.state is MemberState.DEAD]
        assert dead.node_id == last

    run_cluster(scenario, 3)


def test_a_node_whose_seed_has_accepted_its_connection_does_not_consider_itself_alone() -> None:
    """Otherwise `open` would return before the node has received the member list and config."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.set_fault_profile(latency=0.02)
        cluster.start(1)
        await cluster.machines[1].opened.wait()
        kernel = cluster[1]._kernel
        while not kernel.readiness.is_ready:
            assert not kernel.readiness.seeds_exhausted
            await cluster.sleep(0.005)

    run_cluster(scenario, 2, seeds=1, first=1)


@pytest.mark.slow
def test_a_seed_is_not_reported_while_the_first_dial_is_in_progress() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.set_fault_profile(latency=0.05)
        # Readiness is logged on the full second, which falls into the dial in one of these phases.
        for tenth in range(10):
            cluster.crash(3)
            await cluster.sleep(2.0 - cluster.now % 1.0 + tenth / 10)
            cluster.start(3)
            await cluster.sleep(4.0)
        assert not [each for each in cluster.notes if is_logged(each.what, "node.not_ready")]

    run_cluster(scenario, 4, seeds=1)
