"""Checks durable events: their log, and the groups that handle them.

| invariant | meaning |
|---|---|
| event.once | a topic has one event with an id, however often it was published |
| event.acknowledged | an event is where the answer to its publisher says |
| event.order | an event begins after all earlier ones with its key were handled |
| event.overlap | two events with one key are never handled at once |
| event.reported | a group counts only those events as handled whose handler has returned |
| event.blocked | a partition with open events never rests for long |
| event.missing | at the end, each node can read all events |

It follows the committed log, so it knows each event as soon as one member has applied it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

import msgspec

from microos._base.codec import Decoder
from microos.event import _group_machine as group_machine
from microos.event import _machine as machine
from microos.event._group_machine import (
    CommitOffsets,
    ConsumerId,
    GroupChanged,
    GroupMachine,
    JoinGroup,
)
from microos.event._machine import ChunkRemoved, PublishEvents, PublishResult
from microos.event._record import FAILED_GROUP, PARTITIONS, decode_record, key_hash
from microos.event._topic import DEAD_LETTER_SUFFIX, topic_matches
from microos.raft.composite import ApplyResult
from microos.raft.entry import EntryKind, RaftEntry, decode_command
from microos.testing._sim.simulation import SECOND, Simulation

RESTS = 5 * SECOND
"""Longest time without a handler in a partition with open events, in the quiet tail [ns]. It covers
the pause between two attempts, and the end of a session."""

_decode_event_command: Decoder[machine.Command] = Decoder(machine.Command)
_decode_group_command: Decoder[group_machine.Command] = Decoder(group_machine.Command)


class Owner(Protocol):
    """A member of a group during one session."""

    name: str

    def is_sure(self) -> bool:
        """Return whether its process runs and its session is valid."""


class _Event(msgspec.Struct, frozen=True):
    position: int
    key: int
    topic: str


class _Group:
    """The events that one group must handle."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        self.patterns = patterns
        self.open: list[dict[int, _Event]] = [{} for _ in range(PARTITIONS)]
        """By partition and position: events that are not handled yet."""
        self.running: dict[int, tuple[Owner, int]] = {}
        """By key: the owner that handles an event, and the position of the event."""
        self.active_ns = [0] * PARTITIONS
        """By partition: when it last began or ended an event, or got an owner."""
        self.owners: list[ConsumerId | None] = [None] * PARTITIONS

    def add(self, event: _Event, now: int) -> None:
        if any(topic_matches(pattern, event.topic) for pattern in self.patterns):
            number = event.key % PARTITIONS
            if not self.open[number]:
                self.active_ns[number] = now
            self.open[number][event.position] = event


class EventChecker:
    """Checks the events of one world.

    Args:
        groups: The machine of the checker's oracle.
    """

    def __init__(self, sim: Simulation, groups: GroupMachine) -> None:
        self._sim = sim
        self._machine = groups
        self._positions: dict[tuple[str, str], int] = {}
        """By topic and id."""
        self._events: dict[int, _Event] = {}
        """By position: all events that are still kept."""
        self._last = 0
        self._groups: dict[str, _Group] = {}

    def _fail(self, kind: str, invariant: str, detail: str) -> None:
        self._sim.fail(kind, f"event.{invariant}", detail)

    # Committed entries.

    def committed(self, entry: RaftEntry, done: ApplyResult) -> None:
        """Follow one entry, which the oracle has just applied."""
        for _, event in done.events:
            if isinstance(event, GroupChanged) and event.group in self._groups:
                self._moved(event.group)
        if entry.kind != EntryKind.COMMAND or done.result is None:
            return
        command = decode_command(entry.data)
        if not command.session:
            return  # It was refused, or belongs to the system.
        if command.machine == machine.NUMBER:
            body = _decode_event_command(command.body)
            answer = machine.EventMachine.decode_result(done.result)
            if isinstance(body, PublishEvents) and isinstance(answer, PublishResult):
                for record, position in zip(body.records, answer.positions, strict=True):
                    self._published(record, position)
            for _, event in done.events:
                if isinstance(event, ChunkRemoved):
                    self._removed(event.closed.last)
        elif command.machine == group_machine.NUMBER:
            change = _decode_group_command(command.body)
            if isinstance(change, JoinGroup) and change.group in self._machine.groups:
                self._joined(change)
            elif isinstance(change, CommitOffsets) and change.group in self._groups:
                self._reported(change)

    def _published(self, data: bytes, position: int) -> None:
        record = decode_record(data)
        name = (record.topic, record.id)
        known = self._positions.setdefault(name, position) if record.id else position
        if known != position:
            self._fail("safety", "once", f"{name} is at {known} and at {position}")
        if position <= self._last:
            return
        self._last = position
        event = _Event(position, key_hash(record.key, position), record.topic)
        self._events[position] = event
        for group in self._groups.values():
            group.add(event, self._sim.now)
        if record.topic.endswith(DEAD_LETTER_SUFFIX):
            failed = record.metadata[FAILED_GROUP]
            self._close(failed, int(record.id.removesuffix(f"/{failed}"), 16))
            self._sim.sometimes("event.dead_letter")

    def _removed(self, last: int) -> None:
        """Forget the events that are no longer kept."""
        for position in [position for position in self._events if position <= last]:
            event = self._events.pop(position)
            for group in self._groups.values():
                if group.open[event.key % PARTITIONS].pop(position, None) is not None:
                    self._sim.sometimes("event.expired")

    def _joined(self, join: JoinGroup) -> None:
        if join.group not in self._groups:
            group = self._groups[join.group] = _Group(join.patterns)
            for event in self._events.values():
                if event.position > join.position:
                    group.add(event, self._sim.now)
            self._moved(join.group)

    def _moved(self, name: str) -> None:
        """Note which partitions have a new owner."""
        group = self._groups[name]
        for number, partition in enumerate(self._machine.groups[name].partitions):
            if group.owners[number] != partition.owner:
                group.owners[number] = partition.owner
                group.active_ns[number] = self._sim.now

    def _reported(self, report: CommitOffsets) -> None:
        """Check that all events that the group counts as handled were handled."""
        group = self._groups[report.group]
        is_handled = self._machine.groups[report.group].progress()
        for number in [progress.partition for progress in report.progress]:
            for position, event in group.open[number].items():
                if is_handled(position, event.key):
                    self._fail(
                        "safety",
                        "reported",
                        f"{report.group} counts {position} as handled, but no handler has returned",
                    )

    def _close(self, group: str, position: int) -> None:
        for number, partition in enumerate(self._groups[group].open):
            if partition.pop(position, None) is not None:
                self._groups[group].active_ns[number] = self._sim.now

    # Publishers and handlers.

    def acknowledged(self, topic: str, id: str, position: int | None = None) -> None:
        """Check the answer to a publisher."""
        self._sim.sometimes("event.published")
        found = self._positions.get((topic, id))
        if found is None or position not in (None, found):
            self._fail("safety", "acknowledged", f"{topic} {id}: expected {position}, is {found}")

    def begins(self, owner: Owner, name: str, position: int, key: int) -> None:
        """Check an event that a handler of a group gets now."""
        group = self._groups[name]
        earlier = [
            event.position
            for event in group.open[key % PARTITIONS].values()
            if event.key == key and event.position < position
        ]
        if earlier:
            self._fail("safety", "order", f"{owner.name} begins {position} before {earlier}")
        other, running = group.running.get(key, (owner, position))
        if other.is_sure() and (other is not owner or running != position):
            self._fail(
                "safety",
                "overlap",
                f"{owner.name} begins {position} while {other.name} handles {running}",
            )
        group.running[key] = owner, position
        group.active_ns[key % PARTITIONS] = self._sim.now

    def ended(self, owner: Owner, name: str, position: int, key: int, *, is_handled: bool) -> None:
        """Note that a handler has returned, or has raised or was cancelled."""
        group = self._groups[name]
        if group.running.get(key) == (owner, position):
            del group.running[key]
        group.active_ns[key % PARTITIONS] = self._sim.now
        if is_handled:
            self._sim.sometimes("event.handled")
            group.open[key % PARTITIONS].pop(position, None)

    # The end.

    def kept(self, pattern: str) -> set[int]:
        """Return the positions of the selected events that are still kept."""
        return {
            event.position for event in self._events.values() if topic_matches(pattern, event.topic)
        }

    def readable(self, node: str, missing: Collection[int]) -> None:
        """Check that a node has read all events, except `missing`."""
        if missing:
            self._fail("safety", "missing", f"{node} cannot read {sorted(missing)}")

    def final(self, outside: Collection[int] = ()) -> None:
        """Check that no event blocks its partition.

        Args:
            outside: Sessions of nodes that no longer get the log. Their partitions are left out.
        """
        for name, group in self._groups.items():
            for number, events in enumerate(group.open):
                owner, rests = group.owners[number], self._sim.now - group.active_ns[number]
                if events and rests > RESTS and (owner is None or owner[0] not in outside):
                    self._fail(
                        "liveness",
                        "blocked",
                        f"partition {number} of {name} rests for {rests / SECOND:.1f} s; "
                        f"open: {sorted(events)}",
                    )
