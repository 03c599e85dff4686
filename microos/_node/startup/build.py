"""Builds and runs a node in any runtime. The simulator enters here, with one of its own.

1. `open_local_node` reads the node's identity and its Raft log, and binds its ports. Before that,
   a directory of an earlier format is converted (`upgrade.py`).
2. `Kernel` builds membership, calls and the replicated log (`_kernel/kernel.py`).
3. `Node` builds the front ends, and the features on top of the kernel (`_node/features.py`).
   It then reads its config files and URL (`config/_loading.py`).
4. `Kernel.start` starts the tasks that all of those have registered. Nothing ran until now.
5. `ServiceHost.start` serves the application, as soon as the node has its config.

When the block exits, the graceful shutdown runs (`_kernel/shutdown/sequence.py`).
"""

from collections.abc import (
    AsyncIterator,
    Callable,
    Sequence,
)
from contextlib import (
    asynccontextmanager,
)
from functools import partial
from typing import Any

import trio

from microos._base.failures.exceptions import report_incomplete_shutdown, unwrap_group
from microos._base.telemetry.log_record import log_event
from microos._base.types import Address
from microos._kernel.execution.portal.front_ends import (
    AdapterFactory,
    same_loop_adapter,
)
from microos._kernel.formats.secured import mark_secured, require_secret
from microos._kernel.formats.switch import finish_switch
from microos._kernel.kernel import Kernel
from microos._kernel.local.files import NodeFiles
from microos._kernel.local.local_node import open_local_node
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.network import StreamListener
from microos._kernel.net.system import LocalListener
from microos._kernel.storage.files import FORMAT, load_identity
from microos._node.internals import features_of, record_exit
from microos._node.node import Node
from microos.service._service import Service
from microos.settings import Settings
from microos.trace._traces import TraceExporter


@asynccontextmanager
async def open_in_runtime(  # det: closed by its own `async with`
    runtime: Runtime,
    settings: Settings,
    services: Sequence[Service] = (),
    middleware: Sequence[Callable[..., Any]] = (),
    make_adapter: AdapterFactory = same_loop_adapter,
    *,
    attach_admin: Callable[[Node], None],
    stops_gracefully: bool = False,
    has_socket: bool = False,
    role: str = "",
    exporters: Sequence[TraceExporter] = (),
    defers_lifespans: bool = False,
    requires_config: bool = True,
) -> AsyncIterator[Node]:
    """Run a node in the given runtime until the block exits.

    If one of the node's tasks fails, the block is cancelled and that exception is raised.

    Args:
        attach_admin: Lets operators reach the node, before it starts (`_admin/attach.py`).
        stops_gracefully: Whether to run the shutdown sequence on exit. If false, exiting simulates
            a crash, unless the node has already stopped or left.
        has_socket: Whether to serve the control socket for the current OS user. This is ignored for
            client nodes.
        role: The start of a generated node name. Defaults to the name of the first service.
        exporters: Receive every trace that the node stores.
        defers_lifespans: If true and a service has lifespan hooks, the caller must start the
            `ServiceHost`.
        requires_config: Whether a config source may keep the node from starting or being ready.
    """
    service = services[0].name if services else ""

    # Read the node's files and bind its ports, which `kernel.close` releases below.
    listen_locally = None
    if has_socket and not settings.client:
        listen_locally = partial(_open_control_socket, runtime, settings)
    local = await open_local_node(
        runtime,
        settings,
        service=service,
        listen_locally=listen_locally,
        role=role,
        files=await _load_files(runtime, settings),
    )
    kernel = Kernel(local)
    runner = _KernelRunner(kernel, stops_gracefully=stops_gracefully)

    try:
        node = Node(kernel, services, middleware, make_adapter, exporters)
        host = features_of(node).host
        await features_of(node).config_resolver.load_sources(is_required=requires_config)
        attach_admin(node)

        # The node's tasks run in a shielded nursery of the runner's, so that they are still there
        # for a graceful shutdown if the block is cancelled.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(runner.run_tasks)
            try:
                await runner.start()
                caller_starts_host = defers_lifespans and host.has_lifespans
                if not caller_starts_host:
                    await host.start()
                yield node
            except Exception as failure:
                record_exit(node, failure)
                raise
            finally:
                await runner.finish()
    except BaseExceptionGroup as group:
        # The nursery is our own business, so the application gets its exception back as it was.
        error = _unwrap_error(group)
        if stops_gracefully:
            _raise_or_note_incomplete_shutdown(kernel, error)
        raise error from group.__cause__
    finally:
        kernel.close()

    # The block ended normally, but the shutdown may still have been incomplete.
    if stops_gracefully and kernel.shutdown.error is not None:
        raise kernel.shutdown.error


async def _load_files(runtime: Runtime, settings: Settings) -> NodeFiles:
    """Load the node's identity, once its directory is known to be usable and has our format."""
    disk = runtime.disk
    await finish_switch(disk)
    identity = await load_identity(disk)
    is_ours = identity is None or identity.label in (settings.cluster, None)
    if is_ours and not settings.client:
        await require_secret(disk, settings.secret, settings.data_dir)
    if is_ours and identity is not None and identity.format != FORMAT:
        from microos._node.startup.upgrade import upgrade_directory

        await upgrade_directory(runtime, settings, identity)

    files = await NodeFiles.load(runtime, settings.cluster)  # This refuses another cluster's.
    if settings.secret is not None and not settings.client:
        await mark_secured(disk)
    return files


def _raise_or_note_incomplete_shutdown(kernel: Kernel, block_error: BaseException) -> None:
    """Keep the block's exception from hiding that the node failed to hand over its data.

    The `ShutdownError` is raised if the block was merely asked to stop, as by a cancellation.
    Otherwise, it becomes a note on `block_error`.
    """
    kernel.shutdown.conclude_interrupted()
    if kernel.shutdown.error is not None:
        report_incomplete_shutdown(kernel.shutdown.error, block_error)


def _open_control_socket(
    runtime: Runtime, settings: Settings, address: Address
) -> StreamListener | None:
    try:
        return LocalListener(settings.cluster, str(address), settings.data_dir)
    except OSError as error:  # The socket is optional, so start the node without it.
        log_event(runtime.observe, "info", "node.no_local_socket", reason=str(error))
        return None


class _KernelRunner:
    """Runs a kernel's tasks in a nursery that outlasts the cancellation of the `open` block.

    The block calls `start` and `finish`, while `run_tasks` runs beside it in another task.
    """

    _nursery: trio.Nursery

    def __init__(self, kernel: Kernel, *, stops_gracefully: bool) -> None:
        self._kernel = kernel
        self._stops_gracefully = stops_gracefully
        self._needs_shutdown = False
        self._nursery_open = trio.Event()
        self._block_ended = trio.Event()
        self._stopped = trio.Event()

    async def run_tasks(self) -> None:
        """Hold the nursery open until the block has ended and the node has shut down."""
        # Graceful shutdown depends on the node's background tasks, so shield them from cancellation
        # of the `async with` block.
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as self._nursery:
                self._nursery_open.set()
                try:
                    await self._block_ended.wait()
                    if self._needs_shutdown:
                        await self._kernel.shutdown.stop()
                finally:
                    self._stopped.set()  # Even if a task has failed, or `finish` would hang.
                self._nursery.cancel_scope.cancel()

    async def start(self) -> None:
        await self._nursery_open.wait()
        await self._kernel.start(self._nursery)
        # A node that failed to start has nothing to hand over.
        self._needs_shutdown = self._stops_gracefully

    async def finish(self) -> None:
        """Begin the shutdown and wait for it, or abort it on Ctrl-C.

        Trio's cancellation is level-triggered, so a second cancellation can't be distinguished from
        the first and can't serve as the signal to abort.
        """
        self._block_ended.set()
        if not self._needs_shutdown:
            return
        try:
            with trio.CancelScope(shield=True):
                await self._stopped.wait()
        except KeyboardInterrupt:
            self._kernel.shutdown.abort()
            raise


def _unwrap_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Unwrap a group that holds a single exception.

    `Cancelled` exceptions are ignored if the group also contains other exceptions, so a block that
    raises while it is being cancelled propagates its own exception.
    """
    _, others = group.split(trio.Cancelled)
    return unwrap_group(others or group)
