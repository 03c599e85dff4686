"""The local state of a session: its validity and its sequence numbers (see `driver.py`).

Threads: node only.
"""

from collections.abc import Callable
from math import inf
from typing import Literal

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.ordered_set import OrderedSet
from microos._base.types import SessionId
from microos.errors import NoQuorumError

SessionKind = Literal["plain", "detached", "outlasts_suspension"]
"""For `detached`, see `SessionInfo`, and for `outlasts_suspension`, see `driver.py`."""

TIMELINE_REPLACED = "history_replaced"
"""The reason of the error that `abandoned_error` returns."""

LAG_MAX = limits.SESSION_WINDOW - limits.SESSION_STRAGGLERS_MAX
"""The number of later commands after which an unfinished one becomes a straggler."""

RECHECK_INTERVAL = 0.25
"""Seconds between the checks of whether an overdue session still `outlasts_outages`."""


def abandoned_error() -> NoQuorumError:
    """Return the error for a command whose session was opened in a replaced timeline.

    Threads: any.
    """
    return NoQuorumError(
        "the command was not sent: the cluster's history was replaced, which ended the command's "
        "session; try again",
        reason=TIMELINE_REPLACED,
    )


class NodeSession:
    """A session that this node owns.

    Args:
        suspended: If the session may outlast a suspension of this process (see `driver.py`), this
            returns the total seconds for which the process has been suspended.
    """

    def __init__(
        self,
        id: SessionId,
        ttl: float,
        deadline: float,
        now: Callable[[], float],
        timeline: int = 0,
        suspended: Callable[[], float] | None = None,
    ) -> None:
        self.id = id
        self.timeline = timeline
        """The value of `StateMachineRegistry.timeline` in which `id` is meaningful."""
        self.ttl = ttl
        self.deadline = deadline
        """The time on the node's clock until which the session is guaranteed to be valid."""
        self.released_at = inf
        """When a lock was last released, on the node's clock, or infinity if none has been."""
        self.outlasts_outages = False
        """While this is set, only the leader's word ends the session, and no deadline does."""
        self._now = now
        self._suspended = suspended
        self._suspended_before = 0.0 if suspended is None else suspended()
        """The result of `suspended` when the latest acknowledged keep-alive was sent."""
        self._ended = ""
        self._sequence = 0
        self._open: OrderedSet[int] = OrderedSet()
        """The unfinished commands, apart from the stragglers."""
        self._stragglers: OrderedSet[int] = OrderedSet()
        self._on_lost: dict[object, Callable[[], None]] = {}

    @property
    def gives_up_at(self) -> float:
        """When the session is lost unless it is renewed, on the node's clock. Threads: any."""
        if self.outlasts_outages:  # With infinity, no timer would notice when this is cleared.
            return max(self.deadline, self._now() + RECHECK_INTERVAL)
        if self._suspended is None:
            return self.deadline
        return self.deadline + max(0.0, self._suspended() - self._suspended_before)

    @property
    def is_certain(self) -> bool:
        """Whether the session is guaranteed to be valid, as opposed to merely not yet `lost`."""
        return not self.lost and self._now() < self.deadline

    @property
    def lost(self) -> str:
        """Why the session ended (`expired` or `revoked`), or an empty string if it's still valid.

        A lost session never becomes valid again.
        """
        if not self._ended and self._now() >= self.gives_up_at:
            self.end("expired")
        return self._ended

    def peek_lost(self) -> str:
        """Like `lost`, but it never runs the `on_lost` callbacks. Threads: any."""
        return self._ended or ("expired" if self._now() >= self.gives_up_at else "")

    def renew(self, deadline: float, suspended_before: float = 0.0) -> None:
        """Extend the deadline, unless the session is lost.

        Args:
            suspended_before: The result of `suspended` when the keep-alive was sent.
        """
        if not self.lost and deadline > self.deadline:
            self.deadline = deadline
            self._suspended_before = suspended_before

    def end(self, reason: str) -> None:
        """End the session permanently, and run the `on_lost` callbacks."""
        if self._ended:
            return
        self._ended = reason
        for callback in list(self._on_lost.values()):
            callback()

    def on_lost(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the session is lost, and return a function that unregisters it."""
        key = object()
        self._on_lost[key] = callback
        if self.lost:
            callback()

        def unregister() -> None:
            self._on_lost.pop(key, None)
            self.released_at = self._now()

        return unregister

    @property
    def has_leases(self) -> bool:
        """Whether a lock, a waiter or a consumer is using the session."""
        return bool(self._on_lost)

    @property
    def is_unused(self) -> bool:
        """Whether a full TTL has passed since a lock last used the session."""
        return not self._on_lost and self._now() >= self.released_at + self.ttl

    # Sequence numbers, which provide exactly-once semantics for commands. The senders of all data
    # paths share a session, so `shared_state.lock` guards them.

    @property
    def in_flight(self) -> int:
        """Threads: any."""
        return len(self._open)

    @property
    def last_sequence(self) -> int:
        """The most recently allocated sequence number. Threads: any."""
        return self._sequence

    def begin(self) -> int:
        """Allocate the next sequence number. Threads: any."""
        with shared_state.lock:
            self._sequence += 1
            self._open.add(self._sequence)
            # The log keeps a limited number of results after `acknowledged`. A command that is
            # stuck must not hold up the others, so they acknowledge past it and list it instead.
            oldest = self._sequence - LAG_MAX
            if oldest in self._open:
                self._add_straggler(oldest)
            return self._sequence

    def _add_straggler(self, sequence: int) -> None:
        """Threads: any."""
        if len(self._stragglers) == limits.SESSION_STRAGGLERS_MAX:
            # This takes sequence numbers that nobody will finish, because an exception from a
            # signal handler has interrupted their senders.
            self._stragglers.remove(next(iter(self._stragglers)))
        self._stragglers.add(sequence)
        self._open.remove(sequence)

    def finish(self, sequence: int) -> None:
        """Record that nobody is waiting for the result of a command anymore. Threads: any."""
        with shared_state.lock:
            self._open.discard(sequence)
            self._stragglers.discard(sequence)

    @property
    def acknowledged(self) -> int:
        """The sequence number up to which all commands have finished, except the stragglers.

        Threads: any.
        """
        return self.acknowledgement()[0]

    def acknowledgement(self) -> tuple[int, tuple[int, ...]]:
        """Return `acknowledged` and the stragglers, which tell the log what it can discard.

        Threads: any.
        """
        with shared_state.lock:
            oldest_open = next(iter(self._open), self._sequence + 1)
            return oldest_open - 1, tuple(self._stragglers)
