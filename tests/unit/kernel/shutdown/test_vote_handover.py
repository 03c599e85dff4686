"""A voter keeps its vote when it stops, and gives it up when it is decommissioned."""

import pytest
import trio
from msgspec.structs import replace

import microos
from microos._base.types import Address
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LOCAL = Settings.local()
QUICK = LOCAL.replace(raft=replace(LOCAL.raft, dead_after=10.0))


def voters(cluster: Cluster) -> set[str]:
    """Return the names of the voters, as the leader sees them."""
    return {*cluster[cluster.leader()].statistics().voters}


async def votes(cluster: Cluster, *names: str, within: float = 60.0) -> None:
    """Wait until exactly these nodes are voters."""

    def is_so() -> bool:
        leading = [node for node in cluster.nodes if node.statistics().role == "leader"]
        return any({*node.statistics().voters} == {*names} for node in leading)

    await cluster.wait_until(is_so, within, f"{names} vote")


@pytest.mark.seeds(1)
def test_a_rolling_restart_keeps_every_vote(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(3):
            other = (number + 1) % 3
            assert cluster[other].statistics().voters_may_fail == 1
            await cluster.stop(number)
            await cluster[other].config.set("ledger", number)
            assert voters(cluster) == {"n0", "n1", "n2"}
            assert cluster[other].statistics().voters_may_fail == 0

            cluster.restart(number)
            await cluster.wait_until(lambda: len(cluster.nodes) == 3, 5.0, "it opened")
            await cluster[number].wait_ready(30.0)
            await cluster.ready()
        # A ready voter is already voting, so the cluster can lose another one right away.
        cluster.crash(cluster.leader())
        survivor = cluster.nodes[0]
        await survivor.config.set("ledger", 3, timeout=20.0)

    run_cluster(scenario, 3, seed=seed)


@pytest.mark.parametrize("leaves", [True, False])
@pytest.mark.seeds(1)
def test_the_only_voter_hands_its_vote_over_under_load(seed: int, leaves: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        only = cluster.leader()
        other = 1 - only
        assert voters(cluster) == {f"n{only}"}
        departed = trio.Event()

        async def client(number: int) -> None:
            while not departed.is_set():
                try:
                    async with cluster[other].sync.lock(f"l{number}", ttl=10.0, wait=2.0):
                        await cluster.sleep(0.002)
                except MicroosError:
                    await cluster.sleep(0.05)

        for number in range(4):
            cluster.start_soon(lambda number=number: client(number))  # type: ignore[misc]
        await cluster.sleep(0.3)
        await (cluster.leave(only) if leaves else cluster.stop(only))
        await cluster[other].config.set("ledger", 1, timeout=2 * cluster.bounds.E)
        departed.set()

        assert voters(cluster) == {f"n{other}"}
        cluster.restart(only)
        await cluster.ready()
        assert (await cluster[only].config.read_latest("ledger")).value == 1

    run_cluster(scenario, 2, seed=seed)


def test_the_only_voter_hands_its_vote_over_to_a_node_that_it_suspects() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        only = cluster.leader()
        other = 1 - only
        cluster.set_fault_profile(
            latency=0.05
        )  # Leaves time to cut the link before the vote moves.
        members = cluster[only]._kernel.members
        cluster.start_soon(lambda: cluster.leave(only))
        await cluster.wait_until(lambda: members.is_departing, 30.0, "its keys have moved")
        cluster.partition([only], [other])
        await cluster.wait_until(
            lambda: any(member.state is MemberState.SUSPECT for member in cluster[only].members()),
            10.0,
            "it suspects the other node",
        )
        await cluster.sleep(0.1)
        cluster.heal()
        await cluster.wait_until(lambda: len(cluster.nodes) == 1, 30.0, "it has left")

        await cluster[other].config.set("ledger", 1, timeout=20.0)

        assert voters(cluster) == {f"n{other}"}

    run_cluster(scenario, 2)


@pytest.mark.guarantee("events-and-votes", "Votes")
def test_nodes_in_memory_never_take_the_votes_of_nodes_with_a_disk() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(3, 6):
            cluster.start(number, data_dir=None, bootstrap="join")
        await cluster.ready()
        for number in range(3):
            await cluster.stop(number)
            await cluster.sleep(2.0)
            cluster.restart(number)
            await cluster.ready()
            await cluster.sleep(2 * QUICK.raft.dead_after)
            assert voters(cluster) == {"n0", "n1", "n2"}
        await cluster[4].config.set("ledger", 1)

        for number in range(6):
            cluster.crash(number)
        for number in range(6):
            cluster.restart(number)
        await cluster.wait_until(
            lambda: [n.statistics().ready for n in cluster.nodes] == [True] * 6,
            60.0,
            "all are back",
        )
        assert (await cluster[5].config.read_latest("ledger")).value == 1

    run_cluster(scenario, 6, settings=QUICK, first=3)


def test_votes_move_to_nodes_with_a_disk_as_they_join() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            cluster.start(number, data_dir=None, kv={"require_data_dir": False})
        await cluster.ready()
        await cluster[0].config.set("ledger", 1)
        assert voters(cluster) == {"n0", "n1", "n2"}

        for number in range(3, 6):
            cluster.start(number, bootstrap="join")
        await votes(cluster, "n3", "n4", "n5")

        for number in range(3):
            cluster.crash(number)
        await cluster[3].config.set("ledger", 2, timeout=20.0)

    run_cluster(scenario, 6, settings=QUICK, first=0)


@pytest.mark.parametrize("seeds", [5, 2])
def test_a_group_is_bootstrapped_by_the_nodes_with_a_disk_if_a_seed_has_one(seeds: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(5):
            cluster.start(number, **({"data_dir": None} if number < 2 else {}))
        await cluster.ready()
        if seeds == 5:
            assert voters(cluster) == {"n2", "n3", "n4"}
        await votes(cluster, "n2", "n3", "n4")

    run_cluster(scenario, 5, seeds=seeds, first=0, settings=QUICK)


def test_a_decommissioned_node_gives_up_its_vote_immediately() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(4):
            cluster.start(number, leave_on_stop=number == 1)
        await cluster.ready()
        await votes(cluster, "n0", "n1", "n2")

        await cluster.stop(1)

        await votes(cluster, "n0", "n2", "n3", within=5 * cluster.bounds.E)

    run_cluster(scenario, 4, first=0)


def test_the_only_voter_does_not_leave_while_the_last_other_node_is_cut_off() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        only = cluster.leader()
        other = 1 - only
        cluster.partition([only], [other])
        await cluster.wait_until(
            lambda: all(
                any(member.state is MemberState.DEAD for member in node.members())
                for node in cluster.nodes
            ),
            30.0,
            "each takes the other one for dead",
        )
        cluster.start_soon(lambda: cluster.leave(only))
        await cluster.sleep(8.0)
        cluster.heal()
        await cluster.wait_until(lambda: len(cluster.nodes) == 1, 60.0, "it has left")
        await cluster[other].config.set("ledger", 1, timeout=20.0)

    run_cluster(scenario, 2)


def test_a_node_does_not_wait_for_a_process_that_has_exited_and_lost_its_data() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(2):
            cluster.start(number, data_dir=None)
        await cluster.ready()
        last = cluster.leader()
        cluster.crash(1 - last)
        began = cluster.now

        await cluster.stop(last)

        assert cluster.now - began < 3.0

    run_cluster(scenario, 2, first=0)


async def test_gossip_requests_after_shutdown_are_ignored() -> None:
    async with microos.open(settings=Settings.local()) as node:
        membership = node._kernel.members.gossip

    membership.update(lambda gossip, now: gossip.join((Address("127.0.0.1", 1),), now))
