"""`microos.open`.

    async with microos.open(seeds=["10.0.0.1:7946"]) as node:
        await node.wait_ready()

`open` checks the settings, opens the files, starts the node (`_cluster/kernel.py`) and attaches
the features to its kernel. The node stops when the block ends. `open_in_runtime` does the same in a
given runtime; the simulator uses it. `opener` is for programs that do not run under trio
(`microos.aio` and `microos.blocking`).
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
from typing import Any, cast

import trio

from microos._base import forks
from microos._base.clock import SystemClock
from microos._base.exceptions import report_incomplete_shutdown, unwrap_group
from microos._base.types import DEFAULT_NODE, Address
from microos._cluster.diagnostics import NoLocalSocket
from microos._cluster.kernel import Kernel
from microos._cluster.local_node import open_local_node
from microos._cluster.runtime import Runtime, system
from microos._cluster.workers.sharing import DirectorySharing
from microos._cluster.workers.siblings import Siblings
from microos._net.network import StreamListener
from microos._net.system import LocalListener
from microos._node.node import MakeAdapter, Node, in_own_loop
from microos._portal.node_thread import check_system
from microos._storage.memory import MemoryDisk
from microos._storage.system import SystemDisk
from microos._telemetry.identity import identify
from microos._telemetry.log_record import DiagnosticConverter
from microos._telemetry.metric_registry import Family, registry
from microos._telemetry.span_recorder import recorders
from microos.errors import NoMemberError, NoQuorumError, UnavailableError
from microos.log._output import log_node_event
from microos.service import _current as current
from microos.service._service import Service
from microos.service._types import is_async
from microos.settings import Settings

CONNECT_TIMEOUT = 2.0
"""Longest wait for the cluster when a node opens [s]."""

SIBLING_TIMEOUT = 10.0
"""Seconds that a worker without seeds waits for the sibling that holds the directory."""

JOIN_LOOK = 0.01
"""How often a node that opens checks whether it has joined [s]."""


def open(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> AbstractAsyncContextManager[Node, None]:
    """Run a node in this process while the returned block runs (`async with`).

    When the block ends, the node finishes its running work and hands its data to the remaining
    nodes for as long as that makes progress. Ctrl-C during this wait, or `node.abort_shutdown()`,
    cuts it short; cancellation doesn't.

    Args:
        services: Services that this process offers while the block runs.
        seeds: HOST:PORT of some nodes of the cluster, the same list on every node. Without seeds
            the node creates a new cluster, or joins the other workers of its application: those
            with the same `data_dir`, or else with the same parent process and service names.
        settings: Default: `Settings.load()`, which reads preset, file and environment.
        middleware: Wraps calls, attempts and handlers; the first one is outermost. Mark a function
            with `microos.middleware` to restrict it to some of these.
        observe: Called with (source, note) for everything that the node reports. Default: log the
            notes that matter to operators to the standard library's logger `microos`. If it
            raises, the error is counted (`observe.failures` in `statistics()`) and logged once,
            and the node continues.
        client: Only use the cluster. The node stores no keys and never votes, and members forget it
            when it stops. Without seeds it joins the node in MICROOS_NODE, else 127.0.0.1:7946.

    Raises:
        NoMemberError: `client` is set without seeds, and no node of the cluster answers. With
            seeds, a client starts and keeps trying.
        SettingsError: Lists all wrong settings. No socket has been opened.
        UnavailableError: The port is in use.
        ShutdownError: On exit, if the node stopped before it had handed over its data. It replaces
            a cancellation, Ctrl-C or `sys.exit(0)`; any other exception gets it as a note.
        StorageError: The data directory belongs to another cluster, or is in use by a daemon,
            another application or another node of this process.
        RuntimeError: The block does not run under trio.
        TypeError: One of `services` is not a `Service`.
    """
    open_for = opener(services, seeds, settings, middleware, observe, client)
    return cast(AbstractAsyncContextManager[Node, None], open_for(in_own_loop))


def opener(
    services: Sequence[Service],
    seeds: Sequence[str],
    settings: Settings | None,
    middleware: Sequence[Callable[..., Any]],
    observe: Callable[[str, object], None] | None,
    client: bool,
    *,
    may_share: bool = True,
) -> Callable[[MakeAdapter], AbstractAsyncContextManager[Node]]:
    """Check the arguments of `open`; return a function that opens the node for a program.

    Args:
        may_share: Whether other processes of the application may share the node's directory.
    """
    for service in services:
        if not isinstance(service, Service):
            raise TypeError(
                f"microos.open expects services, found a value of type {type(service).__name__}; "
                "pass each microos.Service separately, and settings as settings=..."
            )
    given: dict[str, Any] = {"seeds": seeds} if seeds else {}
    if client:
        given["client"] = True
    if settings is None:
        chosen = Settings.load(**given)
    else:
        chosen = settings.replace(**given)
    must_connect = False
    if chosen.client:
        must_connect = not chosen.seeds
        chosen = chosen._for_client(os.environ)  # det: only without seeds
    chosen.validate()
    check_system()
    report = _reporting(observe)
    return partial(_open_system, chosen, report, services, middleware, must_connect, may_share)


def _reporting(observe: Callable[[str, object], None] | None) -> Callable[[str, object], None]:
    """Return a function that reports notes, and keeps them for `node.logs`.

    Args:
        observe: Default: log the notes that matter to operators.
    """
    notes = DiagnosticConverter()

    def report(source: str, note: object) -> None:
        if observe is not None:
            observe(source, note)
        found = notes.record_of(source, note)
        if found is not None:
            log_node_event(found, emit=observe is None)

    return report


@asynccontextmanager
async def _open_system(  # det: closed by its own `async with`
    settings: Settings,
    observe: Callable[[str, object], None],
    services: Sequence[Service],
    middleware: Sequence[Callable[..., Any]],
    must_connect: bool,
    may_share: bool,
    program: MakeAdapter,
) -> AsyncIterator[Node]:
    if not trio.lowlevel.in_trio_run():
        raise RuntimeError(
            "microos.open needs a running trio program, and there is none; use microos.aio.open "
            "with asyncio, microos.blocking.open in threads, or start the program with "
            "trio.run(main)"
        )
    node = None

    def keep_in_use(disk: SystemDisk) -> None:
        # Otherwise the next process would end sessions that still protect threads of this one.
        if node is not None and not node._kernel.shutdown.leases.has_code_ended:
            disk.keep_in_use()

    async with AsyncExitStack() as stack:
        disk, sharing = await _enter_directory(
            stack, settings, services, observe, may_share=may_share
        )
        if disk is not None:
            stack.callback(keep_in_use, disk)
        if sharing is not None:
            settings = sharing.observer_settings() if disk is None else sharing.member_settings
        clock = SystemClock()
        is_shared = sharing is not None and disk is not None
        runtime = system(clock, disk or MemoryDisk().attach(), observe, is_shared=is_shared)
        # Some commands need the log, so the command line must find the directory's member.
        has_socket = sharing is None or is_shared
        async with open_in_runtime(
            runtime, settings, services, middleware, program, stop=True, has_socket=has_socket
        ) as node:
            # Not a system task of trio: its exception would end the whole run as an internal error.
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
            if handlers and node._for_program is node:
                from microos._portal.blocked_loop import (
                    BlockedLoopDetector,  # A node alone needs none.
                )

                node._kernel.tasks.spawn(BlockedLoopDetector(handlers, runtime.observe).run)
            if sharing is not None:
                await sharing.start(node._kernel)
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
                from microos.trace._export import exporters_of  # Few programs need it.

                node.trace._exporters = exporters_of(settings.trace, runtime.observe)
            current.register_node(node._for_program)
            metrics = partial(_metrics_of, node)
            registry.add_source(metrics)
            recorders.append(node._kernel.telemetry.recorder)
            node._kernel.tasks.spawn(node.logs._levels.run)
            process = forks.process
            try:
                yield node
            finally:
                if process != forks.process and node._for_program is node:
                    forks.exit_child(sys.exception())
                registry.remove_source(metrics)
                recorders.remove(node._kernel.telemetry.recorder)
                current.unregister_node(node._for_program)
                for exporter in node.trace._exporters:
                    exporter.stop()
                if sharing is not None:
                    await sharing.prepare_stop(node._kernel)


async def _enter_directory(
    stack: AsyncExitStack,
    settings: Settings,
    services: Sequence[Service],
    observe: Callable[[str, object], None],
    *,
    may_share: bool,
) -> tuple[SystemDisk | None, DirectorySharing | None]:
    """Return the node's directory if this process holds it, and its part among the workers.

    Both are released when `stack` unwinds.
    """
    siblings, disk = None, None
    # Each node needs a join token of its own, so workers can't share one.
    if may_share and not settings.client and not settings._uses_tokens:
        siblings, disk = await Siblings.enter(settings, [service.name for service in services])
    elif settings.data_dir is not None:
        disk = await SystemDisk.at(settings.data_dir)

    @stack.push_async_callback
    async def release() -> None:
        with trio.CancelScope(shield=True):
            if disk is not None:
                await disk.close()
            if siblings is not None:
                await siblings.close()

    if siblings is None:
        return disk, None
    return disk, DirectorySharing(siblings, settings, partial(_run_member, observe))


async def _run_member(
    observe: Callable[[str, object], None],
    settings: Settings,
    disk: SystemDisk,
    body: Callable[[Kernel], Awaitable[None]],
) -> None:
    """Run the member of a shared directory beside this process's own node, while `body` runs."""

    def observe_once(source: str, note: object) -> None:
        if source not in ("gossip", "ring"):  # The process's own node reports the same.
            observe(source, note)

    clock = SystemClock()
    runtime = system(clock, disk, observe_once, is_shared=True)
    async with open_in_runtime(runtime, settings, stop=True, has_socket=True) as member:
        clock.spawn = member._kernel.tasks.spawn
        await body(member._kernel)


def _metrics_of(node: Node) -> Sequence[Family]:
    """Return the metrics of a node, in any thread. There are none while it stops."""
    if trio.lowlevel.in_trio_run():
        return node.metrics.collect()
    try:
        return node._for_threads.metrics.collect()  # type: ignore[no-any-return]
    except UnavailableError:
        return ()


async def _connect(node: Node, settings: Settings, *, must_connect: bool) -> None:
    """Wait a moment until a client has found the cluster, so that it can be used at once.

    Raises:
        NoMemberError: `must_connect` is set, and no node of the cluster has answered in time.
    """
    clock = node._kernel.runtime.clock
    deadline = clock.now() + CONNECT_TIMEOUT
    try:
        await node._kernel.readiness.wait_ready(CONNECT_TIMEOUT)
        with clock.timeout_at(deadline):
            await node._auth.own_token.has_tried.wait()
    except NoQuorumError as error:
        if must_connect:
            start = "run `microos-node`, or " if settings.seeds == (DEFAULT_NODE,) else ""
            raise NoMemberError(
                f"this client found no cluster: {node._kernel.readiness.reason()}; {start}pass the "
                "addresses of its nodes as seeds=[...] or MICROOS_SEEDS",
                reason="none_usable",
            ) from error


async def _join(node: Node) -> None:
    """Wait a moment until a member has joined its cluster, so that it can be used at once.

    Do not wait if no seed answers: this node may be the first.
    """
    kernel, clock = node._kernel, node._kernel.runtime.clock
    deadline = clock.now() + CONNECT_TIMEOUT
    while not (
        kernel.readiness.is_ready or kernel.readiness.finds_nobody or clock.now() > deadline
    ):
        await clock.sleep_until(clock.now() + JOIN_LOOK)


@asynccontextmanager
async def open_in_runtime(  # det: closed by its own `async with`
    runtime: Runtime,
    settings: Settings,
    services: Sequence[Service] = (),
    middleware: Sequence[Callable[..., Any]] = (),
    program: MakeAdapter = in_own_loop,
    *,
    stop: bool = False,
    has_socket: bool = False,
) -> AsyncIterator[Node]:
    """Run one node in the given runtime until the block ends.

    If a task of the node fails, the block is cancelled and raises that exception.

    Args:
        stop: Stop the node cleanly when the block ends. False simulates a crash, unless the node
            has already stopped or left.
        has_socket: Take the commands of this user from a Unix socket, unless the node is a client.
    """

    settings = settings._with_token()

    def listen_locally(address: Address) -> StreamListener | None:
        if not has_socket or settings.client:
            return None
        try:
            return LocalListener(settings.cluster, str(address), settings.data_dir)
        except OSError as error:  # The node works without it as well.
            runtime.observe("node", NoLocalSocket(str(error)))
            return None

    service = services[0].name if services else ""
    kernel = Kernel(await open_local_node(runtime, settings, service, listen_locally))
    nursery_open, block_ended, stopped = trio.Event(), trio.Event(), trio.Event()
    tasks: trio.Nursery
    has_started = False

    async def run_tasks() -> None:
        nonlocal tasks
        # Shielded from a cancellation of the block: the node needs its tasks to stop cleanly.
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
        node = Node(kernel, services, middleware, program)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_tasks)
            try:
                await nursery_open.wait()
                await kernel.start(tasks)
                node._announce()
                has_started = True
                yield node
            finally:
                block_ended.set()
                if stop and has_started:
                    await _wait_stopped(kernel, stopped)
    except BaseExceptionGroup as group:
        error = _unwrapped(group)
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

    Trio's cancellation is level-triggered, so a second one can't be told from the first.
    """
    try:
        with trio.CancelScope(shield=True):
            await stopped.wait()
    except KeyboardInterrupt:
        kernel.shutdown.abort()
        raise


def _unwrapped(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the only exception in a group, as it was raised, or the group if there are several.

    Cancellations are ignored beside other exceptions. So a block that raises while it is being
    cancelled propagates its own exception.
    """
    _, others = group.split(trio.Cancelled)
    return unwrap_group(others or group)
