"""Keeps a retried dead letter from running beside a broker's event with the same key.

A retry travels through the cluster's own log, so that the topic's other consumers never see it. But
the log and the broker divide their keys differently, and so the retry and the key's newer events
usually reach different consumers. The one with the retry therefore locks the key first:

    the retry's consumer              each consumer of the group, including that one
    commits the key as `locked` ────▶ starts no more of the broker's events with that key
                                 ◀─── commits that it has `seen` the lock, and is `busy` or not
    runs the retry once all have seen the lock, and none is busy with the key
    commits without the key ────────▶ goes on with the key

An event that may not start is put back, and asks again a second later.

Invariants
----------

1. A consumer only starts the broker's events while it is in the group, and only leaves once they
   have finished. Otherwise, nobody would wait for its answer. Losing its session cancels them.
2. A consumer that joins reads the locks before it starts anything. So a key that has been granted
   stays granted, although the newcomer has yet to answer.
3. A key stops being granted before the commit that gives it up is sent.

This does no I/O. Threads: node only.
"""

from collections.abc import Callable, Container, Iterable

from microos.event._groups.assignment import ConsumerId
from microos.event._groups.commands import LOCKED_KEYS_MAX, KeyLocks
from microos.event._groups.group import ConsumerGroup


class KeyLocker:
    """One membership's part in its group's locks. A key is given by its `key_hash`.

    Args:
        pending: The keys of the log's events that this consumer has yet to acknowledge.
        running: Returns the keys of the broker's events whose handlers it is running.
    """

    def __init__(
        self, consumer: ConsumerId, pending: Container[int], running: Callable[[], Iterable[int]]
    ) -> None:
        self._consumer = consumer
        self._pending = pending
        self._running = running

        self.blocked: frozenset[int] = frozenset()
        """The keys that any consumer has locked, for which the broker's events must wait."""
        self._seen = 0
        """The group's `lock_count` when we read `blocked`."""

        self._wanted: set[int] = set()
        self._paused: set[int] = set()
        """Those of them that the next commit gives up, because their retry is in a backoff."""
        self._granted: set[int] = set()
        self._reported = KeyLocks()
        self._awaits_answers = False

    def may_retry(self, key: int) -> bool:
        """Return whether a key has been granted to us. If not, ask for it."""
        self._paused.discard(key)
        if len(self._wanted) < LOCKED_KEYS_MAX:
            self._wanted.add(key)
        return key in self._granted

    def give_up(self, key: int) -> None:
        """Let the broker's events run during the backoff of a retry that has failed."""
        if key in self._wanted:
            self._paused.add(key)

    def follow(self, group: ConsumerGroup) -> None:
        """Take note of the locks and answers in our replica of the group."""
        states = [state for _, state in group.consumers]
        self.blocked = frozenset(key for state in states for key in state.locks.locked)
        self._seen = group.lock_count

        ours = group.consumer(self._consumer)
        if ours is None or ours.locks.locked != self._reported.locked:
            return  # The answers would be those to an earlier lock.
        if all(state.locks.seen >= ours.lock_number for state in states):
            self._awaits_answers = False
            busy = {key for state in states for key in state.locks.busy}
            self._granted |= set(ours.locks.locked) - busy

    @property
    def has_news(self) -> bool:
        """Whether `prepare_commit` has anything to report."""
        is_involved = self.blocked or self._wanted or self._reported.locked or self._reported.busy
        return bool(is_involved) and self._current() != self._reported

    def prepare_commit(self) -> KeyLocks | None:
        """Return the locks and answers for the caller to commit, or None if they are unchanged."""
        self._wanted = self._still_wanted()
        self._paused.clear()
        if not self.has_news:
            return None
        current = self._current()
        self._awaits_answers |= not set(current.locked) <= set(self._reported.locked)
        if not current.locked:  # Nobody answers a lock that is gone.
            self._awaits_answers = False
        self._granted.intersection_update(current.locked)
        self._reported = current
        return current

    def _still_wanted(self) -> set[int]:
        return {key for key in sorted(self._wanted) if key in self._pending} - self._paused

    def _current(self) -> KeyLocks:
        locked = self._still_wanted()
        # Each added key needs new answers, so a steady stream of retries would never get any.
        if self._awaits_answers:
            locked.intersection_update(self._reported.locked)
        busy = self.blocked.intersection(self._running())
        return KeyLocks(tuple(sorted(locked)), self._seen, tuple(sorted(busy)))
