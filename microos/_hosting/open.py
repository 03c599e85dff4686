"""Opens a node, which is what `microos.open` and its asyncio and blocking variants do.

1. `opener` validates the arguments and chooses the cluster (`destination.py`), in the caller's
   thread. With asyncio or threads, the rest runs in a new one (`_kernel/execution/portal/`).
2. `_open` finds the node's place: it asks a local node for its address, joins the processes that
   share a directory (`shared_directory.py`), or locks the directory for itself.
3. `run_on_this_machine` (`host.py`) builds the node (`_node/startup/build.py`), waits for it to
   join, and makes it the process's `current_node()`.
4. A server's worker leaves its `def` tasks to a task runner (`companions/runner_user.py`).

When the block exits, the steps are undone in reverse order.
"""

import atexit
import dataclasses
from collections.abc import (
    AsyncIterator,
    Callable,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
)
from functools import partial
from pathlib import Path
from typing import Any, cast

import trio

from microos._base.process.test_runs import current_test_run
from microos._base.telemetry import sentry
from microos._hosting.collector import skip_last_collections
from microos._hosting.destination import Destination, application_check, find_cluster
from microos._hosting.host import NodePlan, make_observer, run_on_this_machine
from microos._hosting.isolation import without_application
from microos._hosting.servers.app_name import web_application_name
from microos._hosting.servers.app_server import AppServer
from microos._hosting.servers.detection import current_server, current_web_server
from microos._kernel.execution.current_node import lazy_substitutes
from microos._kernel.execution.portal.front_ends import (
    AdapterFactory,
    same_loop_adapter,
)
from microos._kernel.execution.portal.node_thread import check_system
from microos._kernel.storage.system import SystemDisk, claim_directory
from microos._kernel.storage.unsupported import reject_unsupported_directory
from microos._node.internals import features_of
from microos._node.node import Node
from microos._node.startup.interrupts import protect_from_interrupts
from microos.service._service import Service, has_process_tasks
from microos.settings import Settings
from microos.settings._settings import (
    client_settings,
    is_networked,
    with_lan_preset,
)
from microos.trace._instrumentation import instrument

CONNECT_TIMEOUT = 2.0
"""Seconds that `open` waits for the node to find its cluster, on a local network."""

OpenNode = Callable[[AdapterFactory], AbstractAsyncContextManager[Node]]
"""Takes the adapter of a front end, and returns the context manager that runs the node."""


def open(
    *services: Service,
    seeds: Sequence[str] = (),
    settings: Settings | None = None,
    middleware: Sequence[Callable[..., Any]] = (),
    observe: Callable[[str, object], None] | None = None,
    client: bool = False,
) -> AbstractAsyncContextManager[Node, None]:
    """Return an async context manager that runs a node for a trio application.

    Entering the block starts the node and waits until the node has joined the cluster. It waits
    about two seconds for a member to respond, and then up to ten more (longer with `wan`). When
    the block exits, the node finishes its in-flight work and hands its data over to the remaining
    nodes. It keeps waiting for as long as the handover makes progress. Ctrl-C or
    `node.abort_shutdown()` cuts this wait short, but cancellation doesn't.

    Under a web server, or with `settings.agent`, the node is a client of an agent process, which
    holds the data and the vote, and starts and stops by itself.

    For asyncio, use `microos.aio.open`; for threads, use `microos.blocking.open`.

    Args:
        services: The services that this node provides.
        seeds: The `HOST:PORT` addresses of some nodes in the cluster. Use the same list on every
            node. Defaults to `settings.seeds`. Without any seeds, the node joins `settings.node` as
            a client, or joins its application's other workers, or else bootstraps a new cluster.
            Processes count as workers of the same application if they share a `data_dir` or, when
            none is set, have the same parent process and service names.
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
            removed from the member list when it stops. A client without seeds joins the node that
            `settings.node` (MICROOS_NODE) names, or else the one in `settings.data_dir`. If neither
            is set, it looks for the project's node, and then at 127.0.0.1:7946. Defaults to false.

    Raises:
        NoMemberError: If the node is a client without seeds and no member responds. A client with
            seeds starts anyway and keeps trying.
        SettingsError: If any settings are invalid, or a config file or the response of `config.url`
            can't be parsed. The node hasn't joined the cluster.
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
    is_probe: bool = False,
    is_dedicated_worker: bool | None = None,
    member_dir: Path | None = None,
    agent_dir: Path | None = None,
    inherited_config: Path | None = None,
    reloader: AppServer | None = None,
) -> OpenNode:
    """Validate the arguments of `open`, and return a function that opens the node.

    Args:
        may_share: Whether the application's other processes may share the node's directory.
        is_probe: See `NodePlan.is_probe`.
        is_dedicated_worker: Whether the process is one. By default it is, unless it serves a site
            or runs tests, neither of which can wait for a task without limit.
        member_dir: The data directory of the application, if this is one of its task processes.
        agent_dir: See `NodePlan.agent_dir`.
        inherited_config: See `NodePlan.inherited_config`.
        reloader: This process, if it executes itself again to reload but has declared no server.
    """
    _require_services(services)

    is_daemon = not may_share  # Only a daemon keeps its directory to itself.
    configured, was_networked = _choose_settings(settings, seeds, client=client)
    if configured.data_dir is not None:
        reject_unsupported_directory(configured.data_dir)
    destination = find_cluster(configured, has_services=bool(services), is_daemon=is_daemon)
    chosen = destination.settings

    check_system()
    # A daemon may have read the application's settings, but has none of its code to instrument.
    if not is_daemon:
        instrument(chosen.trace)
    sentry.remember_scope()

    server = None if is_daemon else current_server()
    is_disposable = chosen.agent or (server is not None and server.replaces_workers)
    web_server = current_web_server() if services else None
    if is_dedicated_worker is None:
        is_dedicated_worker = web_server is None and current_test_run() is None
    plan = NodePlan(
        settings=chosen,
        observe=make_observer(observe, logs_neighbors=is_daemon),
        services=services,
        middleware=middleware,
        role="" if services or is_daemon else web_application_name(),
        process="daemon" if is_daemon else _process_role(services, server),
        web_server=web_server,
        is_dedicated_worker=is_dedicated_worker,
        is_stray=destination.is_stray,
        is_application=application_check(chosen, is_script=not services and not is_daemon),
        wants_runner=is_disposable and has_process_tasks(services, chosen.task),
        join_timeout=CONNECT_TIMEOUT,
        is_probe=is_probe,
        must_connect=destination.nodes is not None,
        credential_dir=member_dir or chosen.data_dir,
        agent_dir=agent_dir,
        inherited_config=inherited_config,
    )
    if not destination.needs_lookup:  # Then invalid settings can be reported right away.
        plan = _with_seeds(plan, destination.nodes or chosen.seeds, was_networked=was_networked)
    return partial(
        _open, plan, destination, server, reloader, may_share=may_share, was_networked=was_networked
    )


def _process_role(services: Sequence[Service], server: AppServer | None) -> str:
    if lazy_substitutes:  # Only the processes that load an application for its tasks have these.
        return "task"
    return "worker" if services or server is not None else "script"


@asynccontextmanager
async def _open(  # det: closed by its own `async with`
    plan: NodePlan,
    destination: Destination,
    server: AppServer | None,
    reloader: AppServer | None,
    make_adapter: AdapterFactory,
    *,
    may_share: bool,
    was_networked: bool,
) -> AsyncIterator[Node]:
    """Find the node's place, and run it until the block exits.

    Each place imports its own code, because a client with seeds needs none of it.
    """
    if not trio.lowlevel.in_trio_run():
        raise RuntimeError(
            "microos.open must be called under trio; use microos.aio.open with asyncio or "
            "microos.blocking.open in synchronous code, or start the application with "
            "trio.run(main)"
        )
    protect_from_interrupts()

    if destination.needs_lookup:
        from microos._hosting.directory_client import find_local_node

        plan, seeds = await find_local_node(plan, destination.nodes or ())
        plan = _with_seeds(plan, seeds, was_networked=was_networked)
    elif destination.nodes_to_check:
        from microos._hosting.directory_client import check_same_cluster

        check = partial(check_same_cluster, destination.nodes_to_check)
        plan = dataclasses.replace(plan, on_joined=check)

    settings = plan.settings
    async with AsyncExitStack() as stack:
        if settings.data_dir is not None:
            claim_directory(settings.data_dir)

        if (settings.config.files or settings.config.url) and plan.process != "task":
            server = None if server is None else server.asked_once()
            plan = await _keep_config(stack, plan, server or reloader)

        if may_share and not settings.client:
            from microos._hosting.shared_directory import enter_shared_directory

            plan = await enter_shared_directory(stack, plan, server) or plan
        elif settings.client and plan.wants_runner:
            from microos._hosting.shared_directory import enter_runner_directory

            plan = await enter_runner_directory(stack, plan, server)

        if settings.data_dir is not None and plan.registry is None:
            disk = await SystemDisk.acquire(settings.data_dir)
            stack.push_async_callback(_close_despite_cancellation, disk)
            plan = dataclasses.replace(plan, disk=disk)

        async with run_on_this_machine(plan, make_adapter) as node:
            if plan.wants_runner and plan.registry is not None:
                from microos._hosting.companions.runner_user import RunnerUser

                RunnerUser(features_of(node), plan, server).start()
            yield node


async def _keep_config(stack: AsyncExitStack, plan: NodePlan, server: AppServer | None) -> NodePlan:
    """Keep the config sources' last good values, if another process may come to need them."""
    supervisor = server if server is not None and server.replaces_workers else None
    if supervisor is None and not has_process_tasks(plan.services, plan.settings.task):
        return plan
    from microos._hosting.workers.kept_config import keeping_config

    directory = await stack.enter_async_context(keeping_config(supervisor, plan.observe))
    return dataclasses.replace(plan, inherited_config=directory, kept_config=directory)


def _with_seeds(plan: NodePlan, seeds: Sequence[str], *, was_networked: bool) -> NodePlan:
    """Finish and validate the settings, now that their seeds are known.

    Args:
        was_networked: Whether the settings were networked when their preset was chosen.
    """
    settings = plan.settings.replace(seeds=seeds)
    if settings.client:
        settings = client_settings(settings)
    if is_networked(settings) and not was_networked:
        settings = with_lan_preset(settings)
    settings.validate()
    return dataclasses.replace(plan, settings=settings)


async def _close_despite_cancellation(disk: SystemDisk) -> None:
    with trio.CancelScope(shield=True):
        await disk.close()


def _require_services(services: Sequence[object]) -> None:
    for service in services:
        if not isinstance(service, Service):
            raise TypeError(
                "microos.open() arguments must be microos.Service instances, got "
                f"{type(service).__name__}; pass each service as a separate argument, and use "
                "settings=... for settings"
            )


def _choose_settings(
    settings: Settings | None, seeds: Sequence[str], *, client: bool
) -> tuple[Settings, bool]:
    """Combine the settings with the arguments of `open`, and also return `was_networked`."""
    arguments: dict[str, Any] = {}
    if seeds:
        arguments["seeds"] = seeds
    if client:
        arguments["client"] = True

    if settings is None:
        chosen = Settings.load(**arguments)
        was_networked = is_networked(chosen)
    else:
        chosen = settings.replace(**arguments)
        was_networked = is_networked(settings)
    if seeds:
        chosen = chosen.replace(node="")  # An argument takes precedence over MICROOS_NODE.
    return without_application(chosen, keep=arguments), was_networked


atexit.register(skip_last_collections)
