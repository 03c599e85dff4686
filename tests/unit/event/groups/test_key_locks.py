"""A retry and a broker's event never run with one key, however replicas and commits are delayed."""

from collections import deque
from copy import deepcopy
from random import Random

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import Index, SessionId, Term
from microos.event._groups.commands import Command, CommitOffsets, JoinGroup, LeaveGroup
from microos.event._groups.group import ConsumerGroup
from microos.event._groups.key_locks import KeyLocker
from microos.event._groups.state_machine import GroupStateMachine
from microos.raft.entry import CommandStamp

SESSION = SessionId(1)
KEYS = range(3)


class Consumer:
    def __init__(self, number: int) -> None:
        self.number = number
        self.pending: set[int] = set()
        self.retrying: set[int] = set()
        self.running: set[int] = set()
        self.locker = KeyLocker((SESSION, number), self.pending, lambda: self.running)
        self.unseen: deque[ConsumerGroup] = deque()
        """The states of the group that its replica has yet to go through."""
        self.commit: CommitOffsets | None = None
        self.commits = 0


class Group:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.state = GroupStateMachine()
        self.consumers: list[Consumer] = []
        self.joins = 0

    def apply(self, command: Command) -> None:
        self.state.apply(SESSION, encode(command), CommandStamp(1, Index(1), Term(1), 0))
        group = self.state.groups["g"]
        copy = ConsumerGroup(("a",), deepcopy(group.consumers), [], lock_count=group.lock_count)
        for consumer in self.consumers:
            consumer.unseen.append(copy)

    def join(self) -> None:
        self.joins += 1
        consumer = Consumer(self.joins)
        self.consumers.append(consumer)
        self.apply(JoinGroup("g", consumer.number, 0, patterns=("a",), end=0))
        consumer.locker.follow(consumer.unseen.pop())

    def step(self, *, has_new_retries: bool) -> None:
        random = self.random
        consumer, key = random.choice(self.consumers), random.choice(KEYS)
        locker = consumer.locker
        match random.choice(["retry", "end retry", "event", "follow", "commit", "replace"]):
            case "retry" if key not in consumer.retrying:
                if has_new_retries and random.random() < 0.3:
                    consumer.pending.add(key)
                if key in consumer.pending and locker.may_retry(key):
                    consumer.retrying.add(key)
            case "end retry" if key in consumer.retrying and random.random() < 0.3:
                consumer.retrying.remove(key)
                if random.random() < 0.5:
                    locker.give_up(key)
                else:
                    consumer.pending.remove(key)
            case "event" if key in consumer.running:
                consumer.running.remove(key)
            case "event" if key not in locker.blocked:
                consumer.running.add(key)
            case "follow" if consumer.unseen:
                locker.follow(consumer.unseen.popleft())
            case "commit" if consumer.commit is None:
                if (locks := locker.prepare_commit()) is not None:
                    consumer.commits += 1
                    number = consumer.commits
                    consumer.commit = CommitOffsets("g", consumer.number, number, (), locks=locks)
            case "commit" if consumer.commit is not None:
                # A commit only returns once the consumer's own replica has applied it.
                self.apply(consumer.commit)
                consumer.commit = None
                locker.follow(consumer.unseen.pop())
                consumer.unseen.clear()
            case "replace" if has_new_retries and random.random() < 0.02:
                self.consumers.remove(consumer)
                self.apply(LeaveGroup("g", consumer.number))
                self.join()


@pytest.mark.slow
def test_retries_never_overlap_and_all_get_their_turn() -> None:
    for seed in range(20):
        group = Group(Random(seed))
        for _ in range(3):
            group.join()
        for step in range(12_000):
            group.step(has_new_retries=step < 3000)
            retrying = {key for each in group.consumers for key in each.retrying}
            assert not any(retrying & each.running for each in group.consumers), seed
        assert not any(each.pending or each.locker.blocked for each in group.consumers), seed


def test_a_lock_that_is_given_up_unanswered_does_not_keep_later_ones_waiting() -> None:
    group = Group(Random(0))
    group.join()
    group.join()
    retrier = group.consumers[0]

    def commit(consumer: Consumer) -> None:
        if (locks := consumer.locker.prepare_commit()) is not None:
            consumer.commits += 1
            group.apply(CommitOffsets("g", consumer.number, consumer.commits, (), locks=locks))
            for each in group.consumers:
                each.locker.follow(each.unseen[-1])

    retrier.pending.add(1)
    assert not retrier.locker.may_retry(1)
    commit(retrier)
    retrier.pending.clear()  # A rebalance takes the retry away before the other one has answered.
    commit(retrier)

    retrier.pending.add(2)
    assert not retrier.locker.may_retry(2)
    for consumer in group.consumers * 3:
        commit(consumer)
    assert retrier.locker.may_retry(2)
