"""A network-free simulation of consumer groups: the state machine and the consumer cores.

Consumers join, leave and crash at random. Handlers take time, raise, and crash their process.
"""

from collections import Counter
from heapq import heappop, heappush
from random import Random

import msgspec
import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos.event._groups.commands import (
    Command,
    CommitOffsets,
    GroupCommandApplied,
    JoinGroup,
    LeaveGroup,
    PartitionProgress,
)
from microos.event._groups.delivery import ConsumerCore, DeadLetter, EventDelivery
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._record import PARTITIONS, StoredEvent, key_hash
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandRejected

GROUP = "g"
EVENTS = 300
KEYS = 25
ATTEMPTS = 8
STAMP = CommandStamp(1, Index(1), Term(1), 0)


class Handler(msgspec.Struct, frozen=True):
    """How the handler behaves for one event."""

    duration: float = 0.01
    failures: int = 0
    """The number of initial attempts that raise."""
    ends_process: bool = False


class Member:
    """A consumer process."""

    def __init__(self, sim: Simulation, session: int) -> None:
        self.sim = sim
        self.session = SessionId(session)
        self.core = ConsumerCore(attempts=sim.attempts, ordered=sim.ordered, parallel=8)
        self.is_alive = True
        self.is_leaving = False
        self.reports = 0
        self.is_reporting = False
        sim.commit(self, JoinGroup(GROUP, 1, 0))

    def step(self) -> None:
        """Do everything that is due, as `event/_groups/log_consumer.py` does it."""
        sim, core, state_machine = self.sim, self.core, self.sim.state_machine
        if not self.is_alive:
            return
        owned = state_machine.owned(GROUP, (self.session, 1))
        for number, partition in owned.items():
            if number not in core.partitions and not self.is_leaving:
                core.assign(partition.progress, len(sim.events))
            if partition.next is not None or self.is_leaving:
                core.revoke(number)
        next_read = core.next_read()
        if next_read is not None:
            after, partitions = next_read
            page = [e for e in sim.events[after:] if partitions >> e.key % PARTITIONS & 1][:40]
            for found in page:
                core.offer(found)
            core.read_until(page[-1].position if len(page) == 40 else len(sim.events))
        for item in core.take(sim.now):
            self.start(item)
        if core.has_progress and not self.is_reporting:
            self.is_reporting = True
            delay = 0.001 if core.is_urgent else 0.1
            sim.after(delay, self.prepare_commit)
        if self.is_leaving and not core.partitions:
            sim.commit(self, LeaveGroup(GROUP, 1))
            self.is_alive = False

    def prepare_commit(self) -> None:
        if self.is_alive:
            self.reports += 1
            self.sim.commit(self, CommitOffsets(GROUP, 1, self.reports, self.core.prepare_commit()))
            self.core.committed()
            self.is_reporting = False

    def start(self, item: EventDelivery | DeadLetter) -> None:
        sim, found = self.sim, item.stored
        if isinstance(item, DeadLetter):
            sim.dead[found.position] = item.attempts
            self.core.handled(found)
            return
        sim.begins(self, item)
        handler = sim.handlers[found.position]

        def end() -> None:
            if not self.is_alive:
                return
            sim.running.pop((self.session, found.position))
            if handler.ends_process:
                self.crash()
            elif item.attempt <= handler.failures:
                self.core.failed(found, "raised", sim.now)
            else:
                sim.handled[found.position] += 1
                self.core.handled(found)

        sim.after(handler.duration, end)

    def crash(self) -> None:
        """Crash the process and start another. The old session expires later."""
        sim = self.sim
        self.is_alive = False
        for session, position in [*sim.running]:
            if session == self.session:
                del sim.running[session, position]
        sim.after(0.5, lambda: sim.state_machine.on_sessions_ended((self.session,), STAMP))
        sim.after(0.2, sim.join)


class Simulation:
    """The consumers of one group, and its events."""

    def __init__(self, seed: int, *, ordered: bool, attempts: int = ATTEMPTS) -> None:
        self.random = Random(seed)
        self.attempts = attempts
        self.ordered = ordered
        self.now = 0.0
        self.state_machine = GroupStateMachine()
        self.events: list[StoredEvent] = []
        self.handlers: dict[int, Handler] = {}
        self.handled: Counter[int] = Counter()
        self.dead: dict[int, int] = {}
        self.last_started: Counter[int] = Counter()
        self.running: dict[tuple[int, int], int] = {}
        """The key of each running event, by session and position."""
        self.order: dict[int, int] = {}
        """The last event started for each key."""
        self.members: list[Member] = []
        self._heap: list[tuple[float, int, object]] = []
        self._number = 0

    def after(self, delay: float, action: object) -> None:
        self._number += 1
        heappush(self._heap, (self.now + delay, self._number, action))

    def commit(self, member: Member, command: Command) -> None:
        self.state_machine.apply(member.session, encode(command), STAMP)
        self.state_machine.check()

    def join(self) -> None:
        self.members.append(Member(self, len(self.members) + 1))

    def publish(self) -> None:
        position = len(self.events) + 1
        dice = self.random.random()
        self.handlers[position] = Handler(
            self.random.choice((0.001, 0.01, 0.3)),
            failures=min(self.random.randint(1, 3), self.attempts - 1) if dice < 0.1 else 0,
            ends_process=dice > 0.995,
        )
        key = key_hash(f"k{self.random.randrange(KEYS)}", position)
        self.events.append(StoredEvent(position, key, b"x"))

    def begins(self, member: Member, item: EventDelivery) -> None:
        found = item.stored
        if self.ordered:
            assert found.key not in self.running.values(), (
                "two events with the same key ran concurrently"
            )
            before = self.order.get(found.key, 0)
            missing = [
                event.position
                for event in self.events[before : found.position - 1]
                if event.key == found.key
                and not self.handled[event.position]
                and event.position not in self.dead
            ]
            assert not missing, f"{found.position} overtakes {missing}"
            self.order[found.key] = max(before, found.position)
        self.last_started[found.position] += 1
        self.running[member.session, found.position] = found.key

    def run(self) -> None:
        for _ in range(3):
            self.join()
        for _ in range(EVENTS):
            self.after(self.random.random() * 10, self.publish)
        for _ in range(4):
            self.after(self.random.random() * 10, self.disturb)
        while self._heap and self.now < 300 and not self.is_done():
            self.now, _, action = heappop(self._heap)
            action()  # type: ignore[operator]
            for member in self.members:
                member.step()
            if not self._heap or self._heap[0][0] > self.now + 0.5:
                self.after(0.5, lambda: None)

    def disturb(self) -> None:
        member = self.random.choice([m for m in self.members if m.is_alive and not m.is_leaving])
        if self.random.random() < 0.5:
            member.crash()
        else:
            member.is_leaving = True
            self.after(0.1, self.join)

    def is_done(self) -> bool:
        return len(self.events) == EVENTS and len(self.handled.keys() | self.dead) == EVENTS


@pytest.mark.slow
@pytest.mark.guarantee("durable-events", "Durability, order and at-least-once delivery")
@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.seeds(4)
def test_each_event_is_handled_in_order_or_becomes_a_dead_letter(
    seed: int, ordered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:  # Force many events to be reread.
        monkeypatch.setattr(limits, "EVENTS_PENDING", 8)
        monkeypatch.setattr(limits, "EVENTS_PENDING_PER_KEY", 2)
    sim = Simulation(seed, ordered=ordered)
    sim.run()

    killers = {p for p, handler in sim.handlers.items() if handler.ends_process}
    assert sim.is_done(), f"missing after {sim.now} s"
    assert set(sim.dead) == killers, "only events that crash their process become dead letters"


@pytest.mark.guarantee("durable-events", "Poison messages")
@pytest.mark.seeds(3)
def test_poison_event_does_not_dead_letter_its_neighbors_even_with_a_single_attempt(
    seed: int,
) -> None:
    sim = Simulation(seed, ordered=True, attempts=1)
    sim.run()

    assert sim.is_done(), f"missing after {sim.now} s"
    assert set(sim.dead) == {p for p, handler in sim.handlers.items() if handler.ends_process}


@pytest.mark.guarantee("durable-events", "Retries and dead letters")
@pytest.mark.seeds(10)
def test_keys_whose_events_all_fail_do_not_hold_up_the_others(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "EVENTS_PENDING", 16)
    monkeypatch.setattr(limits, "EVENTS_PENDING_PER_KEY", 4)
    random = Random(seed)
    keys = range(0, 12 * PARTITIONS, PARTITIONS)  # All in partition 0.
    failing = random.sample(keys, 6)
    log = [StoredEvent(n + 1, random.choice([*keys, *failing * 3]), b"x") for n in range(300)]
    ended: dict[int, list[int]] = {key: [] for key in keys}
    core, running = ConsumerCore(attempts=3), list[EventDelivery | DeadLetter]()
    core.assign(PartitionProgress(0, 0), 0)
    next_read, stored = None, 0
    now = healthy_until = 0.0
    while sum(map(len, ended.values())) < len(log):
        assert now < 1000.0, "some events are never handled"
        stored = min(len(log), stored + random.randrange(50))
        next_read = None if core.waits_for_read else next_read
        if next_read is None:
            next_read = core.next_read()
        elif next_read[0] < stored and random.random() < 0.5:  # Events are handled meanwhile.
            page = log[next_read[0] : min(stored, next_read[0] + random.randrange(1, 100))]
            for found in page:
                core.offer(found)
            core.read_until(page[-1].position)
            next_read = None
        running += core.take(now)
        assert len({item.stored.key for item in running}) == len(running), (
            "two events with the same key ran concurrently"
        )
        random.shuffle(running)
        for _ in range(random.randrange(len(running) + 1)):
            item = running.pop()
            key = item.stored.key
            if key in failing and isinstance(item, EventDelivery):
                core.failed(item.stored, "raised", now)
                continue
            core.handled(item.stored)
            ended[key].append(item.stored.position)
            if key not in failing:
                healthy_until = now
        if not running:
            now += 0.1
            if now < 20 and random.random() < 0.05:  # Another consumer takes over.
                core.revoke(0)
                (progress,) = core.prepare_commit()
                core, next_read = ConsumerCore(attempts=3), None
                core.assign(msgspec.structs.replace(progress, releases=False), stored)
    for key, positions in ended.items():
        assert positions == [found.position for found in log if found.key == key]
    assert healthy_until < 30.0 < now


def test_full_partition_misses_no_events_while_others_are_read() -> None:
    core, events = ConsumerCore(attempts=1), list[StoredEvent]()
    for partition in (0, 1):
        core.assign(PartitionProgress(partition, 0), 0)
    running = []

    def read() -> None:
        next_read = core.next_read()
        if next_read is not None:
            after, partitions = next_read
            for found in events[after:]:
                if partitions >> found.key & 1:
                    core.offer(found)
            core.read_until(len(events))
        running.extend(core.take(0.0))

    for key in (*[0] * (limits.EVENTS_PENDING + 40), 1):
        events.append(StoredEvent(len(events) + 1, key, b""))
        read()
    handled = []
    while running:
        found = running.pop(0).stored
        core.handled(found)
        handled.append(found)
        read()

    assert sorted(handled, key=lambda found: found.position) == events


def test_consumer_with_different_topics_can_only_join_an_empty_group() -> None:
    state_machine = GroupStateMachine()

    def join(session: int, *patterns: str) -> GroupCommandApplied | CommandRejected:
        command = encode(JoinGroup(GROUP, 1, 0, patterns=patterns))
        return GroupStateMachine.decode_result(
            state_machine.apply(SessionId(session), command, STAMP).result
        )

    assert join(1, "order.placed", "order.paid") == GroupCommandApplied(has_created=True)
    assert join(2, "order.paid", "order.placed") == GroupCommandApplied()
    rejected = join(3, "order.placed")
    assert isinstance(rejected, CommandRejected)
    assert (
        "'g' is already subscribed to different topics: order.paid, order.placed"
        in rejected.message
    )
    state_machine.on_sessions_ended((SessionId(1), SessionId(2)), STAMP)
    assert join(3, "order.placed") == GroupCommandApplied()


def group_with_a_stopping_consumer() -> GroupStateMachine:
    """Session 1 is stopping and still owns partition 0, and session 2 owns all the others."""
    state_machine = GroupStateMachine()
    for session in (1, 2):
        state_machine.apply(SessionId(session), encode(JoinGroup(GROUP, 1, 0)), STAMP)
    stop = CommitOffsets(GROUP, consumer=1, number=1, progress=(), still_owned=(0,))
    state_machine.apply(SessionId(1), encode(stop), STAMP)
    return state_machine


def test_stopping_consumer_receives_no_new_partitions() -> None:
    state_machine = group_with_a_stopping_consumer()

    state_machine.apply(SessionId(2), encode(LeaveGroup(GROUP, 1)), STAMP)

    assert list(state_machine.owned(GROUP, (SessionId(1), 1))) == [0]


def test_end_of_a_session_counts_as_a_crash_unless_its_consumer_was_stopping() -> None:
    state_machine = group_with_a_stopping_consumer()

    state_machine.on_sessions_ended((SessionId(1), SessionId(2)), STAMP)

    crashes = [partition.progress.crashes for partition in state_machine.groups[GROUP].partitions]
    assert crashes == [0] + [1] * (PARTITIONS - 1)
