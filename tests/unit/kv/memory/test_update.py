"""Contended updates of one key on simulated clusters: no starvation and no lost updates."""

from random import Random
from typing import Annotated

import msgspec
import pytest
import trio

from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


async def ready(cluster: Cluster) -> None:
    await cluster.ready()
    for node in cluster.nodes:
        await node.kv._wait_ready()


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
@pytest.mark.parametrize("callers", [[0], [0, 1, 2]], ids=["one node", "all nodes"])
def test_a_burst_delays_other_updates_of_the_key_only_briefly(callers: list[int]) -> None:
    """A steady 30 updates per second plus one burst of 150. None fails or is lost."""
    latencies: list[tuple[float, float]] = []

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)

        async def update(number: int) -> None:
            started = cluster.now
            counter = cluster[callers[number % len(callers)]].kv.bucket("hot", int)
            await counter.update("k", lambda value: value + 1, initial=0)
            latencies.append((started, cluster.now - started))

        async with trio.open_nursery() as nursery:
            for number in range(60):
                nursery.start_soon(update, number)
                if number == 30:
                    burst = cluster.now
                    for more in range(150):
                        nursery.start_soon(update, more)
                await cluster.sleep(1 / 30)

        assert await cluster[1].kv.bucket("hot", int).get("k") == 210
        assert max(latency for _, latency in latencies) < 0.1
        assert max(latency for started, latency in latencies if started > burst + 0.1) < 0.05

    run_cluster(scenario, 3)


@pytest.mark.parametrize("caller", range(4))
def test_updates_do_not_extend_the_ttl_of_a_value(caller: int) -> None:
    """A rate-limit counter must expire no matter how often it is incremented."""

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        cluster.set_fault_profile(latency=0.005)
        counter = cluster[caller].kv.bucket("rate", int, ttl=2.0)
        started = cluster.now
        assert await counter.update("k", lambda value: value + 1, initial=0) == 1
        while await counter.update("k", lambda value: value + 1, initial=0) > 1:
            assert cluster.now - started < 2.2
        assert cluster.now - started > 1.9

    run_cluster(scenario, 4)


def test_incr_reports_values_that_it_cannot_add_to_or_store() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        await cluster[0].kv.bucket("n", str).put("text", "1")
        await cluster[0].kv.bucket("n", int).put("largest", (1 << 64) - 1)

        for node in cluster.nodes:
            counters = node.kv.bucket("n", int)
            with pytest.raises(RejectedError, match=r"bucket 'n', key 'text': .* not a valid int"):
                await counters.incr("text")
            with pytest.raises(TypeError, match=r"key 'largest': .* 64-bit range"):
                await counters.incr("largest")
            with pytest.raises(TypeError):
                await node.kv.bucket("n", Annotated[int, msgspec.Meta(ge=0)]).incr("stock", -1)
        assert await counters.incr("largest", -(1 << 64)) == -1

    run_cluster(scenario, 3)


Ids = tuple[int, ...]
"""The IDs of the updates that took effect, in order."""


class Update:
    """An update that appends its ID, and its result."""

    def __init__(self, number: int, started: float) -> None:
        self.number = number
        self.started = started
        self.ended = started
        self.result: Ids | MicroosError = ()


@pytest.mark.guarantee("conditional-writes", "Atomicity and fairness")
@pytest.mark.prop
@pytest.mark.seeds(1)
@pytest.mark.system
def test_updates_are_linearizable_while_nodes_fail(seed: int) -> None:
    chance = Random(seed)
    updates: list[Update] = []

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        stop = trio.Event()

        async def client(number: int) -> None:
            while not stop.is_set():
                machine = cluster.machines[number]
                if not machine.running or machine.node is None:
                    await cluster.sleep(0.1)
                    continue
                log = machine.node.kv.bucket("log", Ids)
                update = Update(len(updates), cluster.now)
                updates.append(update)

                def append(ids: Ids, number: int = update.number) -> Ids:
                    return (*ids, number)

                try:
                    update.result = await log.update("k", append, initial=(), timeout=1.0)
                except MicroosError as error:
                    update.result = error
                update.ended = cluster.now
                await cluster.sleep(0.2 * chance.random())

        for number in range(5):
            for _ in range(4):
                cluster.start_soon(lambda number=number: client(number))  # type: ignore[misc]
        for _ in range(3):
            await cluster.sleep(1.0)
            victim = chance.randrange(5)
            match chance.randrange(4):
                case 0:
                    cluster.crash(victim, silent=chance.random() < 0.5)
                    await cluster.sleep(4.0 * chance.random())
                    cluster.restart(victim)
                    await ready(cluster)
                case 1:
                    cluster.partition([victim], [n for n in range(5) if n != victim])
                    await cluster.sleep(4.0 * chance.random())
                    cluster.heal()
                case 2:
                    cluster.pause(victim, 2.0 * chance.random())
                case _:
                    cluster.set_fault_profile(loss=0.05, latency=0.005)
                    await cluster.sleep(2.0)
                    cluster.set_fault_profile()
        await cluster.ready()
        await cluster.sleep(5.0)

        # After the faults all updates succeed again.
        recovered = cluster.now
        await cluster.sleep(1.0)
        stop.set()
        await cluster.sleep(1.2)
        late = [update for update in updates if update.started > recovered]
        assert len(late) > 50
        assert not [update.result for update in late if isinstance(update.result, MicroosError)]

        final = await cluster[0].kv.bucket("log", Ids).get("k")
        assert final is not None
        check_linearizable(updates, final)

    run_cluster(scenario, seed=seed)

    assert sum(not isinstance(update.result, MicroosError) for update in updates) > 300


def check_linearizable(updates: list[Update], final: Ids) -> None:
    """Assert that the updates took effect one after the other, each at most once.

    The result of an acknowledged update contains all updates up to and including itself.
    """
    assert len(set(final)) == len(final)
    position = {number: index for index, number in enumerate(final)}
    newest = -1
    ends = sorted((update.ended, update.number) for update in updates)
    for update in sorted(updates, key=lambda update: update.started):
        if isinstance(update.result, MicroosError):
            assert isinstance(update.result, (UnavailableError, UncertainError))
            assert isinstance(update.result, UncertainError) or update.number not in position
            continue
        assert update.result == final[: position[update.number] + 1]
        while ends and ends[0][0] < update.started:
            newest = max(newest, position.get(ends.pop(0)[1], -1))
        assert position[update.number] > newest


def test_an_update_that_may_lose_a_newer_field_has_no_effect() -> None:
    class Line(msgspec.Struct):
        sku: str

    class NewLine(Line):
        gift: str = ""

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        new = cluster[0].kv.bucket("carts", list[NewLine])
        old = cluster[1].kv.bucket("carts", list[Line])
        await new.put("ann", [NewLine("pen", "bob")])

        with pytest.raises(RejectedError, match="in place"):
            await old.update("ann", lambda _: [Line("ink")], initial=[])

        await old.update("ann", lambda lines: [*lines, Line("ink")], initial=[])
        assert await new.get("ann") == [NewLine("pen", "bob"), NewLine("ink")]

    run_cluster(scenario, 2)
