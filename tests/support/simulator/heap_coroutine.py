"""Runs storage code and drivers as coroutines on the simulator's event heap, without trio.

The log and snapshot code only ever awaits the disk, and the in-memory disk only awaits its `before`
hook. In the `cores` layer, that hook yields the duration of the operation, and the heap resumes the
coroutine once it has elapsed. This exercises the production recovery and write paths, with a crash
possible between any two operations, at a tenth of the cost of trio.
"""

from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any

import trio

from microos.testing._sim.simulation import Simulation


class Delay:
    """An awaitable that suspends the coroutine for `ns` nanoseconds."""

    def __init__(self, ns: int) -> None:
        self._ns = ns

    def __await__(self) -> Generator[int]:
        yield self._ns


class Parked:
    """A one-shot future: awaiting it returns the value passed to `resume`.

    Only the first call to `resume` counts, and it may precede the `await`.
    """

    def __init__(self) -> None:
        self.on_resume: Callable[[], None] | None = None
        self._is_resumed = False
        self._value: Any = None

    def resume(self, value: object = None) -> None:
        if not self._is_resumed:
            self._is_resumed, self._value = True, value
            if self.on_resume is not None:
                self.on_resume()

    def __await__(self) -> Generator[Parked, None, Any]:
        if not self._is_resumed:
            yield self
        return self._value


class HeapNursery:
    """A stand-in for `trio.Nursery` that runs coroutines for as long as `alive()` is true.

    Args:
        gate: The process's gate, through which all wakeups pass.
        failed: Called with any exception that escapes a coroutine.
    """

    def __init__(
        self,
        sim: Simulation,
        *,
        alive: Callable[[], bool],
        gate: Callable[[Callable[[], object]], None],
        failed: Callable[[Exception], None],
    ) -> None:
        self._sim = sim
        self._alive = alive
        self._gate = gate
        self._failed = failed

    def start_soon(
        self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: object
    ) -> None:
        """Run `work` immediately, up to its first suspension."""
        self._step(work(*arguments))

    def _step(self, work: Coroutine[Any, Any, None]) -> None:
        if not self._alive():
            work.close()
            return
        try:
            delay = work.send(None)
        except StopIteration:
            return
        except Exception as error:
            self._failed(error)
            return
        if isinstance(delay, Parked):
            delay.on_resume = lambda: self._step_after(0, work)
        else:
            assert isinstance(delay, int), f"expected a disk delay, got {delay!r}"
            self._step_after(delay, work)

    def _step_after(self, delay: int, work: Coroutine[Any, Any, None]) -> None:
        self._sim.after(delay, lambda: self._gate(lambda: self._step(work)))


class HeapLock:
    """A FIFO stand-in for `trio.Lock`, for coroutines on the event heap."""

    def __init__(self) -> None:
        self._held = False
        self._waiting: deque[Parked] = deque()

    def acquire_nowait(self) -> None:
        if self._held:
            raise trio.WouldBlock
        self._held = True

    async def acquire(self) -> None:
        if self._held:
            parked = Parked()
            self._waiting.append(parked)
            await parked
        self._held = True

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        if self._waiting:
            self._waiting.popleft().resume()
        else:
            self._held = False
