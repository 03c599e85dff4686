"""What the consumer groups' state machine asks the log to keep."""

from random import Random
from typing import Any

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos.errors import ConflictError, LimitError
from microos.event._groups.commands import (
    CheckHolds,
    Command,
    CommitOffsets,
    DiscardDeadLetters,
    EventOperator,
    GroupCommandApplied,
    JoinGroup,
    LeaveGroup,
    ListDeadLetters,
    NewDeadLetter,
    PartitionProgress,
    RecordLoss,
    ReportFailures,
    ResolveDeadLetters,
    UnackedEvent,
)
from microos.event._groups.holds import Claim
from microos.event._groups.scheduler import DeadLetter
from microos.event._groups.state_machine import CHECK_INTERVAL, STANDBY_CHECKS, GroupStateMachine
from microos.event._record import (
    BROKER_POSITIONS,
    FAILED_GROUP,
    PARTITIONS,
    EventRecord,
    StoredEvent,
    decode_record,
    key_hash,
)
from microos.event._topic import matches_any
from microos.raft.entry import CommandStamp
from tests.support.tuning import set_limits

DAY = 86_400 * 1_000_000
BY = EventOperator(0.0, "operator", "node")


def event(position: int, topic: str = "a", **metadata: str) -> StoredEvent:
    record = EventRecord(topic, "", "", 0, "", b"", metadata=metadata)
    return StoredEvent(position, key_hash("", position), encode(record))


def dead_letter(position: int, original: StoredEvent, group: str = "g") -> StoredEvent:
    return StoredEvent(position, position, encode(DeadLetter(original, 1, "").record(group)))


class Groups:
    """The state machine, which passes through a snapshot after every command."""

    def __init__(self) -> None:
        self.state = GroupStateMachine()
        self.time = 0
        self.epoch = 1
        self._commits = 0

    def apply(self, command: Command) -> GroupCommandApplied:
        stamp = CommandStamp(self.epoch, Index(1), Term(1), self.time)
        outcome = self.state.apply(SessionId(1), encode(command), stamp)
        self.state.restore(self.state.snapshot())
        self.state.check()
        return GroupStateMachine.unwrap(outcome.result)

    def join(self, *patterns: str, group: str = "g", consumer: int = 1, **fields: Any) -> Any:
        fields = {"end": 0, "records_use": True, **fields}
        position = fields.pop("position", 0)
        return self.apply(JoinGroup(group, consumer, position, patterns=patterns, **fields))

    def leave(self) -> None:
        self.apply(LeaveGroup("g", 1))

    def commit(self, position: int, *pending: int, letters: tuple[NewDeadLetter, ...] = ()) -> None:
        self._commits += 1
        progress = tuple(
            PartitionProgress(
                n, position, tuple(UnackedEvent(p, 1) for p in pending if p % PARTITIONS == n)
            )
            for n in range(PARTITIONS)
        )
        self.apply(CommitOffsets("g", 1, self._commits, progress, dead_letters=letters))

    def wait(self, days: float) -> None:
        """Let the cluster run, with the leader's regular checks."""
        end = self.time + int(days * DAY)
        interval = int(CHECK_INTERVAL * 1_000_000)
        for time in range(self.time + interval, end, interval):
            stamp = CommandStamp(self.epoch, Index(1), Term(1), time)
            if self.state.needs_checks():
                self.state.execute(CheckHolds(), SessionId(1), stamp, [])
        self.time = end
        if self.state.needs_checks():
            self.apply(CheckHolds())

    def claim(self, stored: StoredEvent) -> Claim:
        hold = self.state.holds()["g"]
        topic = decode_record(stored.record).topic
        claim = hold.claim(topic, stored)
        if claim:
            assert hold.concerns(topic)
            assert hold.may_need(stored.position, stored.position, [topic])
        return claim

    def claimed(self, *events: StoredEvent) -> list[int]:
        return [each.position for each in events if self.claim(each)]


def test_a_group_holds_only_its_own_unhandled_events() -> None:
    groups = Groups()
    groups.join("a")

    groups.commit(3, 2)

    events = [event(1), event(2), event(3), event(4), event(5, "b")]
    retries = [event(6, **{FAILED_GROUP: "other"}), event(7, **{FAILED_GROUP: "g"})]
    assert groups.claimed(*events, *retries, dead_letter(8, event(4), "other")) == [2, 4, 7]


@pytest.mark.parametrize(
    ("topic", "fields", "claim"),
    [
        ("a", {}, Claim.FIRM),
        ("a", {"is_push": True}, Claim.LOOSE),
        ("a", {"uses_broker": True}, Claim.LOOSE),
        ("a", {"end": None}, Claim.LOOSE),
        ("a.dlq", {}, Claim.LOOSE),
        ("microos.node.joined", {}, Claim.LOOSE),
    ],
)
def test_only_handlers_of_application_topics_have_firm_claims(
    topic: str, fields: dict[str, Any], claim: Claim
) -> None:
    groups = Groups()

    groups.join(topic, **fields)

    assert groups.claim(event(1, topic)) is claim


def test_a_hold_ends_after_a_week_of_running_time_and_spares_the_dead_letters() -> None:
    groups = Groups()
    letter = dead_letter(2, event(1))
    groups.join("a")
    groups.commit(2, letters=(NewDeadLetter(2, "a", 1),))
    groups.wait(days=30)
    groups.leave()

    groups.wait(days=6)
    groups.epoch += 1  # A restore moves log time forward.
    groups.time += 100 * DAY
    groups.wait(days=0)
    assert (groups.claim(event(3)), groups.claim(letter)) == (Claim.FIRM, Claim.FIRM)

    groups.wait(days=1)
    assert (groups.claim(event(3)), groups.claim(letter)) == (Claim.NONE, Claim.LOOSE)

    assert groups.join("a").was_abandoned
    assert (groups.claim(event(3)), groups.claim(letter)) == (Claim.FIRM, Claim.FIRM)


def test_a_week_after_a_restore_new_groups_look_for_no_missing_dead_letters() -> None:
    groups = Groups()
    groups.join("a")
    groups.state.expect_missing_letters(5.0)

    groups.wait(days=6)
    groups.join("a", group="early")
    groups.wait(days=1.01)
    groups.join("a", group="late")

    assert groups.state.groups["early"].letters_missing_since == 5.0
    assert groups.state.groups["late"].letters_missing_since is None
    assert not groups.state.needs_checks()


def test_an_abandoned_group_that_a_restore_has_added_makes_room_after_a_week(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, EVENT_GROUPS_MAX=2)
    groups = Groups()
    groups.join("a")
    groups.state.add_idle_group(JoinGroup("old", 0, 0, patterns=("a",), end=0), "ended")

    groups.wait(days=7.01)

    assert groups.join("a", group="new").replaced == "old"


def test_dead_letters_that_may_have_been_skipped_stay_in_doubt_until_each_is_resolved(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, DEAD_LETTERS_LISTED=2)
    groups = Groups()
    groups.join("a", end=None)
    groups.commit(20, letters=tuple(NewDeadLetter(n, "a", n - 10) for n in range(11, 15)))

    groups.apply(ListDeadLetters("g", "a", (11, 12), 14, is_doubtful=True))
    groups.commit(20, letters=(NewDeadLetter(15, "a", 5),))
    assert list(groups.state.failures["g"].doubtful("a")) == [11, 12]

    groups.apply(ResolveDeadLetters("g", "a", (11,), "skipped", BY))
    assert list(groups.state.failures["g"].doubtful("a")) == [12]
    assert groups.state.skipped_letters("g") == ({11}, True)
    groups.apply(ResolveDeadLetters("g", "a", (12,), "retried", BY))
    assert not groups.state.failures["g"].doubtful("a")


def test_the_week_of_a_group_from_an_older_format_begins_with_the_upgrade() -> None:
    groups = Groups()
    groups.join("a", end=None)
    groups.leave()

    groups.time += 100 * DAY
    groups.wait(days=6)
    assert groups.claim(event(1)) is Claim.LOOSE

    groups.wait(days=1.01)  # The clock has started with the first check.
    assert groups.claim(event(1)) is Claim.NONE


def test_an_unrecorded_dead_letter_is_held_for_as_long_as_it_may_be_recorded() -> None:
    groups = Groups()
    groups.join("a")
    recorded, orphaned = dead_letter(3, event(1)), dead_letter(4, event(2))
    from_broker = dead_letter(5, event(BROKER_POSITIONS + 1))
    assert groups.claimed(recorded, orphaned, from_broker) == [3, 4, 5]

    groups.commit(5, letters=(NewDeadLetter(3, "a", 1),))
    assert groups.claimed(recorded, orphaned, from_broker) == [3, 5]

    groups.apply(ReportFailures("g", (), (), (NewDeadLetter(5, "a", BROKER_POSITIONS + 1),)))
    groups.apply(DiscardDeadLetters("g", "a", 0, BY))
    assert groups.claimed(recorded, orphaned, from_broker) == []


def test_every_dead_letter_keeps_its_state_however_many_there_are(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_limits(monkeypatch, DEAD_LETTERS_LISTED=2)
    groups = Groups()
    groups.join("a")
    positions = tuple(range(11, 18))
    letters = [dead_letter(each, event(each - 10)) for each in positions]
    groups.commit(20, letters=tuple(NewDeadLetter(each, "a", each - 10) for each in positions))

    def resolve(state: Any, *positions: int) -> tuple[int, ...]:
        return groups.apply(ResolveDeadLetters("g", "a", positions, state, BY)).accepted

    assert resolve("skipped", 12, 12, 14) == (12, 14)
    assert resolve("retrying", 11, 12, 13) == (11, 13)
    assert resolve("skipped", 13) == ()
    assert resolve("retried", 11) == (11,)
    assert groups.claimed(*letters) == [13, 15, 16, 17]
    assert [each for each, _ in groups.state.failures["g"].unresolved(0)] == [13, 15, 16, 17]

    assert groups.apply(DiscardDeadLetters("g", "a", 0, BY)).discarded == 3
    assert groups.claimed(*letters) == [13]


def test_lost_events_are_counted_once_and_no_longer_listed() -> None:
    groups = Groups()
    groups.join("a")
    groups.commit(5, 1, 2, letters=(NewDeadLetter(4, "a", 3),))
    groups.leave()

    for _ in range(2):
        groups.apply(RecordLoss("g", (2, 4), 2, 9.0, pending=(2,), dead_letters={"a": (4,)}))

    assert groups.state.groups["g"].loss.count == 2
    assert list(groups.state.failing("g")) == [1]
    assert groups.state.failures["g"].count(0) == 0


def test_a_mark_changes_only_with_the_claims_in_its_range() -> None:
    groups = Groups()
    groups.join("a")
    marks = []

    def note() -> None:
        marks.append(groups.state.holds()["g"].mark(1, 10))

    note()
    groups.commit(20, 5, letters=(NewDeadLetter(7, "a", 6),))
    note()
    groups.commit(30, 5, 25, letters=(NewDeadLetter(27, "a", 26),))
    assert groups.state.holds()["g"].mark(1, 10) == marks[-1]
    groups.commit(30)
    note()
    groups.apply(DiscardDeadLetters("g", "a", 0, BY))
    note()

    assert len(set(marks)) == 4


def test_a_release_that_stands_by_holds_its_topics_until_it_is_rolled_back() -> None:
    groups = Groups()
    groups.join("a")

    for _ in range(2 * STANDBY_CHECKS):
        with pytest.raises(ConflictError):
            groups.join("a", "b", consumer=2, position=5, end=5)
        groups.wait(days=0.005)
    groups.commit(10)
    assert groups.claimed(event(4, "b"), event(6, "b"), event(7, "a")) == [6]

    for _ in range(STANDBY_CHECKS):
        groups.wait(days=0.005)
    assert groups.claimed(event(6, "b")) == []


def test_a_command_from_before_a_restore_resolves_no_dead_letter() -> None:
    groups = Groups()
    groups.join("a")
    groups.commit(2, letters=(NewDeadLetter(2, "a", 1),))
    epoch = groups.apply(ResolveDeadLetters("g", "a", (2,), "retrying", BY)).epoch

    groups.epoch += 1

    with pytest.raises(ConflictError):
        groups.apply(ResolveDeadLetters("g", "a", (2,), "retried", BY, epoch))
    with pytest.raises(ConflictError):
        groups.apply(RecordLoss("g", (2, 2), 1, 0.0, dead_letters={"a": (2,)}, epoch=epoch))
    assert groups.claimed(dead_letter(2, event(1))) == [2]


def test_a_group_with_dead_letters_is_not_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    set_limits(monkeypatch, EVENT_GROUPS_MAX=1)
    groups = Groups()
    groups.join("a")
    groups.commit(2, letters=(NewDeadLetter(2, "a", 1),))
    groups.leave()
    groups.wait(days=8)

    with pytest.raises(LimitError, match="dead letters"):
        groups.join("a", group="new")
    groups.apply(DiscardDeadLetters("g", "a", 0, BY))

    assert groups.join("a", group="new").replaced == "g"


@pytest.mark.seeds(5)
def test_no_sequence_of_releases_skips_or_repeats_an_event(seed: int) -> None:
    random = Random(seed)
    groups = Groups()
    topics = ["a", "o.a", "o.b", "o.b.c", "microos.x"]
    patterns = [*topics, "o.*", "o.**", "*.b", "**", "microos.**"]
    log: list[StoredEvent] = []
    owed: set[int] = set()
    current: tuple[str, ...] = ("a",)
    declared = current
    groups.join(*current)

    def topic_of(stored: StoredEvent) -> str:
        return decode_record(stored.record).topic

    for _ in range(7):
        release = tuple(random.sample(patterns, 2))
        if set(release) == set(current):
            continue
        with pytest.raises(ConflictError):
            groups.join(*release, consumer=2, position=len(log), end=len(log))
        declared += release
        for _ in range(10):
            log.append(event(len(log) + 1, random.choice(topics)))
            if matches_any(declared, topic_of(log[-1])):
                owed.add(len(log))

        # The old consumers handle some of their backlog, but fail on one event.
        start = max(each.position for each in groups.state.groups["g"].offsets())
        until = random.randint(start, len(log))
        ours = [each for each in log[:until] if matches_any(current, topic_of(each))]
        delivered = groups.claimed(*ours)
        failing = random.sample(delivered, min(1, len(delivered)))
        owed -= set(delivered) - set(failing)
        groups.commit(until, *failing)

        if random.random() < 0.7:
            groups.leave()
            groups.join(*release, position=len(log), end=len(log))
            current = release
        ours = [each for each in log if matches_any(current, topic_of(each))]
        assert groups.claimed(*ours) == [each.position for each in ours if each.position in owed]
