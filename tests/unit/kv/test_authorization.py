"""The policy applies to every operation on a bucket, and to cached results and watches."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from microos._base.security.actors import Actor, on_behalf_of
from microos._node.node import Node
from microos.errors import UnauthorizedError
from microos.kv import Bucket
from microos.kv._caching.cache import CacheLookup
from microos.settings import AuthSettings
from tests.support.scenarios.joining import SETTINGS, form_cluster, join_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def run(scenario: Callable[[Cluster], Awaitable[None]]) -> None:
    """Run a scenario with three owners and the client n3, which has an account and a data path."""

    async def main(cluster: Cluster) -> None:
        await form_cluster(cluster, 1, 2)
        await cluster.wait_until(lambda: all(node.kv._is_ready for node in cluster.nodes), 60.0)
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 60.0)
        accounts = cluster[0].auth.accounts
        await accounts.create("admin", scopes=["microos:admin"])
        secret = await accounts.create("shop", scopes=["shop"])
        cluster.machines[3].has_data_path = True
        await join_client(cluster, 3, auth=AuthSettings(client_id="shop", client_secret=secret))
        await scenario(cluster)

    run_cluster(main, 4, settings=SETTINGS, first=0)


async def enforce(cluster: Cluster, *resources: str) -> None:
    """Allow the members to use every bucket, and the client only these resources."""
    policy = cluster[0].auth.policy
    await policy.allow("kv.*/*", scope="", source="member")
    for resource in resources:
        await policy.allow(resource, scope="shop")
    await policy.set_mode("enforce")
    for member in cluster.nodes[:3]:
        member._kernel.access.source = "member"
    await cluster.sleep(1.0)


async def is_allowed(attempt: Awaitable[object]) -> bool:
    try:
        await attempt
    except UnauthorizedError:
        return False
    return True


async def scan(bucket: Bucket[int]) -> dict[str, int]:
    return {key: value async for key, value in bucket.scan()}


async def watch(bucket: Bucket[int]) -> object:
    async with bucket.watch("k") as states:
        return await anext(states)


OPERATIONS: dict[str, tuple[str, Callable[[Bucket[int]], Awaitable[object]]]] = {
    "get": ("r", lambda bucket: bucket.get("k")),
    "get at one": ("r", lambda bucket: bucket.get("k", consistency="one")),
    "get_many": ("r", lambda bucket: bucket.get_many(["k", "other"])),
    "scan": ("r", scan),
    "list_keys": ("r", lambda bucket: bucket.list_keys()),
    "watch": ("r", watch),
    "put": ("w", lambda bucket: bucket.put("k", 2)),
    "put_many": ("w", lambda bucket: bucket.put_many({"k": 3, "other": 3})),
    "put if absent": ("w", lambda bucket: bucket.put("new", 4, if_absent=True)),
    "delete": ("w", lambda bucket: bucket.delete("other")),
    "delete_many": ("w", lambda bucket: bucket.delete_many(["other", "missing"])),
    "update": ("rw", lambda bucket: bucket.update("k", lambda n: n * 2, initial=0)),
    "incr": ("rw", lambda bucket: bucket.incr("k")),
    "expire": ("rw", lambda bucket: bucket.expire("k", 1000.0)),
}


@pytest.mark.parametrize("durable", [False, True], ids=["in memory", "durable"])
def test_the_rules_apply_to_every_operation(durable: bool) -> None:
    expected = {"rw": {"k": 7, "new": 4}, "r": {"k": 1}, "w": {"k": 3, "new": 4}, "no": {"k": 1}}

    async def scenario(cluster: Cluster) -> None:
        member, client = cluster[0], cluster[3]
        for name in expected:
            await member.kv.bucket(name, int, durable=durable).put("k", 1)
        await member.kv._buckets.internal("microos.own", int).put("k", 1)
        await enforce(cluster, "kv.*/rw", "kv.read/r", "kv.write/w", "kv.*/microos.*")

        for label, (needs, operation) in OPERATIONS.items():
            for name in expected:
                allowed = await is_allowed(operation(client.kv.bucket(name, int, durable=durable)))
                assert allowed == (needs in name), f"{label} on {name}"
            for node in (client, member):
                internal = node.kv.bucket("microos.own", int, durable=durable)
                assert not await is_allowed(operation(internal)), label

        allowed_puts: dict[str, bool] = {}

        async def put(name: str) -> None:
            bucket = client.kv.bucket(name, int, durable=durable)
            allowed_puts[name] = await is_allowed(bucket.put("k", expected[name]["k"]))

        async with trio.open_nursery() as nursery:  # A batch is authorized key by key.
            for name in [*expected] * 10:
                nursery.start_soon(put, name)
        assert allowed_puts == {name: "w" in name for name in expected}

        for name, values in expected.items():
            assert await scan(member.kv.bucket(name, int, durable=durable)) == values
        assert await scan(client.kv.bucket("rw", int, durable=durable)) == expected["rw"]
        assert await client.kv.buckets() == ["r", "rw"]
        assert await member.kv.buckets() == sorted(expected)
        assert (await client.kv.durable_usage()).buckets == (("r", "rw") if durable else ())

    run(scenario)


def test_a_durable_update_is_never_written_with_another_callers_permissions() -> None:
    async def scenario(cluster: Cluster) -> None:
        counts = cluster[3].kv.bucket("counts", int, durable=True)
        await counts.put("a", 0)
        await enforce(cluster, "kv.*/counts")
        allowed: list[str] = []

        async def add(name: str, caller: Actor | None, delay: float) -> None:
            await trio.sleep(delay)
            with on_behalf_of(caller):
                if await is_allowed(counts.update("a", lambda count: count + 1, initial=0)):
                    allowed.append(name)

        # Each caller in turn joins a queue that the other one has started.
        stranger = Actor(None, "web")
        for stranger_delay, shop_delay in [(0.0, 1e-6), (1e-6, 0.0)]:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(add, "stranger", stranger, stranger_delay)
                nursery.start_soon(add, "shop", None, shop_delay)

        assert allowed == ["shop", "shop"]
        assert await counts.get("a") == 2

    run(scenario)


def test_cached_results_are_protected_like_a_bucket_with_the_name_of_the_cache() -> None:
    async def load(node: Node, name: str, result: bytes) -> bytes:
        lookup = CacheLookup(node.kv._cache(name, 60.0, 30.0, False), b"key")
        if (found := await lookup.find()) is None:
            await lookup.store(result)
        lookup.close()
        return found or result

    async def scenario(cluster: Cluster) -> None:
        member, client = cluster[0], cluster[3]
        await enforce(cluster, "kv.*/shop.prices", "kv.read/shop.stock")
        await load(member, "hr.salary", b"secret")

        for name in ("shop.prices", "shop.stock", "hr.salary"):
            assert await load(client, name, b"client") == b"client"
        await cluster.sleep(5.0)

        assert client.statistics().counters["access.denied"] == 2  # Nothing is retried.
        assert await load(member, "shop.prices", b"member") == b"client"
        assert await load(member, "shop.stock", b"member") == b"member"
        assert await load(member, "hr.salary", b"member") == b"secret"
        await client.kv._cache("shop.prices", 60.0, 30.0, False).clear(b"")
        assert await load(member, "shop.prices", b"member") == b"member"

    run(scenario)


@pytest.mark.parametrize("change", ["policy", "token"])
def test_changes_are_reported_only_while_the_client_may_read_them(change: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        member, client = cluster[0], cluster[3]
        await enforce(cluster, "kv.read/*")
        names = {"kept": False, "lost": False, "kept-durable": True, "lost-durable": True}
        seen: dict[str, list[object]] = {name: [] for name in names}

        async def follow(name: str) -> None:
            try:
                async for item in client.kv.bucket(name, int, durable=names[name]).watch("k"):
                    seen[name].append(item and item.value)
            except UnauthorizedError:
                seen[name].append("denied")

        async def write(value: int) -> None:
            for name, durable in names.items():
                await member.kv.bucket(name, int, durable=durable).put("k", value)
            await cluster.sleep(1.5)

        near = client.kv.bucket("lost", int, near_cache=True)
        await write(1)
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(follow, name)
            await cluster.sleep(1.0)
            await write(2)
            assert await near.get("k") == 2
            await cluster.sleep(1.0)
            assert near._get_cached(b"k") == 2  # type: ignore[attr-defined]

            with member._kernel.access.exempt():
                if change == "policy":
                    await member.auth.policy.deny("kv.read/lost*", scope="shop", priority=1)
                else:
                    await member.auth.policy.allow("kv.read/kept*", scope="", priority=1)
                    await member.auth.accounts.delete("shop")
            await cluster.sleep(8.0)
            assert not await is_allowed(near.get("k"))
            await write(3)
            nursery.cancel_scope.cancel()

        assert seen == {name: [1, 2, 3 if "kept" in name else "denied"] for name in names}

    run(scenario)
