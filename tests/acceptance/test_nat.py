"""Networks that block UDP, and clients that nobody can dial."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any, Literal

import pytest

from microos._base import limits
from microos.gossip.diagnostics import (
    MemberDied,
    MemberSuspected,
    SelfAccused,
    UdpBlocked,
    UdpRestored,
)
from microos.gossip.members import MemberState
from microos.service import Service
from microos.settings import Settings
from microos.testing._sim.machine import PORT
from tests.acceptance.test_admission import SETTINGS, form_cluster, is_ready
from tests.acceptance.test_security import A
from tests.acceptance.test_streams import Feed, numbers
from tests.acceptance.test_untrusted_clients import join_client
from tests.acceptance.work import AGAIN, Work
from tests.sim.scenario import Cluster, run_cluster
from tests.spans import trace_id_of

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]

ACCUSATIONS = (MemberSuspected, MemberDied, SelfAccused)


def noted(cluster: Cluster, *kinds: type) -> Counter[int]:
    """Count each machine's diagnostic events of these kinds."""
    return Counter(note.node for note in cluster.notes if isinstance(note.what, kinds))


async def start_client(cluster: Cluster, number: int, **settings: Any) -> None:
    ring = cluster.settings.replace(ring={"participate": False}).ring
    cluster.start(number, client=True, bootstrap="join", data_dir=None, ring=ring, **settings)
    await cluster.wait_until(lambda: is_ready(cluster, number), 10.0, f"n{number} was ready")


async def wait_for_state(cluster: Cluster, node_id: str, state: MemberState, within: float) -> None:
    def is_agreed() -> bool:
        tables = (node._kernel.members.all() for node in cluster.nodes)
        return all(any(m.node_id == node_id and m.state is state for m in t) for t in tables)

    await cluster.wait_until(is_agreed, within, f"everyone saw {state.name}")


async def announce_to_all(cluster: Cluster, number: int, service: str, within: float) -> None:
    # The long label keeps the record out of the announcement, so that it has to be fetched.
    cluster[number].discovery.announce(service, port=80, labels=dict.fromkeys("abcde", "x" * 120))
    await cluster.wait_until(
        lambda: all(node.discovery.instances(service) for node in cluster.nodes), within, service
    )


@pytest.mark.parametrize(
    ("senders", "receivers"),
    [(range(7), range(7)), ([4, 6], range(7)), (range(7), [4, 6])],
    ids=["everywhere", "outbound", "inbound"],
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
        assert noted(cluster, UdpBlocked)[4] == 1

        cluster.partition([4], [0, 1, 2, 6])
        await cluster.sleep(25.0)
        cluster.heal()
        await cluster.ready(20.0)

        cluster.hub.udp_blocked.clear()
        await cluster.wait_until(lambda: len(noted(cluster, UdpRestored)) == 5, 60.0)
        assert set(noted(cluster, UdpBlocked).values()) == {1}
        await cluster.sleep(1.0)  # A probe that is under way may still be answered over TCP.
        frames = cluster.count_frames()
        cluster[1].discovery.announce("fourth", port=80)
        await cluster.sleep(2.0)
        assert frames["n0", "gossip.AliveUpdate"]
        assert not frames["n0", "gossip"]

    run_cluster(scenario, 7, seed=1, first=6)


@pytest.mark.parametrize(
    ("kind", "how"),
    [("shared secret", "drop"), ("shared secret", "reject"), ("join token", "drop")],
)
def test_clients_that_serve_nothing_work_behind_nat(
    kind: str, how: Literal["drop", "reject"]
) -> None:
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
        if kind == "join token":
            await form_cluster(cluster, *members[1:])
        else:
            for number in members:
                cluster.start(number)
        await cluster.ready()
        for number in clients:
            cluster.deny_inbound(number, how)
            cluster.block_udp([number], members)
            taken = f"{cluster.machines[3].ip}:{PORT}"
            if kind == "join token":
                await join_client(cluster, number, "watcher", advertise=taken)
            else:
                await start_client(cluster, number, advertise=taken)
        await cluster.ready(3.0)

        # Nobody may rely on a link that happens to exist.
        for number in clients:
            for member in members:
                cluster.hub.reject(f"n{number}", f"n{member}")
                cluster.hub.rejected.clear()
                await cluster.sleep(1.0)
        size = limits.MESSAGE_MAX // 2
        for number in (*members, *clients):
            if kind == "shared secret" or number in members:
                assert not (await cluster[number].logs.read()).missing
            await cluster[number].publish("news", "x" * size)
        await cluster.wait_until(lambda: received == dict.fromkeys(clients, 6 * size), 3.0)
        assert (await cluster[4].call(AGAIN, 7))[1] == 7
        await cluster[4].kv.bucket("carts", int).put("ann", 1)
        assert await cluster[5].kv.bucket("carts", int).get("ann") == 1
        await announce_to_all(cluster, 3, "billing", 0.5)
        await cluster.sleep(15.0)
        assert not noted(cluster, *ACCUSATIONS, UdpBlocked)

        for member in members:  # The NAT forgets all connections.
            cluster.hub.drop_connections("n4", f"n{member}", acknowledged=False)
            cluster.hub.drop_connections(f"n{member}", "n4", acknowledged=False)
        await announce_to_all(cluster, 3, "shipping", 4.0)
        await cluster.sleep(5.0)
        assert not noted(cluster, *ACCUSATIONS)

        crashing, leaving = cluster[4].id, cluster[5].id
        cluster.crash(4, silent=True)
        await wait_for_state(cluster, crashing, MemberState.DEAD, 10.0)
        await cluster.stop(5)
        await wait_for_state(cluster, leaving, MemberState.LEFT, 1.0)
        assert not noted(cluster, SelfAccused)

    settings = SETTINGS if kind == "join token" else Settings.local(secret=A)
    run_cluster(scenario, 6, seed=2, first=0, settings=settings, services=services)


def test_a_client_with_a_bad_network_discredits_nobody_and_recovers() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.deny_inbound(5)
        await start_client(cluster, 5)
        await cluster.ready()
        client_id = cluster[5]._kernel.node_id
        anchors = cluster[0]._kernel.members.gossip.core.anchors(client_id)
        first, second, _ = (n for n in range(5) if cluster[n].id in anchors)

        cluster.break_link(5, first)
        cluster.break_link(5, second, "reset")
        await cluster.sleep(30.0)
        assert not noted(cluster, MemberDied)
        await announce_to_all(cluster, first, "billing", 3.0)

        cluster.partition([5], range(5))
        await cluster.wait_until(lambda: cluster[5].statistics().members_alive == 1, 60.0)
        cluster.heal()
        await cluster.ready(20.0)
        suspected = [n for n in cluster.notes if isinstance(n.what, MemberSuspected)]
        assert {n.what.node_id for n in suspected if n.node != 5} == {client_id}  # type: ignore[attr-defined]

    run_cluster(scenario, 6, seed=3, first=5)


def test_a_client_that_reaches_none_of_its_anchors_stays_alive_and_informed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.deny_inbound(5)
        await start_client(cluster, 5)
        await cluster.ready()
        anchors = cluster[0]._kernel.members.gossip.core.anchors(cluster[5]._kernel.node_id)
        unreachable = [n for n in range(5) if cluster[n].id in anchors]

        cluster.partition([5], unreachable)
        await cluster.sleep(20.0)

        assert not noted(cluster, *ACCUSATIONS)
        await announce_to_all(cluster, unreachable[0], "billing", 10.0)

    run_cluster(scenario, 6, seed=4, first=5)


@pytest.mark.parametrize("kind", ["shared secret", "join token"])
def test_every_feature_works_behind_a_nat_that_keeps_forgetting(kind: str) -> None:
    feed, handled = Feed(), list[int]()
    mailer = Service("mailer")

    @mailer.on("order.placed", group="mailer", durable=True)
    async def confirm(order: int) -> None:
        handled.append(order)

    async def scenario(cluster: Cluster) -> None:
        cluster.deny_inbound(4)
        if kind == "join token":
            await form_cluster(cluster, 1, 2, 3)
            await join_client(cluster, 4, "mailer")
        else:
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

        with pytest.raises(KeyError), client._kernel.telemetry.recorder.span("span", "job") as span:
            raise KeyError
        await cluster.sleep(4.0)
        assert (await cluster[0].traces.read(trace_id_of(span))).spans
        assert handled == [0, 1, 2, 3]
        assert not noted(cluster, *ACCUSATIONS)
        assert cluster[0]._kernel.members.address_book.is_leaf(client._kernel.node_id)

    def services(number: int) -> list[Service]:
        return {1: [feed.service], 4: [mailer]}.get(number, [])

    settings = SETTINGS if kind == "join token" else Settings.local(secret=A)
    run_cluster(scenario, 5, seed=5, first=0, settings=settings, services=services)


def test_a_leaf_that_starts_to_serve_joins_the_ring() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await start_client(cluster, 3)
        client_id, gossip = cluster[3]._kernel.node_id, cluster[0]._kernel.members.gossip
        await cluster.wait_until(lambda: gossip.address_book.is_leaf(client_id), 1.0)

        cluster[3].discovery.announce("db.orders", port=5432)

        await cluster.wait_until(lambda: client_id in gossip.core.probed_regularly(), 1.0)
        await cluster.sleep(10.0)
        assert not noted(cluster, *ACCUSATIONS, UdpBlocked)

    run_cluster(scenario, 4, first=3)


def test_one_probe_without_udp_is_not_blamed_on_a_firewall() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)

        cluster.block_udp([0, 1], [0, 1])
        await cluster.sleep(0.9 * cluster.settings.gossip.probe_interval)
        cluster.hub.udp_blocked.clear()
        await cluster.sleep(5.0)
        assert not noted(cluster, UdpBlocked)

        cluster.block_udp([0, 1], [0, 1])
        await cluster.wait_until(lambda: len(noted(cluster, UdpBlocked)) == 2, 10.0)

    run_cluster(scenario, 2)
