"""Coroutines on the simulator's event heap: storage code and drivers without trio.

The log and the snapshots wait for nothing but the disk, and the memory disk waits only in its
`before` hook. So in layer `cores` the hook yields how long the operation takes, and the heap
resumes the coroutine then. Recovery and writes are those of a node, and a crash may come
between any two operations, at a tenth of trio's cost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any

import trio

from microos.testing._sim.simulation import Simulation


class Delay:
    """`await Delay(ns)`: continue after so many nanoseconds."""

    def __init__(self, ns: int) -> None:
        self._ns = ns

    def __await__(self) -> Generator[int, None, None]:
        yield self._ns


class Parked:
    """`await parked`: continue when `resume` is called, and return its argument.

    Only the first call of `resume` counts. It may come before the `await`.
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
    """In place of a `trio.Nursery`: run each coroutine to its end, or while `alive()`.

    Args:
        gate: Of the process: its wake-ups pass here.
        failed: Receives an exception that leaves a coroutine.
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
        """Run `work` up to its first delay now."""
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
            assert isinstance(delay, int), f"expected a delay of the disk, found {delay!r}"
            self._step_after(delay, work)

    def _step_after(self, delay: int, work: Coroutine[Any, Any, None]) -> None:
        self._sim.after(delay, lambda: self._gate(lambda: self._step(work)))


class HeapLock:
    """In place of a `trio.Lock`, for coroutines on the heap: first come, first served."""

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
