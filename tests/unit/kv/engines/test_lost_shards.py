"""The keys of a Redis Cluster shard that has lost its data never pass for absent ones."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from redis.crc import key_slot

import microos
from microos.errors import RejectedError, UnavailableError, UncertainError
from microos.kv._engines.move import BucketMove
from microos.kv._engines.redis import RedisBackend
from tests.support.app import PATIENCE
from tests.support.servers.caches import connect, running_cache, running_redis_cluster
from tests.support.servers.databases import PASSWORD
from tests.support.servers.sharding_proxy import running_sharding_proxy
from tests.unit.kv.engines.nodes import admin, opened, stock

pytestmark = pytest.mark.srv

PREFIX = b"shop:"
MARKER = PREFIX + b"microos.durable:stock"
KEYS = {f"k{number}": number for number in range(30)}


class Shards:
    def __init__(self, stack: ExitStack) -> None:
        servers = stack.enter_context(running_redis_cluster())
        self.url = servers[0].url
        self.settings = {"backend": f"{self.url}?prefix={PREFIX.decode()}"}
        self.clients = [stack.enter_context(connect(server.url)) for server in servers]
        self.with_marker = self.owner_of(MARKER)
        self.other = next(each for each in self.clients if each is not self.with_marker)
        self.kept, self.lost = (
            next(key for key in KEYS if self.owner_of(PREFIX + b"stock:" + key.encode()) is shard)
            for shard in (self.with_marker, self.other)
        )

    def owner_of(self, name: bytes) -> Any:
        slot = key_slot(name)
        return self.clients[(slot > 5460) + (slot > 10922)]


@pytest.fixture
def shards() -> Iterator[Shards]:
    with ExitStack() as stack:
        yield Shards(stack)


async def assert_lost(node: microos.Node, shards: Shards) -> None:
    bucket = stock(node)
    for operation in (
        lambda: bucket.get(shards.lost),
        lambda: bucket.get_many(KEYS),
        lambda: bucket.incr(shards.lost),
        lambda: bucket.put(shards.lost, 1),
        bucket.list_keys,
        lambda: admin(node, "kv.move", bucket="stock", destination="cluster"),
    ):
        assert await bucket.get(shards.kept) == KEYS[shards.kept]
        with pytest.raises(UnavailableError, match="no trace"):
            await operation()


async def test_a_loss_stays_visible_until_it_is_accepted_for_that_bucket(shards: Shards) -> None:
    async with opened(shards.settings) as node:
        await stock(node).put_many(KEYS)
        shards.other.flushall()
        await assert_lost(node, shards)
        assert shards.other.dbsize() == 0

        newer = node.kv.bucket("orders", int, durable=True)
        await newer.put_many(KEYS)
        await assert_lost(node, shards)
        findings = await node.monitor.findings(test_network=True, timeout=PATIENCE)
        assert [each.subject for each in findings if each.check == "lost_bucket"] == ["stock"]

        await admin(node, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await stock(node).get_many([shards.kept, shards.lost]) == {
            shards.kept: KEYS[shards.kept]
        }
        assert await newer.get_many(KEYS) == KEYS
        assert await node.kv.buckets() == ["orders", "stock"]


async def test_a_bucket_of_format_6_is_protected_from_its_first_use(shards: Shards) -> None:
    shards.with_marker.set(MARKER, b"v" * 16 + b"\xc3")
    for key, value in KEYS.items():
        name = PREFIX + b"stock:" + key.encode()
        shards.owner_of(name).set(name, b"v" * 16 + bytes([value]))
    async with opened(shards.settings) as node:
        await node.kv._buckets.durable.relocate("stock", "redis", PATIENCE)
        assert await stock(node).get_many(KEYS) == KEYS
        shards.other.flushall()
        await assert_lost(node, shards)


@pytest.mark.parametrize("durable", [True, False])
async def test_a_move_fails_if_a_shard_loses_its_copies(shards: Shards, durable: bool) -> None:
    async with opened({}) as plain, opened(shards.settings, seeds=[plain.address]) as node:
        await stock(plain, durable).put_many(KEYS)
        move = BucketMove(node.kv._buckets, "stock", True, overwrite=False, wait=PATIENCE)
        await move.begin()
        await move.move_batch()
        shards.other.flushall()
        with pytest.raises(UncertainError, match="no trace"):
            while await move.move_batch():
                pass
            await move.finish()

        await admin(node, "kv.move", bucket="stock", destination="cluster", discard=True)
        await admin(node, "kv.move", bucket="stock", destination="engine", overwrite=True)
        assert await stock(node, durable).get_many(KEYS) == KEYS


async def test_every_step_of_a_resharding_is_served(shards: Shards) -> None:
    source, target = shards.other, shards.with_marker
    source_id, target_id = (each.execute_command("CLUSTER", "MYID") for each in (source, target))
    slot = key_slot(PREFIX + b"stock:" + shards.lost.encode())
    async with opened(shards.settings) as node:
        bucket = stock(node)
        await bucket.put(shards.lost, 1)

        async def assert_served() -> None:
            assert await bucket.incr(shards.lost) == 2
            assert await bucket.list_keys() == [shards.lost]
            await bucket.put(shards.lost, 1)
            assert await bucket.get(shards.lost) == 1

        target.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", source_id)
        source.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
        port = target.get_connection_kwargs()["port"]
        for name in source.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 10):
            await assert_served()
            source.migrate("127.0.0.1", port, name, 0, 60_000, auth=PASSWORD)
        await assert_served()
        for each in (target, *shards.clients):
            each.execute_command("CLUSTER", "SETSLOT", slot, "NODE", target_id)
        await assert_served()

        target.flushall()
        with pytest.raises(UnavailableError, match="no trace"):
            await bucket.get(shards.lost)


@pytest.mark.parametrize("is_finished", [True, False])
async def test_a_scan_finds_a_key_that_migrates_to_a_shard_that_it_has_passed(
    shards: Shards, is_finished: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, target = shards.clients[-1], shards.clients[0]
    source_id, target_id = (each.execute_command("CLUSTER", "MYID") for each in (source, target))
    names = (PREFIX + b"stock:" + key.encode() for key in KEYS)
    name = next(each for each in names if shards.owner_of(each) is source)
    slot, port = key_slot(name), target.get_connection_kwargs()["port"]
    scan_server = RedisBackend._scan_server

    def scan_and_migrate(*arguments: Any) -> Iterator[Any]:
        yield from scan_server(*arguments)
        monkeypatch.undo()
        target.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", source_id)
        source.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
        source.migrate("127.0.0.1", port, name, 0, 60_000, auth=PASSWORD)
        for each in (target, *shards.clients) if is_finished else ():
            each.execute_command("CLUSTER", "SETSLOT", slot, "NODE", target_id)

    async with opened(shards.settings) as node:
        await stock(node, False).put_many(KEYS)
        monkeypatch.setattr(RedisBackend, "_scan_server", scan_and_migrate)
        assert await stock(node, False).list_keys() == sorted(KEYS)


async def test_a_prefix_with_a_hash_tag_needs_only_its_marker(shards: Shards) -> None:
    async with opened({"backend": shards.url + "?prefix={shop}:"}) as node:
        await stock(node).put_many(KEYS)
        assert await stock(node).get_many(KEYS) == KEYS
        assert sum(each.dbsize() for each in shards.clients) == len(KEYS) + 1


@pytest.fixture
def servers() -> Iterator[list[str]]:
    with running_cache("redis") as first, running_cache("redis") as second:
        yield [first.url, second.url]


@pytest.mark.parametrize("options", ["", "?durable=true"])
async def test_a_proxy_that_hides_its_shards_takes_no_durable_bucket(
    servers: list[str], options: str
) -> None:
    with running_sharding_proxy(servers, checks_slots=False) as url:
        async with opened({"backend": url + options}) as node:
            with pytest.raises(RejectedError, match=r"kv\.backend leads to a proxy"):
                await stock(node).get("k0")
            carts = node.kv.bucket("carts", int)
            await carts.put_many(KEYS)
            assert await carts.get_many(KEYS) == KEYS


async def test_a_proxy_with_one_server_takes_durable_buckets(servers: list[str]) -> None:
    with running_sharding_proxy(servers[:1], checks_slots=False) as url:
        async with opened({"backend": f"{url}?durable=true"}) as node:
            await stock(node).put_many(KEYS)
            assert await stock(node).get_many(KEYS) == KEYS


async def test_a_shard_is_missed_behind_a_proxy_that_has_hash_slots(servers: list[str]) -> None:
    with running_sharding_proxy(servers, checks_slots=True) as url:
        async with opened({"backend": f"{url}?durable=true&prefix=shop:", "timeout": 30}) as node:
            await stock(node).put_many(KEYS)
            assert await stock(node).get_many(KEYS) == KEYS
            with connect(servers[1 - key_slot(MARKER) % 2]) as without_marker:
                without_marker.flushall()

            with pytest.raises(UnavailableError, match="no trace"):
                await stock(node).get_many(KEYS)
