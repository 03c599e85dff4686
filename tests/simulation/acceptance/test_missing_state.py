"""A process that starts without a quorum serves with a last known copy, or doesn't serve."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

import microos
from microos import testing
from microos.errors import NoQuorumError, UnauthorizedError, UnavailableError
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

CLIENT: dict[str, Any] = {"client": True}
QUOTE = microos.remote("rate.quote", returns=int)


def rate_service(seen: list[object], *, has_hook: bool = False) -> microos.Service:
    """Return a service whose functions all record the markup that they run with."""
    rate = microos.Service("rate")

    def markup() -> int:
        value = microos.current_node().config.get("markup")
        seen.append(value)
        return value or 0

    @rate.rpc
    async def quote() -> int:
        return markup()

    @rate.rpc
    async def forbidden() -> None:
        pass

    async def hook() -> AsyncIterator[None]:
        markup()
        yield

    if has_hook:
        rate.lifespan(hook)
    return rate


@pytest.mark.repetitive
@pytest.mark.parametrize("role", ["client", "voter", "learner", "observer", "empty member"])
def test_a_process_restarts_with_the_last_known_copy(role: str) -> None:
    seen: list[object] = []
    number = {"voter": 0, "observer": 4}.get(role, 3)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        changes = CLIENT if role == "client" else {}
        if role != "empty member":
            await cluster.open(3, **changes)
        if role == "observer":
            await cluster.ready()
            await cluster.open(4)
        await cluster.sleep(5)
        await cluster.ask(0, "register", service="tax", url="http://10.0.9.9", ttl=3600)
        await cluster[0].auth.accounts.create("root", scopes=["microos:admin"])
        await cluster[0].auth.policy.allow("rate.quote", scope="")
        await cluster[0].auth.policy.set_mode("enforce")
        await cluster.sleep(5)
        await cluster[0].config.set("markup", 30)
        await cluster.sleep(0.2)
        for each in range(len(cluster.nodes)):
            cluster.crash(each)

        if role not in ("voter", "learner"):
            await cluster.open(0)
        await cluster.open(number, **changes)
        await cluster.sleep(10)
        node = cluster[number]
        assert await node.call(QUOTE, node=node.name) == 30
        assert node.config.read("markup").is_stale
        assert node.discovery.instances("tax")
        with pytest.raises(UnauthorizedError):
            await node.call(microos.remote("rate.forbidden", returns=int), node=node.name)
        with pytest.raises(NoQuorumError):
            await node.wait_ready(1)

        cluster.restart(1)
        cluster.restart(2)
        await cluster.ready(60)
        await cluster[1].config.set("markup", 40)
        await cluster.sleep(10)
        assert await node.call(QUOTE, node=node.name) == 40
        assert not node.config.read("markup").is_stale
        if role == "empty member":
            assert node.statistics().role != "observer"

    settings = Settings.local().replace(secret="0123456789abcdef" * 4)
    if role == "observer":
        settings = settings.replace(raft={"learners": 1, "voters": 3})
    run_cluster(scenario, 5, first=3, settings=settings, services=lambda _: [rate_service(seen)])


@pytest.mark.repetitive
@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("changes", [CLIENT, {}], ids=["client", "member"])
def test_nothing_runs_without_a_copy(changes: dict[str, Any], has_hook: bool) -> None:
    seen: list[object] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("markup", 30)
        cluster.partition([0, 1, 2], [3])
        await cluster.open(3, **changes)
        node = cluster[3]
        for _ in range(2):  # First while the state is still expected, and then long afterwards.
            with pytest.raises(UnavailableError, match="waiting for the cluster's config"):
                await node.call(QUOTE)
            await cluster.sleep(15)
        with pytest.raises(NoQuorumError, match="waiting for the cluster's config"):
            await cluster.ask(3, "config.list")
        assert not node.discovery.instances("rate")
        assert cluster.logged("node.awaiting_data")
        assert seen == []

        cluster.heal()
        await node.wait_ready()
        assert await node.call(QUOTE) == 30
        assert set(seen) == {30}

    rate = rate_service(seen, has_hook=has_hook)
    run_cluster(scenario, 4, first=3, services=lambda number: [rate] * (number == 3))


@pytest.mark.slow
def test_the_newest_copy_wins_and_is_never_replaced_by_an_older_one() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.open(3)
        await cluster.ready()
        await cluster[0].config.set("markup", 20)
        await cluster.sleep(1)
        cluster.crash(3)
        await cluster[0].config.set("markup", 30)
        cluster.crash(1)
        cluster.crash(2)
        await cluster.sleep(10)
        await cluster.open(3)
        await cluster.sleep(10)

        await cluster.open(4, **CLIENT)
        await cluster.sleep(5)
        assert cluster[4].config.get("markup") == 30
        cluster.crash(0)
        await cluster.sleep(30)
        assert cluster[3].config.get("markup") == 20
        assert cluster[4].config.get("markup") == 30

    run_cluster(scenario, 5, first=3)


@pytest.mark.slow
def test_a_member_remembers_a_change_that_no_other_entry_has_followed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(10)
        await cluster[0].config.set("markup", 30)
        await cluster.sleep(0.2)
        for number in range(3):
            cluster.crash(number)
        await cluster.open(0)
        assert cluster[0].config.get("markup") == 30

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_restarted_member_catches_up_first_if_there_is_a_quorum() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.stop(0)
        await cluster[1].config.set("markup", 30)
        await cluster.open(0)
        assert await cluster[0].call(QUOTE, node="n0") == 30

    run_cluster(scenario, 3, services=lambda _: [rate_service([])])


@pytest.mark.slow
def test_a_postponed_hook_may_wait_for_its_node(seed: int) -> None:
    patient = microos.Service("patient")

    @patient.lifespan
    async def markup() -> AsyncIterator[object]:
        node = microos.current_node()
        await node.wait_ready()
        yield node.config.get("markup")

    @patient.rpc
    async def quote() -> Any:
        return markup.get()

    @testing.cluster(4, patient, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await nodes.leave(3)
        await nodes[0].config.set("markup", 30)
        nodes.partition([0, 1, 2], [3])
        await nodes.open(3, **CLIENT)
        nodes.heal()
        await nodes[3].wait_ready(60)
        assert await nodes[3].call(quote, node=nodes[3].name) == 30

    scenario()
