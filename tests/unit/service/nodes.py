"""A fake node that encodes each call and passes the bytes to its own endpoints."""

import math
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

from microos._base.security.authorizer import Authorizer
from microos._base.timing.clock import SystemClock
from microos._base.types import NodeId
from microos._endpoints.remote import contract_of
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.execution.current_node import register_node, unregister_node
from microos._kernel.execution.portal.proxy import SameLoopAdapter
from microos._kernel.execution.scheduler import TrioScheduler
from microos.rpc.messages import HandlerResponse
from microos.service._handler_runner import HandlerRunner
from microos.service._middleware import Middleware
from microos.service._service import Service
from microos.service._serving import serve_endpoints
from microos.settings import RpcSettings


class Contract(Protocol):
    """The properties of a callee that the router needs."""

    @property
    def name(self) -> str: ...
    @property
    def idempotent(self) -> bool | None: ...
    @property
    def timeout(self) -> float | None: ...
    def encode(self, arguments: tuple[Any, ...]) -> bytes: ...
    def decode(self, body: bytes) -> Any: ...


class Sent(IncomingCall, frozen=True):
    """An incoming call, with defaults."""

    caller: NodeId = NodeId("ca11e4")
    source: str = "shop"
    deadline: float = math.inf
    attempt: int = 1
    metadata: Mapping[str, str] = {}


class Node:
    def __init__(
        self,
        *services: Service,
        middleware: Sequence[Middleware] = (),
        remote_traceback: bool = False,
    ) -> None:
        self.diagnostics: list[object] = []
        self.entropy = iter(range(1, 1000))
        self.served = serve_endpoints(
            services,
            application=HandlerRunner(SameLoopAdapter(), self),
            threads=HandlerRunner(SameLoopAdapter(), self),
            observe=self._observe,
            entropy=lambda count: next(self.entropy).to_bytes(count, "big"),
            middleware=middleware,
            clock=TrioScheduler(SystemClock()),
            settings=RpcSettings(remote_traceback=remote_traceback),
            access=Authorizer("", lambda denial: None),
        )

    def _observe(self, source: str, diagnostic: object) -> None:
        assert source == "service"
        self.diagnostics.append(diagnostic)

    async def send(self, sent: Sent) -> bytes:
        response = await self.served[sent.endpoint](sent)
        return response.body if isinstance(response, HandlerResponse) else response

    async def call[*A, R](
        self,
        remote: Callable[[*A], Coroutine[Any, Any, R]],
        *args: *A,
        key: str | None = None,
        timeout: float | None = None,
    ) -> R:
        contract: Contract = contract_of(remote)
        deadline = 100.0 + (timeout or contract.timeout or 5.0)
        sent = Sent(contract.name, contract.encode(args), deadline=deadline)
        result: R = contract.decode(await self.send(sent))
        return result


@contextmanager
def open_now(*nodes: object) -> Iterator[None]:
    """Register `nodes` as open within the block."""
    for node in nodes:
        register_node(node)
    try:
        yield
    finally:
        for node in nodes:
            unregister_node(node)
