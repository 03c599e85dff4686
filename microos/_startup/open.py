"""The implementation of `microos.open`.

    async with microos.open(seeds=["10.0.0.1:7946"]) as node:
        await node.wait_ready()

`open` validates the settings, opens the node's files, starts the kernel (`_cluster/kernel.py`) and
attaches the features to the kernel. When the block exits, the node is stopped. `open_in_runtime`
runs a node in a caller-supplied runtime, as the simulator requires. `opener` is shared with the
front ends that don't run under trio, `microos.aio` and `microos.blocking`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import trio

from microos._admin.connections import ControlConnections
from microos._base import forks
from microos._base.clock import SystemClock
from microos._base.exceptions import report_incomplete_shutdown, unwrap_group
from microos._base.types import DEFAULT_NODE, Address
from microos._cluster.admission.credentials import FILE, OpenKeyStore
from microos._cluster.consensus.disk.files import read_member_file
from microos._cluster.kernel import Kernel
from microos._cluster.local_node import open_local_node
from microos._cluster.port import avoid_seed_port, choose_host
from microos._cluster.runtime import Runtime, system
from microos._endpoints.types import is_async
from microos._execution import current_node as current
from microos._execution.portal.node_thread import check_system
from microos._execution.portal.proxy import handle_of
from microos._net.network import StreamListener
from microos._net.system import LocalListener
from microos._node.node import AdapterFactory, Node, same_loop_adapter
from microos._security.access import POLICY_LOAD_TIMEOUT
from microos._storage.memory import MemoryDisk
from microos._telemetry.identity import identify
from microos._telemetry.log_record import DiagnosticConverter, log_event
from microos._telemetry.metric_registry import MetricFamily, process_registry
from microos._telemetry.span_recorder import recorders
from microos.errors import (
    MicroosError,
    NoMemberError,
    NoQuorumError,
    SettingsError,
    UnavailableError,
)
from microos.gossip.diagnostics import MemberReaped
from microos.log._output import log_node_event
from microos.service._service import Service
from microos.settings import Settings
from microos.settings._settings import (
    client_settings,
    is_networked,
    port_ranges,
    uses_tokens,
    with_join_token,
    with_lan_preset,
)

if TYPE_CHECKING:
    from microos._cluster.workers.siblings import SiblingRegistry
    from microos._storage.disk import Disk
    from microos._storage.system import SystemDisk

CONNECT_TIMEOUT = 2.0
"""Seconds that `open` waits for the node to join its cluster."""

SIBLING_TIMEOUT = 10.0
"""Seconds that a worker without seeds waits for the sibling process that has locked the data
directory.
"""

JOIN_POLL_INTERVAL = 0.01
"""Seconds between polls while `open` waits for the node to join."""


def open(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> AbstractAsyncContextManager[Node, None]:
    """Return an async context manager that runs a node for a trio application.

    Entering the block starts the node and waits briefly until the node has joined the cluster. When
    the block exits, the node finishes its in-flight work and hands its data over to the remaining
    nodes. It keeps waiting for as long as the handover makes progress. Ctrl-C or
    `node.abort_shutdown()` cuts this wait short, but cancellation doesn't.

    For asyncio, use `microos.aio.open`; for threads, use `microos.blocking.open`.

    Args:
        services: The services that this node provides.
        seeds: The `HOST:PORT` addresses of some nodes in the cluster. Use the same list on every
            node. Defaults to `settings.seeds`. Without any seeds, the node bootstraps a new cluster
            or joins its application's other workers. Processes count as workers of the same
            application if they share a `data_dir` or, when none is set, have the same parent
            process and service names.
        settings: The node's settings. Defaults to `Settings.load()`, which reads `microos.toml` and
            the environment.
        middleware: Functions that wrap calls, attempts and handlers, outermost first. Decorate one
            with `microos.middleware` to restrict it to specific stages.
        observe: A callback, invoked as `observe(source, event)` for every diagnostic event.
            A plain log line arrives as a record with the attributes `level`, `event` and `fields`.
            By default, events that are relevant to operators are sent to the standard library
            logger `microos`. If the callback raises, the node logs the error once, counts it under
            `observe.failures` in `statistics()`, and carries on.
        client: If true, open the node in client mode: it stores no keys and never votes, and is
            removed from the member list when it stops. A client without seeds joins the node named
            by MICROOS_NODE (an address, or a data directory such as `./data`), or else
            127.0.0.1:7946. Defaults to false.

    Raises:
        NoMemberError: If the node is a client without seeds and no member responds. A client with
            seeds starts anyway and keeps trying.
        SettingsError: If any settings are invalid. No socket has been opened.
        UnavailableError: If every port in `bind` is in use. A worker of an application server first
            waits up to 20 seconds for a port, because the worker that it replaces may still run.
        ShutdownError: On exit, if the node stopped before it had handed over its data. This error
            replaces a cancellation, Ctrl-C or `sys.exit(0)`, and is attached as a note to any other
            exception.
        StorageError: If the data directory belongs to another cluster, or is in use by a daemon,
            another application or another node in this process.
        RuntimeError: If the block isn't running under trio.
        TypeError: If one of `services` is not a `Service`.
        Exception: Whatever a `Service.lifespan` hook raises during startup.
    """
    open_for = opener(services, seeds, settings, middleware, observe, client)
    return cast(AbstractAsyncContextManager[Node, None], open_for(same_loop_adapter))


def opener(
    services: Sequence[Service],
    seeds: Sequence[str],
    settings: Settings | None,
    middleware: Sequence[Callable[..., Any]],
    observe: Callable[[str, object], None] | None,
    client: bool,
    *,
    may_share: bool = True,
    member: str = "",
    member_dir: Path | None = None,
) -> Callable[[AdapterFactory], AbstractAsyncContextManager[Node]]:
    """Validate the arguments of `open`, and return a function that opens the node.

    Args:
        may_share: Whether the application's other processes may share the node's directory.
        member: The node that a client without seeds joins. Defaults to MICROOS_NODE.
        member_dir: The data directory in which `member` was found.
    """
    for service in services:
        if not isinstance(service, Service):
            raise TypeError(
                "microos.open() arguments must be microos.Service instances, got "
                f"{type(service).__name__}; pass each service as a separate argument, and use "
                "settings=... for settings"
            )
    given: dict[str, Any] = {"seeds": seeds} if seeds else {}
    if client:
        given["client"] = True
    if settings is None:
        chosen = Settings.load(**given)
    else:
        chosen = settings.replace(**given)
    was_networked = is_networked(settings or chosen)
    must_connect, key_store = False, None
    credential_dir = member_dir or chosen.data_dir  # A client's settings lose their `data_dir`.
    if chosen.client:
        must_connect = not chosen.seeds and chosen.join_token is None
        if chosen.join_token is not None and chosen.data_dir is not None:
            from microos._storage.system import borrow_directory

            key_store = partial(borrow_directory, chosen.data_dir / "client")
        elif chosen.data_dir is not None and (chosen.data_dir / "client" / FILE).exists():
            raise SettingsError(
                [
                    f"join_token: must be set, because {chosen.data_dir} holds the credential of a "
                    "client that joined with a token; keep using that token even after it is spent"
                ]
            )
        member = member or os.environ.get("MICROOS_NODE", "")  # det: only without seeds
        if must_connect and "/" in member:
            from microos._startup.directory_client import open_through_directory  # Rarely needed.

            reopen = partial(opener, services, (), chosen, middleware, observe, client)
            return partial(open_through_directory, member, chosen.cluster, reopen)
        chosen = client_settings(chosen, member)
    if is_networked(chosen) and not was_networked:
        # The preset was chosen before the seeds were known.
        chosen = with_lan_preset(chosen)
    chosen.validate()
    check_system()
    report = _make_observer(observe)
    return partial(
        _open_system,
        chosen,
        report,
        services,
        middleware,
        must_connect,
        may_share,
        key_store,
        credential_dir,
    )


def _make_observer(observe: Callable[[str, object], None] | None) -> Callable[[str, object], None]:
    """Return an observer that records diagnostic events for `node.logs`.

    If `observe` is given, the observer also forwards each event to that callback. Otherwise, it
    logs the events that are relevant to operators.
    """
    converter = DiagnosticConverter()

    def report(source: str, event: object) -> None:
        if observe is not None:
            observe(source, event)
        found = converter.record_of(source, event)
        if found is not None:
            log_node_event(found, emit=observe is None)
        elif isinstance(event, MemberReaped):
            converter.forget(event.node_id)

    return report


@asynccontextmanager
async def _open_system(  # det: closed by its own `async with`
    settings: Settings,
    observe: Callable[[str, object], None],
    services: Sequence[Service],
    middleware: Sequence[Callable[..., Any]],
    must_connect: bool,
    may_share: bool,
    key_store: OpenKeyStore | None,
    credential_dir: Path | None,
    make_adapter: AdapterFactory,
) -> AsyncIterator[Node]:
    if not trio.lowlevel.in_trio_run():
        raise RuntimeError(
            "microos.open must be called under trio; use microos.aio.open with asyncio or "
            "microos.blocking.open in synchronous code, or start the application with "
            "trio.run(main)"
        )
    node = None

    def keep_in_use(disk: SystemDisk) -> None:
        # Application threads may still be running under a lease. Mark the data directory as in use,
        # so that the next process to open it doesn't expire the sessions that back those leases.
        if node is not None and not node._kernel.shutdown.leases.has_code_ended:
            disk.keep_in_use()

    async with AsyncExitStack() as stack:
        disk, siblings = await _enter_directory(stack, settings, services, may_share=may_share)
        if disk is not None:
            stack.callback(keep_in_use, disk)
        clock, sharing = SystemClock(), None
        is_shared = siblings is not None and disk is not None
        runtime = system(
            clock,
            disk or MemoryDisk().attach(),
            observe,
            data_dir=credential_dir,
            is_shared=is_shared,
            is_worker=may_share and _is_worker_with_fixed_ports(settings),
        )
        known_peers = partial(_known_peers, runtime.disk, siblings)
        settings = await choose_host(settings, known_peers, runtime.observe)
        if settings.trace.zipkin:
            from microos.trace._export import verify_zipkin  # Most nodes export no traces.

            await runtime.work(partial(verify_zipkin, settings.trace.zipkin))
        if settings.client:
            settings = avoid_seed_port(settings, needs_port=bool(services))
        if siblings is not None:
            from microos._cluster.workers.sharing import DirectorySharing

            role = services[0].name if services else ""
            sharing = DirectorySharing(siblings, settings, partial(_run_member, observe, role))
            settings = sharing.observer_settings() if disk is None else sharing.member_settings
        # Some CLI commands need the Raft log, so only the member that owns the data directory
        # serves the control socket.
        has_socket = sharing is None or is_shared
        # Lifespan hooks may use the cluster, so they start after the node has joined it.
        has_hooks = any(service._resources for service in services)
        async with open_in_runtime(
            runtime,
            settings,
            services,
            middleware,
            make_adapter,
            stop=True,
            has_socket=has_socket,
            key_store=key_store,
            starts_services=not has_hooks,
        ) as node:
            # Avoid trio's system tasks, whose exceptions crash the whole run as internal errors.
            clock.spawn = node._kernel.tasks.spawn
            if not current.nodes:
                names = [(service.name, service.version) for service in services]
                identify(node.name, names[0] if names else None)
            handlers = {
                endpoint.handler.__code__: endpoint.name
                for service in services
                for endpoint in service._endpoints.values()
                if is_async(endpoint.handler)
            }
            if handlers and node._for_application is node:
                from microos._execution.portal.blocked_loop import BlockedLoopDetector

                node._kernel.tasks.spawn(BlockedLoopDetector(handlers, runtime.observe).run)
            if sharing is not None:
                await sharing.start(node._kernel)
                node._kernel.shutdown.coordinator = partial(sharing.prepare_stop, node._kernel)
            if settings.client:
                await _connect(node, settings, must_connect=must_connect)
            elif sharing is not None and disk is None:
                with suppress(NoQuorumError):  # The node logs what it is waiting for.
                    await node._kernel.readiness.wait_ready(
                        CONNECT_TIMEOUT if sharing.member_settings.seeds else SIBLING_TIMEOUT
                    )
            else:
                await _join(node)
            if settings.trace.zipkin or settings.trace.otlp:
                # Imported lazily because most nodes export no traces.
                from microos.trace._export import exporters_of

                node.traces._exporters = exporters_of(settings.trace, runtime.observe)
                for exporter in node.traces._exporters:
                    stack.callback(exporter.stop)  # The node stores traces until it has left.
            current.register_node(node._for_application)
            metrics = partial(_metrics_of, node)
            process_registry.node_sources.append(metrics)
            node.metrics._siblings = lambda: [handle_of(each)._kernel for each in current.nodes]
            recorders.append(node._kernel.telemetry.recorder)
            node._kernel.tasks.spawn(node.logs._levels.run)
            process = forks.process
            try:
                if has_hooks:
                    await node._start_services()
                yield node
            finally:
                if process != forks.process and node._for_application is node:
                    forks.exit_child(sys.exception())
                process_registry.node_sources.remove(metrics)
                recorders.remove(node._kernel.telemetry.recorder)
                current.unregister_node(node._for_application)
                await node._kernel.shutdown.coordinate()


def _is_worker_with_fixed_ports(settings: Settings) -> bool:
    if not port_ranges(settings)[0].first:
        return False  # Most clients never need to import the module below.
    from microos._cluster.workers.siblings import parent_server

    return parent_server() is not None


async def _enter_directory(
    stack: AsyncExitStack,
    settings: Settings,
    services: Sequence[Service],
    *,
    may_share: bool,
) -> tuple[SystemDisk | None, SiblingRegistry | None]:
    """Return the data directory (if this process locked it) and the workers' shared state.

    The directory lock and the shared state are released when `stack` unwinds.
    """
    siblings, disk = None, None
    # With join tokens, every node must be admitted individually, so worker processes can't share a
    # data directory.
    if may_share and not settings.client and not uses_tokens(settings):
        from microos._cluster.workers.siblings import SiblingRegistry

        siblings, disk = await SiblingRegistry.enter(
            settings, [service.name for service in services]
        )
    elif settings.data_dir is not None:
        from microos._storage.system import SystemDisk

        disk = await SystemDisk.acquire(settings.data_dir)

    @stack.push_async_callback
    async def release() -> None:
        with trio.CancelScope(shield=True):
            if disk is not None:
                await disk.close()
            if siblings is not None:
                await siblings.close()

    return disk, siblings


async def _known_peers(disk: Disk, siblings: SiblingRegistry | None) -> list[Address]:
    """Return the addresses of the sibling workers and of the previous run's peers."""
    found: list[Address] = []
    with suppress(OSError, MicroosError):  # These addresses are only hints.
        if siblings is not None:
            live, _ = await siblings.read()
            found += (address for sibling in live for address in sibling.addresses)
        if remembered := await read_member_file(disk):
            found += (member.address for member in remembered.members)
    return found


async def _run_member(
    observe: Callable[[str, object], None],
    role: str,
    settings: Settings,
    disk: SystemDisk,
    body: Callable[[Kernel], Awaitable[None]],
) -> None:
    """Run a shared directory's member node alongside this process's node until `body` returns."""

    def observe_once(source: str, event: object) -> None:
        if source not in ("gossip", "ring"):  # The worker's own node already reports these events.
            observe(source, event)

    clock = SystemClock()
    runtime = system(clock, disk, observe_once, data_dir=settings.data_dir, is_shared=True)
    async with open_in_runtime(runtime, settings, stop=True, has_socket=True, role=role) as member:
        clock.spawn = member._kernel.tasks.spawn
        await body(member._kernel)


def _metrics_of(node: Node) -> Sequence[MetricFamily]:
    """Collect a node's metrics from any thread, or return nothing if the node is stopping."""
    if trio.lowlevel.in_trio_run():
        return node.metrics.collect()
    try:
        return node._for_threads.metrics.collect()  # type: ignore[no-any-return]
    except UnavailableError:
        return ()


async def _connect(node: Node, settings: Settings, *, must_connect: bool) -> None:
    """Wait briefly for a client to find the cluster, so that it is usable immediately.

    Raises:
        NoMemberError: If `must_connect` is set and no member responded in time.
    """
    try:
        await node._kernel.readiness.wait_ready(CONNECT_TIMEOUT)
        await node._auth.own_token.wait_tried(POLICY_LOAD_TIMEOUT)
    except NoQuorumError as error:
        if must_connect:
            start = (
                "start a local node with `microos-node`, or "
                if settings.seeds == (DEFAULT_NODE,)
                else ""
            )
            raise NoMemberError(
                f"the client could not find a cluster: {node._kernel.readiness.reason()}; "
                f"{start}specify seed addresses with seeds=[...] or the MICROOS_SEEDS environment "
                "variable",
                reason="none_usable",
            ) from error


async def _join(node: Node) -> None:
    """Wait briefly for a member to join its cluster, so that it is usable immediately.

    If no seed responds, return early, because this node may be the first one to start.
    """
    kernel, clock = node._kernel, node._kernel.runtime.clock
    deadline = clock.now() + CONNECT_TIMEOUT
    while not (
        kernel.readiness.is_ready or kernel.readiness.seeds_exhausted or clock.now() > deadline
    ):
        await clock.sleep_until(clock.now() + JOIN_POLL_INTERVAL)


@asynccontextmanager
async def open_in_runtime(  # det: closed by its own `async with`
    runtime: Runtime,
    settings: Settings,
    services: Sequence[Service] = (),
    middleware: Sequence[Callable[..., Any]] = (),
    make_adapter: AdapterFactory = same_loop_adapter,
    *,
    stop: bool = False,
    has_socket: bool = False,
    key_store: OpenKeyStore | None = None,
    role: str = "",
    starts_services: bool = True,
) -> AsyncIterator[Node]:
    """Run a node in the given runtime until the block exits.

    If one of the node's tasks fails, the block is cancelled and that exception is raised.

    Args:
        stop: Whether to shut down gracefully on exit. If false, exiting simulates a crash, unless
            the node has already stopped or left.
        has_socket: Whether to serve the control socket for the current OS user. This is ignored for
            client nodes.
        key_store: Holds the credential that the clients on this machine share.
        role: The start of a generated node name. Defaults to the name of the first service.
        starts_services: If false, the caller must call `Node._start_services`.
    """

    settings = with_join_token(settings)

    def listen_locally(address: Address) -> StreamListener | None:
        if not has_socket or settings.client:
            return None
        try:
            return LocalListener(settings.cluster, str(address), settings.data_dir)
        except OSError as error:  # The socket is optional, so start the node without it.
            log_event(runtime.observe, "info", "node.no_local_socket", reason=str(error))
            return None

    service = services[0].name if services else ""
    kernel = Kernel(
        await open_local_node(runtime, settings, service, listen_locally, key_store, role)
    )
    nursery_open, block_ended, stopped = trio.Event(), trio.Event(), trio.Event()
    tasks: trio.Nursery
    has_started = False

    async def run_tasks() -> None:
        nonlocal tasks
        # Graceful shutdown depends on the node's background tasks, so shield them from cancellation
        # of the `async with` block.
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as tasks:
                nursery_open.set()
                try:
                    await block_ended.wait()
                    if stop and has_started:
                        await kernel.shutdown.stop()
                finally:
                    stopped.set()
                tasks.cancel_scope.cancel()

    try:
        node = Node(kernel, services, middleware, make_adapter)
        control = ControlConnections(node, runtime.clock, kernel.access)
        kernel.transport.links.on_control = control.serve
        kernel.telemetry.add_queues(control.queues)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_tasks)
            try:
                await nursery_open.wait()
                await kernel.start(tasks)
                has_started = True
                if starts_services:
                    await node._start_services()
                yield node
            except Exception as failure:
                node._record_exit(failure)
                raise
            finally:
                block_ended.set()
                if stop and has_started:
                    await _wait_stopped(kernel, stopped)
    except BaseExceptionGroup as group:
        error = _unwrap_error(group)
        if stop:
            kernel.shutdown.conclude_interrupted()
            if kernel.shutdown.error is not None:
                report_incomplete_shutdown(kernel.shutdown.error, error)
        raise error from group.__cause__
    finally:
        kernel.close()
    if stop and kernel.shutdown.error is not None:
        raise kernel.shutdown.error


async def _wait_stopped(kernel: Kernel, stopped: trio.Event) -> None:
    """Wait for the shutdown, and abort it on Ctrl-C.

    Trio's cancellation is level-triggered, so a second cancellation can't be distinguished from the
    first and can't serve as the signal to abort.
    """
    try:
        with trio.CancelScope(shield=True):
            await stopped.wait()
    except KeyboardInterrupt:
        kernel.shutdown.abort()
        raise


def _unwrap_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Unwrap a group that holds a single exception.

    `Cancelled` exceptions are ignored if the group also contains other exceptions, so a block that
    raises while it is being cancelled propagates its own exception.
    """
    _, others = group.split(trio.Cancelled)
    return unwrap_group(others or group)
