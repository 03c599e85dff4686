"""The one queue in which the application's writes wait, or are refused before they are sent.

    data = encode(value)
    with queue.turn("puts", timeout, default_timeout) as turn:
        await turn.write(len(data), put, key, data)

A write that has room in the window starts at once, in its caller's thread. The others wait, first
in first out, in one of two lanes. Each lane may fill the window, so neither holds up the other:

| | Small writes | Writes of more than `SMALL_WRITE_MAX` |
|---|---|---|
| Many of them are | usually a lasting overload | usually a burst, such as an import |
| On arrival | shed if their kind is overloaded | refused if the process has no room for them |
| Their default timeout | includes the wait | only limits how long the lane may stand still |

A small write only leaves out of turn to pass those of a blocked event loop. A write that gives up
in the queue has certainly had no effect.

Callers encode before they first suspend, because the application may change its value as soon as
another task runs. Each waiting write therefore holds a copy, and `_require_room` bounds their sum.
A refused write must let go of its copy: the error's traceback leads to the frames that have it, and
`asyncio.gather` keeps all the errors of a burst. So each of those frames ends with a `del`.

Threads: any. `shared_state.lock` guards the lanes, the window and the shedders.
"""

import os
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, partial
from math import inf
from typing import Self
from weakref import WeakSet

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.concurrency.callbacks import do_nothing
from microos._base.overload.shedding import RETRY_AFTER, Admission, LoadShedder
from microos._kernel.calls.data_path import DataPath
from microos._kernel.execution.data_paths import DataPaths
from microos._kernel.execution.handle import (
    HandlerDeadline,
    current_deadline,
    in_caller,
    is_for_thread,
)
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.scheduler import Scheduler, WaitQueue
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.writes.backpressure import Backpressure, is_background_work
from microos._kernel.writes.window import DELAY_MAX, SILENCE_MAX, WriteWindow
from microos.errors import (
    ConflictError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    UnavailableError,
    UncertainError,
)

KINDS_MAX = 1024
"""The number of kinds of writes whose latencies are remembered."""

REQUEST_BYTES = 100
"""Roughly the size of a write without its value."""

_is_exempt: ContextVar[bool] = ContextVar("is_exempt", default=False)

_queues: WeakSet[WriteQueue] = WeakSet()
"""The queues of all nodes in this process, which share its memory."""

os.register_at_fork(after_in_child=_queues.clear)


@contextmanager
def never_refused() -> Iterator[None]:
    """Exempt the writes with which the platform releases or renews a key in an ordinary bucket."""
    token = _is_exempt.set(True)
    try:
        yield
    finally:
        _is_exempt.reset(token)


class _Lane:
    """The small or the large writes of a queue."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.waiting: OrderedDict[Turn, None] = OrderedDict()
        self.admitted: dict[Turn, int] = {}
        """The writes in flight, and how many bytes of the window each one takes."""
        self.in_flight = 0
        """The sum of those bytes."""
        self.drops = 0


class WriteQueue:
    """Admits a node's writes to one destination, from all threads and event loops.

    Args:
        name: The prefix of the lanes' names in the node's statistics and in error messages.
        scheduler: That of the node's thread.
        large_min, large_max: The range of the window for large writes, in bytes.
        baseline_max: See `WriteWindow`.
        is_reachable: Returns False during a known outage, whose errors the writes must then get.
    """

    def __init__(
        self,
        name: str,
        scheduler: Scheduler,
        portal: Portal,
        paths: DataPaths[DataPath],
        backpressure: Backpressure,
        *,
        large_min: int = 32 * limits.KIB,
        large_max: int,
        baseline_max: float = inf,
        is_reachable: Callable[[], bool] = lambda: True,
    ) -> None:
        self._name = name
        self._scheduler = scheduler
        self._now = scheduler.now
        self._portal = portal
        self._paths = paths
        self._backpressure = backpressure
        self._large_min = large_min
        self._large_max = large_max
        self._is_reachable = is_reachable

        # `shared_state.lock` guards the rest.
        self._shedder_of = lru_cache(KINDS_MAX)(LoadShedder)
        self._window = WriteWindow(baseline_max)
        self._small = _Lane(f"{name}.small_writes")
        self._large = _Lane(f"{name}.large_writes")
        self._has_refused = False
        """Whether a small write has given up waiting since the queue was last idle."""
        self._unstarted: dict[str, OrderedDict[Turn, None]] = {}
        """For each key, the writes that had to wait and whose callers have yet to send them."""
        self._waiting_bytes = 0
        """The size of the encoded values in the large lane."""
        self._moved_at = -inf
        """When a large write last got a response."""
        with shared_state.lock:
            _queues.add(self)

    def turn(
        self,
        kind: str | None,
        timeout: float | None,
        default_timeout: float,
        keys: Collection[str] = (),
    ) -> Turn:
        """Return a context manager in which to wait for one write's turn, and to make that write.

        Args:
            kind: Such as "enqueues". Each kind is shed on its own, like an endpoint. None stands
                for one of the platform's writes, which only waits if it is large.
            timeout: The caller's own timeout in seconds, which includes the wait, or None.
            default_timeout: The seconds that a write is normally given.
            keys: A write never overtakes one that has any of these keys.
        """
        return Turn(self, None if _is_exempt.get() else kind, timeout, default_timeout, keys)

    def report_progress(self, size: int) -> None:
        """Record that `size` bytes were written, which may be one batch of a long bulk write."""
        if size > limits.SMALL_WRITE_MAX:  # Small writes say nothing about the large lane.
            self._moved_at = self._now()

    def statistics(self) -> tuple[QueueStatistics, ...]:
        bound = limits.WAITING_WRITES_MAX
        return tuple(
            QueueStatistics(lane.name, len(lane.waiting), bound, "wait", lane.drops)
            for lane in (self._small, self._large)
        )

    # Entering and leaving.

    def _enter(self, turn: Turn, is_large: bool) -> bool:
        """Admit a write and return True, or else queue it, or raise `OverloadedError`."""
        with shared_state.lock:
            now = turn.began_at = self._now()
            lane = self._small
            if not (lane.admitted or self._large.admitted):
                # An overload that has ended mustn't hold back the next burst.
                self._window.restart(now)
                if self._has_refused:
                    self._has_refused = False
                    self._shedder_of.cache_clear()

            # A small write that must follow a large one would hold up its own lane.
            ahead = self._unstarted and self._lanes_ahead_of(turn)
            if is_large or (ahead and self._large in ahead):
                lane = self._large
            elif turn.kind is not None and 0 < (timeout := turn.timeout) < inf:
                admission = turn.admission = self._shedder_of(turn.kind).admit(now, timeout)
                if admission is None and self._is_reachable():
                    raise _overloaded(turn.kind)

            turn.lane = lane
            if not (lane.waiting or ahead) and self._admit(turn, lane, now):
                return True
            turn.waiting_since = now
            if len(lane.waiting) >= limits.WAITING_WRITES_MAX:
                lane.drops += 1
                raise OverloadedError(
                    f"nothing was written: {limits.WAITING_WRITES_MAX} writes are already waiting "
                    f"in this node's {lane.name} queue; reduce write concurrency"
                )
            if is_large:
                self._require_room(turn)
            lane.waiting[turn] = None
            if lane is self._large:
                self._waiting_bytes += turn.size or 0
            for key in turn.keys:
                self._unstarted.setdefault(key, OrderedDict())[turn] = None
            self._admit_waiting()
            return False

    def _require_room(self, turn: Turn) -> None:
        """Raise `OverloadedError` unless this process can afford to let a large write wait."""
        handler = turn.handler = current_deadline.get()
        waiting = sum([queue._waiting_bytes for queue in _queues])
        total = waiting + (turn.size or 0)
        # A bulk write may exceed the limit all by itself, and must still get its turn.
        if total <= limits.WAITING_WRITE_BYTES_MAX or not waiting:
            return

        # An application can start any number of coroutines, so only a rejection stops their copies
        # from piling up. A thread makes no further write while it waits, and neither does a handler
        # that awaits each one. The number of both is limited, so they may exceed the limit.
        if is_for_thread():
            return
        if handler is not None and handler.is_running():
            # A handler can start coroutines too. Holding those back would mean reading their values
            # later, so they wait with their copies, up to a limit of their own.
            others = (each for queue in _queues for each in queue._large.waiting)
            if total <= limits.HANDLER_WRITE_BYTES_MAX or all(
                each.handler is not handler for each in others
            ):
                return

        self._large.drops += 1
        raise OverloadedError(
            f"nothing was written: {waiting / limits.MIB:.0f} MiB of large writes are already "
            "waiting in this process; retry later, or start fewer writes at once",
            retry_after=RETRY_AFTER,
        )

    def _lanes_ahead_of(self, turn: Turn) -> list[_Lane | None]:
        """Return the lane of the last unstarted write of each of a new write's keys."""
        lines = [self._unstarted[key] for key in turn.keys if key in self._unstarted]
        return [next(reversed(line)).lane for line in lines]

    def _admit(self, turn: Turn, lane: _Lane, now: float) -> bool:
        """Give a write its share of the window, and return False if there is no room."""
        size = turn.size
        if lane is self._small:
            if not self._window.allows(lane.in_flight, now, has_waited=bool(lane.waiting)):
                return False
            # An update learns its size after its read. Until then it may be waiting for its key or
            # for the application's function, so it only reserves room when that is scarce.
            if size is None:
                is_scarce = lane.waiting or now < self._window.congested_until
                size = limits.SMALL_WRITE_MAX if is_scarce else 0
            other = self._large.in_flight
        else:
            # Two writes are always admitted, so that one which is stuck, or which consists of many
            # batches, can't hold up all the others.
            window = int(min(max(self._window.size, self._large_min), self._large_max))
            size = size or 0
            if len(lane.admitted) >= 2 and lane.in_flight + size > window:
                return False
            size = min(size, self._large_max // 2)  # A bulk write is sent a part at a time.
            other = self._small.in_flight

        share = lane.admitted[turn] = REQUEST_BYTES + size
        in_flight = lane.in_flight = lane.in_flight + share
        turn.sent_at = now
        turn.in_flight = max(in_flight, other)
        return True

    def _admit_waiting(self) -> None:
        """Admit the oldest writes of each lane, for as long as there is room."""
        now = self._now()
        for lane in (self._small, self._large):
            while lane.waiting and self._admit(turn := next(iter(lane.waiting)), lane, now):
                self._dequeue(turn, lane)
                turn.wake()

    def _dequeue(self, turn: Turn, lane: _Lane) -> None:
        del lane.waiting[turn]
        if lane is self._large:
            self._waiting_bytes -= turn.size or 0

    def _may_start(self, turn: Turn, lane: _Lane) -> bool:
        """Return whether a write has been admitted, and all earlier ones of its keys have started.

        Callers that are woken together may resume in any order, as they do in trio.
        """
        with shared_state.lock:
            lines = [self._unstarted[key] for key in turn.keys if key in self._unstarted]
            return turn in lane.admitted and all(next(iter(line)) is turn for line in lines)

    def _release_keys(self, turn: Turn) -> None:
        """Let the later writes with the same keys follow this one. Idempotent."""
        with shared_state.lock:
            for key in turn.keys:
                line = self._unstarted.get(key)
                if line is not None and turn in line:
                    del line[turn]
                    if line:
                        next(iter(line)).wake()
                    else:
                        del self._unstarted[key]

    def _leave(self, turn: Turn, error: BaseException | None) -> None:
        """Give up a place in a lane or in the window, and learn from the outcome. Idempotent."""
        with shared_state.lock:
            lane = turn.lane
            if lane is None:
                return
            turn.lane = None
            now = self._now()
            share = lane.admitted.pop(turn, 0)
            if share:
                lane.in_flight -= share
            elif turn in lane.waiting:
                self._dequeue(turn, lane)
            if self._unstarted:
                self._release_keys(turn)

            if error is None or isinstance(error, ConflictError):
                if turn.admission is not None:
                    turn.admission.end(now)
                if share:
                    is_small = lane is self._small
                    self._window.record_answer(turn.sent_at, now, turn.in_flight, is_small)
                    if not is_small:
                        self._moved_at = now
            elif turn.admission is not None:
                if isinstance(error, OverloadedError):
                    turn.admission.end(now, is_finished=False)
                else:
                    turn.admission.discard()
                    if isinstance(error, NoQuorumError):
                        self._shedder_of.cache_clear()  # No limit may outlast an outage.
            elif share and lane is self._large and isinstance(error, RejectedError):
                self._moved_at = now  # A rejection shows that the lane moves, but not how fast.

            if self._small.waiting or self._large.waiting:
                self._admit_waiting()

    # Waiting.

    async def _wait_on(self, path: DataPath | None, turn: Turn) -> None:
        """Wait until a write may start, or raise if its time runs out first.

        This runs in the application's event loop if there is a `path`, and otherwise in the node's.
        """
        scheduler = self._scheduler if path is None else path.scheduler
        parked = WaitQueue(scheduler)
        if path is None:
            turn.wake = self._portal.marshal(parked.unpark_all)
        else:
            turn.wake = partial(scheduler.call_threadsafe, parked.unpark_all)

        # Encoding the rest of a burst stalls the lane, so only count from when this loop is free.
        def restart_wait() -> None:
            turn.waiting_since = self._now()

        scheduler.call_soon(restart_wait)

        while (lane := turn.lane) is not None:
            check_at = self._pass_other_threads(turn, lane)
            may_start = self._may_start(turn, lane)
            give_up_at = self._give_up_at(turn, lane, may_start)
            # Check the time even after an admission, since which this loop may have been blocked.
            if self._now() >= give_up_at:
                raise self._refuse(turn, lane)
            if may_start:
                return
            with scheduler.timeout_at(min(give_up_at, check_at)):
                await parked.park()
        # Another thread has taken the write for lost, because this loop was blocked for so long.
        raise _overloaded("writes")

    def _pass_other_threads(self, turn: Turn, lane: _Lane) -> float:
        """Admit a small write for which only the overdue writes of other threads leave no room.

        Their event loop may be blocked, which must delay nobody else. Returns when to check again.
        """
        with shared_state.lock:
            oldest = next(iter(lane.admitted), turn)
            if lane is self._large or turn not in lane.waiting or oldest.thread == turn.thread:
                return inf
            now = self._now()
            patience = self._window.time_needed + SILENCE_MAX
            if now < oldest.sent_at + patience:
                return oldest.sent_at + patience
            # A write that can't start yet would take the room that its key's earlier write needs.
            if any(next(iter(self._unstarted[key])) is not turn for key in turn.keys):
                return inf  # `_release_keys` wakes it.
            in_flight = sum(
                share
                for each, share in lane.admitted.items()
                if each.thread == turn.thread or now < each.sent_at + patience
            )
            if in_flight < self._window.size and self._is_reachable():
                self._dequeue(turn, lane)
                turn.set_size(turn.size or 0)
            return now + DELAY_MAX

    def _give_up_at(self, turn: Turn, lane: _Lane, may_start: bool) -> float:
        """Return when to stop waiting. A write that left at its last moment would be uncertain."""
        if lane is self._small:
            deadline = min(turn.began_at + turn.timeout, turn.handler_ends_at)
            steps = 2 if turn.size is None else 1  # An update has to read first.
            latest = deadline - steps * self._window.time_needed
            # After a stall, no write seems to have enough time. If we refused them all at once, a
            # batch job would fail one item after the other, so wait for the estimate to recover.
            return latest if may_start else max(latest, (turn.began_at + deadline) / 2)
        if turn.own_timeout is not None:
            return turn.began_at + max(turn.timeout / 2, turn.timeout - turn.default_timeout)
        return inf if may_start else max(turn.waiting_since, self._moved_at) + turn.timeout

    def _refuse(self, turn: Turn, lane: _Lane) -> UnavailableError:
        """Return the error for a write that gives up, and free its lane of overdue writes."""
        now = self._now()
        lane.drops += 1
        if lane is self._small and not self._window.is_silent(now):
            self._has_refused = True
            return _overloaded("writes")

        # An exception from a signal handler may have kept callers from leaving the window.
        with shared_state.lock:
            for each in [each for each in lane.admitted if now >= each.sent_at + each.timeout]:
                self._leave(each, TimeoutError())

        if lane is self._small:
            return NoQuorumError(
                "nothing was written: this node's earlier writes get no response; check the "
                "cluster with `microos doctor`"
            )
        if turn.own_timeout is not None:
            problem = "too little of its timeout was left; increase the timeout, or omit it"
        else:
            problem = "the writes ahead of it have stalled; check the cluster with `microos doctor`"
        return OverloadedError(
            f"nothing was written: the write waited in this node's {lane.name} queue, and "
            f"{problem}",
            reason="pending",
        )


class Turn:
    """One write's place in a `WriteQueue`, and then in its window. See `WriteQueue.turn`."""

    lane: _Lane | None = None
    """None before the write has entered the queue, and after it has left."""
    size: int | None = None
    """None for an update, which has to read before it can encode."""
    handler: HandlerDeadline | None = None
    """The task or handler that is making the write, if it is large and has had to wait."""
    admission: Admission | None = None
    handler_ends_at = inf
    began_at: float
    waiting_since: float
    sent_at: float
    in_flight: int
    """The bytes that were in flight just after it was admitted."""
    wake: Callable[[], object] = staticmethod(do_nothing)
    """Makes the waiting caller check whether it may start. Any thread may call it."""

    def __init__(
        self,
        queue: WriteQueue,
        kind: str | None,
        timeout: float | None,
        default_timeout: float,
        keys: Collection[str],
    ) -> None:
        self._queue = queue
        self.kind = kind
        self.own_timeout = timeout
        self.default_timeout = default_timeout
        self.timeout = default_timeout if timeout is None else timeout
        self.keys = keys
        self.thread = shared_state.thread_id()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._queue._leave(self, error)

    @in_caller
    async def write[*A, R](
        self,
        size: int | None,
        send: Callable[[*A, float], Awaitable[R]],
        *arguments: *A,
        parameter: str = "timeout",
    ) -> R:
        """Wait for the write's turn, and return the result of `send(*arguments, timeout)`.

        A task or an event handler tries again if a small write is refused, whether here or further
        on, as by a leader whose backlog is full. That is why we need `send`.

        Args:
            size: As for `wait`, which also lists the errors.
            parameter: The name under which the application passed its timeout.
        """
        if not is_background_work() or self.kind is None or (size or 0) > limits.SMALL_WRITE_MAX:
            try:
                return await send(*arguments, await self.wait(size))
            finally:
                del arguments  # A rejection's traceback leads here.

        queue = self._queue
        try_once = partial(self._try_once, size, send, arguments)
        return await queue._backpressure.run(
            self.kind, try_once, self.own_timeout, self.default_timeout, queue._name, parameter
        )

    @in_caller
    async def wait(self, size: int | None) -> float:
        """Wait for the write's turn, once, and return its timeout in seconds.

        Send the write before you await anything else, or its key's next write could overtake it.

        Args:
            size: The bytes of the encoded value, or None if `set_size` will report them later.

        Raises:
            OverloadedError: If the write was refused or gave up waiting.
            NoQuorumError: If it gave up because earlier writes get no response, or the node stops.
        """
        self.size = size
        is_large = size is not None and size > limits.SMALL_WRITE_MAX
        if (self.kind is None and not is_large) or self._queue._enter(self, is_large):
            return self.timeout
        await self._wait_in_lane()
        return self._start()

    def deduct(self, seconds: float) -> None:
        """Shorten the timeout by the time that the write has spent before entering the queue."""
        self.timeout -= seconds
        if self.own_timeout is None:
            self.default_timeout = self.timeout
        else:
            self.own_timeout = self.timeout

    def set_size(self, size: int) -> None:
        """Report the size of an admitted write that is now being sent."""
        if self.lane is None:
            return  # This only saves a write in place the lock.
        queue = self._queue
        with shared_state.lock:
            lane = self.lane
            if lane is not None:
                share = REQUEST_BYTES + min(size, queue._large_max // 2)
                lane.in_flight += share - lane.admitted.get(self, 0)
                lane.admitted[self] = share
                self.sent_at = queue._now()
                self.in_flight = max(queue._small.in_flight, queue._large.in_flight)
                queue._admit_waiting()

    @in_caller
    async def _try_once[R](
        self,
        size: int | None,
        send: Callable[..., Awaitable[R]],
        arguments: Iterable[object],
        timeout: float,
    ) -> R:
        self.timeout = timeout
        with self:
            return await send(*arguments, await self.wait(size))

    @in_caller
    async def _wait_in_lane(self) -> None:
        queue = self._queue
        # A handler that writes after its deadline is cleaning up, and nothing will cancel that.
        handler = current_deadline.get()
        if handler is not None and (time_left := handler.time_left()) > 0.0:
            self.handler_ends_at = queue._now() + time_left
        try:
            await queue._paths.run(queue._wait_on, self, needs_loop=True)
        except UncertainError as error:
            # A stopping node reports this for all that it was running, but we were only waiting.
            raise NoQuorumError(
                "nothing was written: the node has stopped; open a new node", reason="stopped"
            ) from error

    def _start(self) -> float:
        """End the wait, and return the seconds that are left for the write."""
        queue = self._queue
        queue._release_keys(self)
        if self.lane is queue._large and self.own_timeout is None:
            return self.timeout
        return self.began_at + self.timeout - queue._now()


def _overloaded(kind: str) -> OverloadedError:
    return OverloadedError(
        f"nothing was written: this node's earlier {kind} are taking so long that this one would "
        "time out; retry later, write less or increase the timeout",
        reason="shed",
        retry_after=RETRY_AFTER,
    )
