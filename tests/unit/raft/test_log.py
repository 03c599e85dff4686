import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.encoding.codec import encode
from microos._base.types import Index, Term
from microos.raft.entry import EntryKind, RaftEntry, SnapshotMark
from microos.raft.log import ENTRY_OVERHEAD, RaftLog, entry_size
from tests.unit.raft.network import configuration, entries

terms = st.lists(st.integers(1, 4), max_size=8).map(sorted)


def mark(index: int, term: int) -> SnapshotMark:
    return SnapshotMark(Index(index), Term(term), configuration("abc"))


def all_of(log: RaftLog) -> tuple[RaftEntry, ...]:
    return log.slice(log.first_index, log.last_index)


@pytest.mark.slow
@given(own=terms, new=terms.filter(bool), start=st.integers(0, 8))
@settings(max_examples=150, deadline=None)
def test_merging_truncates_only_at_a_conflict(own: list[int], new: list[int], start: int) -> None:
    start = min(start, len(own))
    whole = [*own[:start], *(max(term, *own[:start], 1) for term in new)]
    log, sent = RaftLog(entries(*own)), entries(*whole)[start:]

    cut = log.merge(sent, Index(0))

    log.check()
    agrees = own[: len(whole)] == whole[: len(own)]
    longer = own if len(own) > len(whole) else whole
    assert all_of(log) == entries(*(longer if agrees else whole))
    assert (cut is None) == agrees
    assert log.merge(sent, Index(0)) is None


@pytest.mark.slow
@given(own=terms, index=st.integers(0, 10), term=st.integers(0, 5), compacted=st.integers(0, 8))
@settings(max_examples=150, deadline=None)
def test_newest_not_above_finds_the_last_entry_up_to_a_term(
    own: list[int], index: int, term: int, compacted: int
) -> None:
    log = RaftLog(entries(*own))
    compacted = min(compacted, len(own))
    if compacted:
        log.compact(mark(compacted, own[compacted - 1]), Index(compacted + 1))

    found, found_term = log.find_conflict_by_term(Index(index), Term(term))

    model = max((i for i in range(min(index, len(own)) + 1) if ([0, *own])[i] <= term), default=0)
    if model >= compacted:
        assert (found, found_term) == (model, ([0, *own])[model])
    else:
        # The term of a compacted entry is unknown.
        assert (found, found_term) == (min(index, compacted - 1), 0)


@given(own=terms.filter(bool), first=st.integers(1, 9), behind=st.integers(0, 3))
@settings(max_examples=100, deadline=None)
def test_compaction_keeps_the_later_entries(own: list[int], first: int, behind: int) -> None:
    log, first = RaftLog(entries(*own)), min(first, len(own) + 1)
    upto = min(len(own), first - 1 + behind) or 1

    log.compact(mark(upto, own[upto - 1]), Index(first))

    log.check()
    assert log.first_index == first
    assert all_of(log) == entries(*own)[first - 1 :]
    assert [log.term(Index(i)) for i in range(first, len(own) + 1)] == own[first - 1 :]
    assert log.term(Index(first - 1)) == ([0, *own])[first - 1]
    assert first < 3 or log.term(Index(first - 2)) is None


@given(
    own=terms.filter(bool), compacted=st.integers(0, 8), bound=st.integers(0, 300), data=st.data()
)
@settings(max_examples=100, deadline=None)
def test_first_within_finds_the_longest_run_that_fits(
    own: list[int], compacted: int, bound: int, data: st.DataObject
) -> None:
    log, compacted = RaftLog(entries(*own)), min(compacted, len(own))
    if compacted:
        log.compact(mark(compacted, own[compacted - 1]), Index(compacted + 1))
    index = data.draw(st.integers(1, len(own)))

    first = log.first_within(Index(index), bound)

    sizes = {entry.index: entry_size(entry) for entry in all_of(log)}
    assert sum(sizes[Index(i)] for i in range(first, index + 1)) <= bound
    before = sizes.get(Index(first - 1))
    assert before is None or before + sum(sizes[Index(i)] for i in range(first, index + 1)) > bound


@given(own=terms.filter(bool), first=st.integers(1, 8), covered=st.integers(1, 8))
@settings(max_examples=100, deadline=None)
def test_a_recovered_log_ends_at_the_last_entry(own: list[int], first: int, covered: int) -> None:
    covered = min(covered, len(own))
    first = min(first, covered + 1)

    log = RaftLog(entries(*own)[first - 1 :], mark(covered, own[covered - 1]))

    log.check()
    assert (log.last_index, log.last_term) == (len(own), own[-1])
    assert log.stable == log.submitted == len(own)
    assert log.first_index <= covered + 1
    assert all_of(log) == entries(*own)[log.first_index - 1 :]


def test_compaction_keeps_the_last_configuration_that_the_snapshot_covers() -> None:
    groups = [configuration(voters) for voters in ("abc", "abd", "abe")]
    changes = [
        RaftEntry(Term(1), Index(index), 0, EntryKind.CONFIGURATION, encode(group))
        for index, group in enumerate(groups, 1)
    ]
    log = RaftLog(changes)

    log.compact(SnapshotMark(Index(2), Term(1), groups[1]), Index(3))

    assert log.configurations(Index(0)) == groups[1:]


def test_a_snapshot_that_contradicts_the_log_replaces_it() -> None:
    log = RaftLog(entries(1, 1, 1), mark(2, 2))

    assert (log.first_index, log.last_index, log.last_term) == (3, 2, 2)


def test_overwritten_entries_are_handed_out_again() -> None:
    log = RaftLog(entries(1))
    log.append(entries(1, 1, first=2))
    log.take_batch()

    log.merge(entries(2, first=2), Index(1))

    assert log.take_batch() == (entries(2, first=2), None)
    assert log.take_batch() == ((), None)


def test_durability_of_an_overwritten_entry_does_not_count() -> None:
    log = RaftLog(entries(1))
    log.append(entries(1, 1, first=2))
    log.take_batch()
    log.merge(entries(2, 2, first=2), Index(1))
    log.take_batch()

    log.persisted(Index(3), Term(1))
    assert log.stable == 1
    log.persisted(Index(3), Term(2))

    assert log.stable == 3


def test_a_conflict_with_a_committed_entry_is_an_error() -> None:
    with pytest.raises(AssertionError, match="committed"):
        RaftLog(entries(1, 1)).merge(entries(2, first=2), Index(2))


def test_a_slice_is_limited_but_never_empty() -> None:
    log = RaftLog(entries(1, 1, 1))
    size = 3 + ENTRY_OVERHEAD

    assert len(log.slice(Index(1), Index(3), bytes_max=1)) == 1
    assert len(log.slice(Index(1), Index(3), bytes_max=2 * size)) == 2
    assert len(log.slice(Index(1), Index(3), count_max=2)) == 2


def test_a_received_snapshot_is_pending_until_it_is_restored() -> None:
    log = RaftLog(entries(1, 1))

    log.restore(mark(9, 3))

    assert log.take_batch() == ((), mark(9, 3))
    assert log.take_batch() == ((), None)
    log.restored(Index(8))
    assert log.pending == mark(9, 3)
    log.restored(Index(9))
    assert log.pending is None
