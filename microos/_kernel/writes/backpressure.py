"""Makes background work wait when its calls and writes are shed.

Shedding suits a caller who can go away. A task or an event handler can't: it would fail, use up an
attempt, and make room for the next one to do the same. So it waits and tries again instead. It
keeps its permit meanwhile, which stops its worker from taking more.

    operation ─▶ waiting ─▶ running ─▶ result, or any other error
                    ▲          │ shed
                    └─ pause ◀─┘

If each one simply slept and retried, a backlog would flood the callee with retries, and some would
starve: room appears when a call ends, and the task that starts next would take it first. So a
node's background operations on one target share a window, which lets some of them run at a
time. It has no limit until one is shed, and loses it again when none is running or waiting.

Simpler rules do as well at ten calls a second and more, but not with a slow service. We simulated
1,500 tasks on two workers, and a service that completes two calls a second:

| Rule | Share of the capacity | Calls that time out | Tasks that starve |
|---|---|---|---|
| Sleep and retry | 0.98 | 232 | 2 |
| A window that grows until it is shed | 0.87 | 466 | 0 |
| A window that a delay stops too (ours) | 0.99 | 121 | 0 |

A call that times out is uncertain, and costs an attempt. With any rule, most of a backlog's first
calls do, because they leave before the callee sheds.

Source: Jacobson, "Congestion Avoidance and Control" (1988), for starting one operation when another
ends; Brakmo and Peterson, "TCP Vegas" (1995), for letting the delay stop the window's growth.

Threads: any. A window is only used with `shared_state.lock` held.
"""

from bisect import bisect_left, insort
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import count
from math import inf

import trio

from microos._base.concurrency import shared_state
from microos._base.failures.exceptions import is_overload, is_raised_as
from microos._base.overload.shedding import RETRY_AFTER
from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import Clock
from microos._base.types import RandomSource
from microos._kernel.execution.handle import current_deadline, in_caller, in_node
from microos._kernel.execution.portal.portal import Portal
from microos.errors import (
    CircuitOpenError,
    MicroosError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    UncertainError,
)

PAUSE = Backoff(0.1, RETRY_AFTER, jitter=(0.5, 1.0))
"""How long an operation waits after each time that it is shed."""

GROWTH = 0.25
"""An operation that meets no queue widens the window by this much."""

DELAY_SHARE = 0.25
"""The window stops growing once operations spend this share of their spare time in a queue."""

RESERVE_SHARE = 0.25
"""The share of its time that an operation keeps for its last try, up to its default timeout."""

CIRCUIT_PATIENCE = 30.0
"""An open circuit is waited out for this many seconds after it first turns a call away."""

WINDOWS_MAX = 1024
"""The number of targets whose windows are remembered."""


def is_background_work() -> bool:
    """Return whether the caller is a task or an event handler that still has time to wait."""
    handler = current_deadline.get()
    return handler is not None and handler.wait_left() > 0.0


@dataclass(order=True, unsafe_hash=True)
class _Operation:
    """A call or a write, over all its tries. Whoever has to give up first goes first."""

    give_up_at: float
    number: int
    turn: trio.Event | None = field(default=None, compare=False)
    """Set when its turn comes, if it is waiting for that in the node's thread."""
    has_left: bool = field(default=False, compare=False)


class _Window:
    """A node's background operations on one target. Hold `shared_state.lock` to use it."""

    def __init__(self, wake: Callable[[trio.Event], object]) -> None:
        self._wake = wake
        self._operations: set[_Operation] = set()
        self.running: dict[_Operation, float] = {}
        """The operations that have their turn, and when that ends at the latest."""
        self._waiting: list[_Operation] = []
        self._size = inf
        self._quickest = inf
        """Our best guess at the latency without a queue."""
        self._open_since = self._last_open_at = -inf
        """When an open circuit began to turn operations away, and when it last did."""

    def enter(self, operation: _Operation) -> None:
        """Queue an operation. One that has had its turn gives that up, but keeps its rank."""
        self._operations.add(operation)
        self.running.pop(operation, None)
        insort(self._waiting, operation)
        self._advance()

    def leave(self, operation: _Operation) -> None:
        operation.has_left = True
        self._operations.discard(operation)
        if not self._operations:  # An overload that has ended mustn't hold back the next burst.
            self._size = self._quickest = inf
        self.running.pop(operation, None)
        index = bisect_left(self._waiting, operation)
        if self._waiting[index : index + 1] == [operation]:
            del self._waiting[index]
        self._advance()

    def end_overdue_turns(self, now: float) -> None:
        """Keep a call with a very long timeout, such as a long poll, from holding up the rest."""
        self.running = {
            operation: until for operation, until in self.running.items() if until > now
        }
        self._advance()

    def _advance(self) -> None:
        while self._waiting and len(self.running) + 1 <= self._size:
            operation = self._waiting.pop(0)
            self.running[operation] = inf
            if operation.turn is not None:
                self._wake(operation.turn)

    def record_open_circuit(self, now: float) -> None:
        # Only calls close a circuit, so one batch can leave it open for the next, hours later.
        if now > self._last_open_at + CIRCUIT_PATIENCE:
            self._open_since = now
        self._last_open_at = now

    def lacks_room(self, error: MicroosError, now: float) -> bool:
        """Return whether an operation was turned away, unstarted, because its target is full."""
        if type(error) is CircuitOpenError:
            # A backlog's first calls all leave at once, and can time out before shedding begins.
            # That opens the circuit of a healthy service, and the whole backlog would then fail in
            # an instant. A service that is really down never answers, and so is only excused once.
            return now < self._open_since + CIRCUIT_PATIENCE
        return is_raised_as(error, OverloadedError) and is_overload(error)

    def record_shed(self) -> None:
        self._size = max(1.0, min(self._size, len(self.running)) - 1)

    def record_timeout(self) -> None:
        self._size = max(1.0, self._size - 1)

    def record_answer(self, sent_at: float, now: float, timeout: float) -> None:
        latency = now - sent_at
        self._last_open_at = -inf
        # An operation that ran alone met no queue of ours, so the target itself takes that long.
        is_alone = self._size < 1 + GROWTH
        self._quickest = latency if is_alone else min(self._quickest, latency)
        # Growing until we are shed again would keep the callee full, so that it refused visitors.
        # It also lifts its limit now and then, and our calls would then queue until they time out.
        accepted_delay = DELAY_SHARE * max(timeout - self._quickest, self._quickest)
        step = GROWTH * max(-1.0, 1 - (latency - self._quickest) / (accepted_delay or inf))
        if step < 0 or self._waiting:  # A window that isn't used up has proved nothing.
            self._size = max(1.0, self._size + step)


class Backpressure:
    """Runs the calls and writes of a node's tasks and event handlers."""

    def __init__(self, clock: Clock, portal: Portal, random: RandomSource) -> None:
        self._clock = clock
        self._random = random
        wake = portal.marshal(trio.Event.set)
        self._numbers = count()
        self._window_of = lru_cache(WINDOWS_MAX)(lambda target, variant: _Window(wake))

    @in_caller
    async def run[R](
        self,
        target: str,
        try_once: Callable[[float], Awaitable[R]],
        timeout: float | None,
        default_timeout: float,
        variant: Hashable = None,
        parameter: str = "timeout",
    ) -> R:
        """Return the result of an operation, which background work repeats while it is shed.

        Args:
            target: What is shed as one, such as "calls to orders.place".
            try_once: Makes one try, given its timeout in seconds.
            timeout: The caller's own timeout in seconds, which covers all tries, or None.
            default_timeout: The seconds that each try gets otherwise.
            variant: Tells apart targets of the same name, one of which may have room.
            parameter: The name under which the application passed `timeout`.

        Raises:
            OverloadedError: If the time ran out. The operation had no effect.
        """
        time_left = default_timeout if timeout is None else timeout
        handler = current_deadline.get()
        if handler is None or not (handler.wait_left() > 0.0 and time_left > 0.0):
            return await try_once(time_left)

        # Give up early, because a try that left just before the deadline would be uncertain.
        started_at = self._clock.now()
        wait_left = min(handler.wait_left(), inf if timeout is None else timeout)
        reserve = min(RESERVE_SHARE * wait_left, default_timeout)
        give_up_at = started_at + wait_left - reserve if wait_left < inf else inf

        with shared_state.lock:
            operation = _Operation(give_up_at, next(self._numbers))
            window = self._window_of(target, variant)
            window.enter(operation)
        try:
            rejection = ""
            for sheds in count():
                if sheds or operation not in window.running:
                    if not await self._wait(window, operation, sheds):
                        break
                    if timeout is not None:
                        time_left = started_at + timeout - self._clock.now()
                    if time_left <= 0.0:  # The caller's event loop was blocked.
                        break
                try:
                    return await self._try(window, operation, try_once, time_left, default_timeout)
                except MicroosError as error:
                    if not (window.lacks_room(error, self._clock.now()) and is_background_work()):
                        raise
                    rejection = f"; the last rejection was: {error}"
        finally:
            with shared_state.lock:
                window.leave(operation)

        if not is_background_work():
            limit = "its task or handler has ended"
        elif wait_left == timeout:
            limit = f"its `{parameter}` has nearly run out; increase or omit that, or add capacity"
        else:
            limit = (
                "the `timeout` of its task or handler has nearly run out; increase that until all "
                "that run at once can be served within it, run fewer at once, or add capacity"
            )
        raise OverloadedError(
            f"nothing was started: {target} are being shed, and this one has waited for "
            f"{self._clock.now() - started_at:.1f} s, but {limit}{rejection}",
            reason="shed",
            retry_after=RETRY_AFTER,
        )

    async def _try[R](
        self,
        window: _Window,
        operation: _Operation,
        try_once: Callable[[float], Awaitable[R]],
        timeout: float,
        default_timeout: float,
    ) -> R:
        """Run an operation once, and adjust the window to its outcome."""
        sent_at = self._clock.now()
        with shared_state.lock:
            window.running[operation] = sent_at + default_timeout
        try:
            result = await try_once(timeout)
        except MicroosError as error:
            with shared_state.lock:
                if type(error) is CircuitOpenError:
                    window.record_open_circuit(self._clock.now())
                if window.lacks_room(error, self._clock.now()):
                    window.record_shed()
                elif isinstance(error, UncertainError) and error.reason == "deadline":
                    window.record_timeout()
                elif isinstance(error, RejectedError):  # This is an answer like any other.
                    window.record_answer(sent_at, self._clock.now(), default_timeout)
            raise
        with shared_state.lock:
            window.record_answer(sent_at, self._clock.now(), default_timeout)
        return result

    async def _wait(self, window: _Window, operation: _Operation, sheds: int) -> bool:
        """Wait for an operation's turn, and return False if its time or its attempt ends first."""
        try:
            return await in_node(self._wait_in_node(window, operation, sheds))
        except UncertainError as error:
            # A stopping node reports this for all that it was running, but we were only waiting.
            raise NoQuorumError(
                "nothing was started: the handler was cancelled, or its node has stopped",
                reason="stopped",
            ) from error

    async def _wait_in_node(self, window: _Window, operation: _Operation, sheds: int) -> bool:
        """Threads: node only."""
        clock = self._clock
        if sheds:
            # Keep our turn during the pause, or the next in line would be shed in our stead.
            pause = PAUSE.jittered_delay(sheds - 1, self._random)
            await clock.sleep_until(min(clock.now() + pause, operation.give_up_at))
        with shared_state.lock:
            turn = operation.turn = trio.Event()
            if sheds and not operation.has_left:  # A cancellation reaches this thread late.
                window.enter(operation)

        # Nothing cancels a thread, or an asyncio task that outlives its attempt, so keep checking.
        while is_background_work() and (now := clock.now()) < operation.give_up_at:
            with shared_state.lock:
                window.end_overdue_turns(now)
                if operation in window.running:
                    return True
            with clock.timeout_at(min(operation.give_up_at, now + RETRY_AFTER)):
                await turn.wait()
        return False
