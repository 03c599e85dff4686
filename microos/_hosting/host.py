"""Runs a node on the real clock, network and disk, once its cluster and its role are settled."""

import dataclasses
import sys
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Sequence,
)
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from microos._admin.attach import attach_admin
from microos._base.process import forks, platform
from microos._base.security.authorizer import POLICY_LOAD_TIMEOUT
from microos._base.security.user_credential import is_own_data_dir
from microos._base.telemetry.identity import identify
from microos._base.telemetry.log_record import DiagnosticConverter, log_event
from microos._base.telemetry.metric_registry import MetricFamily, process_registry
from microos._base.telemetry.span_recorder import recorders
from microos._base.timing.clock import SystemClock, next_second
from microos._base.types import DEFAULT_NODE, Address, is_loopback
from microos._hosting.servers.app_server import AppServer
from microos._hosting.supervision import keep_the_site_up, react_if_site_stops
from microos._kernel.execution import current_node as current
from microos._kernel.execution.portal.blocked_loop import BlockedLoopDetector
from microos._kernel.execution.portal.front_ends import (
    AdapterFactory,
    front_ends_of,
)
from microos._kernel.kernel import Kernel
from microos._kernel.local.files import read_member_file
from microos._kernel.local.port import ANY_PORT, avoid_seed_port, choose_host
from microos._kernel.local.runtime import Runtime, system
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.system import SystemDisk
from microos._kernel.storage.tables import TableDirectory
from microos._node.features import Features
from microos._node.internals import features_of
from microos._node.node import Node
from microos._node.startup.build import open_in_runtime
from microos.errors import (
    MicroosError,
    NoMemberError,
    NoQuorumError,
    UnavailableError,
)
from microos.gossip.diagnostics import MemberJoined, MemberLeft, MemberReaped
from microos.log._escaping import escape_own_logs
from microos.log._output import keep_logging, log_node_event
from microos.log._repeats import SUMMARY_INTERVAL, repeats
from microos.service._service import Service
from microos.settings import Settings
from microos.settings._settings import (
    is_networked,
    port_ranges,
    with_lan_preset,
)
from microos.trace._traces import TraceExporter

if TYPE_CHECKING:
    from microos._hosting.workers.siblings import SiblingRegistry

JOIN_POLL_INTERVAL = 0.01
"""Seconds between polls while `open` waits for the node to join."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class NodePlan:
    """Everything that has been decided about a node before it opens."""

    settings: Settings
    observe: Callable[[str, object], None]
    services: Sequence[Service] = ()
    middleware: Sequence[Callable[..., Any]] = ()
    role: str = ""
    """The start of a generated name. Defaults to the name of the first service."""
    process: str
    """The role that `microos members` shows (`HealthAdvert.process`)."""
    web_server: AppServer | None = None
    """The server whose restart this node's tasks would delay."""
    is_dedicated_worker: bool = False
    """See `LeaseTracker.is_dedicated_worker`."""
    is_stray: Callable[[], bool] = lambda: False
    """See `Destination.is_stray`."""
    is_application: Callable[[], bool] = lambda: True
    """Returns whether this is an application or a daemon, or uses an application's directory."""
    wants_runner: bool = False
    """Whether the process has `def` tasks that should outlive it (`task_runner.py`)."""

    # Joining the cluster.
    join_timeout: float
    """Seconds to wait for the cluster before the node counts as open."""
    must_connect: bool = False
    """Whether to fail if no member responds, as a client without seeds does."""
    is_probe: bool = False
    """Whether this is a client that waits for nothing, and that only its opener may use."""
    on_joined: Callable[[Kernel], Awaitable[None]] | None = None
    """Runs after the wait for the cluster, and before any application code."""
    credential_dir: Path | None = None
    """The data directory through which this process shares the user credential."""

    # The last good values of the config sources.
    inherited_config: Path | None = None
    """See `Runtime.inherited_config`."""
    kept_config: Path | None = None
    """See `Runtime.kept_config`."""

    # The directory.
    disk: SystemDisk | None = None
    """The directory, if this process holds it. Otherwise, the node keeps its files in memory."""
    registry: SiblingRegistry | None = None
    """This process's record, if it shares a directory."""
    start_agent: Callable[[], Awaitable[None]] | None = None
    """Set if the node is a client of the directory's member, whose settings it has."""
    agent_dir: Path | None = None
    """For a task process, the directory of its application's agent, which may be temporary."""
    member_address: Address | None = None
    is_server_stopping: Callable[[], Awaitable[bool]] | None = None
    """Set if this process may have to dismiss companions (`_hosting/workers/lifetime.py`)."""

    @property
    def is_directory_client(self) -> bool:
        return self.start_agent is not None


@asynccontextmanager
async def run_on_this_machine(plan: NodePlan, make_adapter: AdapterFactory) -> AsyncIterator[Node]:
    """Run a node until the block exits, and then shut it down gracefully."""
    clock = SystemClock()
    runtime = system(
        clock,
        plan.disk or MemoryDisk().attach(),
        plan.observe,
        data_dir=plan.credential_dir,
        tables=_tables_of(plan),
        is_shared=plan.registry is not None and plan.disk is not None,
        workers=plan.registry,
        is_worker=_is_worker_with_fixed_ports(plan.settings),
        inherited_config=plan.inherited_config,
        kept_config=plan.kept_config,
    )
    settings = await _choose_address(plan, runtime)
    if plan.disk is not None and settings.data_dir is not None:
        _warn_if_not_on_volume(settings.data_dir, runtime)

    async with AsyncExitStack() as stack:
        stack.callback(repeats.summarize, forget_after=0.0)  # Log the last counts of repeats.
        # The exporters outlive the node, which stores traces until it has left.
        exporters = await _start_exporters(stack, settings, runtime)

        async with open_in_runtime(
            runtime,
            settings,
            plan.services,
            plan.middleware,
            make_adapter,
            attach_admin=attach_admin,
            stops_gracefully=True,
            has_socket=True,
            role=plan.role,
            exporters=exporters,
            defers_lifespans=True,
            # A typo mustn't cost a machine its member. The workers refuse to start by themselves.
            requires_config=plan.process != "agent" and not plan.is_probe,
        ) as node:
            features = features_of(node)
            kernel = features.kernel
            # This runs after the node has stopped, and before the directory is released.
            stack.callback(_keep_in_use_if_code_runs, kernel, plan)
            clock.run_timers_with(kernel.tasks.spawn)
            kernel.tasks.spawn(partial(_summarize_repeats, clock))
            _attach_to_process(node, plan)
            if plan.registry is not None:
                from microos._hosting.workers.sharing import DirectorySharing  # See `open._open`.

                await DirectorySharing(
                    kernel, plan.registry, plan.start_agent, plan.is_server_stopping
                ).start()

            if plan.is_probe:
                yield node
                return

            # Give the node a moment to join, so that it is usable at once.
            await _join(kernel, plan)
            if settings.client:
                await _require_connection(features, plan)
            if plan.on_joined is not None:
                await plan.on_joined(kernel)

            # Lifespan hooks run only now, because they may use the cluster and `current_node()`.
            try:
                with _as_open_node(node):
                    if features.host.has_lifespans:  # Otherwise, the host has already started.
                        await features.host.start()
                    yield node
            finally:
                # These run during the node's shutdown, which begins when this block exits.
                kernel.tasks.spawn(keep_the_site_up)
                if plan.web_server is not None:
                    react = partial(react_if_site_stops, kernel, plan.web_server, plan.registry)
                    kernel.tasks.spawn(partial(react, has_tasks=features.task_worker is not None))


def make_observer(
    observe: Callable[[str, object], None] | None, *, logs_neighbors: bool = False
) -> Callable[[str, object], None]:
    """Return an observer that records diagnostic events for `node.logs`.

    If `observe` is given, the observer also forwards each event to that callback. Otherwise, it
    logs the events that are relevant to operators.

    Args:
        logs_neighbors: Whether those include the arrivals and departures of this machine's other
            processes. Under a server, each recycled worker would cause a line in every other one.
    """
    keep_logging()
    escape_own_logs()
    converter = DiagnosticConverter()
    own_hosts = cache(platform.interface_addresses)
    neighbors: set[str] = set()

    def is_muted_neighbor(event: object) -> bool:
        if logs_neighbors or not isinstance(event, MemberJoined | MemberLeft):
            return False
        if isinstance(event, MemberJoined) and event.address.host in ("::1", *own_hosts()):
            neighbors.add(event.node_id)
        return event.node_id in neighbors

    def report(source: str, event: object) -> None:
        if observe is not None:
            observe(source, event)
        record = converter.record_of(source, event)
        if record is not None:
            log_node_event(record, emit=observe is None and not is_muted_neighbor(event))
        elif isinstance(event, MemberReaped):
            converter.forget(event.node_id)
            neighbors.discard(event.node_id)

    return report


async def _summarize_repeats(clock: SystemClock) -> None:
    while True:
        await clock.sleep_until(next_second(clock.now() + SUMMARY_INTERVAL - 1))
        with suppress(Exception):  # A broken log handler must not stop the node.
            repeats.summarize()


def _tables_of(plan: NodePlan) -> TableDirectory | None:
    """Return the tables that this node writes as a directory's member, or reads as its client."""
    if plan.disk is not None:  # The member itself.
        directory = plan.disk.path
    elif plan.is_directory_client and plan.registry is not None:  # One that shares its directory.
        directory = plan.registry.directory
    elif plan.agent_dir is not None:  # A task process, whose parent uses an agent.
        directory = plan.agent_dir
    elif plan.settings.client and plan.credential_dir and is_own_data_dir(plan.credential_dir):
        directory = plan.credential_dir  # Any other client that knows the data directory.
    else:
        return None
    from microos._kernel.storage.lmdb_tables import LmdbTables  # Other nodes needn't load LMDB.

    return LmdbTables(directory)


async def _choose_address(plan: NodePlan, runtime: Runtime) -> Settings:
    """Return the settings with the host and the ports that the node should listen on."""
    settings = plan.settings
    member = plan.member_address
    if member and not is_loopback(str(member)) and not is_networked(settings):
        # A script may know nothing but the directory and the secret.
        settings = with_lan_preset(settings).replace(seeds=[str(member)])

    known_peers = partial(_known_peers, runtime.disk, member)
    settings = await choose_host(settings, known_peers, runtime.observe)
    if settings.client:
        return avoid_seed_port(settings, needs_port=bool(plan.services))
    if plan.registry is None:
        return settings
    from microos._hosting.workers.sharing import as_client_of, with_machine_zone

    settings = with_machine_zone(settings)
    if not plan.is_directory_client:
        return settings
    if plan.services:
        _warn_if_port_missing(settings, runtime)
    return as_client_of(member, settings)


def _is_worker_with_fixed_ports(settings: Settings) -> bool:
    bind, _ = port_ranges(settings)
    if not bind.first:
        return False  # Most clients never need to import the module below.
    from microos._hosting.workers.siblings import parent_server

    return parent_server() is not None


async def _known_peers(disk: Disk, member: Address | None) -> list[Address]:
    """Return the addresses of the directory's member and of the previous run's peers."""
    addresses = [] if member is None else [member]
    with suppress(OSError, MicroosError):  # These addresses are only hints.
        if remembered := await read_member_file(disk):
            addresses += (each.address for each in remembered.members)
    return addresses


def _warn_if_port_missing(settings: Settings, runtime: Runtime) -> None:
    """Warn if the member takes the only configured port, leaving its client with a random one."""
    bind, _ = port_ranges(settings)
    has_single_port = bind.first != ANY_PORT and bind.first == bind.last
    if has_single_port and is_networked(settings):
        log_event(
            runtime.observe,
            "warning",
            "node.worker_port_missing",
            bind=str(bind),
            advice=(
                "this worker listens on a random port, which a firewall or port mapping won't let "
                "through; set `bind` to a range (HOST:FIRST-LAST) with a port for the agent and "
                "for each worker"
            ),
        )


def _warn_if_not_on_volume(data_dir: Path, runtime: Runtime) -> None:
    """Warn if a directory will be deleted with its container, unless it is temporary anyway."""
    path = data_dir.resolve()
    # Tests keep their data in temporary directories, and often run in containers.
    if not _is_temporary(path) and platform.is_on_container_layer(path):
        log_event(
            runtime.observe,
            "warning",
            "node.data_dir_in_container",
            path=str(path),
            advice=(
                "this directory is on the container's own file system, so its tasks, events and "
                "keys are lost when the container is replaced; mount a volume there"
            ),
        )


def _is_temporary(path: Path) -> bool:
    roots = (Path("/tmp"), *platform.temporary_directories())
    return any(path.is_relative_to(root.resolve()) for root in roots)


def _keep_in_use_if_code_runs(kernel: Kernel, plan: NodePlan) -> None:
    """Keep other processes from closing the sessions under which threads may still be running."""
    if kernel.shutdown.leases.has_code_ended:
        return
    if plan.registry is not None:
        plan.registry.keep_in_use()
    if plan.disk is not None:
        plan.disk.keep_in_use()


def _attach_to_process(node: Node, plan: NodePlan) -> None:
    """Set up what only a real process has, as opposed to a simulated one."""
    features_of(node).kernel.members.health.set_process(plan.process)
    features_of(node).kernel.shutdown.leases.is_dedicated_worker = plan.is_dedicated_worker
    features_of(node).task_store.is_stray = plan.is_stray
    features_of(node).outbox_owners.application.is_application = plan.is_application
    is_first_node_of_process = not current.nodes
    if is_first_node_of_process:
        _identify_process(node, plan.services)
    _watch_for_blocked_loop(node)


def _identify_process(node: Node, services: Sequence[Service]) -> None:
    """Name this process in its telemetry after its first node, and that node's first service."""
    if services:
        identify(node.name, (services[0].name, services[0].version))
    else:
        identify(node.name, None)


async def _start_exporters(
    stack: AsyncExitStack, settings: Settings, runtime: Runtime
) -> Sequence[TraceExporter]:
    """Start the trace exporters that the settings ask for. They stop when `stack` unwinds."""
    if not (settings.trace.zipkin or settings.trace.otlp):
        return ()
    from microos.trace._export import exporters_of, verify_zipkin  # It loads an HTTP client.

    if settings.trace.zipkin:
        await runtime.work(partial(verify_zipkin, settings.trace.zipkin))
    exporters = exporters_of(settings.trace, runtime.observe)
    for exporter in exporters:
        stack.callback(exporter.stop)
    return exporters


async def _require_connection(features: Features, plan: NodePlan) -> None:
    """Wait for a client's first token if it has found the cluster, and else check that it may run.

    Raises:
        NoMemberError: If `must_connect` is set and no member responded in time.
    """
    try:
        await features.kernel.readiness.wait_ready(0.0)
        await features.auth_driver.own_token.wait_tried(POLICY_LOAD_TIMEOUT)
    except NoQuorumError as error:
        if not plan.must_connect:
            return  # A client with seeds keeps trying in the background.
        if features.kernel.members.with_log():
            return  # A member has responded, but has no quorum. That must not prevent a restart.
        remedy = "specify seed addresses with seeds=[...] or the MICROOS_SEEDS environment variable"
        if plan.settings.seeds == (DEFAULT_NODE,):
            remedy = (
                "start a local node with `microos-node`, set MICROOS_DATA_DIR to your "
                f"application's data directory, or {remedy}"
            )
        raise NoMemberError(
            f"the client could not find a cluster: {features.kernel.readiness.reason()}; {remedy}",
            reason="none_usable",
        ) from error


async def _join(kernel: Kernel, plan: NodePlan) -> None:
    """Wait briefly for the node to join its cluster, and longer if it has found that cluster."""
    timeout = plan.join_timeout * kernel.transport.links.timeouts.latency_factor
    if kernel.settings.client:
        with suppress(NoQuorumError):
            await kernel.readiness.wait_ready(timeout)
    else:
        await _join_as_member(kernel, plan, timeout)
    if plan.process not in ("daemon", "agent", "runner"):  # These make no first call.
        await kernel.readiness.wait_for_available_state()


async def _join_as_member(kernel: Kernel, plan: NodePlan, timeout: float) -> None:
    """Wait for a member to join its cluster.

    If no seed responds, return early, because this node may be the first one to start.
    """
    clock = kernel.runtime.clock
    deadline = clock.now() + timeout
    while not (kernel.readiness.is_ready or kernel.readiness.seeds_exhausted):
        # A node that bootstraps alone first listens for an existing cluster. That would use up
        # the timeout, and `open` would always return just before the services can be called.
        extension = kernel.finder.listening_time if plan.services else 0.0
        if clock.now() > deadline + extension:
            return
        await clock.sleep(JOIN_POLL_INTERVAL)


def _shares_event_loop(node: Node) -> bool:
    """Return whether the application runs in the node's own event loop, as it does with trio."""
    return front_ends_of(node).node_for_application is node


def _watch_for_blocked_loop(node: Node) -> None:
    """Report any `async def` handler that blocks the node's own event loop."""
    features = features_of(node)
    handlers = features.host.async_handler_names()
    if handlers and _shares_event_loop(node):
        runtime = features.kernel.runtime
        detector = BlockedLoopDetector(handlers, runtime.observe, runtime.loop)
        features.kernel.tasks.spawn(detector.run)


@contextmanager
def _as_open_node(node: Node) -> Iterator[None]:
    """Connect a node to what the whole process shares: `current_node`, metrics, spans and logs."""
    features = features_of(node)
    recorder = features.kernel.telemetry.recorder
    node_for_application = front_ends_of(node).node_for_application
    collect_metrics = partial(_metrics_of, node)
    opening_process = forks.process

    current.register_node(node_for_application)
    process_registry.node_sources.append(collect_metrics)
    recorders.append(recorder)
    features.kernel.tasks.spawn(features.log_levels.run)
    try:
        with features.metric_reporter.reporting_process():
            yield
    finally:
        is_forked_child = forks.process != opening_process
        if is_forked_child and _shares_event_loop(node):
            # The application has forked inside the block, and the child has now left it. Unwinding
            # any further would resume the inherited event loop, and shut down the parent's node
            # from here. Exit the process instead.
            forks.exit_child(sys.exception())

        process_registry.node_sources.remove(collect_metrics)
        recorders.remove(recorder)
        current.unregister_node(node_for_application)


def _metrics_of(node: Node) -> Sequence[MetricFamily]:
    """Collect a node's metrics from any thread, or return nothing if the node is stopping."""
    if trio.lowlevel.in_trio_run():
        return node.metrics.collect()
    try:
        return front_ends_of(node).node_for_threads.metrics.collect()  # type: ignore[no-any-return]
    except UnavailableError:
        return ()
