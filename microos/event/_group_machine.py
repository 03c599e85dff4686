"""State machine 4: groups of subscribers, which share the events of their topics.

A group has 64 partitions. The hash of an event's key decides its partition, and each partition has
one owner at a time. So the events of one key are handled in order.

    Join, Leave, end of session ─▶ the partitions are assigned again
        free partition     ─▶ its new owner has it at once
        owned by another   ─▶ that one gives it back when its handlers have ended (`PartitionProgress.gives`)

Owners report their progress: all events up to a position are handled, except the open ones. If the
session of an owner ends, the next owner begins there. It can't know which further events had
started, and one of them may have killed the process, so the partition counts the crash.

A member whose node is stopping gets no further partitions, so each one that it gives back moves on
immediately. It starts no new events either, so the end of its session isn't counted as a crash.

The machine does not know the events. So the same groups work with events in another store.
"""

from collections.abc import Callable
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.types import SessionId
from microos.errors import ConflictError, LimitError
from microos.event._chunk import ALL_PARTITIONS, EventChunk, EventFilter
from microos.event._record import PARTITIONS
from microos.raft.entry import CommandStamp
from microos.raft.machine import TypedMachine

NUMBER = 4

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.SERVICE_NAME_LENGTH)]
_Text = Annotated[str, msgspec.Meta(max_length=limits.EVENT_STRING_LENGTH)]
_Position = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class UnackedEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that is not handled yet, although later ones may be."""

    position: _Position
    attempts: _Count = 0
    """How often it has reached a handler."""
    is_running: bool = False
    """Whether it is in flight: its handler is running or about to start."""
    crashes: _Count = 0
    """How many earlier owners lost their session while it was in flight, since it last raised."""


class PartitionProgress(msgspec.Struct, frozen=True, array_like=True):
    """How far the owner of a partition is."""

    partition: Annotated[int, msgspec.Meta(ge=0, lt=PARTITIONS)]
    position: _Position
    """All events up to here are handled, except the open ones."""
    open: Annotated[
        tuple[UnackedEvent, ...], msgspec.Meta(max_length=2 * limits.EVENTS_PENDING)
    ] = ()
    crashes: Annotated[int, msgspec.Meta(ge=0, le=2)] = 0
    """How many owners in a row, up to two, lost their session with events in doubt."""
    gives: bool = False
    """The owner gives the partition back."""
    later: Annotated[
        tuple[tuple[int, _Position], ...], msgspec.Meta(max_length=4 * limits.EVENTS_PENDING)
    ] = ()
    """Hashes of keys that are behind, and the position up to which their events are handled."""


class JoinGroup(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Become a member of a group. A new group begins after `position`."""

    group: _Name
    member: int
    """Unique within the session."""
    position: _Position
    node: _Text = ""
    """The name of the member's node."""
    patterns: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=limits.TOPIC_PATTERNS)] = ()
    platform_after: _Position = 0
    """A new group also skips the events of platform topics up to this position."""


class LeaveGroup(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """End a membership, after its last progress was reported."""

    group: _Name
    member: int


class CommitOffsets(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Report the progress of a member."""

    group: _Name
    member: int
    number: _Position
    """Increases by one. An older report that arrives later is ignored."""
    progress: Annotated[tuple[PartitionProgress, ...], msgspec.Meta(max_length=PARTITIONS)]
    keeps: Annotated[tuple[int, ...], msgspec.Meta(max_length=PARTITIONS)] | None = None
    """If the member's node is stopping: the partitions that it may still be working on."""


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Delete a group without members."""

    group: _Name


class GroupCommandApplied(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result of a command that was applied."""


Command = JoinGroup | LeaveGroup | CommitOffsets | DeleteGroup

ConsumerId = tuple[SessionId, int]
"""(session, member number)."""


class GroupChanged(msgspec.Struct, frozen=True):
    """The members of a group or the owners of its partitions have changed."""

    group: str


class GroupPartition(msgspec.Struct, array_like=True):
    """One share of the events of a group."""

    progress: PartitionProgress
    owner: ConsumerId | None = None
    next: ConsumerId | None = None
    """The owner gives it to this member."""


class _ConsumerState(msgspec.Struct, array_like=True):
    node: str
    report: int = 0
    """The number of its last report."""
    is_stopping: bool = False


class ConsumerGroup(msgspec.Struct, array_like=True):
    """A group of subscribers."""

    patterns: tuple[str, ...]
    """Of all its members. They may only change while it has none."""
    members: list[tuple[ConsumerId, _ConsumerState]]
    """In the order of joining."""
    partitions: list[GroupPartition]
    platform_after: int = 0
    """The group skips the events of platform topics up to this position."""

    def selection(self, partitions: int = ALL_PARTITIONS) -> EventFilter:
        """Return the selection of this group's events in some partitions, given as a bit mask."""
        return EventFilter(self.patterns, partitions, platform_after=self.platform_after)

    def unhandled(self, chunk: EventChunk) -> int:
        """Return how many events of a chunk are not handled. Cost: O(events)."""
        _, last = chunk.bounds
        progress = [partition.progress for partition in self.partitions]
        behind = sum(
            1 << each.partition
            for each in progress
            if each.open or each.later or each.position < last
        )
        if not behind:
            return 0
        is_handled = self.progress()
        return sum(
            not is_handled(found.position, found.key)
            for found in chunk.select(self.selection(behind), chunk.indexes(0))
        )

    def progress(self) -> Callable[[int, int], bool]:
        """Return a function that tells by position and key hash whether an event is handled.

        Cost: O(open events).
        """
        progress = [partition.progress for partition in self.partitions]
        opened = {event.position for each in progress for event in each.open}
        later = {key: position for each in progress for key, position in each.later}

        def is_handled(position: int, key: int) -> bool:
            until = later.get(key, progress[key % PARTITIONS].position)
            return position <= until and position not in opened

        return is_handled

    def staying(self) -> list[ConsumerId]:
        """Return the members that can take partitions."""
        return [member for member, found in self.members if not found.is_stopping]

    def member(self, wanted: ConsumerId) -> _ConsumerState | None:
        """Return a member, or None. Cost: O(members)."""
        return next((found for member, found in self.members if member == wanted), None)


class _GroupSnapshot(msgspec.Struct, frozen=True, array_like=True):
    groups: dict[str, ConsumerGroup] = {}


class GroupMachine(TypedMachine[Command, GroupCommandApplied, _GroupSnapshot]):
    """All groups of the cluster."""

    number = NUMBER
    name = "groups of subscribers"

    def __init__(self) -> None:
        self.groups: dict[str, ConsumerGroup] = {}

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> GroupCommandApplied:
        """Apply one command of an open session. Cost: O(members of the group)."""
        match command:
            case JoinGroup():
                self._join((session, command.member), command, events)
            case LeaveGroup(name, member):
                self._remove(name, ((session, member),), events)
            case CommitOffsets():
                self._report((session, command.member), command, events)
            case DeleteGroup(name):
                self._forget(name)
        return GroupCommandApplied()

    def _join(self, member: ConsumerId, body: JoinGroup, events: list[object]) -> None:
        group = self.groups.get(body.group)
        if group is None:
            if len(self.groups) >= limits.EVENT_GROUPS_MAX:
                raise LimitError(
                    f"group {body.group!r} cannot be created: there are already "
                    f"{limits.EVENT_GROUPS_MAX}; delete some with `microos event delete-group`",
                    reason="count",
                )
            partitions = [
                GroupPartition(PartitionProgress(n, body.position)) for n in range(PARTITIONS)
            ]
            group = ConsumerGroup(body.patterns, [], partitions, body.platform_after)
            self.groups[body.group] = group
        if group.members and set(group.patterns) != set(body.patterns):
            # Each event goes to one member, and one with other topics would leave it out.
            raise ConflictError(
                f"group {body.group!r} has members with other topics: {', '.join(group.patterns)}; "
                "use another group, or stop those members",
                reason="exists",
            )
        if len(group.members) >= limits.EVENT_CONSUMERS_MAX:
            raise LimitError(
                f"group {body.group!r} already has {limits.EVENT_CONSUMERS_MAX} members",
                reason="count",
            )
        if group.member(member) is None:
            group.members.append((member, _ConsumerState(body.node)))
        group.patterns = body.patterns
        self._rebalance(body.group, events)

    def _report(self, member: ConsumerId, body: CommitOffsets, events: list[object]) -> None:
        group = self.groups.get(body.group)
        found = None if group is None else group.member(member)
        if group is None or found is None or body.number <= found.report:
            return  # Its partitions have other owners by now.
        found.report = body.number
        has_given = False
        for progress in body.progress:
            partition = group.partitions[progress.partition]
            if partition.owner != member:
                continue
            partition.progress = msgspec.structs.replace(progress, gives=False)
            if progress.gives:
                partition.owner = None
                has_given = True
        if body.keeps is not None:
            found.is_stopping = has_given = True
            for number, partition in self.owned(body.group, member).items():
                if number not in body.keeps:
                    partition.owner = None
        if has_given:
            self._rebalance(body.group, events)

    def _forget(self, name: str) -> None:
        group = self.groups.get(name)
        if group is not None and group.members:
            raise ConflictError(
                f"group {name!r} has {len(group.members)} members; stop them before you delete it",
                reason="exists",
            )
        self.groups.pop(name, None)

    def ended(self, sessions: tuple[SessionId, ...], stamp: CommandStamp) -> tuple[object, ...]:
        """Give the partitions of ended sessions to other members. Cost: O(groups and members)."""
        events: list[object] = []
        gone = set(sessions)
        for name, group in self.groups.items():
            members = tuple(member for member, _ in group.members if member[0] in gone)
            if members:
                self._remove(name, members, events, crashed=True)
        return tuple(events)

    def _remove(
        self,
        name: str,
        gone: tuple[ConsumerId, ...],
        events: list[object],
        *,
        crashed: bool = False,
    ) -> None:
        group = self.groups.get(name)
        if group is None or not any(member in gone for member, _ in group.members):
            return
        staying = group.staying()
        group.members = [each for each in group.members if each[0] not in gone]
        for partition in group.partitions:
            if partition.owner in gone:
                if crashed and partition.owner in staying:
                    crashes = min(2, partition.progress.crashes + 1)
                    partition.progress = msgspec.structs.replace(
                        partition.progress, crashes=crashes
                    )
                partition.owner = None
        self._rebalance(name, events)

    def _rebalance(self, name: str, events: list[object]) -> None:
        """Give each member the same number of partitions, and move as few as possible."""
        group = self.groups[name]
        members = group.staying()
        events.append(GroupChanged(name))
        counts: dict[ConsumerId | None, int] = dict.fromkeys(members, 0)
        least, more = divmod(PARTITIONS, len(members)) if members else (0, 0)
        moving: list[GroupPartition] = []
        for partition in group.partitions:
            member = partition.next if partition.next in counts else partition.owner
            if member in counts and counts[member] < least + (more > 0):
                counts[member] += 1
                more -= counts[member] > least
                self._assign(partition, member)
            else:
                moving.append(partition)
        for partition in moving:
            member = min(members, key=counts.__getitem__, default=None)
            counts[member] = counts.get(member, 0) + 1
            self._assign(partition, member)

    @staticmethod
    def _assign(partition: GroupPartition, member: ConsumerId | None) -> None:
        if partition.owner is None:
            partition.owner = member
        partition.next = member if member != partition.owner else None

    # Local reads of the state that this member has applied.

    def owned(self, name: str, member: ConsumerId) -> dict[int, GroupPartition]:
        """Return the partitions of a member by number. Some may have to be given back."""
        group = self.groups.get(name)
        if group is None:
            return {}
        return {n: found for n, found in enumerate(group.partitions) if found.owner == member}

    # Snapshots and invariants.

    def dump(self) -> _GroupSnapshot:
        return _GroupSnapshot(self.groups)

    def load(self, state: _GroupSnapshot) -> None:
        self.groups = dict(state.groups)

    def check(self) -> None:
        """Assert all invariants. Cost: O(groups and members)."""
        assert len(self.groups) <= limits.EVENT_GROUPS_MAX
        for group in self.groups.values():
            members = [member for member, _ in group.members]
            assert len(set(members)) == len(members)
            assert len(group.partitions) == PARTITIONS
            counts = dict.fromkeys(group.staying(), 0)
            for number, partition in enumerate(group.partitions):
                assert partition.progress.partition == number
                assert partition.owner is not None or not counts
                assert partition.owner in (None, *members)
                assert partition.next != partition.owner or partition.next is None
                if counts and partition.owner is not None:
                    counts[partition.next or partition.owner] += 1
            assert max(counts.values(), default=0) - min(counts.values(), default=0) <= 1
