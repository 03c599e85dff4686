"""Which data paths return to the pool that threads borrow from."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._kernel.execution.scheduler import Scheduler
from microos._kernel.execution.thread_paths import ThreadPaths
from microos.errors import UnavailableError

STOPPED_CLOCK: Any = SimpleNamespace(now=float, timer=float, wall=float)


class FakePath:
    """A data path without any connections."""

    has_outgoing_calls = False

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.is_closed = False

    def close_sockets(self) -> None:
        pass

    def close(self) -> None:
        self.is_closed = True


class FakeRegistry:
    """Opens a `FakePath` whenever the pool asks for one."""

    def __init__(self) -> None:
        self.open: OrderedSet[Any] = OrderedSet()
        self.on_error: Callable[..., None] = do_nothing

    def can_grow(self) -> bool:
        return True

    def open_path(self, scheduler: Scheduler, on_error: object) -> FakePath:
        path = FakePath(scheduler)
        self.open[path] = None
        return path


@pytest.fixture
def pool() -> Iterator[ThreadPaths]:
    portal: Any = SimpleNamespace(post=do_nothing)
    pool = ThreadPaths(FakeRegistry(), portal, STOPPED_CLOCK)
    yield pool
    pool.close()


def borrow_and_raise(pool: ThreadPaths, error: BaseException) -> FakePath:
    """Run an operation that raises `error`, and return the path that it ran on."""
    borrowed = []

    async def operation(path: FakePath) -> None:
        borrowed.append(path)
        raise error

    with pytest.raises(type(error)):
        pool.run(operation, ()).send(None)
    return borrowed[0]


def test_a_path_is_reused_after_an_operation_has_failed(pool: ThreadPaths) -> None:
    first = borrow_and_raise(pool, UnavailableError("no instance"))
    second = borrow_and_raise(pool, UnavailableError("no instance"))

    assert second is first
    assert not first.is_closed


@pytest.mark.parametrize("from_signal_handler", [KeyboardInterrupt, TimeoutError])
def test_a_path_that_a_signal_interrupted_is_closed_and_never_reused(
    pool: ThreadPaths, from_signal_handler: type[BaseException]
) -> None:
    interrupted = borrow_and_raise(pool, from_signal_handler())
    following = borrow_and_raise(pool, UnavailableError("no instance"))

    assert interrupted.is_closed
    assert following is not interrupted


def test_an_operation_that_leaves_no_work_does_not_wake_the_node() -> None:
    node_callbacks: list[Callable[[], None]] = []
    portal: Any = SimpleNamespace(post=node_callbacks.append)
    clock: Any = SimpleNamespace(**vars(STOPPED_CLOCK), call_at=lambda _, due: due())
    pool = ThreadPaths(FakeRegistry(), portal, clock)
    borrow_and_raise(pool, UnavailableError("no instance"))
    while node_callbacks:  # Opening a path makes the node look for orphaned ones.
        node_callbacks.pop()()

    borrow_and_raise(pool, UnavailableError("no instance"))

    assert not node_callbacks
    pool.close()


def test_the_node_finishes_the_work_that_an_operation_leaves_behind() -> None:
    node_callbacks: list[Callable[[], None]] = []
    portal: Any = SimpleNamespace(post=node_callbacks.append)
    clock: Any = SimpleNamespace(
        now=float, timer=float, wall=float, call_at=lambda _, due: node_callbacks.append(due)
    )
    pool = ThreadPaths(FakeRegistry(), portal, clock)
    finished = []

    async def operation(path: FakePath) -> None:
        path.scheduler.call_soon(lambda: finished.append("read repair"))

    with pytest.raises(StopIteration):
        pool.run(operation, ()).send(None)
    assert not finished
    for _ in range(10):
        if node_callbacks:
            node_callbacks.pop(0)()

    assert finished == ["read repair"]
    assert not node_callbacks  # An idle path needs no further visits.
    pool.close()
