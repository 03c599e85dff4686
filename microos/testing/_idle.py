"""Lets a test wait for its tasks and event handlers without sleeping.

Tasks and handlers start each other, and we can only look at one kind at a time. So one round that
finds nothing proves nothing: after we have looked at the events, a task may publish one and finish
before we look at the tasks. The cluster is idle if two rounds in a row find nothing, and nothing
has been started in between (Mattern's four-counter method for detecting termination).
"""

from collections.abc import Awaitable
from typing import Any, NamedTuple, overload

from microos import aio, blocking
from microos._base.python.arguments import require_seconds
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.features import Features
from microos._node.internals import features_of
from microos._node.node import Node
from microos.event._activity import ENDPOINT, HandlerActivity
from microos.event._parts import EventParts
from microos.event._reader import PageIterator
from microos.gossip.members import MemberState
from microos.task._client.store import no_worker_message
from microos.testing._daemons import TIMEOUT
from microos.testing._delays import opened
from microos.testing._loopback import run_in

POLL_INTERVAL = 0.01
"""Seconds between checks of whether the cluster is idle."""

UNSERVED_TIMEOUT = 5.0
"""Seconds after which `run_tasks` gives up on a task for which there is no worker."""

ACTIVITY_TIMEOUT = 1.0
"""Seconds to wait for a node to say what it is doing. Until it has, it counts as busy."""


class _Work(NamedTuple):
    """What one round has found of one kind of work."""

    busy: list[str]
    """A name for each function, group or node that has work to do."""
    progress: object
    """Changes whenever such work has been started or finished."""


@overload
def run_tasks(node: aio.Node, *, timeout: float = ...) -> Awaitable[None]: ...
@overload
def run_tasks(node: blocking.Node, *, timeout: float = ...) -> None: ...
def run_tasks(node: Any, *, timeout: float = TIMEOUT) -> Any:
    """Let the cluster run every task and event handler that is due, and return once it is idle.

    That includes whatever those enqueue, publish or unblock, and compensations. It doesn't include
    what waits for a delay or a backoff, what is still in an outbox, or the events of a group that
    has no consumer. A failure doesn't raise here, so check a task's `result`, or `Events.failing`.
    Await the result unless the node has the blocking API. Cancelling the call has no side effects.

    Args:
        node: Any node of the cluster.
        timeout: Seconds to wait. Defaults to 30.

    Raises:
        AssertionError: If the cluster isn't idle in time, or no node can run a task that is due.
        NoQuorumError: If the cluster has no leader.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> sent = []
        >>> @mailer.task
        ... async def remind(name: str) -> None:
        ...     sent.append(name)
        >>> @mailer.on("cart.abandoned", group="mailer", durable=True)
        ... async def follow_up(name: str) -> None:
        ...     await microos.current_node().tasks.enqueue(remind, name)
        >>> async with microos.testing.nodes(1, mailer) as (worker,):
        ...     _ = await worker.events.topic("cart.abandoned").publish("Ann")
        ...     await microos.testing.run_tasks(worker)
        >>> sent
        ['Ann']
    """
    require_seconds("timeout", timeout)
    node = opened(node)
    return run_in(node, _run_tasks(handle_of(node), timeout))


async def _run_tasks(node: Node, timeout: float) -> None:
    features = features_of(node)
    clock = features.kernel.runtime.clock
    deadline = clock.now() + timeout
    previous = None
    while True:
        is_late = clock.now() >= deadline
        tasks = await _tasks(features, is_late)
        messages, unordered_groups = await _messages(features)
        work = [tasks, messages, await _events(features, unordered_groups)]
        busy = [name for each in work for name in each.busy]
        if busy and is_late:
            names = ", ".join(busy)
            raise AssertionError(f"the cluster is still busy after {timeout:g} s, with {names}")
        if busy:
            await clock.sleep(POLL_INTERVAL)
        elif work == previous or is_late:
            return
        previous = work


async def _tasks(features: Features, is_late: bool) -> _Work:
    """Look at the tasks, and raise `AssertionError` for those that nobody can run."""
    summary = await features.task_inspector.summarize_all(TIMEOUT)
    busy = [each for each in summary.counts if each.queued or each.running]
    for each in busy:
        # A worker whose event loop is blocked withdraws for a moment, so don't give up at once.
        has_waited = is_late or summary.now - each.queued_since > UNSERVED_TIMEOUT
        if each.queued and not each.has_workers and has_waited:
            raise AssertionError(no_worker_message(each.name))
        if each.stranded and has_waited:
            raise AssertionError(
                f"no running worker understands a task of {each.name}; its status says why"
            )
    names = [each.name for each in busy]
    if summary.has_due and not names:
        names = ["a cancelled task that hasn't stopped"]
    return _Work(names, progress=summary.counts)


async def _events(features: Features, unordered_groups: set[str]) -> _Work:
    """Look at the consumer groups."""
    parts = features.event_parts
    await features.kernel.log.barrier(timeout=TIMEOUT)
    end = await parts.store.end()
    busy = []
    for group in await parts.all_groups():
        if not (group.consumers and group.lag):
            continue
        # The lag includes the events that wait for a retry, or for a release with more topics.
        may_be_waiting = group.failing or group.added_patterns
        is_ordered = group.name not in unordered_groups
        if not may_be_waiting or await _has_unblocked_event(parts, group.name, is_ordered):
            busy.append(f"consumer group {group.name!r}")
    return _Work(busy, progress=end)


async def _has_unblocked_event(parts: EventParts, name: str, is_ordered: bool) -> bool:
    """Return whether a group has an unhandled event that isn't failing, or behind one that is."""
    state_machine = parts.consumer_groups.state_machine
    group = state_machine.groups.get(name)
    if group is None:
        return False
    is_handled = group.progress()
    is_passed_over = group.saved_test()
    failing = state_machine.failing(name)
    blocked_keys = set()
    async for page in PageIterator(parts.reads, group.event_filter()):
        for stored in page:
            if stored.position in failing:
                if is_ordered:
                    blocked_keys.add(stored.key)
                continue
            is_done = is_handled(stored.position, stored.key) or is_passed_over(stored)
            if not is_done and stored.key not in blocked_keys:
                return True
    return False


async def _messages(features: Features) -> tuple[_Work, set[str]]:
    """Look at the handlers that aren't durable, and also return the unordered groups' names."""
    kernel = features.kernel
    live = {each.node_id for each in kernel.members.all() if each.state is not MemberState.DEAD}
    activities: dict[str, HandlerActivity]
    activities, silent = await kernel.broadcaster.call_all(
        ENDPOINT, b"", HandlerActivity, ACTIVITY_TIMEOUT, nodes=live
    )
    busy = [f"node {name}, which doesn't respond" for name in silent]
    for name, activity in sorted(activities.items()):
        busy += activity.messages.running
        if activity.messages.is_sending:
            busy.append(f"the messages of node {name}")
    unordered = {group for each in activities.values() for group in each.unordered_groups}
    return _Work(busy, progress=activities), unordered
