"""Fills the buckets of a simulated cluster, and finds the owners of their keys."""

from typing import Any

import trio
from msgspec.structs import replace

from microos import Node
from microos.errors import NoQuorumError, UncertainError
from microos.kv import Bucket
from microos.settings import KvSettings, RingSettings, Settings
from tests.support.simulator.scenario import Cluster

REPLICAS = 3


def settings_with(*, kv: dict[str, Any] | None = None, **ring: Any) -> Settings:
    local = Settings.local()
    kept: KvSettings = replace(local.kv, **(kv or {}))
    placed: RingSettings = replace(local.ring, **ring)
    return replace(local, kv=kept, ring=placed)


async def ready(cluster: Cluster) -> None:
    """Wait until the ring has settled and all replicas are in sync."""
    await cluster.ready()
    running = numbered(cluster)
    participants = {
        node.id
        for number, node in running.items()
        if cluster.machines[number].settings().ring.participate
    }

    def has_its_replicas(node: Node) -> bool:
        store = node.kv.statistics()
        return not (store.joint or store.filling) and (store.slots > 0) == (node.id in participants)

    async def has_settled() -> bool:
        if not all(map(has_its_replicas, cluster.nodes)):
            return False
        rings = [await cluster.ask(number, "ring") for number in numbered(cluster)]
        return all(
            {member["node"] for member in ring["members"]} == participants
            and ring["revision"] == rings[0]["revision"]
            and not ring["joint"]
            for ring in rings
        )

    deadline = cluster.now + 60.0
    while not await has_settled():
        assert cluster.now < deadline, "the ring did not settle"
        await cluster.sleep(0.005)


def bucket(cluster: Cluster, number: int, name: str = "things", **options: Any) -> Bucket[int]:
    return cluster[number].kv.bucket(name, int, **options)


def owners(cluster: Cluster, key: str, name: str = "things") -> list[int]:
    """Return a key's replica owners in preference order, as the first running node sees them."""
    return cluster.replica_owners(name, key)


def numbered(cluster: Cluster) -> dict[int, Any]:
    return {m.number: m.node for m in cluster.machines if m.running and m.node is not None}


async def fill(cluster: Cluster, number: int, keys: list[str]) -> None:
    """Write every fifth key from machine `number`, a hundred at a time."""
    share = range(number, len(keys), 5)
    things = bucket(cluster, number)
    for begin in range(0, len(share), 100):
        async with trio.open_nursery() as nursery:
            for value in share[begin : begin + 100]:
                nursery.start_soon(things.put, keys[value], value)


async def delete_with_retries(cluster: Cluster, things: Bucket[int], key: str) -> None:
    """Delete a key, retrying when there is no quorum or the outcome is unknown."""
    while True:
        try:
            await things.delete(key, timeout=2.0)
        except NoQuorumError, UncertainError:
            await cluster.sleep(0.1)
        else:
            return


def number_of_fact(error: UncertainError) -> int:
    version = error.facts["version"]
    assert isinstance(version, int)
    return version
