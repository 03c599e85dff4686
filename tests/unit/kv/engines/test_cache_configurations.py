"""The configuration of a Redis or memcached server changes no result, or is refused by name."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import pytest

from microos.errors import (
    ConflictError,
    RejectedError,
    SettingsError,
    UnavailableError,
    UncertainError,
)
from microos.kv._engines.backend import OrderedBackend
from microos.kv._engines.client import open_bucket_backend
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import eventually, free_port
from tests.support.servers.caches import connect, running_cache, running_redis_cluster
from tests.unit.kv.conformance import conform
from tests.unit.kv.engines.nodes import engine_client_of, opened

pytestmark = pytest.mark.srv

ODD_REDIS = (
    *("--replica-read-only", "no", "--databases", "1", "--hz", "1", "--timeout", "1"),
    *("--lazyfree-lazy-user-del", "yes", "--lazyfree-lazy-expire", "yes"),
    *("--notify-keyspace-events", "KEA", "--activerehashing", "no"),
    *("--maxmemory", "1gb", "--maxmemory-policy", "noeviction"),
    *("--aof-use-rdb-preamble", "no", "--auto-aof-rewrite-min-size", "1kb"),
    *("--rename-command", "KEYS", "", "--rename-command", "CLUSTER", ""),
    *("--rename-command", "SCRIPT", "", "--rename-command", "MULTI", ""),
)

ODD_SERVERS = {
    "redis": ("redis", *ODD_REDIS),
    "valkey": ("valkey", *ODD_REDIS, "--rename-command", "HELLO", ""),
    "memcached_that_evicts": (
        *("memcached", "-t", "1", "-R", "1", "-F", "-W", "-B", "ascii", "-D", ":"),
        *("-o", "idle_timeout=1,no_lru_maintainer,hash_algorithm=jenkins,hashpower=12"),
    ),
    "memcached_with_small_items": (
        *("memcached", "-M", "-I", "512k", "-f", "1.5"),
        *("-o", "temporary_ttl=3600,lru_crawler_tocrawl=1"),
    ),
}


@pytest.fixture(autouse=True)
def no_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 100 * PATIENCE)


@pytest.mark.parametrize("name", ODD_SERVERS)
async def test_buckets_conform_on_an_oddly_configured_server(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "Pacific/Chatham")
        with running_cache(*ODD_SERVERS[name]) as server:
            patch.undo()
            async with opened({"backend": server.url}) as node:
                await conform(partial(node.kv.bucket, durable="memcached" not in name))


@pytest.mark.parametrize(
    ("command", "setting"),
    [
        (("memcached", "-C"), "without -C"),
        (("redis", "--rename-command", "EVAL", ""), "rename-command"),
        (("redis", "--rename-command", "GETRANGE", ""), "rename-command"),
        (("valkey", "--rename-command", "SET", ""), "rename-command"),
    ],
)
async def test_a_configuration_that_cannot_work_is_refused_at_startup(
    command: tuple[str, ...], setting: str
) -> None:
    with running_cache(*command) as server:
        with pytest.raises(SettingsError, match=rf"kv\.backend: .*{setting}"):
            async with opened({"backend": server.url}):
                pass


async def test_a_memcached_that_restarts_without_cas_is_not_taken_for_contended() -> None:
    with running_cache("memcached") as server:
        async with opened({"backend": server.url}) as node:
            hits = node.kv.bucket("hits", int)
            server.stop()
            server.command.append("-C")
            server.start()
            await hits.put("k", 1)

            with pytest.raises(UnavailableError, match="without -C"):
                await hits.incr("k")
            assert await hits.get("k") == 1


@pytest.mark.parametrize(
    "command", [("redis",), ("valkey",), ("redis", "--rename-command", "CONFIG", "")]
)
async def test_a_writable_replica_neither_acknowledges_a_write_nor_serves_a_read(
    command: tuple[str, ...],
) -> None:
    with (
        running_cache(*command, "--replica-read-only", "no") as server,
        connect(server.url) as admin,
    ):
        async with opened({"backend": server.url}) as node:
            hits = node.kv.bucket("hits", int)
            reads: list[Any] = [partial(hits.get, "k"), node.kv.buckets]
            writes: list[Any] = [
                partial(hits.put, "k", 2),
                partial(hits.put, "k", 2, if_absent=True),
                partial(hits.incr, "k"),
                partial(hits.delete, "k"),
            ]
            for write in reversed(writes):  # Load the scripts, or the server wouldn't run them.
                with suppress(ConflictError):
                    await write()
            for first in (*reads, *writes):
                await hits.put("k", 1)
                admin.replicaof("127.0.0.1", free_port())

                error = UnavailableError if first in reads else UncertainError
                with pytest.raises(error, match="replica"):
                    await first()
                changes = admin.info()["rdb_changes_since_last_save"]
                for later in (*reads, *writes):
                    with pytest.raises(UnavailableError, match="replica"):
                        await later()

                assert admin.info()["rdb_changes_since_last_save"] == changes
                admin.replicaof("NO", "ONE")


def test_a_scan_ends_when_a_cluster_demotes_its_server() -> None:
    with running_redis_cluster(replicas=1) as servers:
        # The prefix puts the role check on the last primary, so the first one redirects it.
        backend = open_bucket_backend("kv.backend", f"{servers[0].url}?prefix=a", SETTINGS)
        assert not isinstance(backend, OrderedBackend)
        with connect(servers[0].url) as old, connect(servers[3].url) as new:
            old.config_set("replica-read-only", "no")
            old.mset({f"a{{b}}{number}": "" for number in range(3000)})
            eventually(lambda: new.dbsize() == 3000, "the replica has the keys")
            pages = backend.scan(b"")
            next(pages)

            new.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
            eventually(lambda: old.info()["role"] == "slave", "the primary has been demoted")

        with pytest.raises(UnavailableError, match="replica"):
            list(pages)
        backend.close()


def test_a_primary_that_is_cut_off_from_its_cluster_serves_no_read() -> None:
    with running_redis_cluster() as (first, *others), connect(first.url) as admin:
        admin.config_set("cluster-allow-reads-when-down", "yes", "cluster-node-timeout", 200)
        backend = open_bucket_backend("kv.backend", first.url, SETTINGS)
        backend.ping()
        assert backend.execute([b"{b}"]) == [None]  # The first primary has this hash tag.

        for each in others:
            each.stop()
        eventually(lambda: b"state:fail" in admin.execute_command("CLUSTER", "INFO"), "it is alone")

        (result,) = backend.execute([b"{b}"])
        assert isinstance(result, UnavailableError)
        backend.close()


@contextmanager
def slow_rewrites(admin: Any) -> Iterator[None]:
    """Stall the writing of append-only files, and afterwards write one at full speed."""
    admin.config_set("rdb-key-save-delay", 2**31 - 1)
    try:
        yield
    finally:
        admin.config_set("rdb-key-save-delay", 0, "appendonly", "no")  # This ends the writer.
    admin.config_set("appendonly", "yes")
    eventually(lambda: not admin.info()["aof_rewrite_in_progress"], "the file is complete")


@pytest.mark.parametrize("name", ["redis", "valkey"])
async def test_a_server_is_durable_only_once_its_first_append_only_file_is_complete(
    name: str,
) -> None:
    with running_cache(name, "--appendonly", "no") as server, connect(server.url) as admin:
        admin.set("filler", "")
        kv = {"backend": server.url}
        async with opened(kv) as early:
            with slow_rewrites(admin):
                admin.config_set("appendonly", "yes")
                async with opened(kv) as late:
                    for node in (early, late):
                        engine_client_of(node).backend.ping()
                        with pytest.raises(RejectedError, match="first append-only file"):
                            await node.kv.bucket("stock", durable=True).put("book", 1)
            engine_client_of(early).backend.ping()

            # A routine rewrite changes nothing, because the old file stays valid.
            with slow_rewrites(admin):
                admin.bgrewriteaof()
                async with opened(kv) as late:
                    for node in (early, late):
                        engine_client_of(node).backend.ping()
                        await node.kv.bucket("stock", durable=True).put("book", 1)
