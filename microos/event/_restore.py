"""Chooses between a cluster's own event log and the one in an incomplete backup of it.

The restored groups go back to the backup's offsets. The file lacks some of the events that they
then need, and the cluster may have removed others since, once they had been handled. Neither log
is always the better one, so we count what the groups would find in each.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from microos.event._groups.holds import Hold
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter, decode_chunk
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
    warnings: tuple[str, ...] = ()
    """What the operator loses besides what the file lacks."""


class LogComparison:
    """Counts the events that a backup's groups need, in its files and in the cluster's log."""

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
        self._in_cluster: Counter[str] = Counter()
        self._in_file: Counter[str] = Counter()
        self._count(events.open, self._in_file)
        for data in files.values():
            self._count(decode_chunk(data), self._in_file)

    def is_same_log(self, end: EventPage) -> bool:
        """Return whether the backup's offsets apply to a log. They would skip another's events."""
        return end.provenance == self._provenance and end.position >= self.last

    def add(self, events: Iterable[StoredEvent]) -> None:
        """Count a page of the cluster's log."""
        self._count([each for each in events if each.position <= self.last], self._in_cluster)

    def _count(self, events: Iterable[StoredEvent], counts: Counter[str]) -> None:
        for stored in events:
            topic = decode_record(stored.record).topic
            counts.update(name for name, hold in self._holds.items() if hold.claim(topic, stored))

    def choose(self, missing: Mapping[str, int]) -> LogChoice:
        """Return the log that loses less, given how many events of each group the file lacks."""
        if self._in_cluster.total() >= self._in_file.total():
            lost = (self._in_file | Counter(missing)) - self._in_cluster
            warning = (
                "the cluster keeps its own event log, which loses less than the backup's, but has "
                f"since removed events that the restored groups need: {_describe(lost)}"
            )
            return LogChoice(True, lost, (warning,) if lost else ())
        erased = self._in_cluster - self._in_file
        warning = (
            "the backup's event log loses less than the cluster's and replaces it, which erases "
            f"events that only the cluster has: {_describe(erased)}"
        )
        return LogChoice(False, erased | Counter(missing), (warning,) if erased else ())


def _describe(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} of the group {name!r}" for name, count in sorted(counts.items()))
