"""The rules of the queue in which large writes wait, with a destination that takes a fixed time."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from microos._base import limits
from microos._base.timing.clock import SystemClock
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.writes.large_writes import LOG_BASELINE_MAX, LargeWriteQueue
from microos.errors import LimitError, MicroosError, OverloadedError
from tests.support.tuning import set_limits

LARGE = b"x" * 100_000
DEFAULT_TIMEOUT = 5.0


class Writes:
    """Starts writes through a queue, and records what becomes of them."""

    def __init__(self, scheduler: TrioScheduler, nursery: trio.Nursery, window_max: int) -> None:
        portal: Any = SimpleNamespace(marshal=lambda function: function)
        paths: Any = SimpleNamespace(run=lambda wait, *rest, needs_loop: wait(None, *rest))
        unused: Any = None  # These writes are no background work.
        self.queue = LargeWriteQueue(
            "test",
            scheduler,
            portal,
            paths,
            unused,
            window_max=window_max,
            baseline_max=LOG_BASELINE_MAX,
        )
        self._nursery = nursery
        self.sent: dict[object, tuple[Any, float]] = {}
        """Each write's value and timeout, in the order in which they were sent."""
        self.errors: dict[object, type[Exception]] = {}
        self.scopes: dict[object, trio.CancelScope] = {}

    async def start(
        self,
        name: object,
        encode: Callable[[], Any] = lambda: LARGE,
        *,
        takes: float = 1.0,
        timeout: float | None = None,
        key: str = "",
        error: MicroosError | None = None,
    ) -> None:
        async def write(value: Any, time_left: float) -> None:
            self.sent[name] = value, time_left
            await trio.sleep(takes)
            if error is not None:
                raise error

        async def run() -> None:
            with trio.CancelScope() as self.scopes[name]:
                try:
                    keys = [key] if key else []
                    await self.queue.run(encode, len, write, timeout, DEFAULT_TIMEOUT, keys)
                except (MicroosError, RuntimeError) as raised:
                    self.errors[name] = type(raised)

        self._nursery.start_soon(run)
        await trio.sleep(0.001)


@asynccontextmanager
async def open_writes(window_max: int = 2 * 16_384) -> AsyncIterator[Writes]:
    """By default, the queue has room for two writes."""
    scheduler = TrioScheduler(SystemClock())
    async with trio.open_nursery() as background:
        background.start_soon(scheduler.run)
        async with trio.open_nursery() as nursery:
            yield Writes(scheduler, nursery, window_max)
        background.cancel_scope.cancel()


@pytest.mark.parametrize("error", [None, LimitError("the quota is used up")])
async def test_writes_leave_in_order_with_the_whole_default_timeout_while_the_queue_moves(
    autojump_clock: MockClock, error: MicroosError | None
) -> None:
    async with open_writes() as writes:
        for number in range(40):
            await writes.start(number, error=error)

    assert list(writes.sent.items()) == [(n, (LARGE, DEFAULT_TIMEOUT)) for n in range(40)]
    assert trio.current_time() > 20.0


@pytest.mark.guarantee("backpressure", "Large writes")
async def test_an_explicit_timeout_includes_the_wait_and_no_write_is_sent_at_its_last_moment(
    autojump_clock: MockClock,
) -> None:
    async with open_writes() as writes:
        for number in range(10):
            await writes.start(number, timeout=5.0)

    assert [round(timeout) for _, timeout in writes.sent.values()] == [5, 5, 4, 4, 3, 3]
    assert writes.errors == dict.fromkeys(range(6, 10), OverloadedError)
    assert writes.queue.statistics()[0].drops == 4


@pytest.mark.guarantee("backpressure", "Large writes")
async def test_a_small_write_overtakes_all_but_those_with_its_key(
    autojump_clock: MockClock,
) -> None:
    async with open_writes() as writes:
        for name in "abc":
            await writes.start(name, key=name)
        await writes.start("after c", lambda: b"small", key="c")
        await writes.start("other", lambda: b"small", key="d")
        await trio.sleep(3.0)
        await writes.start("e", key="e")
        await writes.start("f", key="f")
        await writes.start("long after c", lambda: b"small", key="c")
        assert list(writes.sent) == ["a", "b", "other", "c", "after c", "e", "f", "long after c"]


async def test_waiting_writes_hold_a_bounded_number_of_encoded_values(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_limits(monkeypatch, WAITING_WRITE_BYTES_MAX=3 * len(LARGE))
    alive: set[int] = set()

    class Encoded(bytes):
        def __init__(self, _: bytes) -> None:
            alive.add(id(self))

        def __del__(self) -> None:
            alive.remove(id(self))

    async with open_writes() as writes:
        for number in range(20):
            await writes.start(number, partial(Encoded, LARGE))
        assert len(alive) == 2 + 3
        # Encoding this value a second time would yield nothing.
        await writes.start("iterator", partial(bytes, iter(LARGE)))

    assert [value for value, _ in writes.sent.values()] == [LARGE] * 21


async def test_a_value_that_changes_while_it_waits_is_never_sent_changed(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_limits(monkeypatch, WAITING_WRITE_BYTES_MAX=len(LARGE))
    buffer = bytearray(LARGE)
    async with open_writes() as writes:
        for name in ["a", "b", "copy kept", "far back"]:
            await writes.start(name, lambda: bytes(buffer))
        await writes.start("used up", iter([LARGE]).__next__)
        buffer[-1] = 0

    assert [value for value, _ in writes.sent.values()] == [LARGE] * 4
    assert writes.errors == {"far back": RuntimeError}


@pytest.mark.guarantee("backpressure", "Large writes")
async def test_writes_of_one_key_that_have_room_at_the_same_time_stay_in_order(
    autojump_clock: MockClock,
) -> None:
    async with open_writes() as writes:
        for number in range(100):
            value = LARGE if number < 3 or number % 5 == 0 else b"small"
            await writes.start(number, partial(bytes, value), key="k")

    assert list(writes.sent) == list(range(100))


@pytest.mark.parametrize(("takes", "should_grow"), [(0.3, True), (1.0, False)])
async def test_the_window_grows_only_while_writes_are_quick(
    autojump_clock: MockClock, takes: float, should_grow: bool
) -> None:
    """Slow writes may have been waiting for each other from the start, though none gets slower."""
    async with open_writes(window_max=100 * len(LARGE)) as writes:
        for number in range(30):
            await writes.start(number, takes=takes)

        await trio.sleep(3.5 * takes)

        assert (len(writes.sent) > 4 * 2) == should_grow


async def test_a_cancelled_write_gives_up_its_place(autojump_clock: MockClock) -> None:
    async with open_writes() as writes:
        for name in ["stuck", "slow", "waiting", "last"]:
            await writes.start(name, takes=4.0)
        writes.scopes["waiting"].cancel()
        await wait_all_tasks_blocked()
        writes.scopes["stuck"].cancel()
        await wait_all_tasks_blocked()
        assert list(writes.sent) == ["stuck", "slow", "last"]


async def test_the_batches_of_a_bulk_write_keep_the_queue_from_timing_out(
    autojump_clock: MockClock,
) -> None:
    async with open_writes() as writes:
        for name in ["bulk", "more bulk", "waiting"]:
            await writes.start(name, takes=12.0)
        for _ in range(3):
            await trio.sleep(3.0)
            writes.queue.report_progress(limits.EVENT_BATCH_BYTES)

    assert writes.errors == {}


async def test_writes_that_never_leave_the_window_do_not_block_it_forever(
    autojump_clock: MockClock,
) -> None:
    async with open_writes() as writes:
        for name in ["lost", "also lost", "waiting"]:
            await writes.start(name, takes=100.0)
        await trio.sleep(6.0)
        await writes.start("later")
        assert writes.errors == {"waiting": OverloadedError}
        assert "later" in writes.sent


async def test_a_full_queue_rejects_further_writes(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_limits(monkeypatch, WAITING_WRITES_MAX=2)

    async with open_writes() as writes:
        for number in range(5):
            await writes.start(number)

    assert writes.errors == {4: OverloadedError}
