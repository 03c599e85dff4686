"""Seed names form exactly one cluster, whatever each node's DNS says, and never block a node."""

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import trio

from microos._base.types import Address
from microos._kernel.observability.diagnostics import ClusterEstablished
from microos.settings import Settings
from microos.testing._sim.machine import PORT
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster

Zone = Callable[[int, str], Sequence[str]]
"""Returns the addresses that a machine gets for a name. None at all means that the lookup fails."""

NAMES = ("n0", "n1", "n2")


def ip(number: int | str) -> str:
    return f"10.0.0.{int(str(number).removeprefix('n')) + 1}"


def start(cluster: Cluster, number: int, hosts: Sequence[str], zone: Zone, **changes: Any) -> None:
    async def resolve(name: str) -> Sequence[str]:
        if found := zone(number, name):
            return found
        raise OSError("unknown name")

    cluster.hub.resolvers[f"n{number}"] = resolve
    cluster.start(number, seeds=tuple(f"{host}:{PORT}" for host in hosts), **changes)


def clusters(cluster: Cluster) -> set[str]:
    return {n.what.cluster for n in cluster.notes if isinstance(n.what, ClusterEstablished)}


SETUPS: dict[str, tuple[Sequence[str], Zone]] = {
    "one family is unreachable": (NAMES, lambda me, name: [f"fd00::{name[1]}", ip(name)]),
    "one host lacks a name": (NAMES, lambda me, name: [ip(name)] * ((me, name) != (0, "n2"))),
    "own name is loopback": (
        NAMES,
        lambda me, name: ["127.0.1.1" if name == f"n{me}" else ip(name)],
    ),
    "two addresses per node": (NAMES, lambda me, name: [ip(name), f"10.0.1.{name[1]}"]),
    "only forwarded addresses": (NAMES, lambda me, name: [f"10.0.1.{name[1]}"]),
    "names are swapped": (NAMES, lambda me, name: [ip((int(name[1]) + me) % 3)]),
    "names and literals": ((*NAMES, ip(0), ip(1), ip(2)), lambda me, name: [ip(name)]),
}


@pytest.mark.repetitive
@pytest.mark.parametrize("setup", SETUPS)
def test_all_seeds_form_a_cluster(setup: str) -> None:
    hosts, zone = SETUPS[setup]

    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            cluster.hub.forwards[Address(f"10.0.1.{number}", PORT)] = Address(ip(number), PORT)
            start(cluster, number, hosts, zone)
        await cluster.ready()

        assert len(clusters(cluster)) == 1

    run_cluster(scenario, 3, first=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "zone", "problem"),
    [
        (NAMES, lambda me, name: [ip(0), ip(1), ip(2)], "reaches several nodes"),
        (NAMES, lambda me, name: [ip(me)], "several seeds reach the same node"),
        (NAMES, lambda me, name: [ip(name), "10.0.7.7"], "may belong to other nodes"),
        (NAMES[:2], lambda me, name: [ip((int(name[1]) + me) % 3)], "resolve them differently"),
    ],
)
def test_ambiguous_names_form_no_cluster(hosts: Sequence[str], zone: Zone, problem: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            start(cluster, number, hosts, zone)
        await cluster.sleep(10.0)

        assert not clusters(cluster)
        assert all(problem in node.statistics().reason for node in cluster.nodes)

    run_cluster(scenario, 3, first=0)


@pytest.mark.slow
def test_multi_homed_names_form_a_cluster_although_one_network_is_private() -> None:
    def zone(me: int, name: str) -> list[str]:
        # Only the host itself reaches its second address, like that of a Docker bridge.
        return [ip(name), f"172.17.{name[1]}.{1 if name == f'n{me}' else 2}"]

    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            cluster.hub.forwards[Address(f"172.17.{number}.1", PORT)] = Address(ip(number), 1)
            start(cluster, number, NAMES, zone)
        await cluster.ready()

        assert len(clusters(cluster)) == 1

    settings = Settings.local(raft={"quiet": 5.0})  # Long enough for the dials to time out.
    run_cluster(scenario, 3, first=0, settings=settings)


@pytest.mark.sim
@pytest.mark.slow
def test_a_headless_service_with_twice_the_expected_nodes_does_not_split() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.partition([0, 1], [2, 3])
        for number in range(4):
            start(cluster, number, ["all"], lambda *_: [*map(ip, range(4))], bootstrap_expect=2)
        await cluster.sleep(10.0)
        assert not clusters(cluster)
        assert f"waiting for all:{PORT} at {ip(2)}, all" in cluster[0].statistics().reason

        cluster.heal()
        await cluster.ready()
        assert len(clusters(cluster)) == 1

    run_cluster(scenario, 4, first=0)


@pytest.mark.seeds(3)
@pytest.mark.sim
@pytest.mark.slow
def test_nodes_with_different_dns_responses_never_form_two_clusters(seed: int) -> None:
    """Every response is arbitrary and keeps changing, on both sides of a partition."""
    chance = random.Random(seed)
    count = chance.choice([3, 4, 5])
    expect = chance.choice([0, 0, count // 2 + 1, count])
    hosts = ["all"] if expect else [chance.choice([f"n{n}", f"n{n}", ip(n)]) for n in range(count)]
    responses: dict[tuple[int, str], list[str]] = {}

    def scramble(sides: Sequence[Sequence[int]]) -> None:
        for side in sides:
            for number in side:
                for name in hosts:
                    pool = chance.choice([side, side, side, range(count)])
                    size = chance.choice([len(pool), 2, 1, 0] if expect else [1, 1, 1, 1, 0, 2])
                    found = chance.sample(pool, min(size, len(pool)))
                    responses[number, name] = [*map(ip, found)]

    async def scenario(cluster: Cluster) -> None:
        order = chance.sample(range(count), count)
        sides = order[: count // 2], order[count // 2 :]
        cluster.partition(*sides)
        scramble(sides)
        for number in order:
            start(cluster, number, hosts, lambda *key: responses[key], bootstrap_expect=expect)
        for _ in range(4):
            await cluster.sleep(chance.uniform(0.5, 6.0))
            scramble(sides)
            if chance.random() < 0.3:
                cluster.crash(number := chance.randrange(count))
                await cluster.sleep(0.1)
                cluster.restart(number)
        assert len(clusters(cluster)) <= 1

        cluster.heal()
        for number, name in responses:
            is_name = name.startswith("n")
            responses[number, name] = [ip(name)] if is_name else [*map(ip, range(count))]
        await cluster.ready(60.0)
        assert len(clusters(cluster)) == 1

    run_cluster(scenario, count, seed=seed, first=0)


@pytest.mark.sim
@pytest.mark.slow
def test_nodes_start_from_literal_seeds_and_remembered_peers_while_dns_hangs() -> None:
    async def hang(name: str) -> Sequence[str]:
        await trio.Event().wait()
        raise AssertionError

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(11.0)  # The member list is saved every ten seconds.
        await cluster.stop(2)
        cluster.hub.resolvers |= {"n2": hang, "n3": hang}
        names = (f"a:{PORT}", f"b:{PORT}")

        cluster.start(2, seeds=names)
        cluster.start(3, seeds=(*names, cluster.seeds[0]), client=True)
        await cluster.ready(10.0)
        await cluster.sleep(10.0)

        for number in (2, 3):
            said = [
                str(note.what)
                for note in cluster.notes
                if note.node == number
                and is_logged(note.what, "node.seeds_unresolved", "node.not_ready")
            ]
            [message] = [each for each in said if "cannot resolve" in each]
            assert f"seeds: cannot resolve a:{PORT}, b:{PORT}; check the spelling" in message

    run_cluster(scenario, 4, first=3)
