"""Simulated sites that run the shop, with the controls that an operator has.

Circumstances overlap, so none of them can assume that a machine is running. They *hold* it down
instead, and it starts again once the last hold has gone.
"""

import asyncio
import importlib.util
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import cache
from math import inf
from random import Random
from types import ModuleType
from typing import Any, Literal
from unittest.mock import patch

import microos
from microos.auth import acting_as
from microos.monitor import Finding
from microos.testing import Cluster
from tests.support.pairs import judge, shop
from tests.support.pairs.books import GUEST, PASSWORD, USERS, Books, Customers, Loss, now
from tests.support.pairs.journal import SIMULATED, Entry
from tests.support.pairs.outside import MAIL_SERVERS, PROVIDERS

Way = Literal["stop", "power cut", "lost disk"]
"""How a machine goes down."""

RETRY_INTERVAL = 1.0
"""Seconds after which an operator or a supervisor tries again."""

OPERATOR_ATTEMPTS = 300
"""How often they try, which outlasts any two circumstances."""

RECOVERY = 20.0
"""Seconds after an outage within which visitors have to be served again."""


class OperatorError(Exception):
    """The cluster doesn't let the operator finish a runbook."""


@cache
def release(number: int) -> ModuleType:
    """Import a release of the shop, beside the others."""
    assert shop.__spec__ is not None
    assert shop.__spec__.loader is not None
    module = importlib.util.module_from_spec(shop.__spec__)
    with (
        patch.dict("os.environ", SHOP_RELEASE=str(number)),
        patch.dict("sys.modules", {shop.__name__: module}),
    ):
        shop.__spec__.loader.exec_module(module)
    return module


class Machine:
    """A machine whose node is kept running, as by systemd, unless something holds it down."""

    def __init__(self, site: Site, number: int, *, is_member: bool, has_shop: bool) -> None:
        self.number = number
        self.is_member = is_member
        self.has_shop = has_shop
        self.settings: dict[str, Any] = {} if is_member else {"client": True}
        """The overrides for the next start."""
        self.node: microos.Node | None = None
        """The node, from when it has opened until it is told to stop."""
        self._site = site
        self._holds = 0
        self._transition: asyncio.Task[None] | None = None
        """The latest start or graceful stop."""

    def start(self) -> None:
        self._transition = self._site.tasks.create_task(self._open())

    async def _open(self) -> None:
        nodes = self._site.nodes
        await self._site.retry(lambda: nodes.open(self.number, **self.settings))
        self.node = nodes[self.number]

    @asynccontextmanager
    async def held_down(self, way: Way) -> AsyncIterator[None]:
        nodes = self._site.nodes
        self._holds += 1
        node, self.node = self.node, None

        if way == "stop" and node is not None:
            self._transition = self._site.tasks.create_task(nodes.stop(self.number))
        elif way != "stop" or self._holds == 1:
            # A node that is still starting has nothing to hand over, so even a stop may kill it.
            nodes.crash(self.number, silent=way != "stop", power=way != "stop")
            if self._transition is not None:
                self._transition.cancel()
        if self._transition is not None:
            await asyncio.wait([self._transition])
        if way == "lost disk":
            nodes.erase_disk(self.number)

        yield

        self._holds -= 1
        if not self._holds:
            self.start()


class Site:
    """A simulated cluster, its customers and its operator."""

    def __init__(
        self, name: str, nodes: Cluster, tasks: asyncio.TaskGroup, seed: int, members: int
    ) -> None:
        self.name = name
        self.nodes = nodes
        self.tasks = tasks
        self.random = Random(f"{seed}/{name}")
        self.books = Books()
        self.customers = Customers(name, self.books, self._send, self.random)
        self.provider = PROVIDERS[name]
        self.mail_server = MAIL_SERVERS[name]
        self.imports: Sequence[judge.Site] = ()

        self.machines: list[Machine] = []
        for number in range(members):
            has_shop = "orders" in nodes[number].discovery.services()
            self.machines.append(Machine(self, number, is_member=True, has_shop=has_shop))
            self.machines[number].node = nodes[number]
        self.script_settings: dict[str, Any] = {"client": True}
        """The overrides for a new process."""
        self._idle_machines: list[int] = []
        self._tokens: dict[str, str] = {}

        self.restarting = asyncio.Lock()
        """Held for each step of a rolling restart, so that two rollouts take turns."""
        self.runbook = asyncio.Lock()
        """Held during the runbooks that no operator would follow at the same time."""
        self._suspensions = 0
        self._is_awake = asyncio.Event()
        self._is_awake.set()

    @property
    def members(self) -> list[Machine]:
        return [each for each in self.machines if each.is_member]

    def add_client(self, *services: microos.Service, **settings: Any) -> Machine:
        machine = Machine(self, self.nodes.add_machine(), is_member=False, has_shop=True)
        machine.settings.update(settings)
        self.machines.append(machine)
        self.nodes.deploy(machine.number, *services)
        machine.start()
        return machine

    # What the customers and the judge use.

    async def sign_up_users(self) -> None:
        for user in USERS:
            accounts = self.any_member().auth.accounts
            await accounts.create(user, secret=PASSWORD, scopes=["customer"], user=True)

    async def _send(self, user: str, endpoint: str, request_id: str) -> list[str]:
        """Do what the shop's gateway does, on a machine that the load balancer has picked."""
        node = self.any_shop()
        handler = microos.remote(endpoint, returns=list[str])
        if user == GUEST:
            return await node.call(handler, request_id)
        try:
            identity = await node.auth.verify(self._tokens.get(user, ""))
        except microos.UnauthorizedError:
            self._tokens[user] = (await node.auth.issue(user, PASSWORD, user=True)).access_token
            identity = await node.auth.verify(self._tokens[user])
        with acting_as(identity):
            return await node.call(handler, request_id)

    @asynccontextmanager
    async def new_process(self, *services: microos.Service) -> AsyncIterator[microos.Node]:
        number = self._idle_machines.pop() if self._idle_machines else self.nodes.add_machine()
        self.nodes.deploy(number, *services)
        await self.nodes.open(number, **self.script_settings)
        try:
            await self.nodes[number].wait_ready(30.0)
            yield self.nodes[number]
        finally:
            await self.nodes.stop(number)
            self._idle_machines.append(number)

    def journal(self) -> Sequence[Entry]:
        return SIMULATED

    def tracebacks(self) -> list[str]:
        lines = self.nodes.logged()
        return [line.fields["traceback"] for line in lines if line.fields.get("traceback")]

    # What the operator uses.

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Declare that visitors may get errors during the block, and shortly afterward."""
        declared = self.books.declare(Loss.REQUESTS, now())
        yield
        declared.until = now() + RECOVERY

    def any_member(self) -> microos.Node:
        return self._pick(self.members)

    def any_shop(self) -> microos.Node:
        return self._pick([each for each in self.machines if each.has_shop])

    def _pick(self, machines: Sequence[Machine]) -> microos.Node:
        nodes = [each.node for each in machines if each.node and each.node.statistics().ready]
        if not nodes or self._suspensions:
            raise microos.UnavailableError("no machine passes its readiness probe")
        return self.random.choice(nodes)

    async def retry[T](self, action: Callable[[], Awaitable[T]]) -> T:
        """Repeat an action until it raises no microos error."""
        for _ in range(OPERATOR_ATTEMPTS):
            await self.awake()
            try:
                return await action()
            except microos.MicroosError as error:
                last_error = error
            await asyncio.sleep(RETRY_INTERVAL)
        raise OperatorError(repr(last_error))

    async def operate[T](self, action: Callable[[microos.Node], Awaitable[T]]) -> T:
        """Use any member as an administrator, and try again until that works."""

        async def attempt() -> T:
            with self.nodes.as_operator():
                return await action(self.any_member())

        return await self.retry(attempt)

    async def command(self, operation: str, /, **arguments: Any) -> Any:
        """Run a `microos` command against any member, and try again until that works."""

        async def attempt() -> Any:
            token = await self.office_token()
            number = self.machine_of(self.any_member()).number
            return await self.nodes.ask(number, operation, token=token, **arguments)

        return await self.retry(attempt)

    async def show_key(self, bucket: str, key: str) -> str:
        return str(await self.command("kv.get", bucket=bucket, key=key))

    def machine_of(self, node: microos.Node) -> Machine:
        return next(each for each in self.machines if each.node is node)

    async def office_token(self) -> str:
        """Return an administrator's token, or an empty string if the site has no such account."""
        if not (office := self.script_settings.get("auth")):
            return ""
        issued = await self.any_member().auth.issue(office["client_id"], office["client_secret"])
        return issued.access_token

    async def read_doctor(self) -> list[Finding]:
        """Return the findings of a member that can see the whole cluster."""

        async def read(node: microos.Node) -> list[Finding]:
            findings = await self.books.read_doctor(node)
            for finding in findings:
                if finding.check in ("no_leader", "unknown"):
                    raise microos.UnavailableError(finding.problem)
            return findings

        return await self.operate(read)

    async def ready(self) -> None:
        """Wait until all machines pass their readiness probes, as a rollout does."""

        async def probe() -> None:
            for machine in self.machines:
                if machine.node is None:
                    raise microos.UnavailableError(f"machine {machine.number} doesn't start")
                await machine.node.wait_ready(RETRY_INTERVAL)

        await self.retry(probe)

    async def whole(self) -> None:
        """Wait until another machine may fail, as the runbooks do before they stop one."""

        async def doctor(node: microos.Node) -> None:
            for finding in await node.monitor.findings():
                is_at_risk = finding.check in ("quorum_at_risk", "under_replicated", "node_down")
                if is_at_risk and finding.level == "critical":
                    raise microos.UnavailableError(finding.problem)
            if len(node.statistics().voters) < len(self.members):
                raise microos.UnavailableError("not all members vote")

        await self.ready()
        await self.operate(doctor)

    async def restart_in_turn(
        self, change: Callable[[Machine], object], interval: float = 0.0
    ) -> None:
        """Restart one machine after the other, and change each while it is down.

        Args:
            interval: Seconds for which each machine serves visitors before the next one restarts.
        """
        for machine in list(self.machines):
            async with self.restarting:
                await self.ready()
                with self.outage() if self.members == [machine] else nullcontext():
                    async with machine.held_down("stop"):
                        change(machine)
                    await self.ready()
            await asyncio.sleep(interval)

    @asynccontextmanager
    async def all_down(self, way: Way) -> AsyncIterator[None]:
        """Take all machines down at the same moment."""
        async with AsyncExitStack() as holds:
            await asyncio.gather(
                *[holds.enter_async_context(each.held_down(way)) for each in self.machines]
            )
            if way == "power cut":
                self.books.declare(Loss.IN_MEMORY_KEYS, -inf, now())
            elif way == "lost disk":
                self.books.declare(Loss.WHOLE_CLUSTER, -inf, now())
            yield

    @asynccontextmanager
    async def suspended(self) -> AsyncIterator[None]:
        """Keep the operator and the customers away, whose retries would make a month expensive."""
        self._suspensions += 1
        self._is_awake.clear()
        yield
        self._suspensions -= 1
        if not self._suspensions:
            self._is_awake.set()

    async def awake(self) -> None:
        while self._suspensions:
            await self._is_awake.wait()

    async def pause(self, seconds: float) -> None:
        """Suspend every process, as `docker pause` or a virtual machine's snapshot does."""
        async with self.suspended():
            for machine in self.machines:
                self.nodes.pause(machine.number, seconds)
            await asyncio.sleep(seconds)
