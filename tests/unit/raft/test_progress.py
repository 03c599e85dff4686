from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from microos._base.overload.window import TransferWindow
from microos._base.types import Index
from microos.raft.progress import FollowerProgress, Inflights, ProgressState


def progress(next: int = 5, *, window: int = 4) -> FollowerProgress:
    return FollowerProgress(Index(next), window=Inflights(window, TransferWindow(1000)))


def replicating(match: int = 4, *, window: int = 4) -> FollowerProgress:
    found = progress(match + 1, window=window)
    found.acknowledge(Index(match))
    found.become_replicate()
    return found


class ReorderedResponses(RuleBasedStateMachine):
    """Responses arrive out of order, late or more than once."""

    def __init__(self) -> None:
        super().__init__()
        self.progress = progress(1)
        self.match = 0
        self.last = 0

    @rule(count=st.integers(1, 3))
    def grow(self, count: int) -> None:
        self.last += count

    @precondition(lambda self: not self.progress.is_paused)
    @rule()
    def send(self) -> None:
        found = self.progress
        count = 0 if found.window.full else min(1, max(0, self.last + 1 - found.next))
        found.sent(Index(found.next - 1 + count), count, 10 * count, Index(0))

    @rule(index=st.integers(0, 12))
    def acknowledge(self, index: int) -> None:
        index = min(index, self.last)
        if self.progress.acknowledge(Index(index)):
            assert not self.progress.paused
        if self.progress.state is ProgressState.BACKTRACK:
            self.progress.become_replicate()
        elif self.progress.state is ProgressState.REPLICATE:
            self.progress.window.free(Index(index))

    @rule(rejected=st.integers(0, 12), hint=st.integers(0, 12))
    def reject(self, rejected: int, hint: int) -> None:
        found = self.progress
        before, is_backtracking = found.next, found.state is ProgressState.BACKTRACK
        lacks_match = is_backtracking and rejected == found.match == found.next - 1
        found.reject(Index(rejected), Index(hint))
        assert found.next <= before
        assert found.match == (0 if lacks_match else self.match)
        self.match = found.match

    @rule()
    def unreachable(self) -> None:
        if self.progress.state is ProgressState.REPLICATE:
            self.progress.start_backtracking()

    @rule(index=st.integers(1, 12))
    def snapshot(self, index: int) -> None:
        if self.progress.state is ProgressState.BACKTRACK and index <= self.last:
            self.progress.become_snapshot(Index(index))

    @rule()
    def snapshot_over(self) -> None:
        if self.progress.state is ProgressState.SNAPSHOT:
            self.progress.start_backtracking()

    @invariant()
    def progress_is_valid(self) -> None:
        self.progress.check()
        assert self.progress.match >= self.match
        assert self.progress.window.bytes == 10 * len(self.progress.window)
        self.match = self.progress.match


TestReorderedResponses = ReorderedResponses.TestCase
TestReorderedResponses.settings = settings(max_examples=40, stateful_step_count=30, deadline=None)


def test_backtracking_waits_for_its_response() -> None:
    found = progress()

    found.sent(Index(5), 1, 10, Index(0))

    assert found.is_paused
    assert found.next == 5


def test_replication_pipelines_up_to_the_window() -> None:
    found = replicating(window=2)

    found.sent(Index(5), 1, 10, Index(0))
    assert not found.is_paused
    found.sent(Index(6), 1, 10, Index(0))

    assert found.is_paused
    assert found.next == 7


def test_a_rejection_older_than_an_acknowledgement_is_ignored() -> None:
    found = replicating(match=4)

    assert not found.reject(Index(4), Index(0))
    assert found.state is ProgressState.REPLICATE


def test_a_rejection_of_another_append_is_ignored() -> None:
    found = progress(5)

    assert not found.reject(Index(2), Index(0))
    assert found.reject(Index(4), Index(1))
    assert found.next == 2


def test_a_follower_that_lacks_an_acknowledged_entry_gets_it_again() -> None:
    found = replicating(match=4)
    found.start_backtracking()

    assert found.reject(Index(4), Index(2))
    assert (found.match, found.next) == (0, 3)


def test_backtracking_continues_after_the_transferred_snapshot() -> None:
    found = progress(2)
    found.become_snapshot(Index(9))

    assert found.is_paused
    found.start_backtracking()

    assert found.next == 10


def test_a_hint_never_moves_next_back_to_an_acknowledged_entry() -> None:
    follower = progress(next=10)
    follower.acknowledge(Index(5))

    assert follower.reject(Index(9), hint=Index(2))

    assert follower.next == 6
