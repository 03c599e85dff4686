"""Makes large writes wait their turn, before they are copied and before they can become uncertain.

    encode ─▶ small? ── yes ──────────────────────────────▶ write
                │ no                                          ▲
                └▶ room in the window? ── yes ────────────────┤
                         │ no                                 │
                         └▶ wait, first in first out ─────────┘

Every layer below this one copies a write and enforces its deadline. Without this queue, all writes
of a burst would be copied at once, and would run out of time together, many of them just after they
were sent. Instead, only a window of bytes is in flight. It shrinks when writes slow down, whether a
link, a disk, a CPU or another node's burst is the cause, so what is sent completes well in time.

A write that gives up in the queue has certainly had no effect. The default timeout exists to detect
an outage, so it only limits how long the queue may stand still. An explicit timeout is a deadline.

What is written is always the value as it was at the time of the call.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from math import inf
from typing import NoReturn, TypeVar

import msgspec

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.hashing import xxh3
from microos._base.overload.window import TransferWindow
from microos._kernel.calls.data_path import DataPath
from microos._kernel.execution.data_paths import DataPaths
from microos._kernel.execution.handle import in_caller
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.scheduler import Scheduler, WaitQueue
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.writes.backpressure import Backpressure, is_background_work
from microos._kernel.writes.write_shedding import WriteShedder, is_never_refused
from microos.errors import NoQuorumError, OverloadedError, RejectedError, UncertainError

E = TypeVar("E")
R = TypeVar("R")

QUEUEING_DELAY_MAX = 0.5
"""The window shrinks if a write takes this many seconds longer than the fastest one did.

Small writes share the links and disks, so a burst delays them by about this long. On a slow link it
can be longer, because even the smallest window admits two writes.
"""

LOG_BASELINE_MAX = 0.5
"""The `baseline_max` of writes to the Raft log on a local network, in seconds.

A burst's first writes already wait for each other. If their time counted as normal, the window
would grow from there until it delayed Raft's heartbeats, and writes ran out of time.
"""


class _Permit(msgspec.Struct, eq=False):
    """One write's place in the queue, and then in the window."""

    size: int
    keys: Collection[str]
    timeout: float
    """The seconds that the write gets once it has been admitted, at most."""
    waiting_since: float
    admitted_at: float = inf
    wake: Callable[[], object] = do_nothing
    """Tells the waiting caller of its admission. Any thread may call it."""


class LargeWriteQueue:
    """Admits a node's large writes to one destination, from all threads and event loops.

    A write that has room starts in its caller's thread, so the state is guarded by a lock.

    Args:
        name: The queue's name in the node's statistics and in error messages.
        scheduler: That of the node's thread.
        window_min, window_max: The range of the window, in bytes.
        baseline_max: A write that takes more seconds counts as delayed, even if none was faster.
    """

    def __init__(
        self,
        name: str,
        scheduler: Scheduler,
        portal: Portal,
        paths: DataPaths[DataPath],
        backpressure: Backpressure,
        *,
        window_min: int = 0,
        window_max: int,
        baseline_max: float = inf,
    ) -> None:
        self._name = name
        self._scheduler = scheduler
        self._now = scheduler.now
        self._portal = portal
        self._paths = paths
        self._backpressure = backpressure
        self.shedder = WriteShedder(scheduler.now)
        """Admits the destination's other writes, which don't wait here."""

        self._window = TransferWindow(window_max, QUEUEING_DELAY_MAX, baseline_max)
        self._window_min = window_min
        self._admitted: dict[_Permit, int] = {}
        """The writes in flight, and how many bytes of the window each one takes."""
        self._admitted_bytes = 0
        self._starting: dict[_Permit, None] = {}
        """The admitted writes whose callers have yet to resume and start them."""

        self._waiting: OrderedDict[_Permit, None] = OrderedDict()
        self._waiting_bytes = 0
        self._held_keys: Counter[str] = Counter()
        """The keys of the writes in `_waiting` and `_starting`."""
        self._moved_at = -inf
        self._drops = 0

    @in_caller
    async def run(
        self,
        encode: Callable[[], E],
        size_of: Callable[[E], int],
        write: Callable[[E, float], Awaitable[R]],
        timeout: float | None,
        default_timeout: float,
        keys: Collection[str] = (),
        kind: str | None = None,
    ) -> R:
        """Encode a value, write it once it is its turn, and return the result of `write`.

        Args:
            encode: Validates and encodes the value. It may be called several times.
            size_of: Returns the size of an encoded value in bytes.
            write: Receives the encoded value and its timeout in seconds.
            timeout: The caller's own timeout in seconds, which includes the wait, or None.
            default_timeout: The seconds that a write is normally given.
            keys: However small it is, a write doesn't overtake one that has any of these keys.
            kind: What a small write counts as in `shedder`, or None if it must never be refused.

        Raises:
            OverloadedError: If the write was refused or gave up waiting, and so had no effect.
            RuntimeError: If the value was changed while the write waited. It had no effect either.
        """
        encoded = encode()
        size = size_of(encoded)
        time_left = default_timeout if timeout is None else timeout
        must_follow = bool(self._held_keys) and any(key in self._held_keys for key in keys)
        if size <= limits.SMALL_WRITE_MAX and not must_follow:
            return await self.run_small(kind, partial(write, encoded), timeout, default_timeout)

        started_at = self._now()
        permit = _Permit(size, keys, time_left, waiting_since=started_at)
        try:
            self._enter(permit)
            if permit not in self._admitted:
                is_far_back = self._waiting_bytes > limits.WAITING_WRITE_BYTES_MAX
                if is_far_back and _is_repeatable(encode, encoded):
                    # Hold nothing but the caller's own value, which the caller can still change.
                    checksum = _checksum(encoded)
                    del encoded
                    await self._wait(permit, timeout, default_timeout)
                    encoded = self._encode_again(encode, checksum)
                else:
                    await self._wait(permit, timeout, default_timeout)
                if timeout is not None:
                    time_left = started_at + timeout - self._now()

            # Nothing may be awaited between these two, or the key's next write could overtake.
            self._start(permit)
            result = await write(encoded, time_left)
            self._adapt_window(permit)
            return result
        except RejectedError:
            self._moved_at = self._now()  # A rejection, as at a quota, is a response too.
            raise
        finally:
            self._leave(permit)

    @in_caller
    async def run_small(
        self,
        kind: str | None,
        write: Callable[[float], Awaitable[R]],
        timeout: float | None,
        default_timeout: float,
        parameter: str = "timeout",
    ) -> R:
        """Make a write that needs no turn, unless it is shed. See `run` and `Backpressure.run`."""
        if kind is None or not is_background_work() or is_never_refused():
            time_left = default_timeout if timeout is None else timeout
            with self.shedder.admit(kind, time_left):
                return await write(time_left)

        async def try_once(time_left: float) -> R:
            with self.shedder.admit(kind, time_left):
                return await write(time_left)

        return await self._backpressure.run(
            kind, try_once, timeout, default_timeout, self._name, parameter
        )

    def _encode_again(self, encode: Callable[[], E], checksum: int) -> E:
        """Encode a value whose write has waited, and raise if it has changed since the call."""
        encoded = encode()
        if _checksum(encoded) != checksum:
            raise RuntimeError(
                "nothing was written: the value was changed while it waited in this node's "
                f"{self._name} queue; leave it unchanged until the call returns, or pass a copy"
            )
        return encoded

    def report_progress(self, size: int) -> None:
        """Record that `size` bytes were written, which may be one batch of a long bulk write."""
        if size > limits.SMALL_WRITE_MAX:  # Small writes say nothing about those in the window.
            self._moved_at = self._now()

    def statistics(self) -> tuple[QueueStatistics, ...]:
        size = len(self._waiting)
        return (QueueStatistics(self._name, size, limits.WAITING_WRITES_MAX, "wait", self._drops),)

    # The window.

    def _enter(self, permit: _Permit) -> None:
        """Queue a write. Until it starts, even small writes of its keys must queue behind it."""
        with shared_state.lock:
            if len(self._waiting) >= limits.WAITING_WRITES_MAX:
                self._drops += 1
                raise OverloadedError(
                    f"nothing was written: {limits.WAITING_WRITES_MAX} writes are already waiting "
                    f"in this node's {self._name} queue; reduce write concurrency"
                )
            self._waiting[permit] = None
            self._waiting_bytes += permit.size
            self._held_keys.update(permit.keys)
            self._admit_waiting()

    def _start(self, permit: _Permit) -> None:
        """Let the later writes with the same keys follow this one."""
        with shared_state.lock:
            if permit in self._starting:
                del self._starting[permit]
                self._release_keys(permit)
                self._admit_waiting()

    def _release_keys(self, permit: _Permit) -> None:
        for key in permit.keys:
            self._held_keys[key] -= 1
            if not self._held_keys[key]:
                del self._held_keys[key]

    def _leave(self, permit: _Permit) -> None:
        """Give up a place in the queue or in the window. Idempotent."""
        with shared_state.lock:
            if permit in self._waiting:
                del self._waiting[permit]
                self._waiting_bytes -= permit.size
                self._release_keys(permit)
            self._start(permit)
            self._admitted_bytes -= self._admitted.pop(permit, 0)
            self._admit_waiting()

    def _admit_waiting(self) -> None:
        """Admit writes, oldest first, for as long as there is room. The caller holds the lock."""
        window = max(self._window.size, self._window_min)
        while self._waiting:
            permit = next(iter(self._waiting))
            # No write takes more than half of the window, so that one which is stuck, or which
            # consists of many batches, can't hold up all the others.
            share = min(permit.size, window // 2)
            if self._admitted and self._admitted_bytes + share > window:
                return
            # Wait until earlier writes of the same keys have started. Callers that are woken
            # together may resume in any order, as they do in trio, which would swap their writes.
            keys = set(permit.keys)
            if keys and any(not keys.isdisjoint(other.keys) for other in self._starting):
                return
            del self._waiting[permit]
            self._waiting_bytes -= permit.size
            self._admitted[permit] = share
            self._admitted_bytes += share
            self._starting[permit] = None
            permit.admitted_at = self._now()
            permit.wake()

    def _adapt_window(self, permit: _Permit) -> None:
        """Learn from the time that a successful write took."""
        with shared_state.lock:
            self._moved_at = self._now()
            self._window.measure(permit.admitted_at, self._now())
            self._window.acknowledge(permit.size, in_flight=self._admitted_bytes)

    def _evict_overdue(self) -> None:
        """Free the window of writes that have outlived their timeout.

        An exception from a signal handler may have kept their callers from leaving.
        """
        now = self._now()
        with shared_state.lock:
            for permit in list(self._admitted):
                if now >= permit.admitted_at + permit.timeout:
                    self._leave(permit)

    # Waiting.

    @in_caller
    async def _wait(self, permit: _Permit, timeout: float | None, default_timeout: float) -> None:
        """Wait until a write is admitted, or raise `OverloadedError`."""
        deadline = None
        if timeout is not None:
            # Give up early, because a write that left just before its deadline would be uncertain.
            reserve = min(timeout / 2, default_timeout)
            deadline = permit.waiting_since + timeout - reserve

        try:
            await self._paths.run(self._wait_on, permit, deadline, needs_loop=True)
        except UncertainError as error:
            # A stopping node reports this for all that it was running, but we were only waiting.
            raise NoQuorumError(
                "nothing was written: the node has stopped; open a new node", reason="stopped"
            ) from error

    async def _wait_on(
        self, path: DataPath | None, permit: _Permit, deadline: float | None
    ) -> None:
        """Wait to be admitted, until `deadline` or else for as long as the queue moves.

        This runs in the application's event loop if there is a `path`, and otherwise in the node's.
        """
        scheduler = self._scheduler if path is None else path.scheduler
        caller = _WaitingCaller(scheduler)
        wake: Callable[[], object]
        if path is None:
            wake = self._portal.marshal(caller.wake)
        else:
            wake = partial(scheduler.call_threadsafe, caller.wake)
        with shared_state.lock:
            permit.wake = wake
            if permit not in self._waiting:  # It was admitted on the way here.
                permit.wake()

        # Restart the timeout once this loop is free: encoding the rest of a burst stalls the queue.
        scheduler.call_soon(partial(self._restart_wait, permit))

        while not caller.is_woken:
            give_up_at = deadline
            if give_up_at is None:
                give_up_at = max(permit.waiting_since, self._moved_at) + permit.timeout
            if self._now() >= give_up_at:
                self._give_up(has_deadline=deadline is not None)
            with scheduler.timeout_at(give_up_at):
                await caller.parked.park()

        # The caller's loop may have been blocked since the admission.
        if deadline is not None and self._now() > deadline:
            self._give_up(has_deadline=True)

    def _restart_wait(self, permit: _Permit) -> None:
        permit.waiting_since = self._now()

    def _give_up(self, *, has_deadline: bool) -> NoReturn:
        self._drops += 1
        self._evict_overdue()
        if has_deadline:
            problem = "too little of its timeout was left; increase the timeout, or omit it"
        else:
            problem = "the writes ahead of it have stalled; check the cluster with `microos doctor`"
        raise OverloadedError(
            f"nothing was written: the write waited in this node's {self._name} queue, and "
            f"{problem}",
            reason="pending",
        )


def _is_repeatable(encode: Callable[[], E], encoded: E) -> bool:
    """Return whether encoding gives the same result again, unlike if it has used up an iterator."""
    with suppress(Exception):  # The first attempt has shown that the value is valid.
        return encode() == encoded
    return False


def _checksum(encoded: object) -> int:
    if isinstance(encoded, bytes):
        return xxh3(encoded)
    # The hook covers keys that are subclasses of `str` or `bytes`.
    return xxh3(msgspec.msgpack.encode(encoded, enc_hook=repr))


class _WaitingCaller:
    """Like `trio.Event`, but for any scheduler."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.is_woken = False
        self.parked = WaitQueue(scheduler)

    def wake(self) -> None:
        self.is_woken = True
        self.parked.unpark_all()
