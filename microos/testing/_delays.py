"""Lets a test run delayed tasks without waiting for them."""

from __future__ import annotations

from collections.abc import Awaitable
from math import inf
from typing import Any, overload

from microos import aio, blocking
from microos._cluster.consensus.batches import in_batches
from microos._execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos._node.node import Node
from microos.task._machine import AdvanceTasks, TaskMachine
from microos.testing._daemons import TIMEOUT
from microos.testing._loopback import run_in


@overload
def skip_delays(node: aio.Node) -> Awaitable[list[str]]: ...
@overload
def skip_delays(node: blocking.Node) -> list[str]: ...
def skip_delays(node: Any) -> Any:
    """Make all of the cluster's delayed tasks and events due now, and return the tasks' IDs.

    The IDs are in the order in which the tasks would have become due. The clock doesn't move, so
    cron schedules, the backoff between attempts and later `enqueue` calls are unaffected. Await the
    result unless the node has the blocking API. A cancelled call may still take effect.

    Args:
        node: A voter, such as the first node of `nodes` or `cluster`.

    Raises:
        ValueError: If the node is a client or an observer, because those don't store tasks.
        NoQuorumError, UncertainError: If the cluster has no leader. It is safe to call this again.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.task
        ... async def remind(name: str) -> str:
        ...     return f"reminded {name}"
        >>> async with microos.testing.nodes(1, mailer) as (worker,):
        ...     handle = await worker.tasks.enqueue(remind, "Ann", id="ann", delay=86400)
        ...     print(await microos.testing.skip_delays(worker), await handle.result())
        ['ann'] reminded Ann
    """
    return run_in(node, _skip_delays(handle_of(node)))


async def _skip_delays(node: Node) -> list[str]:
    log, machine = features_of(node).kernel.log, features_of(node).task_store.machine
    if not log.is_local:
        raise ValueError(f"node {node.name} doesn't store tasks; pass a voter to skip_delays")
    await log.barrier(timeout=TIMEOUT)
    delayed = {id: task for id, task in machine.due(inf) if task.time}
    for ids in in_batches(delayed, lambda each: (each.encode(),)):
        now, postponed = (
            features_of(node).kernel.runtime.clock.wall(),
            tuple((id, 0.0) for id in ids),
        )
        command = AdvanceTasks(now, machine.quota, machine.result_ttl, postponed=postponed)
        await log.execute(TaskMachine, command, timeout=TIMEOUT)
    return [id for id, task in delayed.items() if not task.is_event]
