"""Buckets follow the primary that real Sentinels name."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from redis.exceptions import ConnectionError as RedisConnectionError

from microos.errors import RejectedError, SettingsError
from tests.support.processes import eventually, free_port, suspend
from tests.support.servers.caches import Certificates, connect, running_cache
from tests.support.servers.databases import PASSWORD, Server
from tests.unit.kv.conformance import conform
from tests.unit.kv.engines.nodes import Load, opened, until

pytestmark = pytest.mark.srv


@dataclass
class Deployment:
    primary: Server
    replica: Server
    sentinels: list[Server]
    url: str


def port_of(server: Server) -> int:
    return int(server.url.rpartition(":")[2].partition("/")[0])


def ask(server: Server, *command: object) -> Any:
    with connect(server.url) as client:
        return client.execute_command(*command)


@contextmanager
def running_sentinel(primary: Server, password: str, tls: Certificates | None) -> Iterator[Server]:
    with TemporaryDirectory(prefix="microos-sentinel-") as name:
        port, config = free_port(), Path(name, "sentinel.conf")
        config.write_text(
            f"bind 127.0.0.1\nport {port}\ndir {name}\nrequirepass '{password}'\n"
            f"sentinel monitor main 127.0.0.1 {port_of(primary)} 2\n"
            f"sentinel auth-pass main {PASSWORD}\nsentinel down-after-milliseconds main 1000\n"
            "sentinel failover-timeout main 3000\n"
        )
        command = ["redis-server", str(config), "--sentinel"]
        url = f"redis://:{password}@127.0.0.1:{port}/0"
        if tls is not None:
            command += tls.server_options(port)[:-2]  # All but `tls-cluster`.
            url = f"rediss://:{password}@127.0.0.1:{port}/0?ssl_cert_reqs=none"
        server: Server = Server(
            url, command, lambda: ask(server, "PING"), Path(name), signal.SIGKILL
        )
        try:
            server.start()
            yield server
        finally:
            server.stop()


@contextmanager
def deployed(password: str = "", tls: Certificates | None = None) -> Iterator[Deployment]:
    """Run a primary, a replica, and three Sentinels that have this password."""
    options: tuple[str, ...] = (
        "--masterauth",
        PASSWORD,
        "--repl-diskless-sync-delay",
        "0",
        "--appendonly",
        "no",
    )
    with ExitStack() as stack:
        primary = stack.enter_context(running_cache("redis", *options, tls=tls))
        options += ("--replicaof", "127.0.0.1", str(port_of(primary)))
        replica = stack.enter_context(running_cache("redis", *options, tls=tls))
        eventually(lambda: ask(replica, "INFO")["master_link_status"] == "up", "the replica is up")
        sentinels = [
            stack.enter_context(running_sentinel(primary, password, tls)) for _ in range(3)
        ]
        for each in sentinels:
            eventually(partial(knows_the_others, each), "the Sentinels have met")

        first, *others = map(port_of, sentinels)
        url = f"redis://:{PASSWORD}@127.0.0.1:{first}/1?sentinel=main"
        if tls is not None:
            url = f"rediss://:{PASSWORD}@localhost:{first}/1?sentinel=main&ssl_ca_certs={tls.ca}"
        url += "".join(f"&seed=127.0.0.1:{port}" for port in others)
        if password not in ("", PASSWORD):
            url += f"&sentinel_password={password}"
        yield Deployment(primary, replica, sentinels, url)


def is_primary(server: Server) -> bool:
    with suppress(RedisConnectionError):  # A promotion closes all connections.
        return bool(ask(server, "INFO")["role"] == "master")
    return False


def knows_the_others(sentinel: Server) -> bool:
    sentinels = ask(sentinel, "SENTINEL", "SENTINELS", "main")
    return len(sentinels) == 2 and len(ask(sentinel, "SENTINEL", "REPLICAS", "main")) == 1


@pytest.mark.parametrize(
    ("fault", "password", "uses_tls"),
    [("crash", "", False), ("crash", "their-own", True), ("silence", PASSWORD, False)],
)
async def test_a_failover_is_followed_although_a_sentinel_fails_with_the_primary(
    fault: str, password: str, uses_tls: bool, tmp_path: Path
) -> None:
    tls = Certificates(tmp_path, "localhost") if uses_tls else None
    with deployed(password, tls) as redis:
        async with opened({"backend": redis.url, "timeout": 1.0}) as node:
            load = Load(node.kv.bucket("hits", int))
            async with load.running():
                for server in (redis.primary, redis.sentinels[0]):
                    if fault == "crash":
                        server.stop()
                    else:
                        suspend(server.process.pid)
                await until(partial(is_primary, redis.replica))
            await load.check(may_lose=True)

        async with opened({"backend": redis.url}) as node:
            assert len(await node.kv.bucket("hits", int).list_keys()) == 12


async def test_a_sentinel_that_was_cut_off_with_the_old_primary_is_not_believed() -> None:
    with deployed() as redis:
        # Two Sentinels promote the replica, and are then kept from telling the old side.
        stale, *others = redis.sentinels
        for server in (redis.primary, stale):
            server.stop()
        await until(partial(is_primary, redis.replica))
        for sentinel in others:
            await until(partial(names_as_primary, sentinel, redis.replica))
        with running_cache("redis") as old, running_sentinel(old, "", None) as lonely:
            url = redis.url.replace(f":{port_of(stale)}/", f":{port_of(lonely)}/")
            async with opened({"backend": url}) as node:
                await node.kv.bucket("carts", int).put("ann", 1)
            assert "db1" not in ask(old, "INFO")
            assert ask(redis.replica, "INFO")["db1"]["keys"] == 1


def names_as_primary(sentinel: Server, server: Server) -> bool:
    _, port = ask(sentinel, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main")
    return int(port) == port_of(server)


async def test_buckets_conform_and_outlive_the_sentinels_but_are_not_durable() -> None:
    with deployed() as redis:
        async with opened({"backend": redis.url}) as node:
            for sentinel in redis.sentinels:
                sentinel.stop()
            await conform(node.kv.bucket)
            with pytest.raises(RejectedError, match="may lose its data"):
                await node.kv.bucket("stock", int, durable=True).get("book")


async def test_a_wrong_url_fails_at_startup() -> None:
    with running_cache("redis") as primary, running_sentinel(primary, "hunter2", None) as sentinel:
        host = f"127.0.0.1:{port_of(sentinel)}"
        url = f"redis://:{PASSWORD}@{host}?sentinel=main&sentinel_password=hunter2"
        for wrong, problem in {
            url.replace("hunter2", "hunter22"): "sentinel_password",
            url.partition("&")[0]: "sentinel_password",
            url.replace(PASSWORD, "hunter2"): "check the user name and the password",
            url.replace("=main", "=other"): "the name in `sentinel monitor`",
            f"redis://:hunter2@{host}": "add `?sentinel=NAME`",
            f"{primary.url}?sentinel=main": "must be Sentinels",
            f"{primary.url}?sentinel_password=hunter2": "invalid URL",
        }.items():
            with pytest.raises(SettingsError) as raised:
                async with opened({"backend": wrong}):
                    pass
            assert problem in str(raised.value)
            assert "hunter2" not in str(raised.value)


async def test_a_sentinel_s_user_needs_only_the_documented_commands() -> None:
    with running_cache("redis") as primary, running_sentinel(primary, "", None) as sentinel:
        rules = ("on", ">pw", "+sentinel|master", "+sentinel|get-master-addr-by-name")
        ask(sentinel, "ACL", "SETUSER", "shop", *rules)
        url = f"redis://:{PASSWORD}@127.0.0.1:{port_of(sentinel)}?sentinel=main&client_name=shop"
        async with opened(
            {"backend": f"{url}&sentinel_username=shop&sentinel_password=pw"}
        ) as node:
            assert await node.kv.bucket("hits", int).incr("home") == 1
