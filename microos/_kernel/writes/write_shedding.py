"""Refuses the application's writes that would time out, while they have certainly had no effect.

    write ─▶ `WriteShedder` ─▶ a queue in this node ─▶ `SendWindow` ─▶ links, disks and other nodes

A backlog that has been sent can't be refused anymore. It also delays heartbeats and renewals, and
causes retransmissions that add to it. So a `SendWindow` keeps the backlog in this node's queues,
which refuse a write whose turn comes too late. If the overload lasts, `WriteShedder` keeps those
queues short, so that writes fail at once and the platform's own don't wait long.

Only writes that were answered are evidence of overload, or an outage would look like it. The
platform's own writes don't pass through a `WriteShedder`, and are therefore never refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import lru_cache
from math import inf

import msgspec

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.overload.shedding import RETRY_AFTER, Admission, LoadShedder
from microos._kernel.execution.handle import current_deadline
from microos.errors import ConflictError, NoQuorumError, OverloadedError, UnavailableError

KINDS_MAX = 1024
"""The number of kinds of writes whose latencies are remembered."""

QUICK = 0.05
"""A window has no limit until an answer takes this many seconds."""

DELAY_MAX = 0.15
"""The seconds of queueing that a window aims for, which is too short to cause an election."""

WINDOW_MIN = 12 * limits.KIB
"""This many bytes may always be in flight, however slow the answers are."""

SILENCE_MAX = 1.0
"""If answers are overdue by this many seconds, the cause is an outage rather than overload."""

MARGIN = 1.5
"""A queued write is only sent if it has time for this many round trips."""

_current_write: ContextVar[_Write | None] = ContextVar("current_write", default=None)
_is_exempt: ContextVar[bool] = ContextVar("is_exempt", default=False)


@contextmanager
def never_refused() -> Iterator[None]:
    """Exempt the writes with which the platform releases or renews a key in an ordinary bucket."""
    token = _is_exempt.set(True)
    try:
        yield
    finally:
        _is_exempt.reset(token)


def is_never_refused() -> bool:
    return _is_exempt.get()


def rejection_deadline(deadline: float, now: float) -> float:
    """Return by when the caller's write must finish, or `inf` if it must never be refused."""
    write = _current_write.get()
    # A task that was spawned during a write keeps the variable after that write has ended.
    if write is None or write.shedder is None:
        return inf
    handler = current_deadline.get()
    time_left = inf if handler is None else handler.time_left()
    # A handler that writes after its deadline is cleaning up, and nothing will cancel that write.
    if time_left <= 0.0:
        return deadline
    return min(deadline, now + time_left)


def _overloaded(kind: str) -> OverloadedError:
    return OverloadedError(
        f"nothing was written: this node's earlier {kind} are taking so long that this one would "
        "time out; retry later, write less or increase the timeout",
        reason="shed",
        retry_after=RETRY_AFTER,
    )


class SendWindow:
    """Works out from a queue's latencies how much it may send, and when it is too late to send.

    The queue enforces both. It starts with a new window whenever it has been idle, so that an
    overload that has ended doesn't hold back the next burst.
    """

    size = inf
    """The number of bytes that may be in flight."""
    time_needed = 0.0
    """A queued write that has fewer seconds left should be refused."""
    _baseline = inf
    """The latency without a queue."""
    _round_began_at = _answered_at = -inf
    _this_round = _last_round = 0.0
    """The longest latencies. A round ends once something that was sent during it is answered."""
    _filled_at = inf
    """When an unanswered write brought the bytes in flight to `WINDOW_MIN` or more."""
    _frozen_at = inf
    """When `record_send` limited the window, unless an answer has since confirmed the backlog."""

    def record_send(self, now: float, in_flight: int) -> None:
        """Stop a backlog from growing while the answers that would reveal it are stuck in it."""
        if self.size == inf and in_flight >= WINDOW_MIN:
            self._filled_at = min(self._filled_at, now)
            if now > self._filled_at + DELAY_MAX:
                self.size = in_flight
                self._frozen_at = now

    def record_answer(self, sent_at: float, now: float, in_flight: int) -> None:
        """Update `size` and `time_needed` from the latency of a write that was answered.

        `in_flight` is the number of unanswered bytes just after that write was sent.
        """
        latency = now - sent_at
        self._answered_at = now
        if sent_at >= self._filled_at:
            self._filled_at = inf  # The backlog moves, so `record_send` can stop timing it.
        if latency < self._baseline:
            self._baseline = latency
        # The window stays unlimited until an answer is slow.
        if latency < QUICK and self.size == inf:
            return
        self._resize(max(latency, QUICK), in_flight)
        if sent_at >= self._frozen_at:
            # `record_send` limited the window because it suspected a backlog. No answer since has
            # confirmed one, so the destination is merely slow, and the limit can go.
            self.size = self._frozen_at = inf

        # Track each round's worst latency. A round ends when a write sent during it is answered.
        if sent_at >= self._round_began_at:
            self._round_began_at = now
            self._last_round = self._this_round
            self._this_round = 0.0
        self._this_round = max(self._this_round, latency)
        # One slow round is no evidence, because an election delays everything in flight once.
        self.time_needed = MARGIN * min(self._this_round, self._last_round)

    def _resize(self, latency: float, in_flight: int) -> None:
        # A slow disk or a distant leader takes as long for any amount, so there the window grows.
        growth = (1.5 * self._baseline + DELAY_MAX) / latency
        if self.size == inf and in_flight < WINDOW_MIN:
            return  # So little can't have caused the delay, and a limit would hold up a burst.
        if growth > 1:
            # One lucky answer must not release the whole queue. An unlimited window stays so.
            self.size = max(self.size, in_flight * min(growth, 1.5))
            return
        self._frozen_at = inf
        if self.size == WINDOW_MIN and in_flight <= WINDOW_MIN + limits.SMALL_WRITE_MAX:
            # Even the smallest window is slow, so the destination itself has become slower.
            self._baseline = (1.2 * latency - DELAY_MAX) / 1.5  # It may now grow by a fifth.
        self.size = max(WINDOW_MIN, in_flight * growth)

    def rejection(self, now: float) -> UnavailableError:
        """Return the error for a write whose turn has come too late."""
        if now < self._answered_at + self.time_needed + SILENCE_MAX:
            return _overloaded("writes")
        return NoQuorumError(
            "nothing was written: this node's earlier writes get no response; check the cluster "
            "with `microos doctor`"
        )


class WriteShedder:
    """Admits the application's writes to one destination, from all threads and event loops."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._shedder_of = lru_cache(KINDS_MAX)(LoadShedder)
        self.is_reachable: Callable[[], bool] = lambda: True
        """Returns False during a known outage, in which writes must get that outage's errors."""

    def admit(self, kind: str | None, timeout: float) -> AbstractContextManager[None]:
        """Return a context manager in which to make a write, or raise `OverloadedError`.

        Args:
            kind: Such as "enqueues". Each kind is judged on its own, like an endpoint. None stands
                for a write that must never be refused.
        """
        if kind is None or _is_exempt.get() or not 0 < timeout < inf:
            return nullcontext()
        with shared_state.lock:
            admission = self._shedder_of(kind).admit(self._now(), timeout)
        if admission is not None:
            return _Write(self, admission)
        if self.is_reachable():
            raise _overloaded(kind)
        return nullcontext()

    def _end(self, admission: Admission, error: BaseException | None) -> None:
        with shared_state.lock:
            if error is None or isinstance(error, ConflictError):
                admission.end(self._now())
            elif isinstance(error, OverloadedError):
                admission.end(self._now(), is_finished=False)
            else:
                admission.discard()
                if isinstance(error, NoQuorumError):
                    self._shedder_of.cache_clear()  # No limit may outlast an outage.


class _Write(msgspec.Struct):
    """An admitted write. Inside its block, `rejection_deadline` lets the queues below refuse it."""

    shedder: WriteShedder | None
    """None once the write has ended."""
    admission: Admission

    def __enter__(self) -> None:
        _current_write.set(self)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        assert self.shedder is not None
        self.shedder._end(self.admission, error)
        self.shedder = None
