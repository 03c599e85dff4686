"""Decides which events of another cluster's log we still have to copy. This does no I/O.

**Each imported pattern has its own offset**, so that one can wait while the others go on. We always
read for those that are furthest behind, and only up to the next offset. They therefore merge again,
and are normally all copied by one request, in the log's order.

Patterns may overlap, so an event counts as copied if any pattern that matches it has passed it,
even one that is no longer imported. The exception is a topic that has an offset under its own name,
for which only that one counts. That is how a single topic of `order.*` stays behind.

**An offset has a position for each cluster and epoch that it has read from.** One wouldn't do,
because a restore can bring back a log that we had left. Say we have copied cluster A, and then
polled its empty replacement B. When B restores A's backup, we need to know how far we got in A.
"""

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from microos._base import limits
from microos._peering.messages import EventsRequest
from microos.errors import LimitError
from microos.event._log.commands import CopyOffset, ReadPosition
from microos.event._log.provenance import (
    PERIODS_KNOWN,
    EventPeriod,
    Provenance,
    epoch_of,
    last_shared,
)
from microos.event._topic import matches_any, topic_matches

EPOCHS_MAX = 8
"""How many of its latest positions an offset keeps, and how many of those in today's log."""


def split_old_offset(stored: CopyOffset, patterns: Sequence[str]) -> CopyOffset:
    """Give format 5's single offset to the imported patterns, so that later ones don't get it."""
    if not stored.cluster_id:
        return stored
    read = (ReadPosition(stored.cluster_id, stored.position),)
    return CopyOffset(lost_at=stored.lost_at, topics=dict.fromkeys(patterns, read) | stored.topics)


class TopicOffsets:
    """A peering's stored offsets, as they apply to the log that the other cluster has now.

    Args:
        patterns: What the peering imports.
        cluster_id, provenance, expired: These describe the other cluster's log.
    """

    def __init__(
        self,
        stored: CopyOffset,
        patterns: Sequence[str],
        cluster_id: str,
        provenance: Provenance,
        expired: int,
    ) -> None:
        self.stored = stored
        self._patterns = patterns
        self._cluster_id = cluster_id
        self._provenance = provenance
        self._expired = expired

    def names(self) -> list[str]:
        """Return the imported patterns, and those of their topics that have their own offsets."""
        topics = [each for each in self.stored.topics if "*" not in each]
        imported = [each for each in topics if matches_any(self._patterns, each)]
        return list(dict.fromkeys([*self._patterns, *imported]))

    def next_request(self, waiting: Collection[str]) -> EventsRequest:
        """Return the request for whatever is furthest behind, other than the `waiting` names."""
        names = self.names()
        ready = {each: self._position_of(each) for each in names if each not in waiting}
        after = min(ready.values(), default=0)
        topics = [each for each, position in ready.items() if position == after]

        patterns = {each: self._position_of(each) for each in self.stored.topics if "*" in each}
        without = [each for each, position in patterns.items() if position > after]
        without += [each for each in (*names, *waiting) if "*" not in each and each not in topics]
        without = list(dict.fromkeys(without))
        if max(len(without), len({*names, *waiting})) > limits.PEERING_TOPICS_MAX:
            raise LimitError(
                "too many topics are denied or at their quota, so all of them wait; allow them, "
                "or repeat `microos peering add` with narrower patterns"
            )

        # Without a cluster ID, we are a new reader, which hasn't missed the events that are gone.
        has_read = any(map(self._read_by, topics))
        return EventsRequest(
            tuple(topics),
            CopyOffset(self._cluster_id if has_read else "", after),
            until=min([each for each in (ready | patterns).values() if each > after], default=None),
            without=tuple(without),
            takes_markers=True,
            period=next(reversed(self._periods), None),
        )

    @property
    def _periods(self) -> tuple[EventPeriod, ...]:
        return self.stored.periods if self.stored.periods_of == self._cluster_id else ()

    def follow(self, periods: tuple[EventPeriod, ...]) -> bool:
        """Take note of the log's periods, and return whether that has moved any offset back.

        After its disks were rolled back, the other cluster gives new events the positions of some
        that we have copied. We would skip those, so we go back to where the two logs fork.
        """
        if not periods or periods[-1] in self._periods:
            return False
        fork = last_shared(self._periods, periods)

        def rewound(read: ReadPosition) -> ReadPosition:
            # The positions from before a restore stay as they are, and `_in_log` limits them.
            is_own = read.cluster_id == self._cluster_id
            is_current = is_own and epoch_of(read.position) >= self._provenance.since
            if fork is None or not is_current or read.position <= fork:
                return read
            return self._read_up_to(fork)

        old = self.stored
        topics = {name: tuple(map(rewound, read)) for name, read in old.topics.items()}
        has_forked = topics != old.topics
        self.stored = replace(
            old,
            topics=topics,
            periods=periods[-PERIODS_KNOWN:],
            periods_of=self._cluster_id,
            rollbacks=old.rollbacks + has_forked,
        )
        return has_forked

    def advance(self, request: EventsRequest, positions: Iterable[int]) -> None:
        """Move the offsets of a request's topics past these positions, which must ascend."""
        offsets = dict(self.stored.topics)
        for name in request.without:
            if "*" not in name:  # Its pattern is about to move on without it.
                offsets[name] = self._trimmed(self._read_by(name))
        last_by_epoch = {epoch_of(each): each for each in positions}
        read = [self._read_up_to(each) for each in last_by_epoch.values()]
        for name in request.topics:
            offsets[name] = self._trimmed(_furthest([*self._read_by(name), *read]))
        self.stored = replace(self.stored, topics=offsets)

        # A topic that has caught up with its pattern needs no offset of its own.
        for name in request.topics:
            if name not in self._patterns and {*offsets[name]} == {*self._read_by_patterns(name)}:
                del offsets[name]
        # Those of removed patterns stay while there is room, in case they are imported again.
        surplus = len(offsets) - limits.PEERING_TOPICS_MAX
        if surplus > 0:
            names = self.names()
            for name in [each for each in offsets if each not in names][:surplus]:
                del offsets[name]

    def note_backlog(self, refused: Collection[str], end: int) -> None:
        """Record what we need to notice if the events that are waiting disappear.

        Args:
            end: The position of the log's newest event.
        """
        # A pattern that is refused from the start would otherwise still be a new reader when it is
        # allowed, and never learn what has expired in between.
        unread = [each for each in self._patterns if each in refused and not self._read_by(each)]
        offsets = self.stored.topics | dict.fromkeys(unread, (self._read_up_to(self._expired),))
        backlog_end = self._read_up_to(end) if end else None
        self.stored = replace(self.stored, topics=offsets, backlog_end=backlog_end)

    def is_backlog_lost(self) -> bool:
        """Return whether a rebuild or a restore has removed events that may have been waiting."""
        end = self.stored.backlog_end
        return end is not None and self._in_log(end) < end.position

    def publisher_of(self, position: int) -> str:
        """Return the ID of the cluster in which the event at a position was published."""
        restored = self._provenance.find(position)
        if restored is None:
            return self._cluster_id
        if restored.cluster_id:
            return restored.cluster_id
        # A backup of format 5 or earlier doesn't name its cluster, so assume the first other one
        # that we have read.
        known = [each.cluster_id for read in self.stored.topics.values() for each in read]
        return next((each for each in known if each not in ("", self._cluster_id)), "")

    def _read_up_to(self, position: int) -> ReadPosition:
        return ReadPosition(self.publisher_of(position), position)

    def _position_of(self, name: str) -> int:
        """Return the position in today's log up to which a topic or pattern has been copied."""
        # A new one starts behind what has expired. From 0, its first read might stop at an old
        # offset within that range, and the second would report the rest of the range as lost.
        return max(map(self._in_log, self._read_by(name)), default=self._expired)

    def _in_log(self, read: ReadPosition) -> int:
        """Return how much of an epoch that we have read is in today's log, or 0 if none of it."""
        if read.cluster_id != self.publisher_of(read.position):
            return 0  # The same position means another event in this log.
        if restored := self._provenance.find(read.position):
            return min(read.position, restored.last)
        is_undone = epoch_of(read.position) < self._provenance.since  # By a restore.
        return 0 if is_undone else read.position

    def _trimmed(self, read: Sequence[ReadPosition]) -> tuple[ReadPosition, ...]:
        # Each restore of the same backup adds an epoch. If those pushed out the backup's own
        # position, the next restore would make us copy its events again.
        in_log = [each for each in read if self._in_log(each)]
        kept = {*read[-EPOCHS_MAX:], *in_log[-EPOCHS_MAX:]}
        return tuple([each for each in read if each in kept])

    def _read_by(self, name: str) -> tuple[ReadPosition, ...]:
        if "*" not in name and name in self.stored.topics:
            return self.stored.topics[name]
        return self._read_by_patterns(name)

    def _read_by_patterns(self, name: str) -> tuple[ReadPosition, ...]:
        read: list[ReadPosition] = []
        for pattern, positions in self.stored.topics.items():
            if "*" in pattern and (pattern == name or topic_matches(pattern, name)):
                read += positions
        return _furthest(read)


def _furthest(positions: Iterable[ReadPosition]) -> tuple[ReadPosition, ...]:
    """Return the furthest position in each cluster's epochs, ending with the last to move."""
    furthest: dict[tuple[str, int], ReadPosition] = {}
    for each in positions:
        key = each.cluster_id, epoch_of(each.position)
        if key not in furthest or furthest[key].position < each.position:
            furthest.pop(key, None)
            furthest[key] = each
    return tuple(furthest.values())
