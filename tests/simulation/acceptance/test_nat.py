"""Networks that block UDP, and clients that nobody can dial."""

from collections import Counter
from collections.abc import Iterable
from typing import Literal

import pytest

import microos
from microos.discovery import MemberState
from microos.service import Service
from microos.settings import Settings
from tests.support.scenarios.keys import A
from tests.support.scenarios.nat import ACCUSATIONS, announce_to_all, noted, start_client
from tests.support.scenarios.streams import Feed, numbers
from tests.support.scenarios.work import AGAIN, Work
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


async def wait_for_state(cluster: Cluster, node_id: str, state: MemberState, within: float) -> None:
    def is_agreed() -> bool:
        tables = (node.members() for node in cluster.nodes)
        return all(any(m.node_id == node_id and m.state is state for m in t) for t in tables)

    await cluster.wait_until(is_agreed, within, f"everyone saw {state.name}")


@pytest.mark.sampled(
    ("senders", "receivers"),
    [
        pytest.param([4, 6], range(7), id="outbound"),
        pytest.param(range(7), range(7), id="everywhere"),
        pytest.param(range(7), [4, 6], id="inbound"),
    ],
    2,
)
def test_changes_spread_without_udp_and_gossip_returns_to_it(
    senders: Iterable[int], receivers: Iterable[int]
) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.block_udp(senders, receivers)
        await cluster.ready()
        await announce_to_all(cluster, 4, "first", 3.0)
        cluster.start(6)
        await cluster.ready(5.0)
        await cluster.sleep(5.0)
        await announce_to_all(cluster, 6, "second", 0.5)
        await announce_to_all(cluster, 0, "third", 0.5)
        leaving, crashing = cluster[5].id, cluster[3].id
        await cluster.leave(5)
        await wait_for_state(cluster, leaving, MemberState.LEFT, 0.5)
        assert not noted(cluster, *ACCUSATIONS)
        cluster.crash(3, silent=True)
        await wait_for_state(cluster, crashing, MemberState.DEAD, 8.0)
        assert noted(cluster, "gossip.udp_blocked")["n4"] == 1

        cluster.partition([4], [0, 1, 2, 6])
        await cluster.sleep(25.0)
        cluster.heal()
        await cluster.ready(20.0)

        cluster.hub.udp_blocked.clear()
        # A node whose indirect probes have always answered first has never noticed the outage.
        running = {node.name for node in cluster.nodes}
        warned = noted(cluster, "gossip.udp_blocked").keys() & running
        await cluster.wait_until(lambda: warned <= noted(cluster, "gossip.udp_restored").keys(), 60)
        assert set(noted(cluster, "gossip.udp_blocked").values()) == {1}
        await cluster.sleep(1.0)  # A probe that is under way may still be answered over TCP.
        frames = cluster.count_frames()
        cluster[1].discovery.announce("fourth", port=80)
        await cluster.sleep(2.0)
        assert frames["n0", "gossip.AliveUpdate"]
        assert not frames["n0", "gossip"]

    run_cluster(scenario, 7, first=6)


@pytest.mark.parametrize("how", ["reject", "drop"])
def test_clients_that_serve_nothing_work_behind_nat(how: Literal["drop", "reject"]) -> None:
    members, clients = range(4), (4, 5)
    received: Counter[int] = Counter()
    work = Work(*members)

    def services(number: int) -> list[Service]:
        watcher = Service("watcher")

        @watcher.on("news")
        async def read(text: str) -> None:
            received[number] += len(text)

        return [watcher] if number in clients else [*work(number)]

    async def scenario(cluster: Cluster) -> None:
        for number in members:
            cluster.start(number)
        await cluster.ready()
        for number in clients:
            cluster.deny_inbound(number, how)
            cluster.block_udp([number], members)
            taken = cluster.address_of(3)
            await start_client(cluster, number, advertise=taken)
        await cluster.ready(3.0)

        # Nobody may rely on a link that happens to exist. Reset both ends of the clients' tunnel
        # together, or one would only learn of the loss when its next request failed.
        for member in members:
            for number in clients:
                cluster.hub.reject(f"n{number}", f"n{member}")
            cluster.hub.rejected.clear()
            await cluster.sleep(1.0)
        # A reset looks like a crash, so a client that needs over 50 ms to reconnect is suspected.
        suspected = noted(cluster, "gossip.suspected", "gossip.accused")
        accused = noted(cluster, "gossip.accused")
        size = 512 * 1024
        for number in (*members, *clients):
            assert not (await cluster[number].logs.read()).missing
            await cluster[number].publish("news", "x" * size)
        await cluster.wait_until(lambda: received == dict.fromkeys(clients, 6 * size), 3.0)
        assert (await cluster[4].call(AGAIN, 7))[1] == 7
        await cluster[4].kv.bucket("carts", int).put("ann", 1)
        assert await cluster[5].kv.bucket("carts", int).get("ann") == 1
        await announce_to_all(cluster, 3, "billing", 0.5)
        await cluster.sleep(15.0)
        assert noted(cluster, *ACCUSATIONS, "gossip.udp_blocked") == suspected

        for member in members:  # The NAT forgets all connections.
            cluster.hub.drop_connections("n4", f"n{member}", acknowledged=False)
            cluster.hub.drop_connections(f"n{member}", "n4", acknowledged=False)
        await announce_to_all(cluster, 3, "shipping", 4.0)
        await cluster.sleep(5.0)
        assert noted(cluster, *ACCUSATIONS) == suspected

        crashing, leaving = cluster[4].id, cluster[5].id
        cluster.crash(4, silent=True)
        await wait_for_state(cluster, crashing, MemberState.DEAD, 10.0)
        await cluster.stop(5)
        await wait_for_state(cluster, leaving, MemberState.LEFT, 1.0)
        assert noted(cluster, "gossip.accused") == accused

    settings = Settings.local(secret=A)
    run_cluster(scenario, 6, first=0, settings=settings, services=services)


def test_every_feature_works_behind_a_nat_that_keeps_forgetting() -> None:
    feed, handled = Feed(), list[int]()
    traces: list[str] = []
    mailer = Service("mailer")

    @mailer.on("order.placed", group="mailer", durable=True)
    async def confirm(order: int) -> None:
        handled.append(order)
        with microos.span("job") as span:
            span.keep()
            traces.append(microos.trace.headers()["traceparent"].split("-")[1])

    async def scenario(cluster: Cluster) -> None:
        cluster.deny_inbound(4)
        for number in range(4):
            cluster.start(number)
        await start_client(cluster, 4)
        await cluster.ready()
        client = cluster[4]
        prices = client.kv.bucket("prices", int, near_cache=True)
        async with (
            client.sync.lock("ledger") as lease,
            client.config.watch("limit") as limits,
            prices.watch("pen") as changes,
            client.call(feed.count, 10**9) as lines,
        ):
            await anext(limits)
            await anext(changes)
            for turn, member in enumerate(cluster.nodes[:4]):
                await cluster.sleep(20.0)
                for number in range(4):
                    cluster.hub.drop_connections("n4", f"n{number}", acknowledged=False)
                    cluster.hub.drop_connections(f"n{number}", "n4", acknowledged=False)
                await member.config.set("limit", turn)
                await member.kv.bucket("prices", int).put("pen", turn)
                await member.events.topic("order.placed", int).publish(turn)
                await cluster.sleep(3.0)

                assert await prices.get("pen") == client.config.get("limit") == turn
                assert (await anext(limits)).value == turn
                assert (change := await anext(changes))
                assert change.value == turn
                assert (await anext(lines)).number == turn
                assert await client.call(feed.total, 0, numbers(100)) == sum(range(100))
                assert (await member.metrics.cluster("microos_ready")).value == 5
                assert [owner.token for owner in member.sync.owners()] == [lease.token]

        await cluster.sleep(4.0)
        assert "job" in {span.name for span in (await cluster[0].traces.read(traces[-1])).spans}
        assert handled == [0, 1, 2, 3]
        # A probe that falls into the replacement of a connection causes a brief suspicion.
        assert not noted(cluster, "gossip.died")
        assert [each.node_id for each in cluster[0].members() if each.is_leaf] == [client.id]

    def services(number: int) -> list[Service]:
        return {1: [feed.service], 4: [mailer]}.get(number, [])

    settings = Settings.local(secret=A)
    run_cluster(scenario, 5, first=0, settings=settings, services=services)


def test_one_probe_without_udp_is_not_blamed_on_a_firewall() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)

        cluster.block_udp([0, 1], [0, 1])
        await cluster.sleep(0.9 * cluster.settings.gossip.probe_interval)
        cluster.hub.udp_blocked.clear()
        await cluster.sleep(5.0)
        assert not noted(cluster, "gossip.udp_blocked")

        cluster.block_udp([0, 1], [0, 1])
        await cluster.wait_until(lambda: len(noted(cluster, "gossip.udp_blocked")) == 2, 10.0)

    run_cluster(scenario, 2)
