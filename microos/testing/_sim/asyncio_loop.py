"""An asyncio event loop whose callbacks and timers are events of the simulation.

    call_soon, call_at ─▶ the simulation's event queue ─▶ the owner's gate ─▶ callback

The test and the applications of all simulated processes share one loop, as they do on loopback, so
they can share locks, events and queues. Each callback belongs to the process named by `owner` in
its context. Suspending a process holds its callbacks back, and killing it cancels its tasks.

Callbacks run while trio is idle, outside any trio task.
"""

import asyncio
import sys
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar
from functools import partial
from itertools import count
from typing import Any, NoReturn

import sniffio

from microos._base.ordered_set import OrderedSet
from microos.testing._sim.gate import Gate
from microos.testing._sim.simulation import SECOND, TIME_MAX, Simulation, instant

ITERATION = 10_000
"""The nanoseconds between iterations, so that time passes while a task polls with `sleep(0)`."""

CLOSING_ITERATIONS = 100
"""How often `close` cancels the remaining tasks before it gives up on them."""

owner: ContextVar[Gate | None] = ContextVar("microos_simulated_process", default=None)
"""The gate of the process that the running code belongs to, or None in the test itself."""


class NumberedFuture(asyncio.Future[Any]):
    """A future that hashes by creation order, because asyncio keeps futures in sets."""

    def __init__(self, *arguments: Any, loop: VirtualTimeLoop, **options: Any) -> None:
        self._number = next(loop.numbers)
        super().__init__(*arguments, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class NumberedTask(asyncio.Task[Any]):
    """Like `NumberedFuture`, for a task."""

    def __init__(self, *arguments: Any, loop: VirtualTimeLoop, **options: Any) -> None:
        self._number = next(loop.numbers)
        super().__init__(*arguments, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class VirtualTimeLoop(asyncio.BaseEventLoop):
    """A deterministic event loop without I/O, which runs whenever the simulation does."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__()
        self._sim = sim
        self._thread = threading.get_ident()
        self.numbers = count()
        self._due: deque[tuple[asyncio.Handle, Gate | None]] = deque()
        self._tasks: dict[Gate | None, OrderedSet[asyncio.Task[Any]]] = {}
        """The unfinished tasks of each process, until the process is killed."""

    def time(self) -> float:
        return self._sim.now / SECOND

    def is_running(self) -> bool:
        return asyncio._get_running_loop() is self

    def create_future(self) -> asyncio.Future[Any]:
        return NumberedFuture(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = NumberedTask(coro, loop=self, **options)
        tasks = self._tasks.setdefault(_owner_of(options.get("context")), OrderedSet())
        tasks.add(task)
        task.add_done_callback(tasks.remove, context=Context())
        return task

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *arguments: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, arguments, self, context)
        self._submit(handle, _owner_of(context))
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *arguments: Any, context: Context | None = None
    ) -> asyncio.Handle:
        if threading.get_ident() != self._thread:
            self._reject("threads of its own")
        handle = asyncio.Handle(callback, arguments, self, context)
        self._submit(handle, None)  # One such callback delivers results to many owners.
        return handle

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *arguments: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, arguments, self, context)
        if when < TIME_MAX / SECOND:
            submit = partial(self._submit, handle, _owner_of(context))
            self._sim.call_at(instant(max(when, 0.0)), submit)
        return handle

    def run_in_executor(  # type: ignore[override]
        self, executor: object, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Future[Any]:
        """Call the function as a callback, because a real thread wouldn't follow virtual time."""
        future = self.create_future()

        def run() -> None:
            if not future.cancelled():
                try:
                    future.set_result(function(*arguments))
                except Exception as error:
                    future.set_exception(error)

        self.call_soon(run)
        return future

    def _reject(self, what: str) -> NoReturn:
        error = RuntimeError(
            f"code in a simulated cluster cannot use {what}, which don't follow virtual time; "
            "replace that dependency with a fake, or use microos.testing.nodes"
        )
        if threading.get_ident() != self._thread:  # The test wouldn't see this thread's exception.
            self._sim.fail("exception", "asyncio", str(error))
        raise error

    def _reject_io(self, *arguments: Any, **options: Any) -> Any:
        self._reject("real sockets, subprocesses or signals")

    _rejected: Any = _reject_io
    create_connection = create_server = create_datagram_endpoint = _rejected
    create_unix_connection = create_unix_server = getaddrinfo = _rejected
    sock_connect = sock_accept = sock_recv = sock_sendall = add_reader = add_writer = _rejected
    subprocess_exec = subprocess_shell = add_signal_handler = _rejected

    def _submit(self, handle: asyncio.Handle, gate: Gate | None) -> None:
        if not handle.cancelled():
            if not self._due:
                self._sim.after(ITERATION, self._iterate)
            self._due.append((handle, gate))

    def _iterate(self) -> None:
        """Run the callbacks that are due, while asyncio and libraries see this loop as running."""
        # Callbacks that these callbacks schedule wait for the next iteration, so that time passes.
        due = self._due
        self._due = deque()

        # This thread belongs to trio, so pose as asyncio only for the duration of the callbacks.
        outer_loop = asyncio._get_running_loop()
        outer_library = sniffio.thread_local.name
        outer_hooks = sys.get_asyncgen_hooks()
        # A thread has only one current task, however many loops it has.
        outer_task = None if outer_loop is None else asyncio.current_task(outer_loop)
        if outer_task is not None:
            asyncio._leave_task(outer_task.get_loop(), outer_task)
        asyncio._set_running_loop(self)
        sniffio.thread_local.name = "asyncio"
        sys.set_asyncgen_hooks(None, self._asyncgen_finalizer_hook)  # type: ignore[attr-defined]
        try:
            for handle, gate in due:
                if gate is not None and gate.paused:
                    # Its process is suspended, so the gate submits it again when that resumes.
                    gate.timer(partial(self._submit, handle, gate))
                elif not handle.cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(outer_loop)
            if outer_task is not None:
                asyncio._enter_task(outer_task.get_loop(), outer_task)
            sniffio.thread_local.name = outer_library
            sys.set_asyncgen_hooks(*outer_hooks)

    def cancel_tasks(self, gate: Gate | None) -> None:
        """Cancel the tasks of a process, or those of the test if `gate` is None."""
        for task in list(self._tasks.pop(gate, ())):
            task.cancel()

    def close(self) -> None:
        """Let the remaining tasks unwind, now that the simulation has ended."""
        for _ in range(CLOSING_ITERATIONS):
            tasks = sorted(asyncio.all_tasks(self), key=hash)
            if not (tasks or self._due):
                break
            for task in tasks:
                task.cancel()
            # Disown the callbacks, or a process that is still suspended would hold them back.
            self._due = deque((handle, None) for handle, _ in self._due)
            self._iterate()
        super().close()


def _owner_of(context: Context | None) -> Gate | None:
    return owner.get() if context is None else context.get(owner)
