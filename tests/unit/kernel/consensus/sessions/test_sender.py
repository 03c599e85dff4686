"""Commands keep their guarantees when they share a batch, and when they leave from a data path."""

from math import inf

import pytest
import trio

import microos
from microos._kernel.consensus.member.driver import RaftDriver
from microos.errors import MicroosError, NoQuorumError, UncertainError
from microos.testing._sim.network import FaultProfile
from microos.testing._sim.simulation import MILLISECOND
from tests.support.scenarios.clients import following
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

CALLERS = 12


async def start(cluster: Cluster) -> tuple[microos.Node, int]:
    """Return a client and the member that it follows, once all sessions are open."""
    await cluster.ready()
    client, source = await following(cluster, 3)
    for node in cluster.nodes:
        await node.kv.bucket("counters", int, durable=True).put("first", 1)
    await cluster.sleep(0.5)
    # Every message takes 10 to 20 ms, so a command arrives within 25 ms but takes longer to commit.
    cluster.rules.fault_profile = FaultProfile(10 * MILLISECOND, 0, rare=False, bias=False)
    cluster.rules.chunk = lambda sender, receiver, size: size  # type: ignore[method-assign]
    return client, source


def test_each_command_of_a_batch_is_applied_once_and_gets_its_own_result() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, source = await start(cluster)
        counters = client.kv.bucket("counters", int, durable=True)
        totals: dict[int, int] = {}

        async def add(amount: int) -> None:
            # Every third caller gives up while its batch is on the way.
            with trio.move_on_after(60.0 if amount % 3 else 0.005):
                totals[amount] = await counters.incr(f"key {amount}", amount, timeout=30.0)

        async with trio.open_nursery() as nursery:
            for amount in range(CALLERS):
                nursery.start_soon(add, amount)
            await cluster.sleep(0.025)
            cluster.partition([3], [source])  # The commands have arrived, but no response will.

        assert totals == {amount: amount for amount in range(CALLERS) if amount % 3}
        for amount in totals:
            assert await counters.get(f"key {amount}") == amount

    run_cluster(scenario, 4, first=3, data_paths=True)


def test_a_client_reads_its_own_concurrent_writes() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, _ = await start(cluster)
        cluster.set_fault_profile(latency=0.01)  # Let some responses overtake the state stream.

        async def write_and_read(name: str) -> None:
            for value in range(3):
                await client.config.set(name, value)
                assert client.config.get(name) == value

        async with trio.open_nursery() as nursery:
            for number in range(CALLERS):
                nursery.start_soon(write_and_read, f"value{number}")

    run_cluster(scenario, 4, first=3, data_paths=True)


def test_commands_that_may_have_committed_fail_as_uncertain_in_every_role() -> None:
    async def scenario(cluster: Cluster) -> None:
        client, _ = await start(cluster)
        follower = next(number for number in range(3) if number != cluster.leader())
        errors: list[MicroosError] = []

        async def put(node: microos.Node, key: str) -> None:
            with pytest.raises(MicroosError) as raised:
                await node.kv.bucket("counters", int, durable=True).put(key, 1, timeout=0.025)
            errors.append(raised.value)

        async with trio.open_nursery() as nursery:
            for number in range(CALLERS):
                nursery.start_soon(put, client, f"client {number}")
                nursery.start_soon(put, cluster[follower], f"member {number}")

        assert [type(error) for error in errors] == [UncertainError] * 2 * CALLERS
        counters = client.kv.bucket("counters", int, durable=True)
        await cluster.sleep(0.5)
        assert await counters.list_keys("client")
        assert await counters.list_keys("member")

    run_cluster(scenario, 4, first=3, data_paths=True)


def test_an_error_while_applying_entries_stops_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> bool:
        monkeypatch.undo()
        raise ZeroDivisionError("half applied")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(1.0)
        # The leader applies an entry in the task that reads a follower's acknowledgement.
        leader: RaftDriver = cluster[cluster.leader()]._kernel.log.require_member().consensus
        monkeypatch.setattr(leader, "_apply", fail)
        with pytest.raises(UncertainError, match="stopped"):
            await cluster[cluster.leader()].config.set("count", 1)
        await cluster.sleep(1.0)

    with pytest.raises(BaseException, match="half applied"):
        run_cluster(scenario, 3)


def test_a_first_command_on_a_path_that_has_just_closed_is_not_sent() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        kernel = cluster[0]._kernel
        # A thread gets such a path if the node stops while the thread is opening it.
        path = kernel.paths.open_path(kernel.calls.scheduler, kernel.paths.on_error)
        path.close()

        with pytest.raises(NoQuorumError, match="stopped"):
            await kernel.log.require_member().sessions.sender_on(path).submit(0, b"", None, inf)

    run_cluster(scenario, 1)


@pytest.mark.parametrize(("is_leader", "size"), [(True, 1), (False, 200_000)])
def test_a_slow_command_is_not_appended_again(is_leader: bool, size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        followers = [(leader + 1) % 3, (leader + 2) % 3]
        topic = cluster[leader if is_leader else followers[0]].events.topic("files", bytes)
        await topic.publish(b"")
        await cluster.sleep(5.0)
        last_index = cluster[leader].statistics().raft_last_index

        for number in followers:
            cluster.disk(number, stalled=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(topic.publish, b"x" * size)
            await cluster.sleep(2.5 * cluster.settings.raft.election_timeout_max)
            assert cluster[leader].statistics().raft_last_index == last_index + 1
            for number in followers:
                cluster.disk(number, stalled=False)

    run_cluster(scenario, 3)
