"""Warns when a worker starts in a way that suggests that a deployment has gone wrong."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path

from microos._base.process import platform
from microos._base.telemetry.log_record import log_event
from microos._hosting.host import NodePlan
from microos._hosting.servers.releases import moved_since_start
from microos._hosting.workers.siblings import SERVED, SiblingRegistry, live_processes
from microos._kernel.net.local import sockets
from microos._kernel.workers.registry import ProcessRecord
from microos.service._service import Service, tasks_of

SAMPLE_SIZE = 16

CELERY_BUILTINS = (
    *("accumulate", "backend_cleanup", "chain", "chord", "chord_unlock"),
    *("chunks", "group", "map", "starmap"),
)
"""The tasks that every Celery application has."""


def warn_if_release_is_old(plan: NodePlan, server_pid: int) -> None:
    """Warn if a server has started this worker in a release that has been replaced.

    A web server reloads in the directory that it has resolved at startup, unless it was given the
    symlink. Its task runner must have the same code as its workers, so that stays behind too.
    """
    for path in (platform.working_directory(), os.path.realpath(sys.prefix)):
        if link := moved_since_start(Path(path), server_pid):
            advice = (
                f"this worker and its tasks don't run the code in {link.path}; restart the server"
            )
            log_event(plan.observe, "warning", "node.old_release", path=path, advice=advice)
            return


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
    """Return the smallest digests of the names of the application's own Celery tasks.

    Unlike the names, they fit into a process record, and two such samples overlap about as much as
    the whole sets do (MinHash).
    """
    bridged = [each for each in services if _is_celery(each.name) and each.name != "celery.beat"]
    names = {task.name.partition("@")[0].removeprefix("celery.") for task in tasks_of(bridged)}
    names.difference_update(CELERY_BUILTINS)
    digests = [hashlib.sha256(name.encode()).hexdigest()[:8] for name in names]
    return tuple(sorted(digests)[:SAMPLE_SIZE])


def _is_same_application(first: ProcessRecord, second: ProcessRecord) -> bool:
    # Nobody has chosen the names of a Celery application's services. Unrelated ones have `celery`
    # in common, and often `celery.tasks` or a Django project's `config`, so compare their tasks.
    if first.celery_tasks and second.celery_tasks:
        ours, theirs = set(first.celery_tasks), set(second.celery_tasks)
        sample = set(sorted(ours | theirs)[:SAMPLE_SIZE])
        return 2 * len(sample & ours & theirs) >= len(sample)
    return any(name in second.services and not _is_celery(name) for name in first.services)


def _is_celery(service: str) -> bool:
    return service.partition(".")[0] == "celery"


def _differ_in_one_name(first: Path, second: Path) -> bool:
    """Return whether two paths are related like `releases/1/data` and `releases/2/data`."""
    return sum(one != other for one, other in zip_longest(first.parts, second.parts)) == 1
