"""Redis as managed services run it: TLS, a restricted user, and failovers behind a host name.

The primary and its replica listen on the same port of two loopback addresses. The tests replace
`socket.getaddrinfo` to change which of them the name leads to. The URL and the ACL are the ones in
the guide.
"""

import re
import signal
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import redis
import trio

from microos.errors import SettingsError, UnavailableError, UncertainError
from microos.kv._engines.backend import OrderedBackend
from microos.kv._engines.client import open_bucket_backend
from microos.kv._engines.redis import ACL_COMMANDS, _translate
from microos.kv._engines.redis_connections import NotExecutedError
from tests.support.app import PATIENCE, SETTINGS
from tests.support.processes import eventually, free_port, suspend
from tests.support.servers.caches import Certificates, connect, running_cache, running_redis_cluster
from tests.support.servers.databases import PASSWORD, Server
from tests.unit.kv.conformance import conform
from tests.unit.kv.engines.nodes import Load, engine_client_of, opened, until

pytestmark = [pytest.mark.srv, pytest.mark.linux("several loopback addresses")]

HOST = "redis.internal"
OLD_IP = "127.0.0.2"
NEW_IP = "127.0.0.3"
APP_PASSWORD = "hunter2"

GUIDE = (Path(__file__).parents[4] / "docs/packages/kv.md").read_text()
(GUIDE_URL,) = re.findall(r'backend = "(rediss://.+)"', GUIDE)
(GUIDE_ACL,) = re.findall(r"(?m)^ACL SETUSER .+", GUIDE)


def url_for(port: int | None, certificates: Certificates) -> str:
    url: str = GUIDE_URL.replace("PASSWORD", APP_PASSWORD).replace(":6379", f":{port}")
    return url.replace("ca.pem", str(certificates.ca))


def create_user(admin: Any) -> None:
    rules = GUIDE_ACL.replace("PASSWORD", APP_PASSWORD).split()
    admin.execute_command(*rules, "-@admin", "-@dangerous")


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"), HOST)


@pytest.fixture(autouse=True)
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return the DNS records, which a test may change or delete."""
    records = {HOST: OLD_IP}
    real_getaddrinfo = socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
        address = records.get(host, host)
        if address == HOST:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return real_getaddrinfo(address, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return records


@pytest.fixture
def no_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the operations recover without the monitor's help."""
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 100 * PATIENCE)


@dataclass
class Instance:
    server: Server
    admin: Any
    app_url: str


@contextmanager
def running_instance(
    name: str, ip: str, port: int, certificates: Certificates, *options: str
) -> Iterator[Instance]:
    options += ("--appendonly", "no", "--repl-diskless-sync-delay", "0")
    options += ("--masterauth", PASSWORD, "--replica-announce-ip", ip)
    with running_cache(name, *options, address=(ip, port), tls=certificates) as server:
        with connect(server.url) as admin:
            create_user(admin)
            yield Instance(server, admin, url_for(port, certificates))


@contextmanager
def running_pair(name: str, certificates: Certificates) -> Iterator[tuple[Instance, Instance]]:
    """Run a primary at `OLD_IP`, and its replica at `NEW_IP`."""
    port = free_port()
    with (
        running_instance(name, OLD_IP, port, certificates) as old,
        running_instance(name, NEW_IP, port, certificates, "--replicaof", OLD_IP, str(port)) as new,
    ):
        eventually(lambda: new.admin.info()["master_link_status"] == "up", "the replica is up")
        yield old, new


@pytest.fixture
def single(certificates: Certificates) -> Iterator[Instance]:
    options = ["--enable-debug-command", "yes", "--busy-reply-threshold", "1"]
    options += ["--loading-process-events-interval-bytes", "1024", "--rdbcompression", "no"]
    with running_instance("redis", OLD_IP, free_port(), certificates, *options) as instance:
        yield instance


async def until_it_returns(expected: object, read: Callable[[], Awaitable[object]]) -> None:
    with trio.fail_after(PATIENCE):
        while True:
            with suppress(UnavailableError):
                if await read() == expected:
                    return
            await trio.sleep(0.01)


@pytest.mark.usefixtures("no_pings")
@pytest.mark.parametrize("name", ["redis", "valkey"])
async def test_a_planned_failover_loses_nothing_and_serves_nothing_stale(
    name: str, certificates: Certificates, dns: dict[str, str]
) -> None:
    with running_pair(name, certificates) as (old, new):
        kv = {"backend": old.app_url}
        async with opened(kv) as writer, opened(kv) as reader:
            load = Load(writer.kv.bucket("hits", int))
            prices = reader.kv.bucket("prices", int)
            await writer.kv.bucket("prices", int).put("book", 1)
            assert await prices.get("book") == 1

            async with load.running():
                old.admin.execute_command("FAILOVER")
                await until(lambda: load.errors > 50)
                await until(lambda: old.admin.info()["master_failover_state"] == "no-failover")
                for attempt in (
                    partial(prices.get, "book"),
                    partial(prices.put, "book", 2, if_absent=True),
                    reader.kv.buckets,
                ):
                    with pytest.raises(UnavailableError, match="replica"):
                        await attempt()
                assert new.admin.info()["role"] == "master"
                dns[HOST] = NEW_IP

            await load.check()
            await writer.kv.bucket("prices", int).put("book", 2)
            assert await prices.get("book") == 2


@pytest.mark.usefixtures("no_pings")
@pytest.mark.parametrize("fault", ["crash", "silence"])
async def test_an_unplanned_failover_never_repeats_a_write(
    fault: str, certificates: Certificates, dns: dict[str, str]
) -> None:
    with running_pair("redis", certificates) as (old, new):
        async with opened({"backend": old.app_url, "timeout": 1.0}) as node:
            load = Load(node.kv.bucket("hits", int))
            async with load.running():
                await until(lambda: new.admin.dbsize() == 12)
                if fault == "crash":
                    old.server.stop()
                else:
                    suspend(old.server.process.pid)
                new.admin.replicaof("NO", "ONE")
                await until(lambda: load.errors)
                dns[HOST] = NEW_IP
                await load.progress()
                if fault == "silence":
                    old.server.process.send_signal(signal.SIGCONT)  # It is still a primary.
            await until_it_returns(None, partial(load.check, may_lose=True))


async def test_a_reader_leaves_a_replaced_primary_that_still_responds(
    certificates: Certificates, dns: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos._kernel.observability.engines.PING_INTERVAL", 0.05)
    with running_pair("redis", certificates) as (old, new):
        new.admin.replicaof("NO", "ONE")
        async with opened({"backend": old.app_url}) as node:
            prices = node.kv.bucket("prices", int)
            await prices.put("only-on-the-old-primary", 1)

            dns[HOST] = NEW_IP

            await until_it_returns(None, partial(prices.get, "only-on-the-old-primary"))
            await until(lambda: all(each["user"] != "app" for each in old.admin.client_list()))


def test_connections_survive_a_dns_outage_and_fail_over_together(
    single: Instance, dns: dict[str, str]
) -> None:
    backend: Any = open_bucket_backend("kv.backend", single.app_url, SETTINGS)
    (pool,) = backend._pools.values()
    for connection in [pool.acquire() for _ in range(3)]:
        pool.release(connection)

    del dns[HOST]
    backend.ping()
    assert backend.execute([b"k"]) == [None]

    single.admin.replicaof("127.0.0.1", free_port())
    assert "replica" in str(backend.execute([b"k"]))
    assert "name resolution" in str(backend.execute([b"k"]))
    backend.close()


def test_a_scan_does_not_take_its_cursor_to_another_connection(single: Instance) -> None:
    single.admin.mset({f"microos:default:kv:b:{number}": "" for number in range(3000)})
    backend = open_bucket_backend("kv.backend", single.app_url, SETTINGS)
    assert not isinstance(backend, OrderedBackend)
    pages = backend.scan(b"b:")
    next(pages)

    single.admin.client_kill_filter(user="app")

    with pytest.raises(UnavailableError):
        list(pages)
    backend.close()


@contextmanager
def configured(admin: Any, setting: str, value: object) -> Iterator[None]:
    before = admin.config_get(setting)[setting]
    admin.config_set(setting, value)
    yield
    admin.config_set(setting, before)


@contextmanager
def running_in_background(instance: Instance, *command: object) -> Iterator[None]:
    """Start a command that blocks the server, and wait until PING fails."""

    def is_blocked() -> bool:
        try:
            return not instance.admin.ping()
        except redis.ResponseError, redis.BusyLoadingError:
            return True

    with connect(instance.server.url) as other:
        connection = other.connection_pool.get_connection()
        connection.send_command(*command)
        eventually(is_blocked, "the server is blocked")
        yield
        with suppress(redis.ResponseError):
            connection.read_response()


@pytest.mark.usefixtures("no_pings")
async def test_a_server_that_cannot_serve_for_a_while_is_unavailable(single: Instance) -> None:
    admin = single.admin
    async with opened({"backend": single.app_url}) as node:
        hits = node.kv.bucket("hits", int)
        backend = engine_client_of(node).backend
        await hits.put("k", 0)

        async def check_that_writes_fail(problem: str | None) -> None:
            for write in (partial(hits.incr, "k"), partial(hits.put, "k", 100)):
                with pytest.raises(UnavailableError, match=problem):
                    await write()

        with configured(admin, "min-replicas-to-write", 1):
            await check_that_writes_fail("NOREPLICAS")
            assert await hits.get("k") == 0
        with configured(admin, "maxmemory", 1):
            assert await hits.get("k") == 0

        with configured(admin, "replica-serve-stale-data", "no"):
            admin.replicaof("127.0.0.1", free_port())
            await check_that_writes_fail("MASTER|replica")
            admin.replicaof("NO", "ONE")

        with configured(admin, "maxclients", 1):
            admin.client_kill_filter(user="app")
            await check_that_writes_fail(None)

        admin.execute_command("ACL", "SETUSER", "app", "+info")
        with running_in_background(single, "EVAL", "while true do end", 0):
            await check_that_writes_fail("BUSY")
            # Taking this for a disabled INFO would make durable buckets raise RejectedError.
            with pytest.raises(redis.ResponseError, match="BUSY"):
                backend._inspect(backend._source)
            admin.script_kill()

        admin.mset({f"filler:{number}": bytes(1024) for number in range(10_000)})
        with configured(admin, "key-load-delay", 10_000):
            with running_in_background(single, "DEBUG", "RELOAD"):
                await check_that_writes_fail("loading")
                admin.config_set("key-load-delay", 0)

        admin.script_flush()
        assert await hits.incr("k") == 1


def test_an_unknown_response_leaves_a_write_uncertain() -> None:
    from_a_proxy = redis.ResponseError("upstream failure")

    assert type(_translate(from_a_proxy, is_write=True)) is UncertainError
    assert type(_translate(from_a_proxy, is_write=False)) is UnavailableError


def test_a_cluster_node_with_too_many_clients_does_not_blame_the_url() -> None:
    options = ["--cluster-enabled", "yes", "--cluster-port", str(free_port())]
    with running_cache("redis", *options) as server, connect(server.url) as admin:
        admin.config_set("maxclients", 1)
        backend = open_bucket_backend("kv.backend", server.url, SETTINGS)

        with pytest.raises(UnavailableError):  # A SettingsError would stop a restarting member.
            backend.ping()
        backend.close()


async def startup_error(url: str) -> str:
    with pytest.raises(SettingsError) as raised:
        async with opened({"backend": url}):
            pass
    message = str(raised.value)
    assert message.startswith("kv.backend: ")
    assert APP_PASSWORD not in message
    return message


async def test_bad_credentials_and_certificates_fail_at_startup(
    single: Instance, certificates: Certificates
) -> None:
    url = single.app_url
    without_ca = url.partition("?")[0]

    for bad_url, problem in {
        url.replace(APP_PASSWORD, f"{APP_PASSWORD}x"): "check the user name and the password",
        url.replace("//app:", "//nobody:"): "check the user name and the password",
        url.replace(f"app:{APP_PASSWORD}@", ""): "check the user name and the password",
        url.replace("/0?", "/99?"): "DB index is out of range",
        without_ca.replace(APP_PASSWORD, f"a@{APP_PASSWORD}#b"): "invalid URL",
        without_ca.replace(APP_PASSWORD, f"a@{APP_PASSWORD}?b"): "invalid URL",
        f"{url}&prefix=other:": "must allow ~other:*",
        without_ca: "private CA",
        url.replace(HOST, OLD_IP): "mismatch",
        f"{url}.missing": "can't load ssl_ca_certs",
        f"{without_ca}?ssl_ca_certs={certificates.key}": "can't load ssl_ca_certs",
        f"{url}&ssl_certfile={certificates.certificate}": "can't load ssl_certfile",
        f"{url}&ssl_cert_reqs=CERT_NONE": "invalid URL",
        f"{url}&ssl_ca_cert=typo.pem": "invalid URL",
        url.replace("rediss:", "redis:"): "invalid URL",
    }.items():
        assert problem in await startup_error(bad_url)
    plaintext = without_ca.replace("rediss:", "redis:")
    async with opened({"backend": plaintext}) as node:  # To a client, this looks like an outage.
        with pytest.raises(UnavailableError, match="must start with rediss://"):
            await node.kv.bucket("carts").get("ann")


def test_a_password_that_the_server_quotes_is_not_repeated(single: Instance) -> None:
    with pytest.raises(redis.ResponseError, match=APP_PASSWORD) as raised:
        single.admin.execute_command("RENAMED-AUTH", "app", APP_PASSWORD)

    assert APP_PASSWORD not in str(NotExecutedError(raised.value))


async def test_the_documented_acl_is_sufficient_and_minimal(single: Instance) -> None:
    assert GUIDE_ACL.endswith(ACL_COMMANDS)
    url = single.app_url.replace("/0?", "/1?")
    async with opened({"backend": url}) as node:
        await conform(node.kv.bucket)

    for command in ACL_COMMANDS.replace("+", "").split():
        if command not in ("cluster|slots", "asking"):
            single.admin.execute_command("ACL", "SETUSER", "app", f"-{command}")
            assert f"the '{command}' command" in await startup_error(url)
            create_user(single.admin)


async def test_the_nodes_of_a_cluster_may_share_a_certificate_for_its_host_name(
    certificates: Certificates, dns: dict[str, str]
) -> None:
    dns[HOST] = "127.0.0.1"
    with running_redis_cluster(tls=certificates) as servers, ExitStack() as stack:
        admins = [stack.enter_context(connect(server.url)) for server in servers]
        for admin in admins:
            create_user(admin)
        url = url_for(urlsplit(servers[0].url).port, certificates)
        async with opened({"backend": url}) as node:  # The nodes announce their IP addresses.
            await conform(node.kv.bucket)

        admins[2].execute_command("ACL", "SETUSER", "app", "-asking")
        assert "the 'asking' command" in await startup_error(url)


@pytest.mark.parametrize("state", ["removed", "cut off"])
def test_a_cluster_node_with_a_useless_slot_map_is_not_asked_forever(
    state: str, redis_cluster_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    backend: Any = open_bucket_backend("kv.backend", redis_cluster_url, SETTINGS)
    backend.ping()
    seed = backend._source
    ask = backend._ask
    outdated = ask(seed, "CLUSTER", "SLOTS")
    outdated[0][2][1] = free_port()  # A primary that has been replaced.

    def ask_with_an_outdated_seed(address: Any, *command: object) -> Any:
        if address == seed and command == ("CLUSTER", "SLOTS"):
            return outdated if state == "cut off" else []
        return ask(address, *command)

    monkeypatch.setattr(backend, "_ask", ask_with_an_outdated_seed)
    eventually(lambda: backend.ping() is None, "another node has described the cluster")

    assert backend.execute([b"absent:%d" % number for number in range(20)]) == [None] * 20
    backend.close()
