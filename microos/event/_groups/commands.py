"""The commands of the consumer groups' state machine (`state_machine.py`), and its result.

They are stored in the Raft log, so the order of their fields and their tags must not change.
"""

from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._base.types import SessionId
from microos.discovery._eligibility import Standing
from microos.event._record import PARTITIONS

CRASHES_MAX = 2
"""The cap on a partition's crash count. Consumers only tell apart none, one and several crashes."""

REPORTED_LETTERS_MAX = 256

BROKER_TOPICS_MAX = 1000
"""How many of a group's topics in an `EventBroker` the cluster remembers."""

UNKNOWN_OFFSET = (1 << 63) - 1
"""Stands for the offset at a group's start time, until the broker can look that up."""

LOCKED_KEYS_MAX = 1024
"""How many keys a consumer may lock at a time, for retries of dead letters."""

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.SERVICE_NAME_LENGTH)]
_Text = Annotated[str, msgspec.Meta(max_length=limits.EVENT_STRING_LENGTH)]
_Position = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_Time = Annotated[float, msgspec.Meta(ge=0, lt=1 << 37)]

FailingAction = Literal["retry", "skip", "dead-letter"]
DeadLetterState = Literal["unresolved", "retrying", "retried", "skipped"]


class UnackedEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that hasn't been handled yet, although later ones may have been."""

    position: _Position
    attempts: _Count = 0
    """The number of times that the event has been delivered to a handler."""
    is_running: bool = False
    """Whether the event is in flight, meaning that its handler is running or about to start."""
    crashes: _Count = 0
    """How many crashes occurred while this event was in flight. Reset when the handler raises."""
    undecodable_since: Annotated[int, msgspec.Meta(ge=0, lt=1 << 37)] = 0
    """The Unix time since which the event has waited for code that can decode it, or 0."""
    retry_at: Annotated[int, msgspec.Meta(ge=0, lt=1 << 37)] = 0
    """The Unix time at which the event's backoff ends, or 0 if it isn't in one."""


def finished_attempts(event: UnackedEvent) -> int:
    """Return the number of an event's attempts, not counting one that is still in flight."""
    return event.attempts - 1 if event.is_running else event.attempts


class PartitionProgress(msgspec.Struct, frozen=True, array_like=True):
    """The committed progress of a consumer group in one partition."""

    partition: Annotated[int, msgspec.Meta(ge=0, lt=PARTITIONS)]
    position: _Position
    """The committed offset.

    Every event up to this position has been handled, except as listed in `pending` and `lagging`.
    """
    pending: Annotated[
        tuple[UnackedEvent, ...], msgspec.Meta(max_length=2 * limits.EVENTS_PENDING)
    ] = ()
    crashes: Annotated[int, msgspec.Meta(ge=0, le=CRASHES_MAX)] = 0
    """The number of consecutive owners, capped at two, that crashed with events in doubt."""
    releases: bool = False
    """Whether the owner releases the partition with this commit."""
    lagging: Annotated[
        tuple[tuple[int, _Position], ...], msgspec.Meta(max_length=4 * limits.EVENTS_PENDING)
    ] = ()
    """The hashes of keys that lag behind `position`, each with its own offset."""


class FailedAttempt(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest failure of an event."""

    position: _Position
    partition: Annotated[int, msgspec.Meta(ge=0, lt=PARTITIONS)]
    topic: _Text
    error: _Text
    time: _Time
    """The Unix time of the failure, according to the consumer."""
    is_final: bool = False
    """Whether the event has no attempts left, but its dead letter was rejected."""
    since: _Time = 0.0
    """The `time` of the event's first failure, which the state machine fills in."""


class NewDeadLetter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A dead letter that a consumer has published."""

    position: _Position
    topic: _Text
    """The topic of the original event."""
    original: _Position
    """The position of the original event."""


class ConsumerFitness(msgspec.Struct, frozen=True, array_like=True):
    """What a consumer reports about itself, which decides how many partitions it gets."""

    standing: Standing = Standing()
    is_failing: bool = False
    """See `FailureStreak`."""


class KeyLocks(msgspec.Struct, frozen=True, array_like=True):
    """A consumer's locks on keys, and its answer to those of the group. See `key_locks.py`."""

    locked: Annotated[tuple[_Count, ...], msgspec.Meta(max_length=LOCKED_KEYS_MAX)] = ()
    seen: _Position = 0
    """The number of the latest lock that it respects."""
    busy: Annotated[tuple[_Count, ...], msgspec.Meta(max_length=limits.EVENTS_RUNNING)] = ()
    """The locked keys for which it is still running an `EventBroker`'s event."""


class JoinGroup(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Add a consumer to a group. A new group, or an added topic, starts after `position`."""

    group: _Name
    consumer: int
    """The consumer's number, which is unique within its session."""
    position: _Position
    node: _Text = ""
    """The name of the consumer's node."""
    patterns: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=limits.TOPIC_PATTERNS)] = ()
    platform_after: _Position = 0
    """A new group also skips the events on platform topics up to this position."""
    service: _Text = ""
    """The service that declares the consumer's handler."""
    reserved: _Text = ""
    """Unused. It keeps the later fields at their positions in stored data."""
    since: _Time = 0.0
    """The Unix time at which a new group starts in an `EventBroker`."""
    time: _Time = 0.0
    """The current Unix time according to the consumer, for the audit log."""
    fitness: ConsumerFitness = ConsumerFitness()
    reserved_2: bool = False
    """Unused. It keeps the later fields at their positions in stored data."""
    is_push: bool = False
    """Whether a member consumes for a registered service, and sends the events to its webhooks."""
    only_reserves: bool = False
    """Whether to create or check the group without joining it."""
    records_use: bool = False
    """Whether to record when the group was used, and by which service. False in format 5."""
    end: _Position | None = None
    """The position of the newest event.

    Entries of format 6 and earlier lack it, and replay without holds or offsets of added topics.
    """
    uses_broker: bool = False
    """Whether the application's topics are in an `EventBroker`."""


class LeaveGroup(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Remove a consumer from its group, after it has committed its final offsets."""

    group: _Name
    consumer: int
    end: _Position = 0
    """The position of the newest event, or 0 if it is unknown, as in format 6 and earlier."""


class CommitOffsets(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Commit a consumer's progress."""

    group: _Name
    consumer: int
    number: _Position
    """A sequence number, so that a delayed commit can't overwrite a newer one."""
    progress: Annotated[tuple[PartitionProgress, ...], msgspec.Meta(max_length=PARTITIONS)]
    still_owned: Annotated[tuple[int, ...], msgspec.Meta(max_length=PARTITIONS)] | None = None
    """The partitions that the consumer may still be processing. Set only during shutdown."""
    failures: Annotated[
        tuple[FailedAttempt, ...],
        msgspec.Meta(max_length=PARTITIONS * limits.EVENT_ERRORS_PER_PARTITION),
    ] = ()
    dead_letters: Annotated[
        tuple[NewDeadLetter, ...], msgspec.Meta(max_length=2 * PARTITIONS * limits.EVENTS_PENDING)
    ] = ()
    fitness: ConsumerFitness | None = None
    """Set if it has changed."""
    locks: KeyLocks | None = None
    """Set if they have changed."""


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Delete a group that has no consumers."""

    group: _Name


class EventOperator(msgspec.Struct, frozen=True, array_like=True):
    """Who retries or skips an event, for the audit log."""

    time: _Time
    actor: str
    node: str


class ResolveFailing(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Ask the owner of a failing event's partition to retry or skip the event."""

    group: _Name
    position: _Position
    action: FailingAction
    by: EventOperator


class ResolveDeadLetters(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Move some of a group's dead letters to a new state, unless they are already resolved."""

    group: _Name
    topic: _Text
    positions: Annotated[tuple[_Position, ...], msgspec.Meta(max_length=limits.EVENTS_PER_CHUNK)]
    """In ascending order."""
    state: DeadLetterState
    by: EventOperator
    epoch: int | None = None
    """The epoch of the claim that this ends, if any. Format 6 and earlier lack it."""


class DiscardDeadLetters(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Skip all of a group's dead letters of one topic."""

    group: _Name
    topic: _Text
    first: _Position
    """The position below which dead letters have expired, and so aren't counted."""
    by: EventOperator


class BrokerFailure(msgspec.Struct, frozen=True, array_like=True):
    """A failing event in an `EventBroker`."""

    error: FailedAttempt
    attempts: _Count


class LetterGap(msgspec.Struct, frozen=True, array_like=True):
    """The copies in an `EventBroker` of some dead letters that a restore has erased."""

    pattern: _Text
    since: _Time
    until: _Time


class ReportFailures(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Record the failures of a consumer whose partitions and offsets an `EventBroker` manages."""

    group: _Name
    failing: Annotated[tuple[BrokerFailure, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]
    handled: Annotated[tuple[_Position, ...], msgspec.Meta(max_length=limits.EVENT_BATCH_SIZE)]
    """The positions of events that are no longer failing."""
    dead_letters: Annotated[
        tuple[NewDeadLetter, ...], msgspec.Meta(max_length=REPORTED_LETTERS_MAX)
    ] = ()
    unrecovered: (
        Annotated[tuple[LetterGap, ...], msgspec.Meta(max_length=BROKER_TOPICS_MAX)] | None
    ) = None
    """Set once all dead letters that a restore had erased have been reported, apart from these."""


class RemoveConsumers(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Remove the consumers whose sessions the cluster doesn't have, because of a restore."""

    sessions: Annotated[tuple[SessionId, ...], msgspec.Meta(max_length=limits.SESSIONS_MAX)]


class CheckHolds(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Advance the running time, and end the holds that nobody has used for too long."""


class RecordLoss(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Record that the log is about to remove events which a group hasn't finished with."""

    group: _Name
    bounds: tuple[_Position, _Position]
    """The positions of the first and the last of them."""
    count: _Count
    time: _Time
    """The current Unix time according to the leader."""
    pending: Annotated[tuple[_Position, ...], msgspec.Meta(max_length=limits.EVENTS_PER_CHUNK)] = ()
    """Those that the group's commits list as pending."""
    dead_letters: dict[_Text, tuple[_Position, ...]] = {}
    """Those that are its dead letters, in ascending order, by the topic of the original event."""
    epoch: int | None = None
    """The epoch in which the leader has read the events."""


class ListDeadLetters(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """List the dead letters at the start of a range that format 6 has left unlisted."""

    group: _Name
    topic: _Text
    positions: Annotated[tuple[_Position, ...], msgspec.Meta(max_length=limits.EVENTS_PER_CHUNK)]
    """The unresolved ones, in ascending order."""
    until: _Position
    is_doubtful: bool = False
    """Whether some of them may have been skipped without a record."""


class BrokerTopic(msgspec.Struct, frozen=True, array_like=True):
    """A topic in an `EventBroker`, and how far a group has come in it."""

    id: _Text
    """Differs for a later topic with the same name. It is empty if the broker has no IDs."""
    offsets: tuple[_Position, ...]
    """The first unhandled offset, or `UNKNOWN_OFFSET`, by partition."""

    def offset(self, partition: int) -> int:
        """Return 0 for a partition that is newer than `offsets`."""
        return self.offsets[partition] if partition < len(self.offsets) else 0


class UpdateBrokerState(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Change a group's `BrokerState`. Whatever is left out stays as it is."""

    group: _Name
    time: _Time
    """The current Unix time according to the consumer."""
    patterns: (
        Annotated[tuple[_Text, ...], msgspec.Meta(max_length=limits.TOPIC_PATTERNS)] | None
    ) = None
    starts: Annotated[dict[_Text, BrokerTopic], msgspec.Meta(max_length=BROKER_TOPICS_MAX)] = {}
    """The existing topics of the patterns that are new."""
    topics: Annotated[
        dict[_Text, BrokerTopic | None], msgspec.Meta(max_length=BROKER_TOPICS_MAX)
    ] = {}
    """None stands for a deleted topic."""
    lost_topics: Annotated[tuple[_Text, ...], msgspec.Meta(max_length=BROKER_TOPICS_MAX)] = ()
    rejection: _Text | None = None


class GroupCommandApplied(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The result of every successful command."""

    has_created: bool = False
    """Whether the command created its group."""
    accepted: tuple[int, ...] = ()
    """The positions for which a `ResolveFailing` or `ResolveDeadLetters` took effect."""
    discarded: int = 0
    """The number of dead letters that a `DiscardDeadLetters` skipped."""
    replaced: str = ""
    """The group that was deleted to make room for a new one, or to free its name."""
    was_abandoned: bool = False
    """Whether the group's hold had ended before this join."""
    removed_patterns: tuple[str, ...] = ()
    """The patterns that the group had before this join, and that its new ones don't cover."""
    added_patterns: tuple[str, ...] = ()
    """The patterns that the group has since this join, and that its old ones didn't cover."""
    epoch: int = 0
    """The epoch in which a `ResolveDeadLetters` was applied."""


OperatorCommand = ResolveFailing | ResolveDeadLetters | DiscardDeadLetters

ConsumerCommand = JoinGroup | LeaveGroup | CommitOffsets | ReportFailures | UpdateBrokerState

LeaderCommand = RemoveConsumers | CheckHolds | RecordLoss

Command = ConsumerCommand | OperatorCommand | LeaderCommand | DeleteGroup | ListDeadLetters
