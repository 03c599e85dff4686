"""The replicated state of one consumer group, which `state_machine.py` changes."""

from collections.abc import Callable
from typing import Literal

import msgspec

from microos.discovery._eligibility import Standing
from microos.event._groups.assignment import ConsumerId
from microos.event._groups.broker_state import BrokerState
from microos.event._groups.commands import (
    ConsumerFitness,
    JoinGroup,
    KeyLocks,
    LetterGap,
    PartitionProgress,
)
from microos.event._groups.offsets import (
    SavedOffsets,
    TopicOffsets,
    handled_test,
    lowest_offset,
    rewound,
    uncovered,
    with_added,
    with_former,
)
from microos.event._log.chunk import ALL_PARTITIONS, EventFilter
from microos.event._record import StoredEvent, decode_record
from microos.event._topic import PLATFORM_PREFIX

ABANDONED_AFTER = 7 * 86_400 * 1_000_000
"""Microseconds of running time without a consumer that end a group's hold. Kafka waits as long."""

STANDBYS_MAX = 4
"""For how many different sets of topics a group keeps track of consumers that stand by."""

HoldState = Literal["loose", "firm", "ended"]
"""How a group holds its unfinished events. `holds.py` has the transitions."""


class Standby(msgspec.Struct, array_like=True):
    """The topics of a release that waits for the group's current consumers to stop."""

    patterns: tuple[str, ...]
    missed_checks: int = 0
    """How many `CheckHolds` have found other consumers at work since it last tried to join."""


class GroupLoss(msgspec.Struct, frozen=True, array_like=True):
    """The events and dead letters that were removed before a group had finished with them."""

    count: int = 0
    time: float = 0.0
    bounds: tuple[int, int] = (0, 0)
    """`time` and `bounds` are those of the latest `RecordLoss`."""


class GroupPartition(msgspec.Struct, array_like=True):
    """The progress and ownership of one partition in a consumer group."""

    progress: PartitionProgress
    owner: ConsumerId | None = None
    next: ConsumerId | None = None
    """The consumer that takes over once the current owner has released the partition."""


class _ConsumerState(msgspec.Struct, array_like=True):
    node: str
    reserved: str = ""
    """Unused. It keeps the later fields at their positions in stored data."""
    last_commit: int = 0
    """The sequence number of the consumer's last offset commit."""
    is_stopping: bool = False
    fitness: ConsumerFitness = ConsumerFitness()
    service: str = ""
    locks: KeyLocks = KeyLocks()
    lock_number: int = 0
    """The group's `lock_count` when this consumer last added a key to its locks."""


class ConsumerGroup(msgspec.Struct, array_like=True):
    """The replicated state of one consumer group."""

    patterns: tuple[str, ...]
    """The topic patterns that all consumers share. Immutable while the group has consumers."""
    consumers: list[tuple[ConsumerId, _ConsumerState]]
    """The consumers, in the order in which they joined."""
    partitions: list[GroupPartition]
    platform_after: int = 0
    """The group skips the events on platform topics up to this position."""
    service: str = ""
    """The service that created the group."""
    reserved: bool = False
    """Unused. It keeps the later fields at their positions in stored data."""
    since: float = 0.0
    """See `JoinGroup`."""
    reserved_2: tuple[str, ...] = ()
    """Unused. It keeps the later fields at their positions in stored data."""
    reserved_3: bool = False
    """Unused. It keeps the later fields at their positions in stored data."""
    is_push: bool = False
    """Whether its events go to registered instances instead of handlers."""
    used_at: int = 0
    """The log time at which a consumer last joined or left, or 0 if that wasn't recorded.

    Only the joins of format 6 read it. A restore can make log time jump, so `idle_since` is better.
    """
    hold: HoldState = "loose"
    """The default is for the groups of format 6 and earlier, until a consumer joins."""
    idle_since: int = 0
    """The running time at which a consumer last joined or left."""
    created_after: int = 0
    """The position of the newest event when it was created. Earlier dead letters aren't its own."""
    saved: list[TopicOffsets] = []
    """Oldest first. It stays empty until a release changes the topics."""
    standbys: list[Standby] = []
    loss: GroupLoss = GroupLoss()
    left_at: int = 0
    """The position of the newest event when a consumer last left."""
    letters_missing_since: float | None = None
    """The Unix time from which a restore has erased dead letters that only a broker still has."""
    broker: BrokerState = BrokerState()
    denied_letters: tuple[LetterGap, ...] = ()
    """The erased dead letters that the broker didn't let the consumers read back."""
    lock_count: int = 0
    """How many times a consumer has locked further keys. See `key_locks.py`."""

    def event_filter(self, partitions: int = ALL_PARTITIONS) -> EventFilter:
        """Return a filter for this group's events, restricted to the `partitions` bit mask."""
        return EventFilter(self.patterns, partitions, platform_after=self.platform_after)

    def progress(self) -> Callable[[int, int], bool]:
        """Return a predicate that tests, by position and key hash, whether an offset covers it.

        Cost: O(unacknowledged events).
        """
        return handled_test(self.offsets())

    def offsets(self) -> list[PartitionProgress]:
        return [partition.progress for partition in self.partitions]

    def saved_test(self) -> Callable[[StoredEvent], bool]:
        """Return a predicate for the events that need no handling, whatever the offsets say."""
        saved = SavedOffsets(self.saved)

        def is_covered(stored: StoredEvent) -> bool:
            if stored.position > saved.until:
                return False  # Only an optimization.
            return saved.covers(decode_record(stored.record).topic, stored.position, stored.key)

        return is_covered

    def lowest_saved(self) -> int:
        """Return a position up to which the topics that it had or expects have nothing to do."""
        offsets = [each for entry in self.saved for each in entry.progress]
        return min(map(lowest_offset, offsets), default=0)

    def added_patterns(self) -> tuple[str, ...]:
        """Return the patterns whose events wait for a release that stands by."""
        return tuple(dict.fromkeys(uncovered(self.wanted_patterns(), by=self.patterns)))

    def wanted_patterns(self) -> tuple[str, ...]:
        """Return the group's patterns, and those of the releases that stand by."""
        return (*self.patterns, *(pattern for each in self.standbys for pattern in each.patterns))

    def expect_topics(self, join: JoinGroup, now: int) -> bool:
        """Keep the events of the topics that a release adds, until it takes over.

        Return whether the group may now need events that it didn't before.
        """
        patterns = join.patterns
        if not uncovered(patterns, by=self.patterns):
            return False
        for standby in self.standbys:
            if set(standby.patterns) == set(patterns):
                standby.missed_checks = 0
                return False

        # An added topic begins where it would in a new group, since its publisher may have been
        # deployed first. Even with `start="latest"`, a release that replaces all of the old
        # consumers may publish before it can join, so we begin no later than where those stopped.
        start = join.position
        if not self.consumers:
            start = min(start, max(self.left_at, *(each.position for each in self.offsets())))
        platform = [each for each in patterns if each.startswith(PLATFORM_PREFIX)]
        for wanted, after in (platform, max(start, join.platform_after)), (patterns, start):
            self.saved = with_added(self.saved, self.patterns, wanted, after, now)
        self.standbys = [*self.standbys, Standby(patterns)][-STANDBYS_MAX:]
        return True

    def change_topics(self, patterns: tuple[str, ...], now: int) -> None:
        """Switch to the topics that `expect_topics` has been told of. There is no consumer."""
        offsets = self.offsets()
        for progress in rewound(self.saved, self.patterns, patterns, offsets):
            self.partitions[progress.partition].progress = progress
        self.saved = with_former(self.saved, self.patterns, offsets, now)
        self.standbys = [each for each in self.standbys if uncovered(each.patterns, by=patterns)]
        self.patterns = patterns

    def add_consumer(self, consumer_id: ConsumerId, join: JoinGroup) -> None:
        state = self.consumer(consumer_id)
        if state is None:  # A consumer may repeat its command.
            state = _ConsumerState(join.node, service=join.service if join.records_use else "")
            self.consumers.append((consumer_id, state))
        state.fitness = join.fitness

    def set_locks(self, state: _ConsumerState, locks: KeyLocks) -> None:
        if not set(locks.locked) <= set(state.locks.locked):
            self.lock_count += 1
            state.lock_number = self.lock_count
        state.locks = locks

    def staying(self) -> list[ConsumerId]:
        """Return the consumers that aren't stopping."""
        return [consumer for consumer, state in self.consumers if not state.is_stopping]

    def has_consumer_of(self, service: str) -> bool:
        return any(state.service == service for _, state in self.consumers)

    def preferred(self) -> dict[ConsumerId, Standing]:
        """Return the consumers that share the partitions, in the order in which they joined."""
        staying = {each: state.fitness for each, state in self.consumers if not state.is_stopping}
        standings = {each: fitness.standing for each, fitness in staying.items()}
        best_rank = min((standing.rank for standing in standings.values()), default=0)
        best = [each for each in staying if standings[each].rank == best_rank]
        working = [each for each in best if not staying[each].is_failing]
        # If most consumers fail, the cause is elsewhere, and the rest shouldn't get all the load.
        chosen = working if 2 * len(working) >= len(best) else best
        return {each: standings[each] for each in chosen}

    def ejected_nodes(self) -> tuple[str, ...]:
        """Return the node names of the failing consumers that others have taken over from."""
        passed_over = set(self.staying()) - self.preferred().keys()
        states = [state for each, state in self.consumers if each in passed_over]
        return tuple([state.node for state in states if state.fitness.is_failing])

    def consumer(self, consumer_id: ConsumerId) -> _ConsumerState | None:
        """Return a consumer's state, or None if it isn't in the group. Cost: O(consumers)."""
        return next((state for consumer, state in self.consumers if consumer == consumer_id), None)
