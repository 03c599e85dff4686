"""The private cluster of a test run, and how its tasks get along with `TestCase`.

`TestCase` wraps each test in a transaction that is never committed, so only the test's own
connection can see its rows. Handlers and tasks therefore borrow that connection. Two threads must
not use it at once, so `enqueue` waits for the task's first attempt, as a call waits for its
handler.
"""

import threading
from collections.abc import Collection, Coroutine
from typing import Any
from weakref import WeakSet

import trio
from django.db import connections
from django.db.backends.signals import connection_created

from microos._base.failures.exceptions import ORIGIN
from microos.errors import RejectedError
from microos.integrations._frameworks import logger
from microos.settings import Settings
from microos.task._functions.current import CurrentTask, running_attempt
from microos.task._handle import TaskHandle
from microos.task._records.record import FINISHED, WAITING
from microos.task._tasks import Tasks

POLL_INTERVAL = 0.005
"""Seconds between checks of whether a task has run."""

START_TIMEOUT = 30.0
"""Seconds to wait for a task to start, because its `rate` or `concurrency` may hold it back."""

_main_connections: WeakSet[Any] = WeakSet()
"""The connections of the main thread, in which tests run."""

_transactions: dict[str, Any] = {}
"""The transaction of the test that enqueued each unfinished task, by the task's ID."""

_successors: dict[str, list[TaskHandle[Any]]] = {}
"""The tasks that can't start while one that led to them is running, by that one's ID."""

_enqueuers: dict[str, CurrentTask | None] = {}
"""The task that is waiting for each task's attempt, or None if that is the test."""

_borrower = threading.local()


def private_settings(project: Settings) -> Settings:
    """Return settings that lead neither to the project's cluster nor to its external engines."""
    executor = "thread" if project.task.executor == "thread" else "test"
    return Settings.local(
        config=project.config,
        kv={"require_data_dir": False},
        # A child process would use the real database, and miss the test's mocks.
        task={"executor": executor, "schedules": False},
    )


def watch_connections() -> None:
    connection_created.connect(_note_connection)


def _note_connection(connection: Any, **details: object) -> None:
    if threading.current_thread() is threading.main_thread():
        _main_connections.add(connection)


def _test_transactions() -> dict[Any, list[Any]]:
    """Return the `atomic` blocks that `TestCase` has opened, outermost first, by connection."""
    transactions = {}
    # The test's thread may change both collections in the meantime, so we iterate over copies.
    for connection in list(_main_connections):
        blocks = [block for block in list(connection.atomic_blocks) if block._from_testcase]
        if blocks:
            transactions[connection] = blocks
    return transactions


def has_transaction() -> bool:
    """Return whether a `TestCase` is running."""
    return bool(_test_transactions())


def borrow_connections() -> None:
    """Make this thread use the connections of the running `TestCase`, if there is one.

    Raises:
        RejectedError: If this is a delayed or retried task of a test that has ended.
    """
    transactions = _test_transactions()
    attempt = running_attempt.get()
    origin = None if attempt is None else _transactions.get(attempt.task.id)
    if origin is not None and not any(origin in blocks for blocks in transactions.values()):
        ended = RejectedError("the test that enqueued this task has ended")
        vars(ended)[ORIGIN] = "application"  # One of our own errors would be retried.
        raise ended

    # Remember this thread's own connections, for `return_connections` to restore.
    _borrower.own = {}
    for connection in transactions:
        _borrower.own[connection] = connections[connection.alias]
        connection.inc_thread_sharing()
        connections[connection.alias] = connection


def return_connections() -> None:
    for borrowed, own in vars(_borrower).pop("own", {}).items():
        connections[borrowed.alias] = own
        borrowed.dec_thread_sharing()


def run_within_test(
    tasks: Tasks, served: Collection[str], handle: TaskHandle[Any]
) -> Coroutine[Any, Any, None]:
    """In a `TestCase`, wait until a task that is due has made its first attempt.

    The same goes for the compensations that this attempt releases, and for its successors.

    Args:
        served: The names of the project's tasks. Those of other applications never start.
    """
    attempt = running_attempt.get()  # The coroutine runs in the node's context, not the caller's.
    return _wait_with_successors(tasks, served, handle, None if attempt is None else attempt.task)


async def _wait_with_successors(
    tasks: Tasks, served: Collection[str], handle: TaskHandle[Any], enqueuer: CurrentTask | None
) -> None:
    """Wait for a task's attempt, and then for the tasks that couldn't start while it ran.

    While we wait, the task may enqueue others. Their `_wait_for_attempt` follows `_enqueuers` to
    detect a deadlock, and then leaves them to us in `_successors`.
    """
    pending = [handle]
    while pending:
        handle = pending.pop(0)
        _enqueuers[handle.id] = enqueuer
        try:
            await _wait_for_attempt(tasks, served, handle, enqueuer)
        finally:
            _enqueuers.pop(handle.id, None)
        pending += _successors.pop(handle.id, [])


def _waiting_namesake(name: str, enqueuer: CurrentTask | None) -> CurrentTask | None:
    """Return a task with this name among `enqueuer` and those that are waiting for it."""
    unvisited = dict(_enqueuers)  # Tasks that reuse an ID can form a cycle.
    while enqueuer is not None and enqueuer.name != name:
        enqueuer = unvisited.pop(enqueuer.id, None)
    return enqueuer


async def _wait_for_attempt(
    tasks: Tasks, served: Collection[str], handle: TaskHandle[Any], enqueuer: CurrentTask | None
) -> None:
    """Inside a `TestCase`, wait for a task's attempt and for any compensations that it triggers.

    Only the functions in `served` are waited for. `_transactions` records which test an unfinished
    task belongs to, so that it is rejected if it runs after that test has ended.
    """
    transactions = _test_transactions()
    if not transactions or (await handle.status()).name not in served:
        return
    # The innermost block belongs to the test, whereas the outer one lasts for its whole class.
    atomic_blocks = next(iter(transactions.values()))
    _transactions[handle.id] = atomic_blocks[-1]

    give_up_at = trio.current_time() + START_TIMEOUT
    while True:
        status = await handle.status()
        state = status.state
        if state not in ("queued", "running"):
            break
        if state == "queued" and (namesake := _waiting_namesake(status.name, enqueuer)):
            # A running task of the same function is waiting for us, and holds the capacity that
            # this one needs. To avoid a deadlock, wait for this one after that one has ended.
            _successors.setdefault(namesake.id, []).append(handle)
            return
        if state == "queued" and trio.current_time() > give_up_at:
            reason = status.error or "no worker is free"
            logger.warning(
                "task %s hasn't started, so the test continues without it: %s", handle.id, reason
            )
            return
        await trio.sleep(POLL_INTERVAL)
    if state in FINISHED:
        _transactions.pop(handle.id, None)

    for each in reversed((await handle.details()).compensations):
        if state not in FINISHED:  # The compensation may run after the test, or never.
            _transactions[each.id] = atomic_blocks[-1]
        elif each.state in (*WAITING, "running"):
            await _wait_with_successors(tasks, served, tasks.get(each.id), enqueuer)
