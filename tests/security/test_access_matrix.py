"""Every route, against every resource, for every kind of caller.

    resource    bucket, durable bucket, table, topic, dead letters, task, config, lock,
                endpoint, trace, log, telemetry, account, built-in documents, backup
    route       the library on a member, the library on a client, the control socket, and HTTP;
                each with its watches and streams
    caller      anonymous, without the scope, denied by a rule, allowed

A read is denied if its result doesn't reveal `SECRET`, and a write is denied if it raises
`UnauthorizedError`. Admin operations enter at `AdminOperation.invoke`, with each transport's own
`AdminCaller`.

The matrix has to be complete. If you add an admin operation, the test fails until you add an
attempt that reaches it, or list it below with the reason why it needs none.
"""

# ruff: noqa: RUF024  # The arguments that operations share are never modified.

import inspect
import logging
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from math import inf
from typing import Any

import pytest
import trio

import microos
from microos import Node
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller, AdminOperation
from microos._admin.web.endpoint import HttpCaller
from microos._base.encoding.codec import encode
from microos._base.security.actors import on_behalf_of
from microos._base.security.authentication import Identity
from microos._base.security.policy import Rule
from microos._base.security.scopes import ADMIN, ADMIN_READ, PLATFORM_SCOPES
from microos._base.telemetry.span import Span
from microos.errors import ConflictError, MicroosError, RejectedError, UnauthorizedError
from microos.log._recent import recent
from microos.rpc.messages import APPLICATION
from microos.service import Service
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records.commands import AdvanceSchedule, ScheduleSpec
from microos.trace._traces import ids_with_prefix
from tests.support.scenarios.joining import form_cluster, join_client
from tests.support.scenarios.policies import SETTINGS
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SECRET = "s3cret"
"""Part of the name or the content of everything that the rules protect."""

TRACE = "5" * 32
OPERATOR, HOLDER, MEMBER, CLIENT = range(4)

DELIVERED: list[object] = []

Attempt = Callable[[Any], Any]


@dataclass
class Resource:
    """The ways to reach one resource."""

    name: str
    reads: list[Attempt] = field(default_factory=list)
    writes: list[Attempt] = field(default_factory=list)
    """Writes, and reads whose result doesn't contain `SECRET`."""
    commands: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The arguments of each admin operation that reaches the resource."""
    is_data: bool = True
    """Whether data rules protect the resource, as opposed to the scopes of admin operations."""


async def first(items: Any) -> Any:
    """Return the first item of a watch, a subscription or a stream."""
    async with items as opened:
        return await anext(opened, None)


async def hold(lock: Any) -> None:
    async with lock:
        pass


async def receive(node: Node) -> Any:
    async with node.subscribe("news.*") as messages:
        return await anext(messages)


async def send(node: Node) -> Any:
    """Publish a message, which a node may silently drop, and return what the subscriber saw."""
    DELIVERED.clear()
    await node.publish("other", SECRET)
    await trio.sleep(0.5)
    return DELIVERED


async def use_account(node: Node, identity: Identity | None) -> None:
    """Make a node present this identity's token as that of its own service account."""
    access = node._kernel.access
    if identity is not None:
        access.call_token = await node._features.auth_driver.issuer.bind(identity.token)
    access.own = identity


async def create_account(node: Node) -> None:
    await node.auth.accounts.create("temporary")
    await node.auth.accounts.delete("temporary")


async def sign_up(node: Node) -> None:
    await node.auth.accounts.create("temporary", user=True, scopes=["data"])
    await node.auth.accounts.delete("temporary")


async def add_rule(node: Node) -> None:
    rule = await node.auth.policy.allow("other.endpoint")
    await node.auth.policy.remove_rule(rule.number)


def bucket(name: str, **options: Any) -> Resource:
    def of(node: Node) -> Any:
        return node.kv.bucket(name, **options)

    async def keys(node: Node) -> Any:
        async with of(node).scan() as items:
            return [item async for item in items]

    key, other = {"bucket": name, "key": SECRET}, {"bucket": name, "key": "other"}
    return Resource(
        f"bucket {name}",
        [
            lambda node: of(node).get(SECRET),
            lambda node: of(node).get_many([SECRET]),
            lambda node: first(of(node).watch(SECRET)),
            lambda node: node.kv.buckets(),
            keys,
        ],
        [
            lambda node: of(node).put("other", 1),
            lambda node: of(node).incr("other"),
            lambda node: of(node).update("other", lambda value: 2, initial=0),
            lambda node: of(node).delete("other"),
        ],
        {
            **dict.fromkeys(("kv.get", "kv.watch"), key),
            **dict.fromkeys(("kv.scan", "kv.keys"), {"bucket": name}),
            **dict.fromkeys(("kv.list", "kv.summary"), {}),
            "kv.put": {**other, "value": 1},
            "kv.incr": other,
            "kv.delete": other,
        },
    )


async def force_release(node: Node) -> None:
    with suppress(ConflictError):  # Only a request that was allowed reaches the state machine.
        await node.sync.force_release("other", 1)


def table(node: Node) -> Any:
    return node.db.table(SECRET, str, database="shop")


TABLE = {"database": "shop", "table": SECRET}
DEAD = "orders.dlq"
TASK = microos.remote("shop.echo", returns=str)

RESOURCES = [
    bucket(f"{SECRET}-memory"),
    bucket(f"{SECRET}-durable", durable=True),
    Resource(
        "table",
        [
            lambda node: table(node).read("id"),
            lambda node: table(node).search(),
            lambda node: node.db.tables("shop"),
        ],
        [
            lambda node: table(node).count(),
            lambda node: table(node).put("other", "", publish={"other": 1}),
            lambda node: table(node).delete("other"),
        ],
        {
            "db.tables": {"database": "shop"},
            "db.read": {**TABLE, "id": "id"},
            **dict.fromkeys(("db.search", "db.page", "db.count"), TABLE),
            "db.put": {**TABLE, "id": "other", "value": ""},
            "db.delete": {**TABLE, "id": "other"},
        },
    ),
    Resource(
        "topic",
        [
            lambda node: node.events.search(SECRET),
            lambda node: node.events.search(),
            lambda node: node.events.chain("key"),
            lambda node: first(node.events.topic(SECRET).subscribe(since=1.0)),
            lambda node: first(node.events.topic("*").subscribe(since=1.0)),
            lambda node: node.events.groups(),
            receive,
            send,
        ],
        [
            lambda node: node.events.topic(SECRET).publish(SECRET),
            lambda node: node.events.topic(SECRET).publish(SECRET, delay=1e6),
        ],
        {
            **dict.fromkeys(("event.search", "event.topics", "event.groups"), {}),
            "event.tail": {"topic": "*", "since": 1.0},
            "subscribe": {"patterns": ["news.*"]},
            "publish": {"topic": "other", "message": 1},
            "event.publish": {"topic": "other", "value": 1},
            "event.batch": {
                "events": [
                    {
                        "topic": "other",
                        "value": 1,
                        "key": "",
                        "id": "",
                        "content_type": "",
                        "traceparent": "",
                        "metadata": {},
                    }
                ]
            },
        },
    ),
    Resource(
        "dead letters",
        [lambda node: node.events.search(DEAD), lambda node: node.events.search("*.dlq")],
        [
            lambda node: node.events.topic(DEAD).publish(SECRET),
            lambda node: node.events.retry("orders"),
        ],
        {"event.search": {"topic": DEAD}, "event.retry_topic": {"topic": "orders"}},
    ),
    Resource(
        "failing events",
        [
            lambda node: node.events.failing("failing"),
            lambda node: node.events.dead_letters("dead"),
        ],
        [
            lambda node: node.events.retry_one("failing", "1"),
            lambda node: node.events.skip("dead", "1"),
            lambda node: node.events.discard("failing"),
        ],
        {
            "event.failing": {"group": "failing"},
            "event.dead_letters": {"group": "dead"},
            "event.retry": {"group": "failing", "id": "1"},
            "event.skip": {"group": "dead", "id": "1"},
            "event.discard": {"group": "failing"},
        },
    ),
    Resource(
        "task",
        [
            lambda node: node.tasks.get(SECRET).status(),
            lambda node: node.tasks.get(SECRET).result(),
            lambda node: node._features.task_inspector.summarize(2.0),
            lambda node: node.tasks.get(SECRET, TASK).result(),
            lambda node: node.tasks.search(TASK, limit=500),
            lambda node: node.tasks.get(SECRET).details(),
        ],
        [
            lambda node: node.tasks.enqueue(TASK, ""),
            lambda node: node.tasks.enqueue_many(TASK, [("",)]),
            lambda node: node.tasks.get(SECRET, TASK).cancel(),
            lambda node: node.tasks.get(SECRET, TASK).retry(),
            lambda node: node.tasks.get("absent", TASK).delete(),
            lambda node: node.tasks.get(SECRET, TASK).reschedule(),
        ],
        {
            "task.bulk": {"action": "retry", "name": TASK.name, "state": "failed"},
            "task.enqueue": {"name": TASK.name, "arguments": [""]},
            "task.delete": {"id": f"{SECRET}-3"},
            **dict.fromkeys(("task.list", "task.counts", "task.schedules"), {}),
            **dict.fromkeys(("task.show", "task.cancel", "task.retry"), {"id": SECRET}),
        },
    ),
    Resource(
        "config",
        [
            lambda node: node.config.get(SECRET),
            lambda node: node.config.read_latest(SECRET),
            lambda node: node.config.get("password"),
            lambda node: node.config.history(SECRET),
            lambda node: node.config.audit(),
            lambda node: node.config.paths(),
            lambda node: first(node.config.watch(SECRET)),
        ],
        [
            lambda node: node.config.check("other", {}),
            lambda node: node.config.set("other", {"field": 1}),
            lambda node: node.config.set("other.field", 2),
            lambda node: node.config.set("other.field", 2, secret=True),
            lambda node: node.config.delete("other"),
        ],
        {
            **dict.fromkeys(("config.list", "config.documents", "config.namespaces"), {}),
            **dict.fromkeys(
                ("config.get", "config.watch", "config.document", "config.sources"),
                {"path": SECRET},
            ),
            "config.history": {"name": SECRET},
            "config.diff": {"path": SECRET, "first": 1, "second": 2},
            "config.set": {"path": "other", "value": 1},
            "config.delete": {"path": "other"},
            "config.rollback": {"path": SECRET, "version": 2},
        },
    ),
    Resource(
        "lock",
        [lambda node: node.sync.owner(SECRET), lambda node: node.sync.owners()],
        [
            lambda node: hold(node.sync.lock("other")),
            lambda node: hold(node.sync.leader("other")),
            force_release,
        ],
        {"locks": {}, "lock": {"name": "other"}, "unlock": {"name": "other", "fencing_token": 1}},
    ),
    Resource("forced release", writes=[force_release], is_data=False),
    Resource(
        "endpoint",
        [
            lambda node: node.call(microos.remote("shop.price", returns=str)),
            lambda node: first(node.call(microos.remote("shop.prices", yields=str))),
        ],
        commands={"call": {"endpoint": "shop.prices"}, "call.collect": {"endpoint": "shop.price"}},
    ),
    Resource(
        "trace",
        [
            lambda node: node.traces.read(TRACE),
            lambda node: node.traces.search(text=SECRET),
        ],
        [
            lambda node: node.traces.delete("6" * 32),
            lambda node: ids_with_prefix(node.traces, "5555", 1.0),
        ],
        {"trace": {"id": TRACE}, "traces": {"text": SECRET}},
        is_data=False,
    ),
    Resource(
        "log",
        [lambda node: node.logs.read(text=SECRET)],
        [lambda node: node.logs.set_level("other", "")],
        {
            "logs": {"text": SECRET},
            "logs.tail": {"text": SECRET, "since": 0},
            "log.level": {"logger": "other", "level": "default"},
        },
        is_data=False,
    ),
    Resource(
        "telemetry",
        [lambda node: node.monitor.checks(), lambda node: node.monitor.denials()],
        [
            lambda node: node.monitor.statistics(),
            lambda node: node.monitor.findings(),
            lambda node: node._features.health_reports.symptoms_query.ask(b"", 1.0),
            lambda node: node._features.health_reports.run_network_tests((), 2.5),
            lambda node: node.history.read(),
            lambda node: node.metrics.cluster("microos_ready"),
            lambda node: node.call(microos.remote("microos.statistics", returns=Any), node="n0"),
            lambda node: node.call(microos.remote("microos.describe", returns=Any), node="n0"),
            lambda node: node.call(
                microos.remote("microos.contract", returns=str), "shop", node=f"n{HOLDER}"
            ),
        ],
        {"health": {}},
        is_data=False,
    ),
    Resource(
        "account",
        [
            lambda node: node.auth.accounts.list(),
            lambda node: node.auth.accounts.get(SECRET),
            lambda node: node.auth.audit(limit=1000),
        ],
        [
            create_account,
            sign_up,
            lambda node: node.auth.rotate(),
        ],
        {
            "account.list": {},
            "policy.summary": {},
            "audit": {"limit": 1000},
            "account.enable": {"name": SECRET},
        },
        is_data=False,
    ),
    Resource(
        "built-in documents",
        writes=[
            lambda node: node.routes.split("other", {"2": 0.0}),
            lambda node: node.config.set("routes", {}, namespace="microos"),
            lambda node: node.events.retention(seconds=1e6),
            lambda node: node.events.retry_one("readers", "1"),
            lambda node: node.events.skip("readers", "1"),
            lambda node: node.events.discard("readers"),
        ],
        commands={"route": {"service": "other", "shares": {}}},
        is_data=False,
    ),
]

MEMBER_METHODS: list[Attempt] = [
    lambda node: node.auth.accounts.update(SECRET, disabled=True),
    lambda node: node.backup(),
    lambda node: node.backup(stale=True),
    lambda node: node.restore(b""),
    lambda node: node.kv.force_remove("n0"),
    lambda node: node.db.deregister("lost"),
]
"""Library methods that only a member supports, and that would disturb the cluster if allowed."""

SCOPE_ONLY = """
    account.create account.update account.disable account.delete token.rotate restore backup leave
    console ring
    ring.force_remove members status doctor policy.list policy.allow policy.deny policy.remove
    policy.mode policy.explain policy.denials services instances changes schema routes explain
    metrics metrics.cluster history db db.traffic db.deregister event.delete_group event.retention
    config.validate dashboard.cluster dashboard.overview dashboard.metrics
    dashboard.changes dashboard.service_map dashboard.findings dashboard.application_metrics kv.move
    dashboard.services dashboard.service dashboard.nodes dashboard.raft traefik contracts
    forget.service forget.node forget.history forget.events prometheus.targets register deregister
    event.adopt_group db.adopt
    peering.export peering.add peering.remove peering.list
""".split()  # noqa: SIM905
"""Admin operations that return no application data. Only their scope and their rule are checked."""

SELF_AUTHENTICATED = ["account.recover", "token.issue", "token.show", "token.revoke"]
"""Admin operations whose arguments are a credential."""


SCHEDULE = AdvanceSchedule(
    f"shop.{SECRET}_job", None, ScheduleSpec("0 3 * * *", "UTC", "skip", 10.0), 0.0, 1e11
)


def services(number: int) -> list[Service]:
    if number != HOLDER:
        return [Service("web")] * (number != OPERATOR)
    shop = Service("shop")

    @shop.rpc
    async def price() -> str:
        return SECRET

    @shop.rpc
    async def prices() -> AsyncIterator[str]:
        yield SECRET

    @shop.on("other")
    async def on_message(value: Any) -> None:
        DELIVERED.append(value)

    @shop.on(SECRET, group="readers", durable=True)
    async def on_event(value: str) -> None: ...

    @shop.on(f"{SECRET}-poison", group="failing", durable=True, attempts=65_536)
    async def keep_failing(value: str) -> None:
        raise ValueError(value)

    @shop.on(f"{SECRET}-poison", group="dead", durable=True, attempts=1)
    async def give_up(value: str) -> None:
        raise ValueError(value)

    @shop.task
    async def echo(value: str) -> str:
        return value

    @shop.check
    async def s3cret() -> None: ...

    return [shop]


class Matrix:
    """A cluster in which every resource holds `SECRET`, and the results of attacking it."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.failures: list[str] = []
        self._secrets: dict[str, str] = {}

    async def populate(self) -> None:
        cluster = self.cluster
        await form_cluster(cluster, HOLDER, MEMBER)
        await join_client(cluster, CLIENT)
        node, holder = cluster[OPERATOR], cluster[HOLDER]
        await holder.db.serve("shop", "sqlite://")
        await table(node).put("id", SECRET)
        await node.kv.bucket(f"{SECRET}-memory").put(SECRET, SECRET)
        await node.kv.bucket(f"{SECRET}-durable", durable=True).put(SECRET, SECRET)
        for topic in (SECRET, DEAD, f"{SECRET}-poison"):
            await node.events.topic(topic).publish(SECRET, key="key")
        await node.tasks.enqueue(TASK, SECRET, id=SECRET)
        await node.tasks.enqueue(
            microos.remote(SCHEDULE.name, returns=str), id=f"{SECRET}-2", delay=1e6
        )
        await node.tasks.enqueue(TASK, SECRET, id=f"{SECRET}-3")
        await node._kernel.log.execute(TaskStateMachine, SCHEDULE, timeout=2.0)
        for value in ("", SECRET):
            await node.config.set(SECRET, value)
        await node.config.set("password", SECRET, secret=True)
        await node.config.set("other", 1, namespace=SECRET)
        await node.auth.accounts.create(SECRET)
        for name, marks in (("ann", []), ("no-data", ["no-data"]), ("no-admin", ["no-admin"])):
            scopes = [*PLATFORM_SCOPES, "microos:register:SERVICE", "data", *marks]
            self._secrets[name] = await node.auth.accounts.create(name, scopes=scopes)
        policy = node.auth.policy
        await policy.allow("*/*", scope="data")
        await policy.allow("shop.*", scope="data")
        await policy.allow("microos.*", scope="")
        # The dead letters have no rule of their own.
        for name in (f"{SECRET}*", "other*", "password", "shop.*", "orders", "news.*"):
            await policy.deny(f"*/{name}", scope="no-data", priority=1)
        await policy.deny("shop.*", scope="no-data", priority=1)
        await policy.deny("microos.*", scope="no-admin", priority=1)
        for each in (node, holder):
            own = await self.identity("ann", [*PLATFORM_SCOPES, "data"])
            await use_account(each, own)
        await policy.set_mode("enforce")

        recent.add(
            logging.makeLogRecord({"msg": SECRET, "levelno": logging.ERROR, "levelname": "ERROR"})
        )
        span = Span(
            TRACE, "1" * 16, "span", SECRET, "n0", "", node._kernel.runtime.clock.wall(), 1.0
        )
        holder.traces._schedule(TRACE, [span])
        cluster.start_soon(self._keep_busy)
        await cluster.sleep(5.0)

    async def _keep_busy(self) -> None:
        node = self.cluster[OPERATOR]
        async with node.sync.lock(SECRET):
            while True:
                await node.publish("news.today", SECRET)
                await self.cluster.sleep(0.5)

    async def identity(self, name: str, scopes: Iterable[str], **options: Any) -> Identity:
        auth = self.cluster[HOLDER].auth
        token = await auth.issue(name, self._secrets[name], scopes=[*scopes], ttl=3600, **options)
        return await auth.verify(token.access_token)

    async def callers(self, *, for_data: bool) -> dict[str, Identity | None]:
        everything = (*PLATFORM_SCOPES, "data")
        unrelated = ("data", "microos:kv:write", "microos:config:write", "microos:config:read")
        return {
            "anonymous": None,
            "without the scope": await self.identity("ann", [ADMIN] if for_data else unrelated),
            # The token doesn't even grant the scope that the rule denies.
            "denied": await self.identity("no-data" if for_data else "no-admin", everything),
            "allowed": await self.identity("ann", everything),
        }

    async def become(self, number: int, identity: Identity | None) -> Node:
        """Give a node a service account, and return the node."""
        node = self.cluster[number]
        await use_account(node, identity)
        await self.cluster.sleep(1.0)
        await node._kernel.log.barrier(timeout=5.0)
        return node

    def admin(self, kind: type[AdminCaller], identity: Identity | None) -> AdminCaller:
        node, token = self.cluster[MEMBER], identity.token if identity else ""
        return kind(node, node._kernel.runtime.clock, node._kernel.access, 5.0, token)

    async def expect(
        self, what: str, attempt: Callable[[], Any], *, allowed: bool, reveals: bool
    ) -> None:
        """Record a failure unless `attempt` has the expected outcome."""
        clock, result = self.cluster[OPERATOR]._kernel.runtime.clock, None
        # Only a read can be denied silently. For a write, anything else is wrong either way.
        is_allowed, outcome = not (allowed or reveals), "timed out"
        try:
            with clock.timeout_at(clock.now() + 3.0):
                result = attempt()
                result = await result if inspect.isawaitable(result) else result
                is_allowed, outcome = SECRET in repr(result) or not reveals, repr(result)
        except MicroosError as error:
            outcome = repr(error)
            is_allowed = is_allowed and not isinstance(error, UnauthorizedError)
        if is_allowed != allowed:
            self.failures.append(f"{what}: {outcome[:200]}")

    async def try_library(self, number: int, route: str) -> None:
        for for_data in (True, False):
            for kind, identity in (await self.callers(for_data=for_data)).items():
                node = await self.become(number, identity)
                attempts = [
                    (resource.name, each, each in resource.reads)
                    for resource in RESOURCES
                    for each in (*resource.reads, *resource.writes)
                    if resource.is_data == for_data
                ]
                if not for_data and kind != "denied":  # No rule locks an administrator out.
                    attempts.append(("policy", add_rule, False))
                if not for_data and kind != "allowed" and number == MEMBER:
                    attempts += [("cluster", each, False) for each in MEMBER_METHODS]
                for name, each, reveals in attempts:
                    await self.expect(
                        f"{route}, {kind}, {name} (line {each.__code__.co_firstlineno})",
                        partial(each, node),
                        allowed=kind == "allowed",
                        reveals=reveals,
                    )

    async def try_commands(self) -> None:
        # The node's own service may do anything, which its admin callers must not inherit.
        await self.become(MEMBER, (await self.callers(for_data=True))["allowed"])
        for resource in RESOURCES:
            callers = await self.callers(for_data=resource.is_data)
            for name, arguments in resource.commands.items():
                operation = operations()[name]
                reveals = name.startswith("call") or operation.scope.endswith(":read")
                for transport, (kind, identity) in product(transports(operation), callers.items()):
                    if transport is HttpCaller and identity is None:
                        # Without an account's token, only the node's token gets this far.
                        identity = Identity("", frozenset(), token="forged")
                    await self.expect(
                        f"{transport.__name__}, {kind}, {name}",
                        partial(invoke, operation, self.admin(transport, identity), arguments),
                        allowed=kind == "allowed",
                        reveals=reveals and name != "db.count",
                    )

    async def try_scopes(self) -> None:
        """Check every admin operation against its scope, and against a rule for it alone."""
        node = self.cluster[MEMBER]
        access, rules = node._kernel.access, node._kernel.access.policy.rules
        restricted = await self.identity("ann", [ADMIN], audience=["web", "shop"])

        async def check(
            what: str, each: AdminOperation, who: Identity | None, allowed: bool
        ) -> None:
            for transport in transports(each):
                if not (each.anonymous and transport is AdminCaller):
                    authorize = partial(self.admin(transport, who).authorize, each, {})
                    case = f"{transport.__name__}, {what}, {each.name}"
                    await self.expect(case, authorize, allowed=allowed, reveals=False)

        for each in (each for each in operations().values() if each.scope):
            needs = [each, *map(operations().__getitem__, each.includes)]
            sufficient = {each.scope, ADMIN, *[ADMIN_READ] * each.scope.endswith(":read")}
            exact = await self.identity("ann", {other.scope for other in needs})
            await check("its scope", each, exact, True)
            await check("an audience", each, restricted, False)
            await check(
                "others", each, await self.identity("ann", {*PLATFORM_SCOPES} - sufficient), False
            )
            for other in needs if each.scope != ADMIN else ():
                access.replace(
                    [*rules, Rule(f"microos.{other.resource}", False, "", priority=9)], "enforce"
                )
                await check(f"a rule for {other.resource}", each, exact, False)
                await check(f"the node's token and a rule for {other.resource}", each, None, False)
                access.replace(rules, "enforce")

    async def try_internal_endpoints(self) -> None:
        """Call everything that isn't a service's endpoint, with every right there is."""
        allowed = (await self.callers(for_data=True))["allowed"]
        holder = self.cluster[HOLDER]._kernel
        calls = holder.calls
        served = {*calls._handlers, *calls._inline}
        ordinary = {
            "shop.price",
            "shop.prices",
            "microos.health",
            "microos.statistics",
            "microos.describe",
            "microos.contract",
        }
        for number in (MEMBER, CLIENT):
            node = await self.become(number, allowed)
            send = partial(node._kernel.calls.attempt, holder.node_id, deadline=inf)
            for endpoint in sorted(served - ordinary):
                with pytest.raises(UnauthorizedError, match="is internal"):
                    await send(endpoint, b"", flags=APPLICATION)
            for endpoint in ("shop.on_message", "shop.on_event", f"shop.{SECRET}"):
                with pytest.raises(RejectedError, match="is not registered"):
                    await send(endpoint, encode([1]))
            for endpoint in ("db.shop.tables", "microos.checks"):
                with pytest.raises(UnauthorizedError, match="is internal"):
                    await node.call(microos.remote(endpoint, returns=Any), node="n1")
                for name, transport in (("call", AdminCaller), ("call.collect", HttpCaller)):
                    with pytest.raises(UnauthorizedError, match="is internal"):
                        await invoke(
                            operations()[name],
                            self.admin(transport, allowed),
                            {"endpoint": endpoint},
                        )


def transports(operation: AdminOperation) -> list[type[AdminCaller]]:
    return [AdminCaller, HttpCaller] if operation.http else [AdminCaller]


async def invoke(operation: AdminOperation, caller: AdminCaller, arguments: Any) -> Any:
    """Run an operation, and return its result or the items that it streams within a second."""
    items: list[Any] = []
    if operation.name == "task.delete":
        try:
            return await operation.invoke(caller, arguments)
        finally:
            with on_behalf_of(None), suppress(UnauthorizedError):
                await caller.node.tasks.enqueue(TASK, SECRET, id=arguments["id"])
    if operation.name in ("unlock", "task.cancel", "task.retry"):
        with suppress(ConflictError):  # See `force_release`.
            await operation.invoke(caller, arguments)
        return None

    async def collect(item: Any) -> None:
        items.append(item)

    caller.send = collect
    with caller.clock.timeout_at(caller.clock.now() + (1.0 if operation.is_stream else inf)):
        items.append(await operation.invoke(caller, arguments))
    return items


def test_every_route_to_every_resource_applies_the_same_rules() -> None:
    async def scenario(cluster: Cluster) -> None:
        matrix = Matrix(cluster)
        await matrix.populate()

        await matrix.try_library(MEMBER, "member")
        await matrix.try_library(CLIENT, "client")
        await matrix.try_commands()
        await matrix.try_scopes()
        await matrix.try_internal_endpoints()

        assert not matrix.failures, "\n".join(matrix.failures)

    run_cluster(scenario, 4, settings=SETTINGS, services=services, first=0, within=1800.0)


def test_every_admin_operation_is_attempted_or_exempt() -> None:
    attempted = {name for resource in RESOURCES for name in resource.commands}
    unscoped = {name for name, each in operations().items() if not each.scope}

    assert {*operations()} <= {*attempted, *SCOPE_ONLY, *SELF_AUTHENTICATED}
    assert unscoped <= {*SELF_AUTHENTICATED}
