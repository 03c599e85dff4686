"""Warns when a worker starts in a way that suggests that a deployment has gone wrong."""

import hashlib
import os
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path

from microos._base.process import platform
from microos._base.telemetry.log_record import log_event
from microos._hosting.host import NodePlan, make_observer
from microos._hosting.servers.app_server import AppServer
from microos._hosting.servers.releases import moved_since_start, symlinks_in_pwd
from microos._hosting.workers.siblings import SERVED, SiblingRegistry, live_processes
from microos._kernel.net.local import sockets
from microos._kernel.workers.registry import ProcessRecord
from microos.service._service import Service, tasks_of
from microos.task._functions.loaded_code import loaded_code, release_of

SAMPLE_SIZE = 16

CELERY_BUILTINS = (
    *("accumulate", "backend_cleanup", "chain", "chord", "chord_unlock"),
    *("chunks", "group", "map", "starmap"),
)
"""The tasks that every Celery application has."""


def check_release(plan: NodePlan, server: AppServer, registry: SiblingRegistry) -> None:
    """Warn if a server has started this worker in a release that has, or may have, been replaced.

    A web server reloads in the directory that it has resolved at startup, unless it was given the
    symlink. Its task runner must have the same code as its workers, so that stays behind too.
    """
    # If `current` has moved, we know. That needs no reload, and covers the virtual environment.
    for path in (platform.working_directory(), os.path.realpath(sys.prefix)):
        if link := moved_since_start(Path(path), server.pid):
            advice = (
                f"this worker and its tasks don't run the code in {link.path}; restart the server"
            )
            log_event(plan.observe, "warning", "node.old_release", path=path, advice=advice)
            return

    # Any other symlink only shows in a reload that changes nothing. A dedicated worker knows of its
    # own reloads. A web worker has been reloaded, by whatever means, if its site has a process of
    # another generation. That is an old worker or, if those have all exited, their task runner.
    if server.reloads_itself or symlinks_in_pwd():
        return
    own = registry.own
    live = live_processes(registry.directory)
    others = [each for each in live if each.server in own.servers and each.runner]
    workers = sum(each.role == "worker" for each in others)
    is_surplus = server.worker_count is not None and workers >= server.worker_count
    generation = own.server, own.generation
    before = [each for each in others if is_surplus or (each.server, each.generation) != generation]
    if before:
        if all(each.release == own.release for each in before):
            warn_if_release_is_unchanged(min(each.started_at for each in before))
    elif (
        plan.wants_runner and server.former_pid and (age := platform.process_age(server.former_pid))
    ):
        # The former server has another temporary directory, or is stopping already. Once it has
        # exited, nothing says when it loaded its code, and any release would look unchanged.
        warn_if_release_is_unchanged(time.time() - age)


def warn_if_release_is_unchanged(since: float) -> None:
    """Warn if a reload has stayed in its directory, and the application's files there have too.

    That is what remains of a deployment through any symlink that we don't know. What the releases
    share, such as a `.env` file, lies outside the directory, and so doesn't count as a change.

    Args:
        since: When the application was loaded before, as a Unix time.
    """
    directory = platform.working_directory()
    modified = []
    for file in release_of(loaded_code()):
        with suppress(OSError):
            if Path(os.path.realpath(file.path)).is_relative_to(directory):
                modified.append(os.path.getmtime(file.path))
    now = time.time()
    if modified and not any(since < each <= now for each in modified):
        advice = (
            "the reload has found the same code as before; if you have moved a symlink to a new "
            "release, restart this worker or its server, with the variable PWD set to that symlink"
        )
        observe = make_observer(None)
        log_event(observe, "warning", "node.release_unchanged", path=directory, advice=advice)


def warn_if_moved(plan: NodePlan, registry: SiblingRegistry) -> None:
    """Warn if an application starts in a new directory while it is still running in another."""
    own = registry.own
    # A directory is new until a process with services has created the file `SERVED` in it.
    if own.role != "worker" or os.path.exists(registry.directory / SERVED):
        return
    # The sockets of the user's members are symlinks into their data directories.
    in_use = {path.resolve().parent for path in sockets(own.cluster) if path.is_symlink()}
    for old in sorted(in_use - {registry.directory}):
        processes = live_processes(old)
        is_same_server = own.is_supervised and any(each.server == own.server for each in processes)
        runs_there = any(_is_same_application(own, each) for each in processes if each.services)
        # With seeds, a second server on the machine is simply one more member.
        is_next_release = not plan.settings.seeds and _differ_in_one_name(old, registry.directory)
        if is_same_server or (runs_there and is_next_release):
            log_event(
                plan.observe,
                "warning",
                "node.data_dir_changed",
                old=str(old),
                new=str(registry.directory),
                advice=(
                    "the new directory lacks the old one's sessions, tasks and keys; if this is a "
                    "new release, keep `data_dir` outside the code, and move the old one there"
                ),
            )


def sample_celery_tasks(services: Sequence[Service]) -> tuple[str, ...]:
    bridged = [each for each in services if _is_celery(each.name) and each.name != "celery.beat"]
    return sample_task_names(task.name.partition("@")[0] for task in tasks_of(bridged))


def sample_task_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return the smallest digests of the names of an application's own Celery tasks.

    Unlike the names, they fit into a process record or a label, and two such samples overlap about
    as much as the whole sets do (MinHash).
    """
    own = {name.removeprefix("celery.") for name in names}.difference(CELERY_BUILTINS)
    digests = [hashlib.sha256(name.encode(errors="replace")).hexdigest()[:8] for name in own]
    return tuple(sorted(digests)[:SAMPLE_SIZE])


def share_most_tasks(first: Iterable[str], second: Iterable[str]) -> bool:
    """Return whether two samples could come from two releases of one application."""
    ours, theirs = set(first), set(second)
    sample = set(sorted(ours | theirs)[:SAMPLE_SIZE])
    return 2 * len(sample & ours & theirs) >= len(sample)


def _is_same_application(first: ProcessRecord, second: ProcessRecord) -> bool:
    # Nobody has chosen the names of a Celery application's services. Unrelated ones have `celery`
    # in common, and often `celery.tasks` or a Django project's `config`, so compare their tasks.
    if first.celery_tasks and second.celery_tasks:
        return share_most_tasks(first.celery_tasks, second.celery_tasks)
    return any(name in second.services and not _is_celery(name) for name in first.services)


def _is_celery(service: str) -> bool:
    return service.partition(".")[0] == "celery"


def _differ_in_one_name(first: Path, second: Path) -> bool:
    """Return whether two paths are related like `releases/1/data` and `releases/2/data`."""
    return sum(one != other for one, other in zip_longest(first.parts, second.parts)) == 1
