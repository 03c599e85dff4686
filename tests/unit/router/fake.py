"""A fake kernel with scripted attempts, beneath the real discovery and router."""

import random
from collections.abc import Awaitable, Callable
from typing import Any, cast

import msgspec
import trio

from microos._base.encoding.codec import encode
from microos._base.security.authorizer import Authorizer
from microos._base.telemetry.metric_registry import Registry
from microos._base.timing.clock import SystemClock
from microos._base.types import Address, BootId, Incarnation, NodeId
from microos._kernel.calls.outgoing import Outcome
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.kernel import Kernel
from microos._kernel.local.runtime import Runtime
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._discovery import Discovery
from microos.discovery._record import ServiceRecord
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError
from microos.gossip.members import GossipMember, MemberState
from microos.router._calls.middleware import CallMiddleware
from microos.router._policy import Policy
from microos.router._router import Router
from microos.router._routing import Routing
from microos.rpc.failure import attach_load
from microos.rpc.messages import LoadReport, ResponseFrame
from microos.settings import Settings
from tests.support.spans import new_recorder

LOAD = LoadReport(0, 10_000)


def node(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


class Sent(msgspec.Struct, frozen=True):
    """One attempt that the router has made."""

    at: float
    node_id: NodeId
    endpoint: str
    body: bytes
    deadline: float
    attempt: int
    metadata: dict[str, str]
    token: str = ""


Script = Callable[[Sent], Awaitable[ResponseFrame]]


async def responds(sent: Sent) -> ResponseFrame:
    """Echo after 10 ms."""
    await trio.sleep(0.010)
    return ResponseFrame(1, LOAD, 0, sent.body)


def raises(make: Callable[[], MicroosError], load: LoadReport | None = None) -> Script:
    """Return a script that fails after 1 ms."""

    async def script(sent: Sent) -> ResponseFrame:
        await trio.sleep(0.001)
        error = make()
        attach_load(error, load)
        raise error

    return script


async def hangs(sent: Sent) -> ResponseFrame:
    """Never respond, and fail at the deadline as the kernel does once a request has been sent."""
    await trio.sleep_until(sent.deadline)
    raise UncertainError("no answer in time", reason="deadline")


def connection_refused() -> UnavailableError:
    return UnavailableError("connection refused", reason="connection_refused")


def draining() -> UnavailableError:
    return UnavailableError("the node is leaving", reason="draining")


def lost() -> UncertainError:
    return UncertainError("the link broke", reason="connection_lost")


class FakeHealth:
    """Records which instances the router reports."""

    def __init__(self) -> None:
        self.failing: list[int] = []

    def set_failing(self, instances: list[int]) -> None:
        self.failing = instances


class FakeKernel:
    """The subset of the kernel that the router uses. `scripts` holds each node's behavior."""

    def __init__(self, numbers: range, *, service: str = "shop", seed: int = 0) -> None:
        # This object stands in for every part of the kernel.
        self.members = self.calls = self.telemetry = self.readiness = self
        self.tasks = self.portal = self
        self.marshal = lambda function: function
        self.metrics = Registry()
        self.recorder = new_recorder()
        self.health = FakeHealth()
        self.access = Authorizer("", lambda denial: None)
        self.node_id = node(0)
        self.settings = Settings()
        self.access = Authorizer("", lambda denial: None)
        self.reason = str
        self.sent: list[Sent] = []
        self.diagnostics: list[object] = []
        self.scripts: dict[NodeId, Script] = {}
        self.default: Script = responds
        self._observers: list[Callable[[], None]] = []
        self._members: dict[NodeId, GossipMember] = {}
        self.runtime = Runtime(
            clock=SystemClock(),
            random=lambda consumer: random.Random(f"{seed}/{consumer}"),
            entropy=bytes,
            network=cast(Any, None),
            disk=cast(Any, None),
            observe=lambda source, diagnostic: self.diagnostics.append(diagnostic),
        )
        self.scheduler = TrioScheduler(self.runtime.clock)
        for number in numbers:
            self.join(number, service)

    def emit(self, source: str, diagnostic: object) -> None:
        self.runtime.observe(source, diagnostic)

    def join(
        self,
        number: int,
        service: str = "shop",
        state: MemberState = MemberState.ALIVE,
        endpoints: tuple[str, ...] = (),
    ) -> None:
        self._members[node(number)] = GossipMember(
            node_id=node(number),
            boot=BootId(1),
            name=f"node-{number}",
            address=Address("127.0.0.1", 1),
            state=state,
            incarnation=Incarnation(1),
            labels={},
            record=encode((ServiceRecord(service, endpoints=endpoints),)),
            record_hash=1,
            states=(),
            since=0.0,
            score=0,
        )
        self.notify()

    def leave(self, number: int) -> None:
        del self._members[node(number)]
        self.notify()

    def notify(self) -> None:
        for observer in self._observers:
            observer()

    # The kernel interface.

    def all(self) -> tuple[GossipMember, ...]:
        return tuple(self._members.values())

    def on_change(self, observer: Callable[[], None]) -> None:
        self._observers.append(observer)
        if self._members:
            observer()

    def add_queues(self, queues: object) -> None:
        pass

    async def attempt(
        self,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        *,
        attempt: int = 1,
        metadata: dict[str, str] | None = None,
        flags: int = 0,
        span: bytes = b"",
        token: str = "",
        streams: object = None,
        fail_if_peer_dead: object = True,
    ) -> ResponseFrame:
        now = self.runtime.clock.now()
        sent = Sent(now, node_id, endpoint, body, deadline, attempt, dict(metadata or {}), token)
        self.sent.append(sent)
        return await self.scripts.get(node_id, self.default)(sent)

    def post(
        self,
        node_id: NodeId,
        endpoint: str,
        body: bytes,
        deadline: float,
        done: Callable[[Outcome], None],
        *,
        attempt: int = 1,
        metadata: dict[str, str] | None = None,
        flags: int = 0,
        span: bytes = b"",
        token: str = "",
        gather: bool = False,
        fail_if_peer_dead: object = True,
    ) -> Callable[[], None]:
        scope = trio.CancelScope()

        async def run() -> None:
            with scope:
                try:
                    outcome: Outcome = await self.attempt(
                        node_id,
                        endpoint,
                        body,
                        deadline,
                        attempt=attempt,
                        metadata=metadata,
                        token=token,
                    )
                except MicroosError as error:
                    outcome = error
                done(outcome)

        trio.lowlevel.spawn_system_task(run)
        return scope.cancel


class Endpoint:
    """A contract whose arguments and result are strings."""

    flags = 0

    def __init__(
        self, name: str = "shop.buy", *, idempotent: bool = False, timeout: float | None = None
    ) -> None:
        self.name = name
        self.idempotent = idempotent
        self.timeout = timeout
        self.encoded = 0

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        self.encoded += 1
        if not all(isinstance(argument, str) for argument in arguments):
            raise RejectedError("expected text", reason="bad_request")
        return "/".join(arguments).encode()

    def decode(self, body: bytes) -> str:
        return body.decode()


def router_on(
    kernel: FakeKernel, *middleware: CallMiddleware, policy: Policy | None = None
) -> Router:
    """Return a router on a fake kernel."""
    fake = cast(Kernel, kernel)
    routing = Routing(
        fake,
        Discovery(fake, ServiceCatalog(fake)),
        middleware=middleware,
        timeout=5.0,
    )
    router = Router(routing)
    if policy is not None:
        router.apply("*", policy)
    return router
