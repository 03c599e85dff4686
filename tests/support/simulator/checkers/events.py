"""Checks durable events: the event log and its consumer groups.

| invariant | meaning |
|---|---|
| event.once | an event ID appears once per topic, however often it was published |
| event.acknowledged | an event is at the position acknowledged to its publisher |
| event.no_effect | an event is never stored if its publisher received a definite error |
| event.order | an event is delivered only after all earlier ones with its key are processed |
| event.overlap | two events with the same key are never processed concurrently |
| event.reported | committed offsets cover only events that were handled, dead-lettered or skipped |
| event.kept | retention removes no event that a group with a firm hold has yet to process |
| event.resolved | a dead letter is never both skipped and republished |
| event.blocked | a partition with pending events never stays idle for long |
| event.missing | at the end, each node can read all events |

The checker tracks the committed log, so it sees each event as soon as one member has applied it.
"""

from collections.abc import Callable, Collection
from math import inf
from typing import Protocol

import msgspec

from microos._base.encoding.codec import Decoder
from microos.event._groups import state_machine as group_state_machine
from microos.event._groups.assignment import ConsumerId
from microos.event._groups.commands import Command as GroupCommand
from microos.event._groups.commands import CommitOffsets, JoinGroup, ResolveFailing
from microos.event._groups.state_machine import GroupChanged, GroupStateMachine
from microos.event._log import state_machine as event_state_machine
from microos.event._log.chunk import decode_chunk
from microos.event._log.commands import Command, PublishEvents, PublishResult, ThinChunks
from microos.event._log.notifications import ChunkExpired, ChunkRemoved
from microos.event._record import FAILED_GROUP, PARTITIONS, EventRecord, decode_record, key_hash
from microos.event._topic import DEAD_LETTER_SUFFIX, is_broker_topic, topic_matches
from microos.raft.composite import ApplyResult
from microos.raft.entry import EntryKind, RaftEntry, decode_command
from microos.testing._sim.simulation import SECOND, Simulation

IDLE_MAX = 5 * SECOND
"""Nanoseconds that a lagging partition may stay idle during the quiet tail.

This allows for the retry backoff and for a session to expire.
"""

_decode_event_command: Decoder[Command] = Decoder(Command)
_decode_group_command: Decoder[GroupCommand] = Decoder(GroupCommand)


class Owner(Protocol):
    """A consumer, for the duration of one session."""

    name: str

    def has_valid_lease(self) -> bool:
        """Return whether its process is running and its session is valid."""


class _Event(msgspec.Struct, frozen=True):
    position: int
    key: int
    topic: str


class _Group:
    """The events that one consumer group has to process."""

    def __init__(self, patterns: tuple[str, ...]) -> None:
        self.patterns = patterns
        self.open: list[dict[int, _Event]] = [{} for _ in range(PARTITIONS)]
        """Unprocessed events, by partition and position."""
        self.running: dict[int, tuple[Owner, int]] = {}
        """For each key being processed, the consumer and the position of the event."""
        self.active_ns = [0] * PARTITIONS
        """When each partition last started or finished an event, or was assigned."""
        self.owners: list[ConsumerId | None] = [None] * PARTITIONS
        self.holds_after = inf
        """The events up to this position had expired before the group was created."""

    def add(self, event: _Event, now: int) -> None:
        if any(topic_matches(pattern, event.topic) for pattern in self.patterns):
            number = event.key % PARTITIONS
            if not self.open[number]:
                self.active_ns[number] = now
            self.open[number][event.position] = event


class EventChecker:
    """Checks the events of one run.

    Args:
        groups: The oracle's consumer group state machine.
        on_stored: Called once with each event that is appended to the log.
    """

    def __init__(
        self,
        sim: Simulation,
        groups: GroupStateMachine,
        on_stored: Callable[[EventRecord], None] = lambda record: None,
    ) -> None:
        self._on_stored = on_stored
        self._sim = sim
        self._group_state = groups
        self._positions: dict[tuple[str, str], int] = {}
        """Event positions, by topic and ID."""
        self._events: dict[int, _Event] = {}
        """All retained events, by position."""
        self._failed: set[tuple[str, str]] = set()
        """The topic and ID of each event whose only attempt raised a definite error."""
        self._last = 0
        self._republished: list[tuple[str, int]] = []
        """The group and the position of each dead letter that was retried."""
        self._groups: dict[str, _Group] = {}

    def _fail(self, kind: str, invariant: str, detail: str) -> None:
        self._sim.fail(kind, f"event.{invariant}", detail)

    # Committed entries.

    def committed(self, entry: RaftEntry, done: ApplyResult) -> None:
        """Track an entry that the oracle has just applied."""
        for _, event in done.events:
            if isinstance(event, GroupChanged) and event.group in self._groups:
                self._moved(event.group)
        if entry.kind != EntryKind.COMMAND or done.result is None:
            return
        command = decode_command(entry.data)
        if not command.session:
            return  # The command was rejected, or is a system command.
        if command.state_machine == event_state_machine.NUMBER:
            body = _decode_event_command(command.body)
            response = event_state_machine.EventStateMachine.decode_result(done.result)
            if isinstance(body, PublishEvents) and isinstance(response, PublishResult):
                for record, position in zip(body.records, response.positions, strict=True):
                    self._published(record, position)
            for _, event in done.events:
                if isinstance(event, ChunkRemoved):
                    self._removed(event.closed.first, event.closed.last, body)
                elif isinstance(event, ChunkExpired):
                    for group in self._groups.values():
                        group.holds_after = min(group.holds_after, event.closed.first - 1)
        elif command.state_machine == group_state_machine.NUMBER:
            change = _decode_group_command(command.body)
            if isinstance(change, JoinGroup) and change.group in self._group_state.groups:
                self._joined(change)
            elif isinstance(change, CommitOffsets) and change.group in self._groups:
                self._reported(change)
            elif isinstance(change, ResolveFailing) and change.group in self._groups:
                wanted = self._group_state.failures[change.group].interventions.get(change.position)
                if wanted is not None and wanted.action == "skip":
                    self._close(change.group, change.position)
                    self._sim.sometimes("event.skipped")

    def _published(self, data: bytes, position: int) -> None:
        record = decode_record(data)
        name = (record.topic, record.id)
        if name in self._failed:
            self._fail("safety", "no_effect", f"{name} is stored after a definite error")
        known = self._positions.setdefault(name, position) if record.id else position
        if known != position:
            self._fail("safety", "once", f"{name} is at {known} and at {position}")
        if position <= self._last:
            return
        self._last = position
        self._on_stored(record)
        event = _Event(position, key_hash(record.key, position), record.topic)
        self._events[position] = event
        for group in self._groups.values():
            group.add(event, self._sim.now)
        if record.topic.endswith(DEAD_LETTER_SUFFIX):
            failed = record.metadata[FAILED_GROUP]
            self._close(failed, int(record.id.removesuffix(f"/{failed}"), 16))
            self._sim.sometimes("event.dead_letter")
        elif record.id.endswith("/again"):
            letter = int(record.id.removesuffix("/again"), 16)
            self._republished.append((record.metadata[FAILED_GROUP], letter))
            self._sim.sometimes("event.republished")

    def _removed(self, first: int, last: int, cause: Command) -> None:
        """Drop a chunk's events, except for those that its replacement has."""
        is_thinning = isinstance(cause, ThinChunks)
        kept: set[int] = set()
        if isinstance(cause, ThinChunks) and cause.kept:
            kept = {stored.position for stored in decode_chunk(cause.kept)}
            self._sim.sometimes("event.kept")
        for position in [at for at in self._events if first <= at <= last and at not in kept]:
            event = self._events.pop(position)
            for name, group in self._groups.items():
                if group.open[event.key % PARTITIONS].pop(position, None) is None:
                    continue
                self._sim.sometimes("event.expired")
                state = self._group_state.groups.get(name)
                is_firm = state and state.hold == "firm" and is_broker_topic(event.topic)
                if is_thinning and is_firm and position > group.holds_after:
                    self._fail("safety", "kept", f"{position} is removed, but {name} needs it")

    def _joined(self, join: JoinGroup) -> None:
        if join.group not in self._groups:
            group = self._groups[join.group] = _Group(join.patterns)
            for event in self._events.values():
                if event.position > join.position:
                    group.add(event, self._sim.now)
            self._moved(join.group)

    def _moved(self, name: str) -> None:
        """Record which partitions have been reassigned."""
        group = self._groups[name]
        for number, partition in enumerate(self._group_state.groups[name].partitions):
            if group.owners[number] != partition.owner:
                group.owners[number] = partition.owner
                group.active_ns[number] = self._sim.now

    def _reported(self, report: CommitOffsets) -> None:
        """Check that the committed offsets cover only events that were processed."""
        group = self._groups[report.group]
        is_handled = self._group_state.groups[report.group].progress()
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

    def is_published(self, topic: str, id: str) -> bool:
        return (topic, id) in self._positions

    def failed(self, topic: str, id: str) -> None:
        """Check an event whose only attempt has raised a definite error."""
        self._sim.sometimes("event.no_effect")
        self._failed.add((topic, id))
        if self.is_published(topic, id):
            self._fail("safety", "no_effect", f"{topic} {id} was stored despite a definite error")

    def acknowledged(self, topic: str, id: str, position: int | None = None) -> None:
        """Check the acknowledgment that a publisher received."""
        self._sim.sometimes("event.published")
        found = self._positions.get((topic, id))
        if found is None or position not in (None, found):
            self._fail("safety", "acknowledged", f"{topic} {id}: expected {position}, is {found}")

    def begins(self, owner: Owner, name: str, position: int, key: int) -> None:
        """Check an event that is being delivered to a consumer's handler."""
        group = self._groups[name]
        earlier = [
            event.position
            for event in group.open[key % PARTITIONS].values()
            if event.key == key and event.position < position
        ]
        if earlier:
            self._fail("safety", "order", f"{owner.name} starts {position} before {earlier}")
        other, running = group.running.get(key, (owner, position))
        if other.has_valid_lease() and (other is not owner or running != position):
            self._fail(
                "safety",
                "overlap",
                f"{owner.name} starts {position} while {other.name} handles {running}",
            )
        group.running[key] = owner, position
        group.active_ns[key % PARTITIONS] = self._sim.now

    def ended(self, owner: Owner, name: str, position: int, key: int, *, is_handled: bool) -> None:
        """Record that a handler has returned, raised, or been cancelled."""
        group = self._groups[name]
        if group.running.get(key) == (owner, position):
            del group.running[key]
        group.active_ns[key % PARTITIONS] = self._sim.now
        if is_handled:
            self._sim.sometimes("event.handled")
            group.open[key % PARTITIONS].pop(position, None)

    # Final checks.

    def has_topic(self, topic: str) -> bool:
        """Return whether an event has ever been published to a topic."""
        return any(name == topic for name, _ in self._positions)

    def has_pending(self, group: str) -> bool:
        """Return whether a consumer group has yet to process a retained event."""
        return any(self._groups[group].open)

    def kept(self, pattern: str) -> set[int]:
        """Return the positions of the retained events that match `pattern`."""
        return {
            event.position for event in self._events.values() if topic_matches(pattern, event.topic)
        }

    def readable(self, node: str, missing: Collection[int]) -> None:
        """Fail if a node was unable to read the events at the `missing` positions."""
        if missing:
            self._fail("safety", "missing", f"{node} cannot read {sorted(missing)}")

    def final(self, outside: Collection[int] = ()) -> None:
        """Check that no event blocks its partition, and that no skipped one was republished.

        Args:
            outside: Sessions of nodes that no longer receive the log. Their partitions are skipped.
        """
        for name, letter in self._republished:
            _, state = self._group_state.failures[name].letters.get(letter, ("", "retried"))
            if state not in ("retrying", "retried"):
                self._fail("safety", "resolved", f"{letter} was republished, but is {state}")
        for name, group in self._groups.items():
            for number, events in enumerate(group.open):
                owner, idle_ns = group.owners[number], self._sim.now - group.active_ns[number]
                if events and idle_ns > IDLE_MAX and (owner is None or owner[0] not in outside):
                    self._fail(
                        "liveness",
                        "blocked",
                        f"partition {number} of {name} has been idle for {idle_ns / SECOND:.1f} s; "
                        f"pending: {sorted(events)}",
                    )
