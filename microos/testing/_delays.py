"""Lets a test skip the delays of tasks and events."""

from collections.abc import Awaitable
from typing import Any, overload

from microos import aio, blocking
from microos._base.encoding.codec import encode
from microos._kernel.execution.current_node import lazy_nodes
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.writes.batches import in_batches
from microos._node.internals import features_of
from microos._node.node import Node
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._queue.table import key_of
from microos.task._records.commands import RescheduleTask, SettleDelayedEvents
from microos.task._records.record import id_of
from microos.testing._daemons import TIMEOUT
from microos.testing._loopback import run_in


def opened(node: Any) -> Any:
    """Return the node behind a lazy one, such as the Django app's."""
    return lazy_nodes[node](node) if node in lazy_nodes else node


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
    node = opened(node)
    return run_in(node, _skip_delays(handle_of(node)))


async def _skip_delays(node: Node) -> list[str]:
    """Implement `skip_delays`, in the node's own thread."""
    log = features_of(node).kernel.log
    store = features_of(node).task_store
    if not log.is_local:
        raise ValueError(f"node {node.name} doesn't store tasks; pass a voter to skip_delays")
    # We read this node's copy of the state, so it must include everything enqueued so far.
    await log.barrier(timeout=TIMEOUT)

    requests = _reschedule_requests(store.state_machine)
    # An event is made due by "postponing" it to the Unix time 0.
    events = [(key_of(entry), 0.0) for entry in store.state_machine.tasks.delayed_events]

    for request_batch in in_batches(requests, lambda each: (encode(each),)):
        await store.submit(request_batch, TIMEOUT)
    for event_batch in in_batches(events, lambda each: (encode(each),)):
        command = SettleDelayedEvents(postponed=tuple(event_batch))
        await log.execute(TaskStateMachine, command, timeout=TIMEOUT)
    return [request.id for request in requests]


def _reschedule_requests(state_machine: TaskStateMachine) -> list[RescheduleTask]:
    """Return a request to remove the delay of each task that has one, in the order they are due."""
    table = state_machine.tasks
    delayed_keys = [key_of(entry) for entry in table.delayed_tasks]
    # A blocked task may have a delay too. It can't run before its dependencies, so it comes last.
    blocked_keys = list(state_machine.dependencies.state.unmet)

    requests = []
    for key in dict.fromkeys(delayed_keys + blocked_keys):  # Without duplicates.
        task = table[key]
        # A retrying task has a due time as well, but that is its backoff, which isn't skipped.
        if task.due is not None and task.state != "retrying":
            requests.append(RescheduleTask(id_of(key), task.name, due=None))
    return requests
