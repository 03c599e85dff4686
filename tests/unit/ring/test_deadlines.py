from math import ceil, inf

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from microos.ring.deadlines import BUCKETS_MIN, DeadlineQueue

times = st.floats(0.0, 1e6) | st.integers(0, 300).map(lambda tick: tick * 0.01)


def test_due_returns_oldest_tick_first_then_in_insertion_order() -> None:
    deadlines: DeadlineQueue[str] = DeadlineQueue()
    for key, at in (("c", 2.0), ("a", 1.001), ("b", 1.004), ("later", 2.001)):
        deadlines.add(key, at)

    assert deadlines.due(1.005) == []
    assert deadlines.due(2.0) == ["a", "b", "c"]
    assert deadlines.due(2.0) == []
    assert len(deadlines) == 1


def test_deadline_is_the_earliest_remaining_one() -> None:
    deadlines: DeadlineQueue[str] = DeadlineQueue(tick=0.5)
    deadlines.add("first", 1.2)
    deadlines.add("second", 7.0)

    assert deadlines.deadline == 1.5
    deadlines.remove("first", 1.2)
    assert deadlines.deadline == 7.0
    deadlines.remove("second", 7.0)
    assert deadlines.deadline == inf


def test_infinite_deadline_is_ignored() -> None:
    deadlines: DeadlineQueue[int] = DeadlineQueue()

    deadlines.add(1, inf)
    deadlines.remove(1, inf)
    deadlines.remove(2, 5.0)

    assert len(deadlines) == 0
    assert deadlines.deadline == inf


def test_empty_buckets_are_removed() -> None:
    deadlines: DeadlineQueue[int] = DeadlineQueue()
    deadlines.add(-1, 0.5)

    for key in range(10_000):
        deadlines.add(key, 1.0 + key)
        deadlines.remove(key, 1.0 + key)
        deadlines.check()

    assert len(deadlines._buckets) <= BUCKETS_MIN
    assert deadlines.due(1e9) == [-1]


@pytest.mark.parametrize("tick", [0.01, 0.1, 0.25, 1.0])
@given(at=times)
@example(at=5445.740000000001)  # Dividing by 0.01 rounds down to the previous tick.
def test_deadlines_expire_at_most_one_tick_late(tick: float, at: float) -> None:
    deadlines: DeadlineQueue[int] = DeadlineQueue(tick)

    deadlines.add(1, at)

    due = deadlines.deadline
    assert at <= due <= (at + tick) * (1 + 1e-12)
    assert deadlines.due(at) == ([1] if due == at else [])
    assert deadlines.due(due) == ([1] if due > at else [])


class CompareWithList(RuleBasedStateMachine):
    """Compares `DeadlineQueue` with a plain list of (tick, insertion order, deadline)."""

    def __init__(self) -> None:
        super().__init__()
        self.deadlines: DeadlineQueue[int] = DeadlineQueue(tick=0.25)
        self.model: list[tuple[int, int, float]] = []
        self.added = 0

    @rule(at=st.integers(0, 4000).map(lambda n: n / 16), count=st.integers(1, 40))
    def add(self, at: float, count: int) -> None:
        for place in range(count):
            self.added += 1
            self.deadlines.add(self.added, at + place)
            self.model.append((ceil((at + place) * 4), self.added, at + place))

    @rule(share=st.floats(0.0, 1.0))
    def remove_oldest(self, share: float) -> None:
        removed = self.model[: int(share * len(self.model))]
        for _, key, at in removed:
            self.deadlines.remove(key, at)
        self.model = self.model[len(removed) :]

    @rule(now=st.floats(0.0, 300.0))
    def due(self, now: float) -> None:
        expected = sorted(entry for entry in self.model if entry[0] * 0.25 <= now)

        assert self.deadlines.due(now) == [key for _, key, _ in expected]

        self.model = [entry for entry in self.model if entry[0] * 0.25 > now]

    @invariant()
    def agrees(self) -> None:
        self.deadlines.check()
        assert len(self.deadlines) == len(self.model)
        first = min((tick * 0.25 for tick, _, _ in self.model), default=inf)
        assert self.deadlines.deadline == first


TestCompareWithList = CompareWithList.TestCase
TestCompareWithList.settings = settings(max_examples=20)
