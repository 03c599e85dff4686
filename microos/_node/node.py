"""`Node`, the object through which an application uses the cluster."""

import hmac
import math
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from typing import TYPE_CHECKING, Any, overload

import trio

import microos.event
from microos._base import limits
from microos._base.python.arguments import require_seconds
from microos._base.security.scopes import ADMIN
from microos._base.values import UNTYPED
from microos._endpoints.remote import (
    OPTION_TYPES,
    Caller,
    call_options,
    contract_of,
    take_options,
)
from microos._endpoints.stream import Stream
from microos._kernel.consensus.feed.protocol import BACKUP
from microos._kernel.execution import current_node as current
from microos._kernel.execution.current_node import hosting_node
from microos._kernel.execution.handle import any_thread, awaited, in_caller, in_node
from microos._kernel.execution.portal.front_ends import (
    AdapterFactory,
    NodeHandle,
    front_ends_of,
    same_loop_adapter,
)
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.execution.portal.threads import BlockingFrontEnd
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import NodeStatistics, QueueStatistics
from microos._node.features import build_features
from microos.auth._auth import Auth
from microos.config._config import Config
from microos.db._databases import Databases
from microos.discovery._discovery import Discovery
from microos.errors import NoQuorumError
from microos.event._events import Events
from microos.event._groups.node_groups import ConsumerGroups
from microos.gossip.members import GossipMember
from microos.kv._kv import Kv
from microos.log._logs import Logs
from microos.metrics._history import History
from microos.metrics._metrics import Metrics
from microos.monitor._monitor import Monitor
from microos.router._router import Router
from microos.router._routes import Routes
from microos.router._selection import Fallback
from microos.service._service import Service
from microos.sync._sync import Sync
from microos.task._tasks import Tasks
from microos.trace._traces import TraceExporter, Traces

if TYPE_CHECKING:
    from microos._kernel.calls.incoming import IncomingCall
    from microos.task._workers.worker import TaskWorker


class Node(NodeHandle):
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
        exporters: Sequence[TraceExporter] = (),
    ) -> None:
        self._kernel = kernel
        self._admin_state: object = None
        self._trio_token = trio.lowlevel.current_trio_token()

        # The front ends, through which the application's threads and event loop reach the node.
        portal = kernel.tasks.portal
        threads = BlockingFrontEnd(
            portal, threads=kernel.settings.rpc.threads, observe=kernel.runtime.observe
        )
        adapter = make_adapter(portal, threads)
        super().__init__(portal, adapter, threads)

        # The kernel was built before the front ends, so connect it to them now.
        kernel.runtime.loop.watch(adapter.ping)  # It notices if the application's loop is blocked.
        shutdown_overdue = kernel.shutdown.leases.overdue
        shutdown_overdue.on_reached(portal.abandon_cleanups)
        kernel.telemetry.add_queues(self._portal_queues)

        features = build_features(kernel, self._front_ends, services, middleware, exporters)
        self._features = features
        if not kernel.local.never_holds_log:
            kernel.calls.serve(BACKUP, self._serve_backup)
        self._calls = features.calls
        self.auth = features.auth
        self.config = features.config
        self.db = features.db
        self.discovery = features.discovery
        self.events = features.events
        self.history = features.history
        self.kv = features.kv
        self.logs = features.logs
        self.metrics = features.metrics
        self.monitor = features.monitor
        self.router = features.router
        self.routes = features.routes
        self.sync = features.sync
        self.tasks = features.tasks
        self.traces = features.traces

    def _portal_queues(self) -> tuple[QueueStatistics, ...]:
        waiting = self._front_ends.portal.waiting
        return (QueueStatistics("portal.requests", waiting, limits.PORTAL_BATCH, "wait", 0),)

    # A `ParamSpec` can't be combined with further keywords, so options need overloads of their own.
    @overload
    def call[**P, R](
        self,
        callee: Callable[P, Coroutine[Any, Any, R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def call[**P, R](  # type: ignore[overload-overlap]
        self,
        callee: Callable[P, AsyncIterator[R] | Iterator[R]],
        /,
        *arguments: P.args,
        **keywords: P.kwargs,
    ) -> Stream[R]: ...
    @overload
    def call[*Arguments, R](
        self,
        callee: Callable[[*Arguments], Coroutine[Any, Any, R]],
        /,
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        cluster: str | None = ...,
        fallback: Fallback = ...,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def call[*Arguments, R](  # type: ignore[overload-overlap]
        self,
        callee: Callable[[*Arguments], AsyncIterator[R] | Iterator[R]],
        /,
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        cluster: str | None = ...,
        fallback: Fallback = ...,
    ) -> Stream[R]: ...
    @overload
    def call[*Arguments, R](
        self,
        callee: Callable[[*Arguments], R],
        /,
        *arguments: *Arguments,
        timeout: float | None = ...,
        key: str | None = ...,
        node: str | None = ...,
        version: str | None = ...,
        labels: Mapping[str, str] | None = ...,
        cluster: str | None = ...,
        fallback: Fallback = ...,
    ) -> Coroutine[Any, Any, R]: ...
    @overload
    def call[**P, R](
        self, callee: Callable[P, R], /, *arguments: P.args, **keywords: P.kwargs
    ) -> Coroutine[Any, Any, R]: ...
    @any_thread  # type: ignore[misc]  # mypy can't match `*Arguments` against `Any`.
    @awaited
    def call(self, callee: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call an endpoint on the best available instance of its service.

        Cancelling the call also cancels its handler, which may already have had side effects.

        Args:
            callee: A handler declared with `Service.rpc`, or a stub from `microos.remote`.
            arguments: The handler's positional arguments. One argument, positional or keyword, may
                be an async iterator, whose items are streamed as the handler reads them.
            keywords: The handler's keyword arguments. As a shorthand, the options of `with_options`
                (`timeout`, `key`, `node`, `version`, `labels`, `cluster` and `fallback`) are
                accepted here too. A keyword that could be either an option or an argument is a
                `TypeError`. Type checkers accept the shorthand only if all arguments are
                positional.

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
        given, assumed = take_options(contract, len(arguments), keywords, OPTION_TYPES, "call")
        options = call_options(self._kernel.settings.cluster, **given)
        return self._calls.start(contract, arguments, keywords, options, assumed)

    @any_thread
    def with_options(
        self,
        *,
        timeout: float | None = None,
        key: str | None = None,
        node: str | None = None,
        version: str | None = None,
        labels: Mapping[str, str] | None = None,
        cluster: str | None = None,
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
            cluster: Only call the cluster that the peering with this name leads to. Pass this
                cluster's own label to keep the call from failing over to another one.
            fallback: What to do if no selected instance is usable: fail (`"none"`, the default), or
                call another instance (`"any"`).

        Raises:
            TypeError: If an option has the wrong type.
            ValueError: If `fallback` is invalid.
        """
        own_cluster = self._kernel.settings.cluster
        options = call_options(own_cluster, timeout, key, node, version, labels, cluster, fallback)
        return Caller(self._calls.start, options)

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
            RejectedError: If the topic has no subscriber but a durable handler, which only receives
                events. Nothing is sent.
        """
        messages = self._features.messages
        codec = messages.declared_codecs.get(topic, UNTYPED)
        where = f"cannot publish to {topic!r}"
        data = codec.encode_marked(message, where, limit=limits.MESSAGE_MAX)
        return await in_node(messages.publish(topic, data))

    @overload
    def subscribe[T](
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
        return self._features.messages.subscribe(*patterns, type=type, group=group)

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
        the token is empty and all HTTP API requests are denied. Without a cluster secret, the token
        comes from a random key in the user's private temporary directory.
        """
        local = self._kernel.local
        purpose = b"microos http 1"
        if self._kernel.keyring is not None:
            key = self._kernel.keyring.first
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

    @any_thread
    def members(self) -> tuple[GossipMember, ...]:
        """Return all known members, including this node, sorted by ID. This does no I/O."""
        return self._kernel.members.all()

    async def wait_ready(self, timeout: float = math.inf) -> None:
        """Wait until this node has joined the cluster, caught up, and received its config and data.

        A node's data consists of its KV replicas and durable events, so a rolling deployment loses
        nothing as long as it waits for each node to become ready. Only the initial data transfer is
        awaited, not transfers caused by later peer failures. Client nodes store no data, so they
        don't wait for a transfer.

        By the time this method returns, the node's durable subscribers have joined their consumer
        groups, it can be assigned tasks, and the live publishers know its other subscribers, as for
        `subscribe`. A node with a service account (`auth.client_id`) has also requested its first
        access token.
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
        readiness = self._kernel.readiness
        await readiness.wait_ready(timeout)
        if not readiness.has_config.is_set():
            with clock.timeout_at(deadline):
                await readiness.has_config.wait()
            if missing := readiness.missing_config():
                raise NoQuorumError(f"not ready after {timeout:g} s: {missing}")

        # The node has joined. Next come its features, where None means "nothing to wait for".
        features = self._features
        consumer_groups = None
        worker = None
        # If `open` has returned before the hooks, the caller may be about to use their resources.
        is_called_by_hook = handle_of(hosting_node.get()) is self
        if features.host.has_postponed_hooks and not is_called_by_hook:
            with clock.timeout_at(deadline):
                await features.host.serving.wait()
            if not features.host.serving.is_set():
                raise NoQuorumError(f"not ready after {timeout:g} s: a lifespan hook is starting")

        # The consumers and the worker start only after the lifespan hooks. If a hook has called
        # this method, waiting for them would therefore deadlock.
        are_hooks_running = self._kernel.tasks.holds_application
        if not are_hooks_running:
            worker = features.task_worker
            if features.host.has_consumers:
                consumer_groups = features.event_parts.consumer_groups

        with clock.timeout_at(deadline):
            if worker is not None:
                await worker.has_registered.wait()
            if consumer_groups is not None:
                await consumer_groups.wait_joined()
            await readiness.has_data.wait()
            await features.auth_driver.own_token.has_tried.wait()
            if features.host.has_message_subscribers:
                await features.messages.wait_handlers_known()

        # The deadline ends the block silently, so find out whether anything is still missing.
        self._require_essentials(worker, consumer_groups, timeout)
        self._kernel.members.flush()

    def _require_essentials(
        self, worker: TaskWorker | None, consumer_groups: ConsumerGroups | None, timeout: float
    ) -> None:
        """Raise `NoQuorumError` unless the worker, the consumers and the node's data are ready.

        The access token and the message subscriptions are worth a wait, but not an error.
        """
        not_ready = f"the node is not ready after {timeout:g} s"
        if worker is not None and not worker.has_registered.is_set():
            raise NoQuorumError(
                f"{not_ready}: it has not registered as a worker for its tasks; increase the "
                "timeout, or check the log for warnings"
            )
        if consumer_groups is not None and (problem := consumer_groups.why_not_joined()):
            raise NoQuorumError(f"{not_ready}: {problem}")
        missing = self._kernel.readiness.missing_data()
        if missing:
            raise NoQuorumError(
                f"{not_ready}: {missing}; increase the timeout, or run `microos doctor`",
                reason="replicas",
            )

    async def wait_failed(self) -> str:
        """Wait until this node can't continue without a restart, and return the reason.

        That happens if its Raft log is deleted or damaged while in use, or if the cluster requires
        a newer version of microos. A node rides out a full or failing disk by itself.

        Cancelling the wait has no side effects.
        """
        await self._kernel.readiness.failed.wait()
        return self._kernel.readiness.failure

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

    @any_thread
    def abort_shutdown(self) -> None:
        """Cut the shutdown short, without waiting for running handlers or the data handover.

        If your application handles signals itself, call this method on a second SIGTERM or SIGINT.
        The method returns immediately, is thread-safe, and can be called from a signal handler. If
        any data hasn't been handed over, the `open()` block raises `ShutdownError`. If the shutdown
        hasn't started yet, it is aborted as soon as it starts.
        """
        with suppress(trio.RunFinishedError):
            self._trio_token.run_sync_soon(self._kernel.shutdown.abort)

    async def wait_left(self) -> None:
        """Wait until `microos leave` has decommissioned this node, after which you should exit.

        Cancelling the wait has no side effects.
        """
        await self._kernel.shutdown.leave_confirmed.wait()

    async def backup(
        self, *, events: bool = False, stale: bool = False, timeout: float = 10.0
    ) -> bytes:
        """Return a backup of the cluster's durable data, ready to be written to a file.

        It has the config with its history, the accounts, the policy, the durable buckets, the
        tasks, the consumer offsets, the dead letters, and the events, all at a single position in
        the Raft log. If the events don't all fit, it has those that some group has yet to handle.
        If the cluster has a secret, the backup is encrypted. Cancelling it has no effect.

        Args:
            events: If true, the backup counts as incomplete unless it also has the events that no
                group needs. Defaults to false.
            stale: If true, back up a node's local state without asking a quorum to confirm that the
                state is up to date. Use this option when the cluster has lost quorum. Defaults to
                false.
            timeout: Seconds to wait for a quorum. Defaults to 10.

        Raises:
            NoQuorumError: If a quorum of voters didn't respond in time.
            IncompleteBackupError: If the events are too large or can't be read, or if `stale` is
                true and no node with the Raft log responds. Its `data` has everything else.
        """
        require_seconds("timeout", timeout)
        self._kernel.access.require_scope("backup", ADMIN)
        from microos._node.backup import BackupRequest, backup

        return await backup(self._features, BackupRequest(events, stale, timeout))

    async def _serve_backup(self, call: IncomingCall) -> bytes:
        from microos._node.backup import serve_backup

        return await serve_backup(self._features, call)

    async def restore(
        self, data: bytes, *, allow_unauthenticated: bool = False, timeout: float = 30.0
    ) -> tuple[str, ...]:
        """Replace the cluster's data with a backup from this cluster or another one.

        The data is replaced on all nodes or on none, at one moment, and writes wait briefly for it.
        In-memory buckets are unaffected. The holders of locks lose them, and new fencing tokens are
        greater than all earlier ones. A peering that this cluster didn't already have is paused
        until you repeat `microos peering add`.

        If the call is cancelled, the data may or may not have been replaced. However it ends, it
        never undoes a write that begins afterward.

        Args:
            data: A backup, as returned by `backup`.
            allow_unauthenticated: If true, a cluster with a secret also accepts a backup that is
                not encrypted. Someone else could have forged such a file, including its accounts.
                Defaults to false.
            timeout: Seconds to wait, not counting the time in which the upload of a large backup
                makes progress. Defaults to 30.

        Returns:
            A description of each kind of data that wasn't restored, which is also logged. That
            includes Kafka's offsets, which aren't rewound. It is usually empty.

        Raises:
            UnavailableError: If a quorum of voters didn't respond in time, or this node's disk is
                failing. Nothing was changed.
            UncertainError: If the last step was sent, but not confirmed in time.
            ConflictError: If another restore ran at the same time. This one changed nothing.
            LimitError: If the disks lack the space. Nothing was changed.
            RejectedError: If `data` is not a valid backup or fails authentication
                (`unauthenticated`), or if too few voters have a data directory (`no_data_dir`).
                Nothing was changed.
        """
        require_seconds("timeout", timeout)
        self._kernel.access.require_scope("restore", ADMIN)
        from microos._node.restore import restore

        return await restore(
            self._features, data, allow_unauthenticated=allow_unauthenticated, timeout=timeout
        )

    def statistics(self) -> NodeStatistics:
        """Return the node's state, counters, and queue sizes and bounds. This does no I/O."""
        return self._kernel.statistics()

    def __repr__(self) -> str:
        return f"<Node {self.name} {self.address} {self._kernel.readiness.reason() or 'ready'}>"


def current_node() -> Node:
    """Return the node that is running the current handler, or else the process's only open node.

    In a Django project, the node has the asyncio API in an event loop, and otherwise the blocking
    API.

    Raises:
        RuntimeError: If no node is open, or if more than one node is open.
    """
    node: Node = current.current_node()
    handle = handle_of(node)
    if not isinstance(handle, Node):
        return node
    front_ends = front_ends_of(handle)
    if front_ends.follows_caller:
        is_async = front_ends.threads.is_in_event_loop()
        node = front_ends.node_for_application if is_async else front_ends.node_for_threads
    return node
