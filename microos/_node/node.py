"""`Node`: one member of the cluster, with one attribute per feature."""

from __future__ import annotations

import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar, TypeVarTuple, overload

import trio

from microos._admin.connections import ControlConnections
from microos._admin.node_service import node_service
from microos._base import limits
from microos._base.arguments import require_seconds, require_str
from microos._base.handle import Handle, any_thread, in_caller, in_node
from microos._cluster.calls.outgoing import CallerStreams
from microos._cluster.calls.streams import ItemReceiver
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import NodeStatistics, QueueStatistics
from microos._node.service_host import ServiceHost
from microos._portal.portal import Portal
from microos._portal.proxy import Adapter, SameLoopAdapter, adapt_middleware
from microos._portal.threads import ThreadBridge
from microos._values import UNTYPED, Codec, codec_of
from microos.auth._auth import Auth
from microos.auth._driver import AuthDriver
from microos.config._config import Config
from microos.db._databases import Databases
from microos.discovery._discovery import Discovery
from microos.errors import NoQuorumError, RejectedError
from microos.event._events import Events
from microos.event._log import EventLog
from microos.event._transient import MessageBus, MessageReader
from microos.gossip.members import GossipMember
from microos.kv._driver import StoreDriver
from microos.kv._durable import DurableStore
from microos.kv._kv import Kv
from microos.kv._losses import DataLossReporter
from microos.log._logs import Logs
from microos.metrics._history import History
from microos.metrics._metrics import Metrics
from microos.monitor._monitor import Monitor
from microos.monitor._platform_events import PlatformEvents
from microos.router._middleware import filter_middleware
from microos.router._router import Router
from microos.router._routes import Routes
from microos.router._selection import Fallback, InstanceSelector, select
from microos.service import _current as current
from microos.service._endpoint import JsonContract, TypedContract
from microos.service._remote import contract_of
from microos.service._service import Service, service_records
from microos.service._serving import HandlerRunner, bind_checks, bind_leader_tasks
from microos.service._stream import Stream, call_with_arguments
from microos.sync._leader_task import LeaderTasks
from microos.sync._lock import Sync
from microos.trace._traces import Traces

R = TypeVar("R")
T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

MakeAdapter = Callable[[Portal, ThreadBridge], Adapter]
"""Makes the adapter that runs the functions of the program."""


def in_own_loop(portal: Portal, threads: ThreadBridge) -> Adapter:
    return SameLoopAdapter()


class Node(Handle):
    """One member of the cluster, with one attribute per feature."""

    discovery: Discovery
    """Service discovery: which nodes offer which services."""
    router: Router
    """Load balancing, retries and circuit breakers of outgoing calls."""
    routes: Routes
    """Traffic splits between the versions of a service."""
    auth: Auth
    """Authentication and authorization."""
    config: Config
    """Configuration that all nodes share."""
    event: Events
    """Durable events."""
    kv: Kv
    """The replicated key-value store."""
    db: Databases
    """Typed tables in external databases."""
    sync: Sync
    """Distributed locks and leader election."""
    metrics: Metrics
    """Metrics of this node and of the cluster."""
    logs: Logs
    """Log search and log levels across the cluster."""
    trace: Traces
    """Distributed tracing."""
    history: History
    """The recent traffic of all nodes."""
    monitor: Monitor
    """The health of services and nodes."""

    def __init__(
        self,
        kernel: Kernel,
        services: Sequence[Service] = (),
        middleware: Sequence[Callable[..., Any]] = (),
        program: MakeAdapter = in_own_loop,
    ) -> None:
        self._kernel = kernel
        self._token = trio.lowlevel.current_trio_token()
        settings, runtime = kernel.settings, kernel.runtime
        self._has_left = trio.Event()
        self._http_address = ""
        """HOST:PORT of the HTTP server of `microos-node`."""
        self._services = (*services, node_service(self))

        self._portal = Portal(kernel.tasks.spawn)
        threads = ThreadBridge(self._portal, settings.rpc.threads, runtime.observe)
        adapter = program(self._portal, threads)
        runtime.loop.ping = adapter.ping
        kernel.shutdown.leases.overdue.callbacks.append(self._portal.abandon_cleanups)
        self._for_program = adapter.wrap(self)
        """This node, as the program uses it."""
        self._for_threads = threads.wrap(self)
        middleware = [adapt_middleware(each, adapter) for each in middleware]
        self._has_middleware = bool(
            filter_middleware("call", middleware) or filter_middleware("attempt", middleware)
        )

        self.discovery = Discovery(kernel)
        runners = (
            HandlerRunner(adapter, self._for_program),
            HandlerRunner(threads, self._for_threads),
        )
        self._host = ServiceHost(kernel, self.discovery, *runners, middleware)
        self._create_features(services, middleware, adapter)

        control = ControlConnections(self, runtime.clock, kernel.access)
        kernel.transport.links.on_control = control.serve
        kernel.telemetry.add_queues(self._portal_queues)
        kernel.telemetry.add_queues(control.queues)

    def _create_features(
        self,
        services: Sequence[Service],
        middleware: Sequence[Callable[..., Any]],
        adapter: Adapter,
    ) -> None:
        """Create each feature after those that it builds on."""
        kernel, settings, host = self._kernel, self._kernel.settings, self._host
        self.router = Router(
            kernel,
            self.discovery,
            middleware=middleware,
            timeout=settings.rpc.timeout,
            zone=settings.ring.zone,
            executor=adapter.run_function,
        )
        names = [service.name for service in services]
        # The name of a client has a random suffix, which no config document could anticipate.
        scopes = [*names, settings.name] if settings.name else names
        self.config = Config(kernel, kernel.name, scopes, adapter.run_function)
        self.sync = Sync(kernel, settings.sync, kernel.name)
        LeaderTasks(kernel, self.sync, host.tasks(services))
        driver = StoreDriver(kernel, settings.kv, participates=settings.ring.participate)
        losses = DataLossReporter(kernel, driver).machine
        self.kv = Kv(kernel, driver, DurableStore(kernel), losses, settings.kv.timeout)
        self.routes = Routes(kernel, self.router, self.config)
        self.metrics = Metrics(kernel, self.statistics)
        self.trace = Traces(kernel, self.kv, settings.trace, kernel.name, "".join(names[:1]))
        self.logs = Logs(kernel, kernel.name, self.discovery, self.config)
        self.history = History(kernel, self.statistics)
        self.monitor = Monitor(kernel, kernel.name, self.discovery, host.checks(services))
        host.serve(self._services)
        subscribers = {
            subscription.name: host.subscriber(endpoint)
            for service in self._services
            for endpoint, subscription in service._subscribers
        }
        self._messages = MessageBus(kernel, self.discovery, subscribers)
        origin = names[0] if names else kernel.name
        self._auth = AuthDriver(kernel, settings.auth, kernel.name, names)
        self.auth = Auth(kernel, self._auth)
        self.event = Events(kernel, self._messages, name=kernel.name, origin=origin)
        if settings.event.platform and not settings.client:
            PlatformEvents(kernel, self.event, kernel.name)
        for service in self._services:
            for endpoint, durable in service._durable_subscribers:
                self.event._consumer_groups.add(durable, host.subscriber(endpoint))
        self.db = Databases(
            kernel, self.discovery, self.router, self.config, self.event, kernel.name, self._offer
        )

    def _offer(self, service: Service) -> None:
        """Run a service of microos from now on."""
        self._host.serve([service])
        own = HandlerRunner(SameLoopAdapter(), None)
        clock = self._kernel.runtime.clock
        self.monitor._checks.add(bind_checks([service], application=own, threads=own, clock=clock))
        tasks = bind_leader_tasks([service], application=own, threads=own, clock=clock)
        LeaderTasks(self._kernel, self.sync, tasks)

    def _portal_queues(self) -> tuple[QueueStatistics, ...]:
        size, bound = self._portal.waiting, limits.PORTAL_BATCH
        return (QueueStatistics("portal.requests", size, bound, "wait", 0),)

    def _announce(self) -> None:
        """Announce the services. The node must have started."""
        for record in service_records(self._services):
            self.discovery.announce(
                record.name,
                version=record.version,
                host=record.host,
                port=record.port,
                labels=record.labels,
                endpoints=record.endpoints,
                schemas=record.schemas,
                subscriptions=record.subscriptions,
            )

    @overload
    def call(
        self,
        callee: Callable[[*Arguments], Coroutine[Any, Any, R]],
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        fallback: Fallback = ...,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def call(  # type: ignore[overload-overlap]
        self,
        callee: Callable[[*Arguments], AsyncIterator[R] | Iterator[R]],
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        fallback: Fallback = ...,
    ) -> Stream[R]: ...
    @overload
    def call(
        self,
        callee: Callable[[*Arguments], R],
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        fallback: Fallback = ...,
    ) -> Coroutine[Any, Any, R]: ...
    @any_thread
    def call(
        self,
        callee: Callable[[*Arguments], Any],
        *arguments: *Arguments,
        timeout: float | None = None,
        key: str | None = None,
        node: str | None = None,
        version: str | None = None,
        labels: Mapping[str, str] | None = None,
        fallback: Fallback = "none",
    ) -> Any:
        """Call an endpoint on the best available instance.

        `await` it for the result. If the endpoint yields, read it with `async for` instead.

        Args:
            callee: A remote made by `microos.remote`, or a declared handler.
            arguments: The arguments of the handler. Type checkers compare them with its parameters,
                unless `callee` is a remote. One may be an async iterator, whose items are sent as
                the handler reads them.
            timeout: Longest time for all attempts together [s]. Default: the endpoint's timeout,
                else `rpc.timeout`, or no limit if there is a stream. Inside a handler it is cut to
                the caller's remaining time.
            key: Calls with the same key go to the same instance while that instance is usable.
            node: Name or id of the only node that may be called.
            version: Only call instances of this version.
            labels: Only call instances that have these labels.
            fallback: `any`: if none of these instances is usable, call another one. `none`: fail.

        Raises:
            NoMemberError: No instance is known, usable or selected.
            CircuitOpenError: The circuit breakers of all instances are open.
            UnavailableError: Nothing happened; it is safe to try again.
            UncertainError: The call may have run; retry only idempotent calls.
            RejectedError: The arguments or the caller were refused.
            RemoteError: The handler raised an exception.
            TypeError: An argument of this method has the wrong type.
        """
        if timeout is not None:
            require_seconds("timeout", timeout)
        if key is not None:
            require_str("key", key)
        only = select(node, version, labels, fallback)
        contract = contract_of(callee)
        values, stream = contract.without_stream(arguments)
        if timeout is None and contract.timeout is None and (stream is not None or contract.yields):
            timeout = math.inf
        call: Callable[..., Any] = partial(self.router._call, timeout=timeout, key=key, only=only)
        if stream is not None:
            call = partial(call_with_arguments, contract.name, stream, contract.encode_item, call)
        if self._has_middleware:
            # Middleware works with the values themselves, so the router encodes and decodes them.
            call = partial(call, contract, values)
        elif contract.yields:
            call = partial(call, contract.encoded, (contract.encode(values),))
        else:
            return _call_encoded(contract, values, call)
        if contract.yields:
            return self._stream(contract.name, contract.result_codec, call)
        return call()

    def _stream(self, name: str, codec: Codec[T], call: Callable[..., Awaitable[Any]]) -> Stream[T]:
        """Return the results of a call, which `call(streams=...)` makes."""
        results = ItemReceiver[T](
            name,
            codec.hint,
            clock=self._kernel.runtime.clock,
            idle=self._kernel.settings.rpc.idle,
            at_caller=True,
            decode=codec.decode,
        )
        begin = partial(call, streams=CallerStreams(None, results))
        return Stream(begin, results, self._kernel.tasks.spawn)

    @any_thread
    def _call_json(
        self,
        endpoint: str,
        arguments: tuple[Any, ...],
        *,
        idempotent: bool,
        timeout: float,
        only: InstanceSelector | None,
        lasts: float = math.inf,
    ) -> Coroutine[Any, Any, bytes] | Stream[bytes]:
        """Call an endpoint with plain values; the result, or each item, is a JSON text.

        Args:
            timeout: Longest wait for the result [s].
            lasts: Longest duration of a stream [s].
        """
        service, _, function = endpoint.rpartition(".")
        yields = "yields" in (self.discovery.schema(service, function) or {})
        contract = JsonContract(endpoint, idempotent=idempotent, yields=yields)
        if not yields:
            return self.router._call(contract, arguments, timeout=timeout, only=only)
        call = partial(self.router._call, contract, arguments, timeout=lasts, only=only)
        return self._stream(endpoint, codec_of(bytes, endpoint), call)

    @in_caller
    async def publish(self, topic: str, message: Any) -> int:
        """Send a message to all subscribers of a topic; return how many there are.

        Each group counts as one subscriber, and one of its members receives the message. The
        message is delivered at most once: it is lost if its subscriber stops or is overloaded.

        Args:
            topic: Words joined by dots, e.g. `order.placed`.
            message: Up to 1 MiB, of any supported type.

        Raises:
            TypeError: The message cannot be encoded.
            ValueError: The topic is invalid.
            LimitError: The message is too long.
        """
        data = UNTYPED.encode(message, f"cannot publish to {topic!r}")
        return await in_node(self._messages.publish(topic, data))

    @overload
    def subscribe(self, *patterns: str, type: type[T], group: str = ...) -> MessageReader[T]: ...
    @overload
    def subscribe(
        self, *patterns: str, type: Any = ..., group: str = ...
    ) -> MessageReader[Any]: ...
    @any_thread
    def subscribe(self, *patterns: str, type: Any = Any, group: str = "") -> MessageReader[Any]:
        """Return an async iterator over the messages that are published to these topics.

            async with node.subscribe("order.*", type=Order) as messages:
                async for message in messages: ...

        The subscription starts when you enter the block, or at the first read without one.
        Services declare their handlers with `Service.on` instead.

        Args:
            patterns: Topics. `*` replaces one word, `**` any number of words.
            type: Of the messages. Others are dropped and logged.
            group: Only one subscriber of each group receives a message. Default: this one always
                does.
        """
        return self._messages.subscribe(*patterns, type=type, group=group)

    @property
    def id(self) -> str:
        """The node's id, 32 hex digits. It is kept in the data directory."""
        return self._kernel.node_id

    @property
    def name(self) -> str:
        """The node's name, as logs and the command line show it."""
        return self._kernel.name

    @property
    def address(self) -> str:
        """HOST:PORT on which the node listens."""
        return str(self._kernel.local.address)

    @property
    def http_token(self) -> str:
        """The HTTP API of every node of the cluster requires it. `microos console` prints it.

        It is empty until the node knows its cluster. No request is allowed then.
        """
        import hmac  # Imported here because few programs need it.

        keyring = self._kernel.keyring
        key = keyring.first if keyring else self._kernel.local.cluster_id
        return hmac.digest(key, b"microos http 1", "sha256").hex() if key else ""

    @property
    def cluster(self) -> str:
        """The label of the cluster."""
        return self._kernel.settings.cluster

    @property
    def _has_secret(self) -> bool:
        """Whether the cluster has a secret, so that all its traffic is encrypted."""
        return self._kernel.keyring is not None

    @any_thread
    def members(self) -> tuple[GossipMember, ...]:
        """Return all known members including this node, sorted by id. No I/O."""
        return self._kernel.members.all()

    async def wait_ready(self, timeout: float = math.inf) -> None:
        """Wait until this node has joined the cluster, has caught up, and holds its own data.

        That means its replicas of the store and its durable events, so a rollout that waits for
        this on each node loses nothing. The condition latches: once met, it stays met even if a
        peer fails. Clients hold no data and skip it.

        The node's durable subscribers have then joined their groups. If it has an account
        (`auth.client_id`), its first token has been requested.

        Raises:
            NoQuorumError: The node was not ready within `timeout` seconds; the message says why.
        """
        require_seconds("timeout", timeout)
        clock = self._kernel.runtime.clock
        deadline = clock.now() + timeout
        await self._kernel.readiness.wait_ready(timeout)
        with clock.timeout_at(deadline):
            await self.event._consumer_groups.wait_joined()
            await self._kernel.readiness.has_data.wait()
            await self._auth.own_token.has_tried.wait()
        waiting = self.event._consumer_groups.waiting()
        if waiting:
            raise NoQuorumError(
                f"the node is not ready after {timeout:g} s: {waiting[0]} has not joined its group "
                "of subscribers; wait longer, or look at the warnings in the log"
            )
        if missing := self._kernel.readiness.missing_data():
            raise NoQuorumError(
                f"the node is not ready after {timeout:g} s: {missing}; wait longer, or run "
                "`microos doctor`",
                reason="replicas",
            )

    async def wait_failed(self) -> str:
        """Wait until the node fails because of its own files; return the reason."""
        await self._kernel.readiness.failed.wait()
        return self._kernel.readiness.reason()

    async def leave(self) -> None:
        """Leave the cluster for good, as `microos leave` does. End the block afterwards.

        Without this call the end of the block only stops the node. A stopped voter with a data
        directory keeps its vote in the Raft group until `raft.dead_after`.

        Raises:
            ShutdownError: The node has left without handing over all its data.
        """
        await self._kernel.shutdown.leave()
        if self._kernel.shutdown.error is not None:
            raise self._kernel.shutdown.error

    @any_thread
    def abort_shutdown(self) -> None:
        """Make the node's shutdown stop waiting for running handlers and for its data to move.

        Call it on a second SIGTERM or SIGINT if your application handles signals itself. It returns
        immediately and is safe in any thread and in signal handlers. If data is left behind, the
        node's block raises `ShutdownError`. A call before the shutdown takes effect when it begins.
        """
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._kernel.shutdown.abort)

    async def wait_left(self) -> None:
        """Wait until `microos leave` has removed this node. The process should then exit."""
        await self._has_left.wait()

    def _confirm_left(self) -> None:
        """Make `wait_left` return."""
        self._has_left.set()

    async def backup(
        self, *, events: bool = False, stale: bool = False, timeout: float = 10.0
    ) -> bytes:
        """Return config with history, accounts, rules and durable buckets as a file's contents.

        All of it belongs to one position of the log. With a cluster secret, the file is encrypted.

        Args:
            events: Include the durable events.
            stale: Copy what this node knows, if no majority of the voters answers.
            timeout: Longest wait for a majority [s].

        Raises:
            NoQuorumError: No majority of the voters answered in time.
            LimitError: There are too many events.
            RejectedError: This node is a client.
        """
        from microos._node.backup import backup  # Rarely needed.

        require_seconds("timeout", timeout)
        log = self._event_log()
        buckets = self.kv._durable.declared
        return await backup(
            self._kernel, log if events else None, buckets, stale=stale, timeout=timeout
        )

    async def restore(self, data: bytes, *, timeout: float = 30.0) -> None:
        """Replace the data of the cluster by those that `backup` returned, here or elsewhere.

        Locks and in-memory buckets stay as they are. Fencing tokens are above all earlier ones.
        Changes that other nodes make meanwhile are lost.

        Raises:
            NoQuorumError: No majority of the voters answered in time. Nothing was changed.
            UncertainError: The data were replaced, but this node was not ready again in time.
            RejectedError: The data are no backup, or were encrypted with another secret, or this
                node does not vote. Nothing was changed.
        """
        from microos._node.backup import restore  # Rarely needed.

        require_seconds("timeout", timeout)
        await restore(self._kernel, self._event_log(), data, timeout=timeout)

    def _event_log(self) -> EventLog:
        log = self.event._log
        if log is None:
            raise RejectedError(
                f"node {self.name!r} is a client and has no copy of the data; ask a member"
            )
        return log

    def statistics(self) -> NodeStatistics:
        """Return the node's current state and counters, and every queue with its bound. No I/O."""
        return self._kernel.statistics()

    def __repr__(self) -> str:
        return f"<Node {self.name} {self.address} {self._kernel.readiness.reason() or 'ready'}>"


@in_caller
async def _call_encoded(
    contract: TypedContract, arguments: tuple[Any, ...], call: Callable[..., Any]
) -> Any:
    body = contract.encode(arguments)
    return contract.decode(await in_node(call(contract.encoded, (body,))))


def current_node() -> Node:
    """Return the node of the running handler, else the only open node of the process.

    Raises:
        RuntimeError: No node is open, or more than one.
    """
    node: Node = current.current_node()
    return node
