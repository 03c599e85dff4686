"""Buckets on real PostgreSQL, Redis, Valkey, Redis Cluster and memcached servers."""

import os
import signal
import sys
import threading
from contextlib import suppress
from functools import partial
from typing import Any, cast

import pymemcache
import pytest
import trio

import microos
from microos import blocking
from microos._base import limits
from microos._base.security.actors import Actor, on_behalf_of
from microos._base.security.authentication import Identity
from microos.errors import (
    ConflictError,
    LimitError,
    RejectedError,
    SettingsError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.kv._caching.cache import RELEASE_RETRY_DELAY
from microos.kv._engines.backend import BackendWrite
from microos.kv._engines.client import open_bucket_backend
from microos.kv._engines.move import BucketMove
from microos.ring.entry import NO_VERSION, VERSION_SIZE
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import suspend
from tests.support.servers.caches import (
    CACHES,
    connect,
    private,
    running_cache,
    running_redis_cluster,
)
from tests.support.servers.databases import PASSWORD, Server
from tests.unit.kv.conformance import conform, conform_in_races
from tests.unit.kv.engines.nodes import Load, admin, engine_client_of, opened, until

pytestmark = pytest.mark.srv


@pytest.fixture(params=[*(f"{name}_url" for name in CACHES), "postgresql", "unusual_postgresql"])
def url(request: pytest.FixtureRequest) -> str:
    return private(request.getfixturevalue(request.param))


@pytest.fixture(params=["redis_url", "postgresql", "unusual_postgresql"])
def durable_url(request: pytest.FixtureRequest) -> str:
    return private(request.getfixturevalue(request.param))


async def test_racing_operations_on_an_engine_are_linearizable(url: str) -> None:
    async with opened({"backend": url}) as node:
        things = node.kv.bucket("things", int, durable=not url.startswith("memcached"))
        await things.put("first", 0, timeout=PATIENCE)
        await conform_in_races([things] * 3)


async def test_buckets_on_an_engine_conform(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KV_ENGINE_PAGE", 128)
    async with opened({"backend": url}) as node:
        await conform(partial(node.kv.bucket, durable=not url.startswith("memcached")))

        assert await node.kv.buckets() == ["a:b", "others", "things"]
        assert node.kv.statistics().entries == (await node.kv.durable_usage()).keys == 0
        largest = bytes(2**20 - 8)
        await node.kv.bucket("large", bytes).put("k", largest)
        assert await node.kv.bucket("large", bytes).get("k") == largest
        with pytest.raises(RejectedError, match="the version argument is not supported"):
            await node.kv.bucket("things").put("k", 1, version=1)

        await admin(node, "kv.put", bucket="tools", key="k", value=1)
        assert (await admin(node, "kv.get", bucket="tools", key="k")).value == 1
        assert [each.key for each in (await admin(node, "kv.keys", bucket="tools")).entries] == [
            "k"
        ]
        assert "put tools" in {span.name for span in node._kernel.telemetry.recorder.spans}


async def test_concurrent_writes_of_one_key_are_atomic(url: str) -> None:
    async with opened({"backend": url}) as node:
        counts: list[int] = []
        winners: list[int] = []

        async def compete(number: int) -> None:
            bucket = node.kv.bucket("hits", int)
            for round in range(10):
                counts.append(await bucket.incr("k"))
                with suppress(ConflictError):
                    await bucket.put(f"winner-{round}", number, if_absent=True)
                    winners.append(round)

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(compete, number)

        assert (sorted(counts), sorted(winners)) == ([*range(1, 201)], [*range(10)])


@pytest.mark.parametrize("exists", [False, True])
def test_memcached_notices_a_write_between_its_two_round_trips(
    memcached_url: str, exists: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = open_bucket_backend("kv.backend", private(memcached_url), SETTINGS)
    first, rival, last = (bytes([number]) * VERSION_SIZE for number in (1, 2, 3))
    if exists:
        backend.execute([BackendWrite(b"k", b"1", first, 0, None)])
    gets_many = pymemcache.Client.gets_many

    def read_and_lose_the_race(client: Any, keys: Any) -> Any:
        monkeypatch.undo()
        items = gets_many(client, keys)
        backend.execute([BackendWrite(b"k", b"2", rival, 0, None)])
        return items

    monkeypatch.setattr(pymemcache.Client, "gets_many", read_and_lose_the_race)
    (result,) = backend.execute(
        [BackendWrite(b"k", b"3", last, 0, first if exists else NO_VERSION)]
    )
    backend.close()

    assert isinstance(result, ConflictError)


async def test_a_write_that_times_out_in_the_queue_is_never_sent(
    redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.kv._engines.client.WORKERS", 1)
    async with opened({"backend": private(redis_url)}) as node:
        bucket, backend = node.kv.bucket("hits", int), engine_client_of(node).backend
        execute, is_busy, may_continue = backend.execute, threading.Event(), threading.Event()

        def execute_later(operations: Any) -> Any:
            is_busy.set()
            may_continue.wait(PATIENCE)
            return execute(operations)

        monkeypatch.setattr(backend, "execute", execute_later)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(bucket.put, "first", 1, timeout=PATIENCE))
            await until(is_busy.is_set)
            with pytest.raises(UnavailableError, match="didn't respond within"):
                await bucket.put("queued", 1, timeout=0.01)
            may_continue.set()

        assert await bucket.get_many(["first", "queued"]) == {"first": 1}


async def test_a_backup_says_that_it_lacks_the_buckets_on_an_engine(redis_url: str) -> None:
    async with opened({"backends": {"carts": private(redis_url)}}) as node:
        omissions = (await admin(node, "backup", events=True)).omissions

    assert omissions[1].startswith("the buckets on redis://")
    assert "kv.backends['carts']" in omissions[1]


async def test_a_full_memcached_rejects_only_the_values_that_do_not_fit() -> None:
    with running_cache("memcached", "-M", "-m", "8", "-I", "1m") as server:
        async with opened({"backend": server.url}) as node:
            blobs = node.kv.bucket("blobs", bytes)
            await blobs.put("kept", b"1")
            with pytest.raises(LimitError, match="item size limit"):
                await blobs.put("kept", bytes(2**20 - 8))
            values = {str(number): bytes(100_000) for number in range(200)}
            with pytest.raises(LimitError, match="out of memory") as raised:
                await blobs.put_many(values)
            with pytest.raises(LimitError, match="out of memory"):
                await blobs.put("kept", values["0"])

            stored = {key async for key, _ in blobs.scan()}
            assert (
                stored == {"kept", *values} - {*cast(Any, raised.value.facts["keys"])} != {"kept"}
            )


async def test_a_full_redis_neither_stalls_a_cached_function_nor_gets_retried() -> None:
    with running_cache("redis") as server, connect(server.url) as redis:
        async with opened({"backend": server.url}):

            @microos.cached(ttl=60.0, timeout=10 * PATIENCE)
            async def load(number: int) -> int:
                redis.config_set("maxmemory", 1)
                return number

            await load(0)
            await until(lambda: redis.dbsize() == 0)  # Other callers would wait for the claim.
            redis.config_resetstat()
            await load(1)
            await trio.sleep(3 * RELEASE_RETRY_DELAY)
            assert redis.info("commandstats")["cmdstat_evalsha"]["calls"] == 2


async def test_a_backup_is_not_taken_for_a_replica() -> None:
    with running_cache("redis", "--repl-diskless-sync-delay", "600") as server:
        with connect(server.url) as redis, connect(server.url) as backup:
            connection = backup.connection_pool.get_connection()
            # As `redis-cli --rdb` does. Only then does the delay hold the transfer back.
            connection.send_command("REPLCONF", "capa", "eof")
            connection.read_response()
            connection.send_command("SYNC")
            await until(lambda: redis.info()["connected_slaves"] == 1)
            async with opened({"backend": server.url}) as node:
                await node.kv.bucket("stock", durable=True).put("book", 1)


async def test_a_cluster_that_hides_its_slots_is_not_taken_for_one_server(
    redis_cluster_url: str, redis_url: str
) -> None:
    def restricted(url: str) -> dict[str, str]:
        with connect(url) as redis:
            redis.execute_command("ACL", "SETUSER", "app", "on", ">pw", "~*", "+@all", "-cluster")
        return {"backend": private(url.replace(f":{PASSWORD}@", "app:pw@"))}

    with pytest.raises(SettingsError, match=r"(?i)cluster.*the user's ACL"):
        async with opened(restricted(redis_cluster_url)):
            pass
    async with opened(restricted(redis_url)) as node:
        assert await node.kv.buckets() == []


async def test_an_update_keeps_the_exact_expiry(redis_url: str) -> None:
    async with opened({"backend": f"{redis_url}?prefix=expiry:"}) as node:
        hits = node.kv.bucket("hits", int)
        await hits.put("k", 1, ttl=1000.0)
        with connect(redis_url) as redis:
            expiry = redis.pexpiretime("expiry:hits:k")
            for _ in range(50):
                await hits.incr("k")
                await hits.update("k", lambda n: n + 1, initial=0)
            assert redis.pexpiretime("expiry:hits:k") == expiry > 0


async def test_the_most_specific_pattern_chooses_the_engine(redis_url: str) -> None:
    first, second = private(redis_url), private(redis_url)
    patterns = f"s*={first},shop.[a]*={second},shop.[a]=cluster"
    kv = microos.Settings.load(environment={"MICROOS_KV__BACKENDS": patterns}).kv
    table = {"s*": first, "shop.[a]*": second, "shop.[a]": "cluster"}
    assert SETTINGS.replace(kv={"backends": table}).kv.backends == kv.backends

    async with opened({"backend": first, "backends": kv.backends}) as node:
        assert engine_client_of(node, "shop.a") is engine_client_of(node, "other") is not None
        assert engine_client_of(node, "shop.[a]b") not in (engine_client_of(node, "other"), None)
        assert (
            engine_client_of(node, "shop.[a]") is engine_client_of(node, "microos.traces") is None
        )


async def test_an_unusable_backend_fails_at_startup(
    redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def failure(url: str) -> str:
        with pytest.raises(SettingsError) as raised:
            async with opened({"backends": {"a*": url}}):
                pass
        assert "hunter2" not in str(raised.value)
        assert str(raised.value).startswith("kv.backends")
        return f"{raised.typename}: {raised.value}"

    assert "the server rejected" in await failure(redis_url.replace(PASSWORD, "hunter2"))
    assert "the server rejected" in await failure(redis_url.replace(f":{PASSWORD}@", ""))
    assert "the server rejected" in await failure(redis_url.replace("/0", "/99"))
    assert "invalid URL" in await failure(f"{redis_url}?retry_on_timeout=hunter2")
    assert "invalid URL" in await failure("redis://:hunter2@host:port")
    assert "invalid URL" in await failure("redis://:#hunter2@host")
    assert "invalid URL" in await failure("redis://:?hunter2@host")
    assert "invalid URL" in await failure("memcached://ann:hunter2@host")
    assert "to map a name pattern to" in await failure("mongodb://:hunter2@host")
    monkeypatch.setitem(sys.modules, "microos.kv._engines.redis", None)
    assert "requires the `redis` extra" in await failure(redis_url)


async def test_a_durable_bucket_needs_a_server_that_persists_every_write(
    memcached_url: str,
) -> None:
    with running_cache("redis") as server, connect(server.url) as redis:
        backends = {
            "accepted": f"{server.url}?durable=true&evict=true",
            "cache": private(memcached_url),
        }
        async with opened({"backend": server.url, "backends": backends}) as node:
            stock = node.kv.bucket("stock", int, durable=True)
            await stock.put("book", 1)
            with pytest.raises(RejectedError, match="memcached never writes to disk"):
                await node.kv.bucket("cache", durable=True).put("book", 1)

            redis.config_set("maxmemory", 1)
            with pytest.raises(LimitError, match="Redis is out of memory"):
                await stock.incr("book")
            await stock.delete("book")
            for command, problem in (
                ("CONFIG SET maxmemory 0 appendfsync everysec", "set `appendfsync always`"),
                ("ACL SETUSER default -config|get", "CONFIG is disabled"),
                ("CONFIG SET appendonly no", "no append-only file"),
                ("CONFIG SET maxmemory 1gb maxmemory-policy allkeys-lru", "it evicts keys"),
            ):
                redis.execute_command(*command.split())
                for bucket in ("stock", "accepted"):
                    engine_client_of(node, bucket).backend.ping()
                with pytest.raises(RejectedError, match=problem) as raised:
                    await stock.put("book", 2)
                assert raised.value.reason == "not_durable"
                await node.kv.bucket("accepted", durable=True).put("book", 2)


@pytest.mark.parametrize("name", ["redis", "memcached"])
async def test_a_server_that_evicts_only_stores_values_that_may_be_lost(name: str) -> None:
    options = ["--maxmemory", "1gb", "--maxmemory-policy", "volatile-lru"]
    with running_cache(name, *(options if name == "redis" else ())) as server:
        url = server.url.partition("?")[0]
        async with opened({"backend": url, "backends": {"lossy": f"{url}?evict=true"}}) as node:
            stock = node.kv.bucket("stock", int)
            await node.kv._buckets.ends_of_move("stock", False, False)[1].put("book", 1)
            for write in (
                partial(stock.put, "k", 1),
                partial(stock.put_many, {"k": 1}),
                partial(stock.incr, "k"),
                partial(stock.update, "k", abs, initial=1),
                partial(admin, node, "kv.move", bucket="stock", destination="engine"),
            ):
                with pytest.raises(RejectedError, match="evicts values") as raised:
                    await write()
                assert raised.value.reason == "may_evict"
            assert await stock.get_many(["k", "book"]) == {}

            await stock.delete("k")
            await node.kv.bucket("lossy").put("k", 1)
            await node.kv.bucket("pages", evict=True).put("k", 1)
            await admin(node, "kv.put", bucket="pages", key="k", value=2)


async def test_the_policy_applies_to_buckets_on_an_engine(redis_url: str) -> None:
    async with opened({"backend": private(redis_url)}) as node:
        secret, prices, inbox = (
            node.kv.bucket(name, int) for name in ("secret", "prices", "inbox")
        )
        await secret.put("k", 1)
        await prices.put("k", 1)
        await node.auth.policy.allow("kv.read/prices", scope="")
        await node.auth.policy.allow("kv.write/inbox", scope="")
        await node.auth.accounts.create("root", scopes=["microos:admin"])
        await node.auth.policy.set_mode("enforce")

        await inbox.put("k", 1)
        assert await prices.get("k") == 1
        assert await node.kv.buckets() == ["prices"]
        for attempt in (
            partial(secret.get, "k"),
            partial(secret.list_keys),
            partial(prices.delete, "k"),
            partial(inbox.get, "k"),
            partial(inbox.incr, "k"),
            partial(node.kv.bucket("microos.traces").get, "k"),
        ):
            with pytest.raises(UnauthorizedError):
                await attempt()


async def test_an_account_cannot_write_celerys_results_on_an_engine(redis_url: str) -> None:
    async with opened({"backend": private(redis_url)}) as node:
        results = node.kv.bucket("celery.results", int)
        await results.put("k", 1)

        with on_behalf_of(Actor(Identity("web", frozenset({"microos:kv:write"})), kind="http")):
            await node.kv.bucket("prices", int).put("k", 2)
            with pytest.raises(UnauthorizedError):
                await results.put("k", 2)

        assert await results.get("k") == 1


async def test_a_hung_server_leaves_a_write_uncertain_and_a_read_unavailable() -> None:
    with running_cache("redis") as server:
        async with opened({"backend": server.url}) as node:
            hits = node.kv.bucket("hits", int)
            suspend(server.process.pid)
            try:
                # A write that no worker has taken yet is withdrawn, which makes it unavailable.
                with pytest.raises(UncertainError, match="the write may still be applied"):
                    for _ in range(100):
                        with suppress(UnavailableError):
                            await hits.put("late", 1, timeout=0.2)
                with pytest.raises(UnavailableError, match="didn't respond within"):
                    await hits.get("never", timeout=0.05)
            finally:
                server.process.send_signal(signal.SIGCONT)
            assert await hits.get("never") is None


async def test_a_durable_bucket_survives_a_killed_server() -> None:
    with running_cache("redis") as server:
        async with opened({"backend": server.url}) as node:
            await node.kv.bucket("hits", int, durable=True).put("home", 7)

        server.stop()
        server.start()

        async with opened({"backend": server.url}) as node:
            assert await node.kv.bucket("hits", int, durable=True).get("home") == 7


async def test_dropped_connections_never_repeat_a_write(redis_cluster_url: str) -> None:
    async with opened({"backend": private(redis_cluster_url)}) as node:
        load = Load(node.kv.bucket("hits", int))
        with connect(redis_cluster_url) as redis:
            async with load.running():
                with trio.fail_after(PATIENCE):
                    while load.uncertain.total() < 10:
                        redis.client_kill_filter(_type="normal")
                        await trio.sleep(0.003)
        await load.check()


async def check_that_a_hung_shard_fails_fast(servers: list[Server]) -> None:
    backend = open_bucket_backend(
        "kv.backend", servers[0].url, microos.Settings.load(kv={"timeout": 0.2})
    )
    names = [b"absent:%d" % number for number in range(20)]

    def outcomes() -> set[str]:
        return set(map(str, backend.execute(names)))

    def is_healthy() -> bool:
        with suppress(UnavailableError):
            backend.ping()
        return outcomes() == {"None"}

    await until(is_healthy)
    suspend(servers[1].process.pid)
    assert "Timeout" in str(outcomes())
    for _ in range(5):  # No later batch waits for the shard, even when it is due for a retry.
        found = outcomes()
        assert "None" in found
        assert "stopped responding" in str(found)
        await trio.sleep(0.1)
    servers[1].process.send_signal(signal.SIGCONT)
    await until(is_healthy)
    backend.close()


async def test_buckets_follow_a_resharding_and_a_failover() -> None:
    with running_redis_cluster(replicas=1) as servers:
        first, second, third, replica = (connect(server.url) for server in servers)
        ids = [each.execute_command("CLUSTER", "MYID") for each in (first, second, third)]
        async with opened({"backend": servers[0].url}) as node:
            load = Load(node.kv.bucket("hits", int))
            keys = {f"microos:default:kv:hits:k{n}" for n in range(12)}
            slots = {first.execute_command("CLUSTER", "KEYSLOT", key): key for key in sorted(keys)}
            slot = max(slots)
            async with load.running():
                second.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[2])
                third.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[1])
                port = second.get_connection_kwargs()["port"]
                third.migrate("127.0.0.1", port, slots[slot], 0, 60_000, auth=PASSWORD)
                await load.progress()
                for each in (second, third, first):
                    each.execute_command("CLUSTER", "SETSLOT", slot, "NODE", ids[1])
            assert load.errors == 0
            await load.check()

            await until(lambda: replica.info()["master_link_status"] == "up")
            offset = first.info()["master_repl_offset"]
            await until(lambda: replica.info()["slave_repl_offset"] >= offset)
            await check_that_a_hung_shard_fails_fast(servers)
            engine_client_of(node).backend.ping()
            with pytest.raises(RejectedError, match="a failover can lose recent writes"):
                await node.kv.bucket("stock", durable=True).put("book", 1)
            servers[0].stop()
            replica.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
            async with load.running():
                pass
            await load.check()
        for each in (first, second, third, replica):
            each.close()


@pytest.mark.parametrize("destination", ["engine", "cluster"])
async def test_a_move_can_be_repeated_but_fails_for_a_mistyped_bucket(
    durable_url: str, destination: str
) -> None:
    async with opened({"backend": durable_url}) as node:
        await node.kv._buckets.ends_of_move("carts", destination == "engine", False)[0].put(
            "ann", 1
        )

        for moved in (1, 0):
            report = await admin(node, "kv.move", bucket="carts", destination=destination)
            assert report.moved == moved
        with pytest.raises(RejectedError, match="bucket 'crats' has no keys"):
            await admin(node, "kv.move", bucket="crats", destination=destination)


@pytest.mark.parametrize("durable", [False, True])
async def test_keys_move_in_both_directions_with_their_ttls(
    durable_url: str, durable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.kv._engines.move.BATCH_SIZE", 40)
    monkeypatch.setattr(limits, "KV_ENGINE_PAGE", 45)
    async with opened({"backend": durable_url}) as node:
        external, embedded = node.kv._buckets.ends_of_move("carts", False, durable)
        values: dict[Any, int] = {b"\xff%d" % n: n for n in range(50)}
        await embedded.put_many(values)
        await embedded.put("ttl", 1, ttl=1000.0)
        await embedded.put("both", 1)
        await external.put_many({b"both": 2, b"\xff0": 0}, ttl=500.0)

        with pytest.raises(ConflictError, match="1 keys of 'carts' have another value"):
            await admin(node, "kv.move", bucket="carts", destination="engine")
        assert (await embedded.get("both"), await external.get("both")) == (1, 2)
        assert len(await embedded.list_keys(b"")) == (52 if durable else 1)
        await admin(node, "kv.move", bucket="carts", destination="engine", overwrite=True)
        assert await node.kv.bucket("carts").get_many([*values, "both"]) == {**values, "both": 1}

        report = await admin(node, "kv.move", bucket="carts", destination="cluster")
        assert (report.moved, [item async for item in external.scan()]) == (52, [])
        assert await embedded.get_many(values) == values
        expiring, lasting = await embedded.read("ttl"), await embedded.read("both")
        assert expiring is not None
        assert lasting is not None
        assert expiring.expires == pytest.approx(1000.0, abs=PATIENCE)
        assert lasting.expires is None
        equal = await embedded.read(b"\xff0")
        assert equal is not None
        assert equal.expires is None


async def test_a_move_keeps_a_key_that_changes_while_it_is_copied(
    redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened({"backend": private(redis_url)}) as node:
        move = BucketMove(node.kv._buckets, "carts", True, overwrite=False, wait=PATIENCE)
        await move.begin()
        source, destination = move.source, move.destination
        await source.put("ann", 1)
        write = destination._write

        async def write_after_a_change(*arguments: Any, **options: Any) -> Any:
            await source.put("ann", 2)
            return await write(*arguments, **options)

        monkeypatch.setattr(destination, "_write", write_after_a_change)
        await move.move_batch()
        monkeypatch.undo()
        while await move.move_batch():
            pass
        await move.finish()

        assert (move.outcomes, await node.kv.bucket("carts").get("ann")) == ({"moved": 1}, 2)


async def test_a_move_with_an_unconfirmed_write_asks_to_be_repeated(
    redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened({"backend": private(redis_url)}) as node:
        move = BucketMove(node.kv._buckets, "carts", True, overwrite=False, wait=PATIENCE)
        await move.begin()
        source, destination = move.source, move.destination
        await source.put("ann", 1)

        async def write(*_: Any, **options: Any) -> None:
            raise UncertainError("read the key")

        monkeypatch.setattr(destination, "_write", write)
        with pytest.raises(UncertainError, match="run it again"):
            await move.move_batch()
        assert await source.get("ann") == 1


async def test_doctor_reports_a_durable_bucket_until_it_has_been_moved(durable_url: str) -> None:
    async def unmoved() -> list[str]:
        findings = await node.monitor.findings(test_network=True, timeout=PATIENCE)
        return [each.subject for each in findings if each.check == "unmoved_bucket"]

    async with opened({"backends": {"stock": durable_url}}) as node:
        await node.kv._buckets.ends_of_move("stock", False, True)[1].put("book", 1)
        await node.kv.bucket("embedded", durable=True).put("book", 1)
        assert await unmoved() == ["stock"]
        await admin(node, "kv.move", bucket="stock", destination="engine")
        assert await unmoved() == []


async def test_doctor_offers_to_discard_outdated_keys_instead_of_moving(durable_url: str) -> None:
    """0.6 let applications use the engine without a move, which would now undo their deletions."""
    async with opened({"backends": {"stock": durable_url}}) as node:
        await node.kv._buckets.ends_of_move("stock", False, True)[1].put("deleted", 1)
        findings = await node.monitor.findings(test_network=True, timeout=PATIENCE)
        [advice] = [each.advice for each in findings if each.check == "unmoved_bucket"]
        assert "--discard" in advice

        await admin(node, "kv.move", bucket="stock", destination="engine", discard=True)
        assert await node.kv.bucket("stock", durable=True).get("deleted") is None


async def test_the_console_lists_the_other_buckets_while_an_engine_is_down(redis_url: str) -> None:
    with running_cache("memcached") as server:
        backends = {"pages": server.url, "carts": private(redis_url)}
        async with opened({"backends": backends}) as node:
            for name in ("pages", "carts", "stock"):
                await node.kv.bucket(name).put("key", 1)
            server.stop()
            summary = await admin(node, "kv.summary")
            assert [each.name for each in summary.buckets] == ["carts", "stock"]
            assert len(summary.problems) == 1
            with pytest.raises(UnavailableError):
                await node.kv.buckets()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_use_its_parents_connections(durable_url: str) -> None:
    settings = SETTINGS.replace(kv={"backend": durable_url})
    with blocking.open(settings=settings) as node:
        hits = node.kv.bucket("hits", int)
        hits.incr("k")
        if (child := os.fork()) == 0:
            status = 1
            try:
                with pytest.raises(RuntimeError, match="belongs to a node in process"):
                    hits.incr("k")
                with blocking.open(settings=settings) as own:
                    status = int(own.kv.bucket("hits", int).incr("k") != 2)
            finally:
                os._exit(status)

        assert (os.waitpid(child, 0)[1], hits.incr("k")) == (0, 3)
