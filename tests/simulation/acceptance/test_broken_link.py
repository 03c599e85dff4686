"""A node keeps working while the link to one member is broken."""

from collections import Counter
from functools import partial
from typing import get_args

import pytest
import trio

import microos
from microos.testing import LinkFault
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]

SETTINGS = microos.Settings.lan().replace(raft={"voters": 3, "learners": 1})
STALE_AFTER = 5.0
"""The bound in docs/guarantees.md, in seconds."""

KEYS = [f"k{number}" for number in range(12)]
"""Enough keys that every member coordinates some of them."""


async def start_node(cluster: Cluster, role: str) -> int:
    """Return the number of a ready node with this role."""
    await cluster.ready()
    number = len(cluster.machines) - 1
    if role == "follower":
        number = (cluster.leader() + 1) % 3
    else:
        cluster.start(number, **({"client": True} if role == "client" else {}))
        await cluster.machines[number].opened.wait()
    await cluster.wait_until(lambda: cluster[number].statistics().role == role, 30.0)
    await cluster[number].wait_ready(30.0)
    return number


def followed(cluster: Cluster, number: int) -> int:
    member = cluster.followed(number)
    assert member is not None
    return member


LINKS = [
    (role, peer, how)
    for role, peer in [
        ("client", "leader"),
        ("client", "followed"),
        ("observer", "leader"),
        ("follower", "leader"),
    ]
    for how in get_args(LinkFault)
]


@pytest.mark.guarantee("one-broken-link", "Forwarding and failover")
@pytest.mark.sampled(("role", "peer", "how"), LINKS, 3)
def test_leases_and_conditional_writes_survive(role: str, peer: str, how: LinkFault) -> None:
    counted: Counter[str] = Counter()

    async def count(node: microos.Node, key: str) -> None:
        hits, claims = node.kv.bucket("hits", int), node.kv.bucket("claims", str)
        await hits.incr(key)
        counted[key] += 1
        await claims.put(f"{node.name}/{key}/{counted[key]}", "mine", if_absent=True)

    async def scenario(cluster: Cluster) -> None:
        number = await start_node(cluster, role)
        node, other = cluster[number], cluster[(number + 1) % 3]
        # A client is ready before the first ring, which would then have to wait for its failover.
        await cluster.wait_until(lambda: bool(cluster.replica_owners("hits", KEYS[0])), 30.0)
        await cluster.sleep(1.0)
        target = cluster.leader() if peer == "leader" else followed(cluster, number)

        async with node.sync.lock("ledger", ttl=3.0):
            # The link breaks during the first round, and is reset after 15 s of silence.
            cluster.sim.after(3_000_000, partial(cluster.break_link, number, target, how))
            for _ in range(10):
                started = cluster.now
                async with trio.open_nursery() as nursery:
                    for key in KEYS:
                        nursery.start_soon(count, node, key)
                        nursery.start_soon(count, other, key)
                assert cluster.now - started < 2.0
                await cluster.sleep(2.0)
        async with other.sync.lock("ledger", wait=2.0):
            pass

        # Now the requests that were stuck in the link arrive.
        cluster.heal()
        await cluster.sleep(5.0)
        assert await other.kv.bucket("hits", int).get_many(KEYS) == dict.fromkeys(KEYS, 20)

    size = {"client": 4, "observer": 5, "follower": 3}[role]
    run_cluster(scenario, size, first=max(3, size - 1), settings=SETTINGS)


@pytest.mark.guarantee("one-broken-link", "Forwarding and failover")
@pytest.mark.parametrize("how", ["drop", "reset"])
def test_a_client_moves_on_from_the_member_that_it_cannot_reach(how: LinkFault) -> None:
    service = microos.Service("mail")
    handled: list[int] = []

    @service.on("order.placed", durable=True, group="mail")
    async def send(order: int) -> None:
        handled.append(order)

    async def scenario(cluster: Cluster) -> None:
        client = cluster[await start_node(cluster, "client")]
        orders = cluster[0].events.topic("order.placed", int)
        await orders.publish(1)
        await cluster.wait_until(lambda: handled == [1], 10.0)

        cluster.break_link(3, followed(cluster, 3), how)
        await cluster[0].config.set("limit", 5)
        await orders.publish(2)

        await cluster.wait_until(
            lambda: client.config.read("limit").value == 5 and handled == [1, 2], STALE_AFTER
        )
        await client.config.set("limit", 6)
        await cluster.sleep(20.0)
        assert handled == [1, 2], "the client has reported its progress and kept its partitions"

    run_cluster(
        scenario, 4, first=3, settings=SETTINGS, services=lambda n: [service] if n == 3 else []
    )


@pytest.mark.guarantee("one-broken-link", "Forwarding and failover")
@pytest.mark.parametrize("delay", [0.0, 1.0, 2.0, 3.0])
def test_a_last_message_does_not_make_a_broken_link_pass_for_a_slow_one(delay: float) -> None:
    """With some of these delays, the message arrives while a freshness check is unanswered."""

    async def scenario(cluster: Cluster) -> None:
        await start_node(cluster, "client")
        await cluster.sleep(5.0)
        member = followed(cluster, 3)

        cluster.break_link(3, member, "outbound")
        await cluster.sleep(delay)
        await cluster[0].config.set("limit", 5)

        await cluster.wait_until(lambda: cluster.followed(3) not in (member, None), STALE_AFTER)

    run_cluster(scenario, 4, first=3, settings=SETTINGS)


@pytest.mark.guarantee("one-broken-link", "Forwarding and failover")
def test_a_member_that_misses_the_first_ring_catches_up_within_seconds() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        member = (leader + 1) % 3
        assert not (await cluster.ask(member, "ring"))["revision"]

        # The link stays broken, but the third voter becomes the leader.
        cluster.partition([member], [leader])
        await cluster[member].wait_ready(6.0)

        things = cluster[(leader + 2) % 3].kv.bucket("things", int)
        assert [await things.incr(key) for key in KEYS] == [1] * len(KEYS)

    run_cluster(scenario, 3, settings=microos.Settings.lan())


@pytest.mark.guarantee("config-and-locks", "Reads and staleness")
@pytest.mark.parametrize("fault", ["client isolated", "member isolated", "member's disk hangs"])
def test_a_client_has_a_change_or_knows_that_it_is_stale_within_the_bound(fault: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster[await start_node(cluster, "client")]

        def has(value: int) -> bool:
            return bool(client.config.read("limit").value == value)

        for value in range(1, 4):
            await cluster.sleep(6.7)  # Vary the phase relative to the client's freshness checks.
            assert not client.config.read("limit").is_stale
            member = followed(cluster, 3)
            others = [number for number in range(3) if number != member]
            if fault == "client isolated":
                cluster.partition([3], [0, 1, 2])
            elif fault == "member isolated":
                cluster.partition([member], others)
            else:
                cluster.disk(member, stalled=True)
            await cluster[others[0]].config.set("limit", value, timeout=10.0)

            await cluster.sleep(STALE_AFTER)
            state = client.config.read("limit")
            assert state.is_stale if fault == "client isolated" else state.value == value

            cluster.heal()
            cluster.disk(member, stalled=False)
            await cluster.wait_until(partial(has, value), 20.0)

    run_cluster(scenario, 4, first=3, settings=SETTINGS)


@pytest.mark.guarantee("one-broken-link", "Clients without any member")
def test_a_client_that_reaches_no_member_keeps_its_config_and_loses_its_locks() -> None:
    async def scenario(cluster: Cluster) -> None:
        client = cluster[await start_node(cluster, "client")]
        await client.config.set("limit", 5)

        with pytest.raises(microos.LeaseLostError):
            async with client.sync.lock("ledger"):
                cluster.partition([3], [0, 1, 2])
                await cluster.sleep(15.0)

        state = client.config.read("limit")
        assert (state.value, state.is_stale) == (5, True)
        with pytest.raises(microos.NoQuorumError):
            await client.config.set("limit", 6)
        with pytest.raises(microos.UnavailableError):
            await client.kv.bucket("hits", int).incr("k")

    run_cluster(scenario, 4, first=3, settings=SETTINGS)
