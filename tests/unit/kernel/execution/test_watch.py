"""A watch yields the current state first and always converges on the latest one."""

import pytest
import trio
import trio.testing

from microos._kernel.execution.watch import WatchRegistry


async def test_a_watch_yields_the_current_state_first_then_only_the_latest() -> None:
    watches = WatchRegistry()
    state = [1]
    async with watches.watch("a", lambda: state[0]) as states:
        first = await anext(states)
        for value in (2, 3, 4):
            state[0] = value
            watches.notify("a")
        second = await anext(states)

        assert (first, second) == (1, 4)
        with pytest.raises(trio.TooSlowError), trio.fail_after(0.01):
            await anext(states)


async def test_a_cancelled_wait_loses_no_change(autojump_clock: trio.testing.MockClock) -> None:
    watches = WatchRegistry()
    async with watches.watch("a", lambda: 1) as states:
        await anext(states)
        with trio.move_on_after(1.0):
            await anext(states)
        watches.notify("a")

        assert await anext(states) == 1


async def test_a_watch_can_be_entered_only_once() -> None:
    watches = WatchRegistry()
    watch = watches.watch("a", lambda: 1)
    async with watch:
        assert len(watches) == 1
        with pytest.raises(RuntimeError, match="a new instance"):
            await watch.__aenter__()
    assert len(watches) == 0
    with pytest.raises(RuntimeError, match="a new instance"):
        await watch.__aenter__()


async def test_an_abandoned_watch_is_forgotten() -> None:
    watches = WatchRegistry()
    async for state in watches.watch("a", lambda: 1):
        assert (state, len(watches)) == (1, 1)
        break
    await trio.testing.wait_all_tasks_blocked()

    assert len(watches) == 0


async def test_a_change_wakes_the_watches_of_its_key_and_closed_watches_are_forgotten() -> None:
    watches = WatchRegistry()
    async with watches.watch("a", lambda: "a") as first, watches.watch("b", lambda: "b") as second:
        await anext(first)
        await anext(second)
        assert (len(watches), watches.waiting) == (2, 0)
        watches.notify("a")
        watches.notify("unknown")
        assert (first._signal.is_stale, second._signal.is_stale) == (True, False)
        assert watches.waiting == 1
    assert (list(watches), len(watches)) == ([], 0)
