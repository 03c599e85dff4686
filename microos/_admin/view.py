"""The interface of `microos.Node` that the control server uses."""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, Protocol

from microos._cluster.statistics import NodeStatistics
from microos.auth._auth import Auth
from microos.config._config import Config
from microos.db._databases import Databases
from microos.discovery._discovery import Discovery
from microos.event._events import Events
from microos.event._messages import Message
from microos.gossip.members import Member
from microos.kv._kv import Kv
from microos.log._logs import Logs
from microos.metrics._history import History
from microos.metrics._metrics import Metrics
from microos.monitor._monitor import Monitor
from microos.router._router import Router
from microos.router._routes import Routes
from microos.router._selection import Selection
from microos.service._stream import Stream
from microos.sync._lock import Sync
from microos.trace._traces import Traces


class NodeView(Protocol):
    """A node. `Node` itself is defined in a higher layer."""

    discovery: Discovery
    router: Router
    routes: Routes
    auth: Auth
    config: Config
    event: Events
    kv: Kv
    db: Databases
    sync: Sync
    logs: Logs
    metrics: Metrics
    trace: Traces
    history: History
    _http_address: str
    monitor: Monitor

    @property
    def name(self) -> str: ...
    def members(self) -> tuple[Member, ...]: ...
    def statistics(self) -> NodeStatistics: ...
    def _call_json(
        self,
        endpoint: str,
        arguments: tuple[Any, ...],
        *,
        idempotent: bool,
        timeout: float,
        only: Selection | None,
    ) -> Coroutine[Any, Any, bytes] | Stream[bytes]: ...
    async def publish(self, topic: str, message: Any) -> int: ...
    def subscribe(
        self, *patterns: str, group: str = ""
    ) -> AbstractAsyncContextManager[AsyncIterator[Message[Any]]]: ...
    async def backup(self, *, events: bool, stale: bool, timeout: float) -> bytes: ...
    async def restore(self, data: bytes, *, timeout: float) -> None: ...
    async def leave(self) -> None: ...
    def _confirm_left(self) -> None: ...

    @property
    def http_token(self) -> str: ...
