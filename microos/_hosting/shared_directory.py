"""Finds a process's place in a directory that it may share: as the member, or as a client of it.

under a server, or with `agent`   a client; the member is the agent, which it starts if need be
an application's script           the same, because its server may start at any time
any other first process           the member
any other further process         a client, which starts the agent if the member goes away
"""

import hashlib
import os
import sys
import time
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import trio

from microos._base.process import platform
from microos._base.process.test_runs import current_test_run
from microos._base.security.keyring import parse_keys
from microos._base.telemetry.log_record import log_event
from microos._base.version import microos_version
from microos._hosting.companions.agent import agent_of
from microos._hosting.companions.companion import Companion, kill_if_hung
from microos._hosting.deployment_checks import (
    check_release,
    sample_celery_tasks,
    warn_if_moved,
)
from microos._hosting.host import NodePlan
from microos._hosting.servers import stopping
from microos._hosting.servers.app_server import AppServer
from microos._hosting.workers.sharing import POLL_INTERVAL, may_start_agent
from microos._hosting.workers.siblings import (
    SERVED,
    SiblingRegistry,
    live_processes,
    parent_server,
    server_id,
    temporary_directory,
)
from microos._kernel.net import wire
from microos._kernel.net.local import WORKERS_DIRECTORY
from microos._kernel.storage.files import storage_error
from microos._kernel.workers.registry import ProcessRecord
from microos._kernel.workers.secret_keys import check_secret_keys, secret_key_digests
from microos.errors import MicroosError, StorageError, UnavailableError
from microos.settings import Settings
from microos.settings._settings import port_ranges

MEMBER_TIMEOUT = 15.0
"""Seconds that a process waits for the directory's member to start, before it opens without it.

Together with `LOCAL_JOIN_TIMEOUT`, this is less than gunicorn allows a worker for starting.
"""

LOCAL_JOIN_TIMEOUT = 10.0
"""Seconds that `open` waits to join a member that depends on no other machine."""

PER_PROCESS = ("name", "node", "agent", "data_dir")
"""The settings that may differ between a directory's processes without concerning the agent."""


async def enter_shared_directory(
    stack: AsyncExitStack, plan: NodePlan, server: AppServer | None
) -> NodePlan | None:
    """Register this process until `stack` unwinds, and return the plan for its place.

    Returns:
        None if the process doesn't share a directory.

    Raises:
        StorageError: If the directory is unusable, or is in use by an unrelated process.
        MicroosError: Whatever keeps the agent from starting.
    """
    settings = plan.settings
    wants_agent = settings.agent or server is not None or _is_applications_script(plan)
    try:
        registry = await trio.to_thread.run_sync(_choose_registry, plan, server)
        if registry is None:
            return None
        if settings.data_dir is not None:
            plan = replace(plan, credential_dir=registry.directory)
            await trio.to_thread.run_sync(warn_if_moved, plan, registry)
        if server is not None:
            await trio.to_thread.run_sync(check_release, plan, server, registry)
        entering = registry.enter(holds="never" if wants_agent else "if_first")
        disk = await stack.enter_async_context(entering)
    except OSError as error:
        _raise_unless_disk_may_be_full(error, settings)
        return None  # A node must be able to restart on a full disk, even if only on its own.
    if disk is not None:  # We hold the directory, so we are its member.
        return replace(plan, registry=registry, disk=disk)

    # We are a client, and need a member that responds.
    others = await registry.read()
    workers = [each for each in others.live if each.role == "worker"]
    check_secret_keys([key for each in workers for key in each.secret_keys], plan.observe)
    if registry.own.role == "worker" and others.member and others.member.role == "agent":
        await kill_if_hung(others.member, registry, plan.observe)

    role = plan.services[0].name if plan.services else plan.role
    agent = agent_of(
        registry, settings, role, None if server is None else server.pid, plan.kept_config
    )
    member = await _wait_for_member(registry, agent)
    if member is not None:
        await _warn_if_outdated(plan, registry, member)
    return replace(
        plan,
        registry=registry,
        member_address=None if member is None else member.address,
        start_agent=agent.start,
        is_server_stopping=partial(_is_stopping, server, registry),
        join_timeout=plan.join_timeout if settings.seeds else LOCAL_JOIN_TIMEOUT,
    )


async def enter_runner_directory(
    stack: AsyncExitStack, plan: NodePlan, server: AppServer | None
) -> NodePlan:
    """Register a client of daemons in a temporary directory, only to share a task runner."""
    own = _own_record(plan, server)
    parent = server.pid if server is not None and server.has_workers else os.getppid()
    try:
        directory = await trio.to_thread.run_sync(temporary_directory, parent, own, plan.settings)
        registry = SiblingRegistry(directory, own, is_temporary=True)
        registry.has_member = False
        if server is not None:
            await trio.to_thread.run_sync(check_release, plan, server, registry)
        await stack.enter_async_context(registry.enter(holds="never"))
    except OSError as error:
        advice = "`def` tasks end with this worker; set TMPDIR to a writable directory"
        log_event(plan.observe, "warning", "task.runner_failed", reason=str(error), advice=advice)
        return plan
    is_stopping = partial(_is_stopping, server, registry)
    return replace(plan, registry=registry, is_server_stopping=is_stopping)


def _is_applications_script(plan: NodePlan) -> bool:
    """Return whether this is something like a cron job, which mustn't hold a site's data.

    Every request would otherwise wait whenever the script holds its GIL.
    """
    data_dir = plan.settings.data_dir
    if plan.services or data_dir is None or current_test_run() is not None:
        return False
    has_web_application = bool(plan.role)  # A script's role is its web application's name.
    # The file `SERVED` exists once a process with services has used the directory.
    return has_web_application or os.path.exists(data_dir / SERVED)


def _choose_registry(plan: NodePlan, server: AppServer | None) -> SiblingRegistry | None:
    """Return the registry of the directory that this process shares, or None if it shares none."""
    settings = plan.settings
    own = _own_record(plan, server)
    if settings.data_dir is not None:
        # Resolve symlinks now, because one in a release's folder is deleted with that release.
        directory = Path(os.path.realpath(settings.data_dir))
        return SiblingRegistry(directory, own, is_temporary=False)

    # Without `data_dir`, only the children of one process share a directory.
    bind, _ = port_ranges(settings)
    if server is not None and server.has_workers:
        parent: int | None = server.pid
    elif settings.agent or plan.wants_runner:
        parent = parent_server() or os.getpid()  # Companions need a directory in any case.
    elif settings.seeds and not bind.first:  # Port 0 stands for any free port.
        parent = None  # The seeds connect them, and they don't compete for ports.
    else:
        parent = parent_server()
    if parent is None:
        return None
    return SiblingRegistry(temporary_directory(parent, own, settings), own, is_temporary=True)


def _own_record(plan: NodePlan, server: AppServer | None) -> ProcessRecord:
    """Describe this process for the others in its directory."""
    settings = plan.settings
    keys = parse_keys(settings.secret) if settings.secret else ()
    server_pid = os.getpid() if server is None else server.pid
    former_pid = None if server is None else server.former_pid
    is_script = not plan.services and server is None
    return ProcessRecord(
        pid=os.getpid(),
        protocol=wire.VERSION,
        pid_namespace=platform.pid_namespace(),
        network=platform.network_id(),
        cluster=settings.cluster,
        secrets=tuple(_digest(key) for key in keys),
        services=tuple(sorted(service.name for service in plan.services)),
        role="script" if is_script else "worker",
        server=server_id(server_pid),
        former_server="" if former_pid is None else server_id(former_pid),
        is_supervised=server is not None and server.replaces_workers,
        is_web=plan.web_server is not None,
        # A script counts as its own server. Its agent inherits its output, so if the agent outlived
        # it, a pipeline such as `script | cat` would hang.
        ends_with_server=is_script or _is_main_process(server_pid),
        setup=_setup_of(settings),
        inheritance="" if is_script else _inheritance(),
        release=platform.working_directory(),
        started_at=time.time() - (platform.process_age(os.getpid()) or 0.0),
        generation=None if server is None else server.generation,
        secret_keys=secret_key_digests(),
        celery_tasks=sample_celery_tasks(plan.services),
        task_group=_task_group(plan) if plan.wants_runner else "",
    )


def _inheritance() -> str:
    """Identify the files, the priority and the output that an agent would get from this process."""
    release = [
        os.path.realpath(__file__),
        os.path.realpath(sys.prefix),
        platform.working_directory(),
    ]
    priority = os.getpriority(os.PRIO_PROCESS, 0)
    outputs = []
    for descriptor in (1, 2):
        with suppress(OSError):  # It is closed.
            outputs.append(os.fstat(descriptor).st_ino)
    return _digest(repr((release, priority, outputs)).encode())


def _task_group(plan: NodePlan) -> str:
    """Identify the workers that take the same tasks in the same container."""
    container = (platform.network_id(), platform.pid_namespace())
    services = sorted(service.name for service in plan.services)
    return _digest(repr((container, services, plan.settings.task.only)).encode())


def _is_main_process(pid: int) -> bool:
    """Return whether a process is a container's first one, or was started by that or by systemd."""
    process = platform.process_info(pid)
    return pid == 1 or (process is not None and process.parent_pid == 1)


def _setup_of(settings: Settings) -> dict[str, str]:
    """Return the version and the digests of the settings, which reveal an outdated agent."""
    values = msgspec.structs.asdict(settings)
    task = settings.task
    values["task"] = (task.quota, task.result_ttl, task.remembered_ids)  # The agent runs no tasks.
    digests = {
        name: _digest(msgspec.msgpack.encode(value, enc_hook=repr, order="sorted"))
        for name, value in values.items()
        if name not in PER_PROCESS
    }
    return {"the version of microos": microos_version(), **digests}


def _digest(data: bytes) -> str:
    return hashlib.sha256(b"microos workers 1" + data).hexdigest()[:16]


def _raise_unless_disk_may_be_full(error: OSError, settings: Settings) -> None:
    """Raise after a failure to register, unless the node can safely run without registering."""
    if settings.data_dir is None:
        raise StorageError(
            f"this server's workers can't share a temporary directory: {error}; set data_dir, or "
            "set TMPDIR to a writable directory",
            reason="failed",
        ) from error
    folder = Path(os.path.realpath(settings.data_dir), WORKERS_DIRECTORY)
    if isinstance(error, PermissionError) and Path(error.filename or "").is_relative_to(folder):
        # Without a process record, this worker would lock its siblings out.
        raise storage_error(error, WORKERS_DIRECTORY) from error
    if live_processes(settings.data_dir):  # They hold the directory, or are about to.
        raise storage_error(error, WORKERS_DIRECTORY) from error
    # If the directory is unusable for another reason, locking it raises a descriptive error.


async def _wait_for_member(registry: SiblingRegistry, agent: Companion) -> ProcessRecord | None:
    """Return the directory's member once it listens, having started the agent if there was none.

    Without a member, the node opens all the same, and keeps trying (`_hosting/workers/sharing.py`).
    """
    with trio.move_on_after(MEMBER_TIMEOUT):
        while True:
            others = await registry.read()
            if others.has_left_during(registry.own.server):  # Through `microos leave`.
                if registry.own.is_supervised:
                    stopping.stop_server()  # It would keep replacing this worker.
                raise UnavailableError(
                    f"the node in {registry.directory} has left its cluster; to join again, stop "
                    "this application and start it anew",
                    reason="draining",
                )
            member = others.member
            if member is not None and member.address is not None and member.phase == "open":
                return member
            if may_start_agent(registry.own, others):
                try:
                    await agent.start()
                except MicroosError:
                    # Don't raise if other nodes are open here, because a worker that fails to boot
                    # takes its whole server down.
                    if registry.own.is_supervised and any(each.node_id for each in others.live):
                        return None
                    raise
            await trio.sleep(POLL_INTERVAL)
    return None


async def _warn_if_outdated(
    plan: NodePlan, registry: SiblingRegistry, member: ProcessRecord
) -> None:
    """Warn if the member has other settings, unless a reload is about to replace it."""
    own = registry.own
    differences = [name for name, value in own.setup.items() if member.setup.get(name) != value]
    if not differences or own.role != "worker":
        return
    # A reload replaces our server's old workers, but another server's keep the member as it is.
    of_other_servers = [each for each in (await registry.read()).live if each.server != own.server]
    if any(each.role == "worker" and each.setup == member.setup for each in of_other_servers):
        log_event(
            plan.observe,
            "warning",
            "node.member_differs",
            directory=str(registry.directory),
            pid=member.pid,
            differences=", ".join(differences),
            advice=(
                "the process that stores this directory's data keeps its version and settings "
                "while any worker has them; restart the other processes that use the directory"
            ),
        )


async def _is_stopping(server: AppServer | None, registry: SiblingRegistry) -> bool:
    if server is None or not server.replaces_workers:
        return True  # Nothing would replace this process.
    return await trio.to_thread.run_sync(server.is_stopping, registry.recent_pids)
