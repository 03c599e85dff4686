"""Chooses between a cluster's own event log and the one in an incomplete backup of it.

The restored groups go back to the backup's offsets. The file lacks some of the events that they
then need, and the cluster may have removed others since, once they had been handled. Neither log
is always the better one, so we count what the groups would find in each.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from microos.event._groups.holds import Hold
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter, decode_chunk
from microos.event._log.closed import ClosedChunk
from microos.event._log.state_machine import EventStateMachine
from microos.event._record import StoredEvent, decode_record
from microos.event._store import EventPage
from microos.event._topic import DEAD_LETTER_SUFFIX, PLATFORM_PREFIX

GROUP_TOPICS = EventFilter(
    tuple(f"{start}**{end}" for start in ("", PLATFORM_PREFIX) for end in ("", DEAD_LETTER_SUFFIX))
)
"""All that a group may need. A plain wildcard leaves out dead letters and platform topics."""


class LogChoice(NamedTuple):
    """Which log the restored groups get, and what that costs them."""

    keeps_log: bool
    lost: Mapping[str, int]
    """For each group that needs events which the chosen log lacks, at least how many."""
    losses: tuple[str, ...] = ()
    """Describes what the choice loses, for the operator."""


class LogComparison:
    """Finds the events that a backup's groups need, in its files and in the cluster's log."""

    def __init__(
        self, events: EventStateMachine, groups: GroupStateMachine, files: Mapping[str, bytes]
    ) -> None:
        self.last = events.last
        self._provenance = events.provenance
        # As in `copy_events`, a group whose hold has ended counts like any other.
        self._holds = {
            name: Hold(name, msgspec.structs.replace(group, hold="loose"), groups.failures[name])
            for name, group in groups.groups.items()
        }
        # The positions that each group needs. Counts wouldn't do, because the events that only one
        # log has don't make up for those that only the other has.
        self._in_cluster: dict[str, list[int]] = {name: [] for name in self._holds}
        self._in_file: dict[str, list[int]] = {name: [] for name in self._holds}
        self._collect(events.open, self._in_file)
        for data in files.values():
            self._collect(decode_chunk(data), self._in_file)

    def is_same_log(self, end: EventPage) -> bool:
        """Return whether the backup's offsets apply to a log. They would skip another's events."""
        return end.provenance == self._provenance and end.position >= self.last

    def add(self, events: Iterable[StoredEvent]) -> None:
        """Take note of the next page of the cluster's log."""
        self._collect([each for each in events if each.position <= self.last], self._in_cluster)

    def _collect(self, events: Iterable[StoredEvent], needed: dict[str, list[int]]) -> None:
        for stored in events:
            topic = decode_record(stored.record).topic
            for name, hold in self._holds.items():
                if hold.claim(topic, stored):
                    needed[name].append(stored.position)

    def choose(self, missing: Mapping[str, int], gaps: Sequence[ClosedChunk]) -> LogChoice:
        """Return the log that loses less, given what the file lacks (see `CopiedEvents`)."""
        if sum(map(len, self._in_cluster.values())) >= sum(map(len, self._in_file.values())):
            lost = +Counter(
                {name: self._lost_by_keeping(name, missing, gaps) for name in self._holds}
            )
            loss = (
                "the events that the restored groups need and the cluster's own event log lacks "
                f"(that log is kept, because the backup's is no better): {_describe(lost)}"
            )
            return LogChoice(True, lost, (loss,) if lost else ())
        erased = +Counter(
            {name: len({*self._in_cluster[name]} - {*self._in_file[name]}) for name in self._holds}
        )
        loss = (
            "the events that only the cluster's own event log has (the backup's replaces that log, "
            f"because it loses less): {_describe(erased)}"
        )
        return LogChoice(False, erased | Counter(missing), (loss,) if erased else ())

    def _lost_by_keeping(
        self, name: str, missing: Mapping[str, int], gaps: Sequence[ClosedChunk]
    ) -> int:
        """Return at least how many of a group's events the cluster's log lacks."""
        in_cluster = self._in_cluster[name]
        # We don't know how many events a gap has, so it counts as 1 unless some of them are back.
        in_gaps = [
            bisect_right(in_cluster, gap.last) - bisect_left(in_cluster, gap.first)
            for gap in gaps
            if self._holds[name].may_need(gap.first, gap.last, gap.topics)
        ]
        # Outside the gaps, the file has either the whole backlog, or its size if it was too large.
        only_in_file = len({*self._in_file[name]} - {*in_cluster})
        too_large = missing.get(name, 0) - len(in_gaps)
        return in_gaps.count(0) + max(only_in_file, too_large - (len(in_cluster) - sum(in_gaps)))


def _describe(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} of the group {name!r}" for name, count in sorted(counts.items()))
