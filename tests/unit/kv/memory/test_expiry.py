"""Time in transit never restarts a TTL, and no other node's clock shortens one."""

from collections.abc import Awaitable, Callable

import pytest

import microos
from microos.kv._bucket import Bucket
from microos.ring.ring import seed_of, slot_of
from tests.support.scenarios.kv import ready
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

WRITES: dict[str, Callable[[Bucket[int], str, float], Awaitable[object]]] = {
    "put": lambda bucket, key, ttl: bucket.put(key, 1, ttl=ttl),
    "one": lambda bucket, key, ttl: bucket.put(key, 1, ttl=ttl, consistency="one"),
    "if_absent": lambda bucket, key, ttl: bucket.put(key, 1, ttl=ttl, if_absent=True),
    "update": lambda bucket, key, ttl: bucket.update(key, abs, initial=1, ttl=ttl),
}


async def visible(cluster: Cluster, name: str, keys: list[str]) -> int:
    """Return the highest number of keys that any node reads at any consistency level."""
    buckets = [node.kv.bucket(name, int) for node in cluster.nodes]
    # Level `one` comes first, because a quorum read repairs the replicas.
    found = [await bucket.get_many(keys, consistency="one") for bucket in buckets]
    found += [await bucket.get_many(keys) for bucket in buckets]
    return max(map(len, found))


@pytest.mark.guarantee("ttls-durability-and-memory", "TTLs")
@pytest.mark.parametrize("pause", [1.0, 3.0])
def test_a_write_that_reaches_an_owner_late_expires_on_time(pause: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        late = (cluster.leader() + 1) % 3
        writer = cluster[(late + 1) % 3]
        ring = writer._kernel.ring.current()[0]
        # Delays are measured against earlier messages. The next test covers the first contact.
        await writer.kv.bucket("contact", int).put("a", 1)
        await cluster.sleep(0.1)
        for name, write in WRITES.items():
            bucket = writer.kv.bucket(name, int)
            # The first owner of a key coordinates its conditional writes, so it must be running.
            keys = [
                key
                for key in "abcdefgh"
                if ring.current(slot_of(seed_of(name), key.encode()))[0].node_id != cluster[late].id
            ]
            cluster.pause(late, pause)
            started_at = cluster.now
            for key in keys:
                await write(bucket, key, 2.0)
            written = cluster.now
            await cluster.sleep(started_at + 1.8 - written)
            assert len(await bucket.get_many(keys, consistency="one")) == len(keys) > 0
            await cluster.sleep(max(written + 2.02, started_at + pause + 0.02) - cluster.now)
            assert await visible(cluster, name, keys) == 0

    Cluster(3, settings=microos.Settings.lan()).run(scenario)


@pytest.mark.guarantee("ttls-durability-and-memory", "TTLs")
def test_an_owner_whose_first_messages_are_all_late_does_not_restart_ttls() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        late, keys = (cluster.leader() + 1) % 3, [*"abcdefgh"]
        assert not cluster[late]._kernel.ring.current()[0].revision
        cluster.pause(late, 4.0)
        await cluster[(late + 1) % 3].kv.bucket("b", int).put_many(dict.fromkeys(keys, 1), ttl=1.0)
        await cluster.sleep(4.1)
        assert await visible(cluster, "b", keys) == 0

    Cluster(3, settings=microos.Settings.lan()).run(scenario)


@pytest.mark.guarantee("ttls-durability-and-memory", "TTLs")
def test_a_node_with_a_wrong_wall_clock_does_not_expire_values() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        bucket, keys = cluster[0].kv.bucket("sessions", int), [str(n) for n in range(300)]
        await cluster.stop(3)
        cluster.shift_wall_clock(3, 86_400.0)
        cluster.start(3)
        for key in keys:  # Some of them are in transit when the version clocks jump ahead.
            await bucket.put(key, 1, ttl=600.0)
            await cluster.sleep(0.01)
        await ready(cluster)
        assert len(await bucket.get_many(keys, consistency="one")) == len(keys)

    Cluster(4).run(scenario)


@pytest.mark.parametrize("members", [1, 3])
def test_a_client_that_outlives_all_members_does_not_expire_values(members: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        cluster.start(members, client=True)
        await cluster.sleep(40.0)
        old, keys = cluster[members].kv.bucket("b", int), [*"abcdefgh"]
        await old.put("before", 1)
        for number in range(members):
            cluster.crash(number)
        for number in range(members):
            cluster.start(number)
        await cluster.sleep(15.0)
        new = cluster[0].kv.bucket("b", int)
        await new.put_many(dict.fromkeys(keys[:4], 1), ttl=5.0)
        await old.put_many(dict.fromkeys(keys[4:], 1), ttl=5.0)
        await cluster.sleep(4.5)
        assert len(await old.get_many(keys)) == len(await new.get_many(keys)) == len(keys)
        await cluster.sleep(0.6)
        assert await visible(cluster, "b", keys) == 0

    settings = microos.Settings.lan()
    Cluster(members + 1, settings=settings, seeds=members, first=members).run(scenario)
