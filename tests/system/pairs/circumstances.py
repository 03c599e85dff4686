"""What a real site can run on, and what can happen to it.

Only add here what the simulator can't bring about. An event happens while customers shop, perhaps
during another one. If it loses something, it has to declare that.
"""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from pathlib import Path
from typing import LiteralString
from urllib.parse import urlsplit

import psycopg

from tests.support.pairs.books import VISITOR_PATIENCE, Loss, now
from tests.support.pairs.records import prepare_for_restore
from tests.support.servers.caches import running_cache, running_redis_cluster
from tests.support.servers.databases import (
    Server,
    hung,
    running,
    running_pgbouncer,
    running_standby,
)
from tests.support.servers.kafka import running_kafka
from tests.support.servers.tcp_proxy import TcpProxy
from tests.system.pairs.sites import Site

RECOVERY = 8.0
"""Seconds after an event within which visitors have to be served again."""

BUCKET_ENDPOINTS = ("cart.add", "cart.note")

EXCLUDED_PAIRS = {
    **{("embedded", name): "there is no engine" for name in ("outage", "freeze", "move")},
    ("kafka", "move"): "only buckets can be moved",
    **{
        (name, "failover"): "only a synchronous standby promises to lose nothing"
        for name in ("embedded", "redis", "valkey", "redis_cluster", "memcached", "kafka")
    },
}
"""The pairs that are never run, with the reason."""


@dataclass
class Engine:
    variables: dict[str, str] = field(default_factory=dict)
    """The settings that move data to it."""
    servers: Sequence[Server] = ()
    endpoints: Sequence[str] = ()
    """Those that need it while a visitor waits, which a cached function doesn't."""
    is_durable: bool = True
    stores_events: bool = False
    fail_over: Callable[[], Server] | None = None
    """Crashes the primary and promotes its standby, which it returns. This blocks."""
    machines: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by an event that stops the servers, so that another doesn't start them meanwhile."""
    data: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held during a move, a backup or a restore, which the operator does one at a time."""


def _all_buckets_on(*servers: Server) -> Engine:
    return Engine({"MICROOS_KV__BACKEND": servers[0].url}, servers, BUCKET_ENDPOINTS)


def _postgresql(stack: ExitStack, *, is_pooled: bool = False) -> Engine:
    """A primary with a synchronous standby.

    Either the URL lists both hosts, or PgBouncer connects to an address that follows the primary.
    """
    primary = stack.enter_context(running("postgresql"))
    standby = stack.enter_context(running_standby(primary))
    _administer(
        primary, "ALTER SYSTEM SET synchronous_standby_names = '*'", "SELECT pg_reload_conf()"
    )
    ports = [urlsplit(each.url).port or 0 for each in (primary, standby)]
    url = primary.url.replace(f":{ports[0]}/", f":{ports[0]},127.0.0.1:{ports[1]}/")
    address = TcpProxy(ports[0])
    stack.callback(address.stop)
    if is_pooled:
        through_address = primary.url.replace(f":{ports[0]}/", f":{address.port}/")
        # By default, it turns clients away for 15 s after it has failed to reach the server.
        url = stack.enter_context(running_pgbouncer(through_address, "server_login_retry = 1")).url

    def fail_over() -> Server:
        primary.kill()
        _administer(standby, "SELECT pg_promote()")
        address.server = ports[1]
        return standby

    return Engine({"MICROOS_KV__BACKEND": url}, [primary], BUCKET_ENDPOINTS, fail_over=fail_over)


def _administer(server: Server, *statements: LiteralString) -> None:
    with psycopg.connect(server.url, autocommit=True) as connection:
        for statement in statements:
            connection.execute(statement)


def _memcached(stack: ExitStack) -> Engine:
    """It can't hold the durable buckets."""
    server = stack.enter_context(running_cache("memcached"))
    variables = {"MICROOS_KV__BACKENDS": f"notes={server.url},*.fee_cents={server.url}"}
    return Engine(variables, [server], ("cart.note",), is_durable=False)


def _kafka(stack: ExitStack) -> Engine:
    """No visitor waits for it, because an order's event goes through the outbox."""
    server = stack.enter_context(running_kafka())
    return Engine({"MICROOS_EVENT__BACKEND": server.url}, [server], stores_events=True)


ENGINES: dict[str, Callable[[ExitStack], Engine]] = {
    "embedded": lambda _: Engine(),
    "redis": lambda stack: _all_buckets_on(stack.enter_context(running_cache("redis"))),
    "valkey": lambda stack: _all_buckets_on(stack.enter_context(running_cache("valkey"))),
    "redis_cluster": lambda stack: _all_buckets_on(*stack.enter_context(running_redis_cluster())),
    "memcached": _memcached,
    "postgresql_buckets": _postgresql,
    "pgbouncer": partial(_postgresql, is_pooled=True),
    "kafka": _kafka,
}
"""Each starts an engine, which stops when the stack is closed."""

DATABASES: dict[str, Callable[[ExitStack, Path], str]] = {
    "sqlite": lambda _, folder: f"sqlite:///{folder}/shop.db",
    "postgresql": lambda stack, _: stack.enter_context(running("postgresql")).url,
}
"""Each returns the URL of a database for the orders and all outboxes."""

Event = Callable[[Site, Engine], Awaitable[None]]

EVENTS: dict[str, Event] = {}


def event(function: Event) -> Event:
    EVENTS[function.__name__] = function
    return function


@event
async def reload(site: Site, engine: Engine) -> None:
    """The next release is deployed, which no visitor should notice."""
    # gunicorn stops the old workers first, so on a slow machine visitors give up on the new ones.
    if site.startup_time > VISITOR_PATIENCE / 2:
        site.books.declare(Loss.REQUESTS, now(), now() + 2 * site.startup_time)
    site.install(release=3)
    began = now()
    await site.reload()
    # Other tests may have made the machine so slow that visitors gave up before the new workers
    # were up. The workers then take the queue behind those visitors for overload, and shed it.
    have_given_up = now() - began > VISITOR_PATIENCE
    if have_given_up and os.getloadavg()[0] > 2 * (os.cpu_count() or 1):
        site.books.declare(Loss.REQUESTS, began, now())


@event
async def outage(site: Site, engine: Engine) -> None:
    """The engine crashes, and comes back with what it has on disk."""
    async with engine.machines:
        failing = site.books.declare(Loss.REQUESTS, now(), endpoints=engine.endpoints)
        for server in engine.servers:
            server.stop()
        if not engine.is_durable:
            site.books.declare(Loss.CACHED_KEYS, -inf, now())
        await asyncio.sleep(12.0)
        await site.operate(site.books.read_doctor)
        async with site.reloading:  # However slowly new workers start, they meet the outage.
            await asyncio.gather(*[asyncio.to_thread(server.start) for server in engine.servers])
        failing.until = now() + RECOVERY


@event
async def freeze(site: Site, engine: Engine) -> None:
    """The engine keeps its connections but answers nothing, for longer than any timeout."""
    async with engine.machines:
        failing = site.books.declare(Loss.REQUESTS, now(), endpoints=engine.endpoints)
        with ExitStack() as frozen:
            for server in engine.servers:
                frozen.enter_context(hung(server))
            await asyncio.sleep(12.0)
        failing.until = now() + RECOVERY


@event
async def failover(site: Site, engine: Engine) -> None:
    """The standby takes over from a crashed primary, whose machine later boots again."""
    assert engine.fail_over is not None
    async with engine.machines:
        failing = site.books.declare(Loss.REQUESTS, now(), endpoints=engine.endpoints)
        (former,) = engine.servers
        engine.servers = [await asyncio.to_thread(engine.fail_over)]
        failing.until = now() + RECOVERY
        await asyncio.sleep(RECOVERY)
        await asyncio.to_thread(former.start)


@event
async def move(site: Site, engine: Engine) -> None:
    """Buckets are moved into the cluster and back, although visitors go on writing to them."""
    buckets = {"notes": (), "carts": ("--durable",)} if engine.is_durable else {"notes": ()}
    async with engine.data:
        failing = site.books.declare(Loss.REQUESTS, now(), endpoints=engine.endpoints)
        for name, options in buckets.items():
            await site.command("kv", "move", name, "cluster", "--yes", *options)
            await site.command("kv", "move", name, "engine", "--yes")
        failing.until = now() + RECOVERY


@event
async def restore(site: Site, engine: Engine) -> None:
    """Something has damaged the data, so it is taken back to a backup."""
    outside = ["mails", "events"] if engine.stores_events else ["mails"]
    lost = await site.operate(lambda node: prepare_for_restore(site.books, node, outside))
    async with engine.data:
        await site.command("backup", "backup")
    await asyncio.sleep(4.0)
    async with site.reloading:  # The operator sees a deployment through first.
        failing = site.books.declare(Loss.REQUESTS, now())
    async with engine.data:
        await site.command("restore", "backup", "--yes")
    await site.ready()
    lost.until, failing.until = now(), now() + RECOVERY
    await site.start_newsletter()  # The runbook says to look after the tasks that were running.


@event
async def kill(site: Site, engine: Engine) -> None:
    """`kill -9` hits a worker, then the agent, and then every process. None of them loses data."""
    async with site.reloading:
        lost = site.books.declare(Loss.RUNNING_TASKS, now())
        failing = site.books.declare(Loss.REQUESTS, now())
        for role in ("worker", "agent"):
            await site.ready()
            for pid in sorted(site.pids_of(role))[:1]:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            await asyncio.sleep(3.0)
        await site.ready()
        await asyncio.sleep(3.0)
        site.kill_and_restart()
        await site.ready()
    lost.until, failing.until = now(), now() + RECOVERY
    await site.start_newsletter()  # It must not run twice, so it has failed.


@event
async def pause(site: Site, engine: Engine) -> None:
    """The machine is suspended for longer than a lease, as by `docker pause` or for a snapshot."""
    lost = site.books.declare(Loss.RUNNING_TASKS, now())
    failing = site.books.declare(Loss.REQUESTS, now())
    site.signal_all(signal.SIGSTOP)
    await asyncio.sleep(18.0)
    site.signal_all(signal.SIGCONT)
    lost.until = failing.until = now() + RECOVERY  # The worker takes a moment to notice.


@event
async def spike(site: Site, engine: Engine) -> None:
    """A sale brings several times the visitors that the card provider can serve."""
    failing = site.books.declare(Loss.REQUESTS, now())
    await site.customers.arrive(30.0, 200, ["orders.place", *["pricing.quote"] * 19])
    failing.until = now() + RECOVERY
