"""`Node`, the object through which an application uses the cluster."""

from __future__ import annotations

import hmac
import math
from collections.abc import (
    AsyncIterable,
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
from typing import Any, ParamSpec, TypeVar, TypeVarTuple, cast, overload

import trio

import microos.event
from microos._base import limits
from microos._base.arguments import require_seconds
from microos._base.callbacks import do_nothing
from microos._cluster.calls.outgoing import CallerStreams
from microos._cluster.calls.streams import ItemReceiver
from microos._cluster.kernel import Kernel
from microos._cluster.statistics import NodeStatistics, QueueStatistics
from microos._endpoints.endpoint import BoundContract, JsonContract, TypedContract
from microos._endpoints.remote import (
    OPTION_NAMES,
    Caller,
    CallOptions,
    call_options,
    contract_of,
    take_options,
)
from microos._endpoints.stream import Stream, call_with_arguments, wrap_iterators
from microos._execution import current_node as current
from microos._execution.handle import Handle, any_thread, current_front_end, in_caller, in_node
from microos._execution.portal.portal import Portal
from microos._execution.portal.proxy import Adapter, SameLoopAdapter
from microos._execution.portal.threads import BlockingFrontEnd
from microos._execution.scheduler import Scheduler, TaskScheduler
from microos._node.backup import backup, restore
from microos._node.node_service import node_service
from microos._node.service_host import ServiceHost
from microos._security.access import ADMIN
from microos._values import UNTYPED, Codec, codec_of
from microos.auth._auth import Auth
from microos.auth._driver import AuthDriver
from microos.config._config import Config
from microos.db._databases import Databases
from microos.discovery._discovery import Discovery
from microos.errors import NoQuorumError, RejectedError
from microos.event._events import Events
from microos.event._log import EventLog
from microos.event._transient import MessageBus
from microos.gossip.members import GossipMember
from microos.kv._driver import StoreDriver
from microos.kv._durable import DurableStore
from microos.kv._engine_bucket import BucketEngines
from microos.kv._gateway import StoreGateway
from microos.kv._kv import Kv
from microos.kv._losses import DataLossReporter
from microos.log._logs import Logs
from microos.metrics._history import History
from microos.metrics._metrics import Metrics
from microos.monitor._engine import HealthEngine
from microos.monitor._inventory_recorder import InventoryRecorder
from microos.monitor._monitor import Monitor
from microos.monitor._own_events import ClientEventSender
from microos.monitor._platform_events import PlatformEvents
from microos.router._middleware import filter_middleware
from microos.router._router import Router
from microos.router._routes import Routes
from microos.router._selection import Fallback, InstanceSelector
from microos.service._service import Service, service_records
from microos.service._serving import HandlerRunner, bind_checks, bind_leader_tasks
from microos.sync._leader_task import LeaderTasks
from microos.sync._lock import Sync
from microos.task._cron import schedule_tasks
from microos.task._inspector import TaskInspector
from microos.task._tasks import Tasks
from microos.trace._traces import Traces

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

AdapterFactory = Callable[[Portal, BlockingFrontEnd], Adapter]
"""Creates the adapter that runs the application's callbacks."""


def same_loop_adapter(portal: Portal, threads: BlockingFrontEnd) -> Adapter:
    return SameLoopAdapter()


class Node(Handle):
    """This process's membership in a cluster, and the entry point to every feature.

    Don't instantiate this class; get a node from `microos.open`, `microos.aio.open` or
    `microos.blocking.open`. The methods are the same in all three front ends, except that the
    `microos.blocking` methods block instead of returning awaitables.

    Example:
        >>> _ = await node.kv.bucket("greetings").put("en", "hello")
        >>> await node.kv.bucket("greetings").get("en")
        'hello'
        >>> [member.name for member in node.members()] == [node.name]
        True
    """

    discovery: Discovery
    """Service discovery: which nodes offer which services."""
    router: Router
    """Load balancing, retries and circuit breakers for outgoing calls."""
    routes: Routes
    """Traffic splits between the versions of a service."""
    auth: Auth
    """Authentication and authorization."""
    config: Config
    """Dynamic configuration, replicated to every node."""
    events: Events
    """Durable events."""
    tasks: Tasks
    """Background tasks."""
    kv: Kv
    """The replicated key-value store."""
    db: Databases
    """Typed tables in external databases."""
    sync: Sync
    """Distributed locks and leader election."""
    metrics: Metrics
    """Metrics for this node and for the cluster."""
    logs: Logs
    """Log search and log levels across the cluster."""
    traces: Traces
    """Distributed tracing."""
    history: History
    """Recent call statistics from all nodes."""
    monitor: Monitor
    """Health checks for services and nodes."""

    def __init__(
        self,
        kernel: Kernel,
        services: Sequence[Service] = (),
        middleware: Sequence[Callable[..., Any]] = (),
        make_adapter: AdapterFactory = same_loop_adapter,
    ) -> None:
        self._kernel = kernel
        self._token = trio.lowlevel.current_trio_token()
        settings, runtime = kernel.settings, kernel.runtime
        self._has_left = trio.Event()
        self._http_address = ""
        """The HOST:PORT of the HTTP server, if this node is a `microos-node` daemon."""

        self._portal = kernel.tasks.portal
        threads = BlockingFrontEnd(self._portal, settings.rpc.threads, runtime.observe)
        adapter = make_adapter(self._portal, threads)
        runtime.loop.ping = adapter.ping
        kernel.shutdown.leases.overdue.callbacks.append(self._portal.abandon_cleanups)
        self._for_application = adapter.wrap(self)
        """This node, wrapped for the application's front end."""
        self._for_threads = threads.wrap(self)

        self._create_features(services, middleware, adapter, threads)
        kernel.telemetry.add_queues(self._portal_queues)

    def _open_loop_path(self, adapter: Adapter) -> HandlerRunner | None:
        """Give the application's event loop a data path, and return the runner for its handlers."""
        kernel, loop = self._kernel, getattr(adapter, "loop", None)
        if loop is None or not getattr(adapter, "has_data_path", False):
            is_simulated = kernel.paths.loop is not None
            return HandlerRunner(adapter, self._for_application) if is_simulated else None
        from microos._execution.asyncio_scheduler import AsyncioScheduler

        scheduler = AsyncioScheduler(loop, self._portal, kernel.runtime.clock)
        kernel.paths.open_in_loop(scheduler).calls.handlers.workers = scheduler
        return HandlerRunner(SameLoopAdapter(), self._for_application, scheduler.handler_failure)

    def _create_features(
        self,
        services: Sequence[Service],
        middleware: Sequence[Callable[..., Any]],
        adapter: Adapter,
        threads: BlockingFrontEnd,
    ) -> None:
        """Create every feature, in dependency order. Nothing runs until the kernel starts."""
        kernel = self._kernel
        settings = kernel.settings
        names = [service.name for service in services]

        # Calls, in both directions.
        self.discovery = Discovery(kernel)
        self._services = (*services, node_service(kernel, self.discovery))
        host = ServiceHost(
            kernel,
            self.discovery,
            application=HandlerRunner(adapter, self._for_application),
            threads=HandlerRunner(threads, self._for_threads),
            in_loop=self._open_loop_path(adapter),
            middleware=middleware,
            services=services,
        )
        host.serve(self._services)
        self._host = host
        self.router = Router(
            kernel,
            self.discovery,
            middleware=middleware,
            timeout=settings.rpc.timeout,
            zone=settings.ring.zone,
            adapter=adapter,
        )
        self._calls = _CallStarter(kernel, self.router, middleware)

        # Config, locks and accounts, which live in the Raft log. Documents are scoped by the
        # configured name, because none would match the random suffix of a client's runtime name.
        scopes = [*names, settings.name] if settings.name else names
        self.config = Config(kernel, kernel.name, scopes, adapter.run_function)
        self.routes = Routes(kernel, self.router, self.config)
        self.sync = Sync(kernel, settings.sync, kernel.name)
        self._leader_tasks = LeaderTasks(kernel, self.sync)
        self._auth = AuthDriver(kernel, settings.auth, kernel.name, names)
        self.auth = Auth(kernel, self._auth)

        # Buckets, which live in the ring, in the Raft log or on an external engine.
        ring_store = StoreDriver(kernel, settings.kv, participates=settings.ring.participate)
        engines = None
        if settings.kv.backend or settings.kv.backends:
            engines = BucketEngines(kernel, ring_store)
        durable_store = DurableStore(kernel, engines.require_embedded if engines else do_nothing)
        losses = DataLossReporter(kernel, ring_store)
        self.kv = Kv(
            kernel, ring_store, durable_store, losses.machine, settings.kv.timeout, engines
        )
        if settings.ring.participate:
            StoreGateway(kernel, ring_store, durable_store).serve()

        # Messages, events and tasks. The last two need each other: a task travels as an event, and
        # a delayed event waits in the task store.
        self._subscribers = host.message_subscribers(self._services)
        self._messages = MessageBus(kernel, self.discovery, self._subscribers)
        self.events = Events(
            kernel,
            self._messages,
            name=kernel.name,
            origin=kernel.local.service or kernel.name,
            tasks=lambda: self.tasks,
        )
        self.tasks = Tasks(kernel, self.events)
        self._task_inspector = TaskInspector(self.tasks._store, self.sync._machine, self.discovery)

        self.db = Databases(
            kernel,
            self.discovery,
            self.router,
            self.config,
            self.events,
            self._leader_tasks,
            name=kernel.name,
            offer=self._serve_builtin,
        )

        # Observability. The health engine reads every other feature, including the monitor, which
        # in turn serves the engine's findings.
        self.metrics = Metrics(kernel, self.statistics, self.kv, names)
        primary_service = names[0] if names else ""
        self.traces = Traces(kernel, self.kv, settings.trace, kernel.name, primary_service)
        self.logs = Logs(kernel, kernel.name, self.discovery, self.config)
        self.history = History(kernel, self.statistics, self.kv, lambda: self.discovery._own)
        self.monitor = Monitor(
            kernel,
            kernel.name,
            self.discovery,
            self.router,
            host.checks(services),
            lambda: self._health,
            self.kv,
        )
        self._health = HealthEngine(self)
        if not kernel.local.never_holds_log:
            InventoryRecorder(kernel, self.discovery, self.monitor._inventory).start()
        if settings.event.platform and settings.client:
            ClientEventSender(kernel).start()
        elif settings.event.platform:
            PlatformEvents(kernel, self.events, kernel.name).start()

        # The services' own background work.
        self._leader_tasks.add(host.tasks(services))
        for service in services:
            for endpoint, durable in service._durable_subscribers:
                add = self.tasks._add_worker if endpoint.is_task else self.events._add_consumer
                add(durable, host.subscriber(endpoint))
            self._leader_tasks.add(schedule_tasks(self._task_inspector, service._schedules))

    def _serve_builtin(self, service: Service) -> None:
        """Start serving a built-in service on the running node."""
        self._host.serve([service])
        own = HandlerRunner(SameLoopAdapter(), None)
        clock = self._kernel.runtime.clock
        self.monitor._checks.add(bind_checks([service], application=own, threads=own, clock=clock))
        tasks = bind_leader_tasks([service], application=own, threads=own, clock=clock)
        self._leader_tasks.add(tasks)

    def _portal_queues(self) -> tuple[QueueStatistics, ...]:
        size, bound = self._portal.waiting, limits.PORTAL_BATCH
        return (QueueStatistics("portal.requests", size, bound, "wait", 0),)

    async def _start_services(self) -> None:
        """Start the lifespan hooks and announce the services. The node must already be started."""
        if self._host.lifespans is not None:
            await self._host.lifespans.start()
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

    # A `ParamSpec` can't be combined with further keywords, so options need overloads of their own.
    @overload
    def call(
        self,
        callee: Callable[P, Coroutine[Any, Any, R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def call(  # type: ignore[overload-overlap]
        self,
        callee: Callable[P, AsyncIterator[R] | Iterator[R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Stream[R]: ...
    @overload
    def call(
        self,
        callee: Callable[[*Arguments], Coroutine[Any, Any, R]],
        /,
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
        /,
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
        /,
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        fallback: Fallback = ...,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def call(
        self, callee: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @any_thread  # type: ignore[misc]  # mypy can't match `*Arguments` against `Any`.
    def call(self, callee: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call an endpoint on the best available instance of its service.

        Cancelling the call also cancels its handler, which may already have had side effects.

        Args:
            callee: A handler declared with `Service.rpc`, or a stub from `microos.remote`.
            arguments: The handler's positional arguments. One argument, positional or keyword, may
                be an async iterator, whose items are streamed as the handler reads them.
            keywords: The handler's keyword arguments. As a shorthand, the options of `with_options`
                (`timeout`, `key`, `node`, `version`, `labels` and `fallback`) are accepted here
                too. A parameter with such a name takes precedence, unless you pass it by position.
                Type checkers accept the shorthand only if all arguments are positional.

        Returns:
            An awaitable for the handler's result or, if the handler is a generator, a `Stream` to
            iterate over with `async for`.

        Raises:
            NoMemberError: If there is no usable instance that matches the selection.
            CircuitOpenError: If every instance's circuit breaker is open.
            UnavailableError: If the handler didn't run, so that it is safe to retry.
            UncertainError: If the handler may have run. Retry only idempotent calls.
            RejectedError: If the arguments were rejected or the caller was denied.
            RemoteError: If the handler raised an exception.
            TypeError: If the arguments don't fit the signature, or an option has the wrong type.

        Example:
            >>> greeter = microos.Service("greeter")
            >>> @greeter.rpc
            ... async def greet(name: str, *, greeting: str = "Hello") -> str:
            ...     return f"{greeting}, {name}!"
            >>> await node.call(greet, "Ann", timeout=2.0)
            'Hello, Ann!'
            >>> await node.call(greet, "Ann", greeting="Welcome")
            'Welcome, Ann!'
        """
        contract = contract_of(callee)
        if not keywords:
            return self._calls.start(contract, arguments, keywords, (None, None, None), ())
        options, assumed = take_options(contract, len(arguments), keywords, OPTION_NAMES)
        return self._calls.start(contract, arguments, keywords, call_options(**options), assumed)

    @any_thread
    def with_options(
        self,
        *,
        timeout: float | None = None,
        key: str | None = None,
        node: str | None = None,
        version: str | None = None,
        labels: Mapping[str, str] | None = None,
        fallback: Fallback = "none",
    ) -> Caller:
        """Return a `Caller`, whose `call` method applies these options to each call.

        Args:
            timeout: The total number of seconds for all attempts. Defaults to the endpoint's
                timeout, or else to `rpc.timeout`; streaming calls have no limit by default. Inside
                a handler, the timeout is capped at the time remaining until that handler's
                deadline.
            key: An affinity key. Calls with the same key are routed to the same instance for as
                long as that instance is usable.
            node: Only call the node with this name or ID.
            version: Only call instances of this version.
            labels: Only call instances that have all of these labels.
            fallback: What to do if no selected instance is usable: fail (`"none"`, the default), or
                call another instance (`"any"`).

        Raises:
            TypeError: If an option has the wrong type.
            ValueError: If `fallback` is invalid.
        """
        return Caller(
            self._calls.start, call_options(timeout, key, node, version, labels, fallback)
        )

    @any_thread
    def _call_json(
        self,
        endpoint: str,
        arguments: tuple[Any, ...],
        *,
        idempotent: bool,
        timeout: float,
        only: InstanceSelector | None,
        stream_timeout: float = math.inf,
        keywords: Mapping[str, Any] | None = None,
    ) -> Coroutine[Any, Any, bytes] | Stream[bytes]:
        """Call an endpoint with plain values, returning the result or each item as JSON.

        Args:
            timeout: Seconds to wait for a unary result.
            stream_timeout: The maximum duration of a stream, in seconds.
        """
        service, _, function = endpoint.rpartition(".")
        yields = "yields" in (self.discovery.schema(service, function) or {})
        contract = JsonContract(endpoint, idempotent, yields, keywords=dict(keywords or {}))
        if not yields:
            return self.router._call(contract, arguments, timeout=timeout, only=only)
        call = partial(self.router._call, contract, arguments, timeout=stream_timeout, only=only)
        scheduler = self._kernel.calls.scheduler
        return self._calls.stream(scheduler, endpoint, codec_of(bytes, endpoint), call)

    @in_caller
    async def publish(self, topic: str, message: Any) -> int:
        """Publish a transient message to all current subscribers of a topic (pub/sub).

        Delivery is at most once: a subscriber that stops or is overloaded misses the message.
        Within a consumer group, only one subscriber receives each message. If the call is
        cancelled, some subscribers may still receive the message. A node's first message waits
        until the node has learned the existing subscriptions, for at most two seconds.

        Args:
            topic: A dot-separated name, such as `order.placed`.
            message: A value of any supported type, up to 1 MiB when encoded.

        Returns:
            The number of subscribers, counting each group as one.

        Raises:
            TypeError: If the message can't be encoded.
            ValueError: If the topic is invalid.
            LimitError: If the message is too large.
        """
        data = UNTYPED.encode(message, f"cannot publish to {topic!r}")
        return await in_node(self._messages.publish(topic, data))

    @overload
    def subscribe(
        self, *patterns: str, type: type[T], group: str = ...
    ) -> microos.event.MessageReader[T]: ...
    @overload
    def subscribe(
        self, *patterns: str, type: Any = ..., group: str = ...
    ) -> microos.event.MessageReader[Any]: ...
    @any_thread
    def subscribe(
        self, *patterns: str, type: Any = Any, group: str = ""
    ) -> microos.event.MessageReader[Any]:
        """Return an async iterator over the transient messages published to some topics.

        The subscription starts when you enter the `async with` block or, if you don't use one, when
        you first read from the iterator. In a service, declare a handler with `Service.on` instead.

        Entering the block waits until every live publisher knows of the subscription, so a message
        that any node publishes afterward is sent to it. If a publisher doesn't respond within two
        seconds, the block is entered anyway, and later subscriptions don't wait for that publisher
        until it responds again. The wait never exceeds ten seconds, and cancelling it ends the
        subscription.

        Args:
            patterns: Topic patterns, in which `*` matches one segment and `**` matches any number
                of segments.
            type: The type to decode messages as. Messages that don't match this type are logged and
                dropped. By default, any value is accepted.
            group: If set, each message is delivered to only one of the subscribers with this group
                name. By default, this subscriber receives every message.

        Raises:
            ValueError: If a pattern is invalid.
            UnauthorizedError: On entering, if the caller may not read one of the topics.
            LimitError: On entering, if the patterns of this node's subscriptions would have more
                than 250,000 segments in total.

        Example:
            >>> async with node.subscribe("order.*", type=str) as messages:
            ...     await node.publish("order.placed", "o-1")
            ...     await anext(messages)
            1
            Message(topic='order.placed', value='o-1')
        """
        return self._messages.subscribe(*patterns, type=type, group=group)

    @property
    def id(self) -> str:
        """The node's ID as 32 hex digits. It persists across restarts if `data_dir` is set."""
        return self._kernel.node_id

    @property
    def name(self) -> str:
        """The node's name, as it appears in logs and on the command line."""
        return self._kernel.name

    @property
    def address(self) -> str:
        """The HOST:PORT at which the node listens."""
        return str(self._kernel.local.address)

    @property
    def http_token(self) -> str:
        """The bearer token for the HTTP API of every node in the cluster.

        The `microos console` command prints this token. Until the node has identified its cluster,
        the token is empty and all HTTP API requests are denied. An untrusted client has a different
        token, which is valid only for the processes of its own machine. Without a cluster secret,
        the token comes from a random key in the user's private temporary directory.
        """
        local = self._kernel.local
        purpose = b"microos http 1"
        if self._kernel.keyring is not None:
            key = self._kernel.keyring.first
        elif local.credentials is not None:
            key = local.credentials.private
        elif local.cluster_id:
            # A simulated machine has no user, and no port on which to serve the API.
            key = local.user_credential.http_key() if local.user_credential else b"simulated"
            purpose += local.cluster_id  # Each of the user's clusters has a token of its own.
        else:
            return ""
        return hmac.digest(key, purpose, "sha256").hex()

    @property
    def cluster(self) -> str:
        """The cluster's label."""
        return self._kernel.settings.cluster

    @property
    def _has_secret(self) -> bool:
        """Whether the cluster has a secret, so that all its traffic is encrypted."""
        return self._kernel.keyring is not None

    @any_thread
    def members(self) -> tuple[GossipMember, ...]:
        """Return all known members, including this node, sorted by ID. This does no I/O."""
        return self._kernel.members.all()

    async def wait_ready(self, timeout: float = math.inf) -> None:
        """Wait until this node has joined the cluster, caught up, and received its data.

        A node's data consists of its KV replicas and durable events, so a rolling deployment loses
        nothing as long as it waits for each node to become ready. Only the initial data transfer is
        awaited, not transfers caused by later peer failures. Client nodes store no data, so they
        don't wait for a transfer.

        By the time this method returns, the node's durable subscribers have joined their consumer
        groups, and the live publishers know its other subscribers, as for `subscribe`. A node with
        a service account (`auth.client_id`) has also requested its first access token.
        Cancelling the wait has no side effects.

        Args:
            timeout: Seconds to wait. There is no limit by default.

        Raises:
            NoQuorumError: If the node isn't ready in time. The error message states which condition
                hasn't been met.
        """
        require_seconds("timeout", timeout)
        clock = self._kernel.runtime.clock
        deadline = clock.now() + timeout
        await self._kernel.readiness.wait_ready(timeout)
        has_consumers = any(service._durable_subscribers for service in self._services)
        if self._kernel.tasks.holds_application:
            has_consumers = False  # The caller is a lifespan hook, which the consumers wait for.
        with clock.timeout_at(deadline):
            if has_consumers:
                await self.events._consumer_groups.wait_joined()
            await self._kernel.readiness.has_data.wait()
            await self._auth.own_token.has_tried.wait()
            if self._subscribers:
                await self._messages.wait_handlers_known()
        if has_consumers and (waiting := self.events._consumer_groups.waiting()):
            raise NoQuorumError(
                f"the node is not ready after {timeout:g} s: {waiting[0]} has not joined its "
                "consumer group; increase the timeout, or check the log for warnings"
            )
        if missing := self._kernel.readiness.missing_data():
            raise NoQuorumError(
                f"the node is not ready after {timeout:g} s: {missing}; increase the timeout, or "
                "run `microos doctor`",
                reason="replicas",
            )

    async def wait_failed(self) -> str:
        """Wait until a storage failure disables this node, and return the reason.

        Cancelling the wait has no side effects.
        """
        await self._kernel.readiness.failed.wait()
        return self._kernel.readiness.reason()

    async def leave(self) -> None:
        """Decommission this node, as `microos leave` does. Exit the `open()` block afterward.

        If you exit the block without calling this method, the node is merely stopped: a Raft voter
        with a data directory then remains in the voter set until `raft.dead_after` has elapsed. If
        the call is cancelled, the node may already be draining, so you should still exit the block.

        Raises:
            ShutdownError: If the node left without handing over all of its data.
        """
        await self._kernel.shutdown.leave()
        if self._kernel.shutdown.error is not None:
            raise self._kernel.shutdown.error

    def _record_exit(self, error: BaseException | None) -> None:
        self._kernel.members.health.record_exit(error)

    @any_thread
    def abort_shutdown(self) -> None:
        """Cut the shutdown short, without waiting for running handlers or the data handover.

        If your application handles signals itself, call this method on a second SIGTERM or SIGINT.
        The method returns immediately, is thread-safe, and can be called from a signal handler. If
        any data hasn't been handed over, the `open()` block raises `ShutdownError`. If the shutdown
        hasn't started yet, it is aborted as soon as it starts.
        """
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._kernel.shutdown.abort)

    async def wait_left(self) -> None:
        """Wait until `microos leave` has decommissioned this node, after which you should exit.

        Cancelling the wait has no side effects.
        """
        await self._has_left.wait()

    def _confirm_left(self) -> None:
        """Wake any tasks that are blocked in `wait_left`."""
        self._has_left.set()

    async def backup(
        self, *, events: bool = False, stale: bool = False, timeout: float = 10.0
    ) -> bytes:
        """Return a backup of the config history, accounts, policy, durable buckets and tasks.

        The backup is a consistent snapshot at a single position in the Raft log, ready to be
        written to a file. If the cluster has a secret, the backup is encrypted. Cancelling a backup
        has no effect on the cluster.

        Args:
            events: If true, include the durable events. Defaults to false.
            stale: If true, back up this node's local state without asking a quorum to confirm that
                the state is up to date. Use this option when the cluster has lost quorum. Defaults
                to false.
            timeout: Seconds to wait for a quorum. Defaults to 10.

        Raises:
            NoQuorumError: If a quorum of voters didn't respond in time.
            UnavailableError: If this node is an observer and lacks the durable buckets.
            LimitError: If the events are too large for a backup.
            RejectedError: If this node is a client.
        """
        require_seconds("timeout", timeout)
        self._kernel.access.require_scope("backup", ADMIN)
        log = self._event_log()
        buckets = self.kv._durable.declared
        return await backup(
            self._kernel, log if events else None, buckets, stale=stale, timeout=timeout
        )

    async def restore(
        self, data: bytes, *, allow_unauthenticated: bool = False, timeout: float = 30.0
    ) -> None:
        """Replace the cluster's data with a backup from this cluster or another one.

        Locks and in-memory buckets are unaffected, and new fencing tokens are greater than all
        earlier ones. Changes that other nodes make during the restore are lost. If the call is
        cancelled, the data may or may not have been replaced.

        Args:
            data: A backup, as returned by `backup`.
            allow_unauthenticated: If true, a cluster with a secret also accepts a backup that is
                not encrypted, or that was taken before a member was revoked. Someone else could
                have forged such a file, including its accounts. Defaults to false.
            timeout: Seconds to wait for the restore. Defaults to 30.

        Raises:
            NoQuorumError: If a quorum of voters didn't respond in time. Nothing was changed.
            UncertainError: If the data was replaced, but this node didn't become ready again in
                time.
            RejectedError: If `data` is not a valid backup or fails authentication
                (`unauthenticated`), or if this node is not a voter. Nothing was changed.
        """
        require_seconds("timeout", timeout)
        self._kernel.access.require_scope("restore", ADMIN)
        await restore(
            self._kernel,
            self._event_log(),
            self._auth.issuer.rejections,
            data,
            allow_unauthenticated=allow_unauthenticated,
            timeout=timeout,
        )

    def _event_log(self) -> EventLog:
        log = self.events._log
        if log is None:
            raise RejectedError(
                f"node {self.name!r} runs in client mode and stores no data; use a cluster member "
                "instead"
            )
        return log

    def statistics(self) -> NodeStatistics:
        """Return the node's state, counters, and queue sizes and bounds. This does no I/O."""
        return self._kernel.statistics()

    def __repr__(self) -> str:
        return f"<Node {self.name} {self.address} {self._kernel.readiness.reason() or 'ready'}>"


class _CallStarter:
    """Turns the arguments of `Node.call` into a coroutine or a `Stream` on the right data path."""

    def __init__(
        self, kernel: Kernel, router: Router, middleware: Sequence[Callable[..., Any]]
    ) -> None:
        self._kernel = kernel
        self._router = router
        self._has_middleware = bool(
            filter_middleware("call", middleware) or filter_middleware("attempt", middleware)
        )

    def start(
        self,
        contract: TypedContract,
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
        options: CallOptions,
        assumed_options: tuple[str, ...],
    ) -> Any:
        """Return the coroutine or the `Stream` for a call. This runs in the caller's thread."""
        timeout, key, only = options
        front_end = current_front_end.get()
        if front_end is not None and front_end.is_blocking:
            arguments = wrap_iterators(arguments, front_end)
            if keywords:
                wrapped = wrap_iterators((*keywords.values(),), front_end)
                keywords = dict(zip(keywords, wrapped, strict=True))
        values, stream = contract.without_stream(arguments, keywords)
        if keywords or assumed_options or self._has_middleware:
            contract = cast(TypedContract, BoundContract(contract, keywords, assumed_options))
        if stream is None and not contract.yields:
            return self._call_unary(contract, values, timeout, key, only)
        return self._call_streaming(contract, values, stream, timeout, key, only)

    def _call_streaming(
        self,
        contract: TypedContract,
        values: tuple[Any, ...],
        stream: AsyncIterable[Any] | None,
        timeout: float | None,
        key: str | None,
        only: InstanceSelector | None,
    ) -> Any:
        if timeout is None and contract.timeout is None:
            timeout = math.inf
        path = self._kernel.paths.for_streams(current_front_end.get())
        scheduler = cast(TaskScheduler, (path or self._kernel.calls).scheduler)

        def route(*call: Any, streams: CallerStreams) -> Coroutine[Any, Any, Any]:
            return self._router._call_on(path, *call, timeout, key, only, streams)

        call: Callable[..., Any] = route
        if stream is not None:
            encode = contract.encode_item
            call = partial(call_with_arguments, scheduler, contract.name, stream, encode, call)
        if not contract.yields:
            return _send_stream(scheduler, contract, values, call, self._has_middleware)
        if self._has_middleware:
            # Middleware operates on decoded values, so leave the encoding to the router.
            call = partial(call, contract, values)
        else:
            call = partial(call, contract.encoded, (contract.encode(values),))
        return self.stream(scheduler, contract.name, contract.result_codec, call)

    @in_caller
    async def _call_unary(
        self,
        contract: TypedContract,
        arguments: tuple[Any, ...],
        timeout: float | None,
        key: str | None,
        only: InstanceSelector | None,
    ) -> Any:
        run, call = self._kernel.paths.run, self._router._call_on
        if self._has_middleware:
            return await run(call, contract, arguments, timeout, key, only, None, needs_loop=True)
        body = contract.encode(arguments)
        return contract.decode(await run(call, contract.encoded, (body,), timeout, key, only, None))

    def stream(
        self, scheduler: Scheduler, name: str, codec: Codec[T], call: Callable[..., Awaitable[Any]]
    ) -> Stream[T]:
        """Return a stream of the items that `call(streams=...)` produces."""
        results = ItemReceiver[T](
            name,
            codec.hint,
            scheduler=scheduler,
            idle=self._kernel.settings.rpc.idle,
            at_caller=True,
            decode=codec.decode,
        )
        begin = partial(call, streams=CallerStreams(None, results))
        return Stream(begin, results)


@in_caller
async def _send_stream(
    scheduler: TaskScheduler,
    contract: TypedContract,
    arguments: tuple[Any, ...],
    call: Callable[..., Any],
    has_middleware: bool,
) -> Any:
    """Make a call that takes a stream and returns a single value."""
    if has_middleware:
        return await scheduler.enter(call(contract, arguments))
    body = contract.encode(arguments)
    return contract.decode(await scheduler.enter(call(contract.encoded, (body,))))


def current_node() -> Node:
    """Return the node that is running the current handler, or else the process's only open node.

    Raises:
        RuntimeError: If no node is open, or if more than one node is open.
    """
    node: Node = current.current_node()
    return node
