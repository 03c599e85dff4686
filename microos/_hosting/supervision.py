"""Reacts to the end of a node that runs inside a web server, where no code of ours waits for it.

    `microos leave`               stop the server, because a new worker would join again
    the node fails or crashes     replace the node, or else the worker

`microos-node` and `microos run` wait for the same events in their main loop (`_cli/daemon.py`).
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from microos._base.telemetry.log_record import record
from microos._hosting.servers import gunicorn, stopping
from microos._hosting.servers.app_server import AppServer
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.kernel import Kernel
from microos._node.internals import features_of
from microos.log._output import log_node_event

if TYPE_CHECKING:
    from microos._hosting.workers.siblings import SiblingRegistry
    from microos.config._loading import ConfigSources

LIFETIME_MIN = 5.0
"""Seconds after opening before a node is replaced, so that a lasting fault causes no tight loop."""

DRAIN_PATIENCE = 0.5
"""Seconds for which a site's only worker may be stopping before the next one is started."""


async def keep_the_site_up() -> None:
    """Have a new worker serve while this one finishes its own tasks, during the shutdown."""
    await trio.sleep(DRAIN_PATIENCE)
    with gunicorn.replacement_running():
        await trio.sleep_forever()


async def react_if_site_stops(
    kernel: Kernel, server: AppServer, registry: SiblingRegistry | None, *, has_tasks: bool
) -> None:
    """During a worker's shutdown, cut its tasks short and free the port, unless it is replaced."""
    stopped_at = kernel.runtime.clock.now()
    while True:
        await trio.sleep(DRAIN_PATIENCE)
        with suppress(OSError):  # The process records are unreadable.
            if await _is_site_down(server, registry):
                break
    if has_tasks:
        kernel.shutdown.leases.hurry_tasks(stopped_at)
    registered = () if registry is None else registry.recent_pids
    await trio.to_thread.run_sync(server.free_port, registered)


async def _is_site_down(server: AppServer, registry: SiblingRegistry | None) -> bool:
    """Return whether the whole web server is stopping, and none of its workers still serves."""
    registered: set[int] = set()
    if registry is not None:
        workers = [each for each in (await registry.read()).live if each.role == "worker"]
        if any(each.server == registry.own.server and each.phase == "open" for each in workers):
            return False
        registered = registry.recent_pids  # A worker with another PID would be a replacement.
    return await trio.to_thread.run_sync(server.is_stopping, registered, abandon_on_cancel=True)


def supervise(node: Any, replace: Callable[[], object]) -> None:
    """Watch an open node until it stops. This function is thread-safe.

    Args:
        replace: Called in a new thread if the node has become unusable.
    """
    features = features_of(handle_of(node))
    kernel, sources = features.kernel, features.config_resolver.files_and_url
    if sources is not None:
        sources.forget_predecessor()
    watch = partial(_watch, kernel, _Replacement(replace, sources))
    kernel.tasks.portal.marshal(kernel.tasks.spawn)(watch)


class _Replacement:
    """Replaces a node that has become unusable, but not before it is `LIFETIME_MIN` old."""

    def __init__(self, replace: Callable[[], object], sources: ConfigSources | None) -> None:
        self._replace = replace
        self._sources = sources
        self._not_before = time.monotonic() + LIFETIME_MIN

    def schedule(self, reason: str) -> None:
        log_node_event(record("error", "node.failed", {"reason": reason}))
        if self._sources is not None:  # One may have broken since, which would stop a first start.
            self._sources.leave_behind()
        # The timer needs a thread of its own, because the node's event loop may be about to end.
        delay = self._not_before - time.monotonic()
        timer = threading.Timer(delay, self._replace)
        timer.daemon = True
        timer.start()


async def _watch(kernel: Kernel, replacement: _Replacement) -> None:
    """Wait until the node leaves, fails or crashes, and react as the module describes."""
    # Wait for a departure and a failure concurrently. Whichever comes first ends the other wait.
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                _stop_server_after_leaving, kernel, replacement, nursery.cancel_scope
            )
            await kernel.readiness.failed.wait()
            replacement.schedule(kernel.readiness.failure)
            nursery.cancel_scope.cancel()
    except* trio.Cancelled:
        # Without a shutdown, only an exception in another of the node's tasks cancels this one.
        if not kernel.members.is_shutting_down:
            replacement.schedule("one of the node's tasks has raised an exception")
        raise


async def _stop_server_after_leaving(
    kernel: Kernel, replacement: _Replacement, watch_scope: trio.CancelScope
) -> None:
    await kernel.shutdown.leave_confirmed.wait()
    # Stop the whole server, because a new worker would join the cluster again.
    if not stopping.stop_server():
        replacement.schedule("the node has left the cluster, but no server can be told to stop")
    watch_scope.cancel()
