"""A record counts for everyone or for nobody, and damage is never taken for a torn append."""

from random import Random

import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.errors import ConflictError, UncertainError
from microos.kv._memory.journal import (
    HEAD_SIZE,
    MARK_SPAN,
    JournalDamagedError,
    JournalRecord,
    fold,
    fold_many,
    frame_of,
)
from microos.kv._memory.journal_view import ENTRY_MAX
from microos.ring.entry import cost_of, slot_of_name, value_of, version_of, version_to_int
from microos.ring.messages import Increment
from tests.support.seeds import current_seed
from tests.unit.kv.memory.journals import BUCKET, INCR, NOW_MS, Member, put, put_if, write

KEY = BUCKET + b"key"
FRAME_SIZE = len(frame_of(JournalRecord(1, NOW_MS, KEY, *put(b"1"))))


def member_with(*values):
    member = Member()
    member.begin()
    for value in values:
        assert write(member.view(), KEY, put(value))
    return member


def end_segment(member):
    member.replica.take_back()


ENDINGS = [end_segment, Member.restart]


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDINGS)
@pytest.mark.parametrize("later_writes", [0, 3])
def test_an_append_that_is_torn_at_any_byte_never_counts(end, later_writes):
    for size in range(1, FRAME_SIZE):
        member = member_with(b"1")
        member.journal.tears_next_append = size

        outcomes = [write(member.view(), KEY, put(b"2")) for _ in range(1 + later_writes)]

        assert not any(outcomes)
        assert value_of(member.view().read(KEY)) == b"1"
        end(member)
        assert value_of(member.stored(KEY)) == b"1"


def flip(journal, index):
    journal.tail[index] ^= 0x10


def cut(journal, index):
    del journal.tail[index:]


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDINGS)
@pytest.mark.parametrize("damage", [flip, cut])
def test_damage_to_any_byte_of_an_acknowledged_record_is_reported(end, damage):
    for index in range(2 * FRAME_SIZE):
        member = member_with(b"1", b"2")

        damage(member.journal, index)

        with pytest.raises(JournalDamagedError):
            member.view().read(KEY)
        with pytest.raises(JournalDamagedError):
            end(member)


@pytest.mark.parametrize("end", ENDINGS)
def test_a_record_in_the_place_of_a_lost_one_does_not_hide_the_loss(end):
    member = member_with(b"1", b"2")
    cut(member.journal, FRAME_SIZE)

    assert isinstance(write(member.view(), BUCKET + b"new", put(b"3")), UncertainError)

    with pytest.raises(JournalDamagedError):
        end(member)


@pytest.mark.parametrize("end", ENDINGS)
def test_a_file_of_zeros_is_not_taken_for_an_empty_journal(end):
    member = member_with(b"1")

    member.journal.head[:] = bytes(HEAD_SIZE)
    member.journal.tail[:] = bytes(FRAME_SIZE)

    with pytest.raises(JournalDamagedError):
        end(member)


def test_a_write_is_not_acknowledged_if_damage_has_hidden_it_from_the_last_scan():
    member = member_with()

    def damage_and_restart():
        if member.journal.tail:
            member.table.on_step = bool
            flip(member.journal, 20)
            member.restart()

    member.table.on_step = damage_and_restart

    assert isinstance(write(member.view(), KEY, put(b"1")), UncertainError)


def test_a_deleted_journal_costs_a_running_member_nothing():
    member = member_with(b"1")
    view = member.view()
    view.read(KEY)

    member.tables.remove_journal(member.table.name, 1)
    member.owner.catch_up()

    assert member.owner.is_spent
    assert write(view, KEY, put(b"2")) is None
    member.begin()
    assert value_of(view.read(KEY)) == b"1"
    assert write(view, KEY, put(b"3"))


def test_nothing_is_written_to_the_journal_of_a_deleted_table():
    member = member_with()

    del member.disk.tables[member.table.name]

    with pytest.raises(FileNotFoundError, match="withdrawn"):
        write(member.view(), KEY, put(b"1"))


def test_a_successor_reports_a_deleted_journal():
    member = member_with(b"1")
    member.tables.remove_journal(member.table.name, 1)

    with pytest.raises(FileNotFoundError):
        member.restart()


def test_a_segment_ends_on_a_full_disk_and_its_file_goes_after_the_next_commit():
    member = member_with(b"1")
    view = member.view()
    member.disk.full = True

    assert write(view, KEY, put(b"2")) is None
    assert value_of(member.stored(KEY)) == b"1"
    member.disk.full = False
    assert write(view, KEY, put(b"3")) is None

    member.begin()
    assert list(member.table.journals) == [2]
    assert write(view, KEY, put(b"4"))


def test_appends_that_keep_stalling_send_writes_to_the_member_for_a_while():
    member = member_with()
    now = [0.0]
    view = member.view(lambda: now[0])
    member.table.on_step = lambda: now.__setitem__(0, now[0] + 0.1)

    outcomes = [write(view, KEY, put(b"1")) for _ in range(3)]

    assert [outcome is not None for outcome in outcomes] == [True, True, False]
    now[0] += 2
    assert write(view, KEY, put(b"1"))


def test_appends_that_keep_raising_are_uncertain_and_then_left_to_the_member():
    member = member_with()
    view = member.view()

    def fail_after_the_append():
        if member.journal.unfinished:
            raise OSError("the disk has failed")

    member.table.on_step = fail_after_the_append

    outcomes = [write(view, KEY, put(b"1")) for _ in range(3)]

    assert [type(each) for each in outcomes] == [UncertainError, UncertainError, type(None)]


@pytest.mark.parametrize("is_appended", [False, True])
def test_the_version_of_an_uncertain_put_is_between_earlier_and_later_writes(
    is_appended, monkeypatch
):
    member = member_with()
    earlier = write(member.view(), KEY, put(b"1"))
    kind = type(member.tables.open_journal(member.table.name, 1, HEAD_SIZE))
    append = kind.append

    def fail(file, frame):
        if is_appended:
            append(file, frame)
        raise OSError("the disk has failed")

    with monkeypatch.context() as patch:
        patch.setattr(kind, "append", fail)
        error = write(member.view(), KEY, put(b"2"))

    if is_appended:
        assert error.facts["version"] < version_to_int(version_of(member.view().read(KEY)))
    assert earlier < error.facts["version"] < write(member.view(), KEY, put(b"3"))


def test_the_retry_of_a_later_uncertain_put_is_not_taken_for_that_of_an_earlier_one(monkeypatch):
    member = member_with(b"1")
    view = member.view()

    def fail(file, frame):
        raise OSError("the disk has failed")

    kind = type(member.tables.open_journal(member.table.name, 1, HEAD_SIZE))
    monkeypatch.setattr(kind, "append", fail)
    first, second = (write(view, KEY, put(value)) for value in (b"2", b"3"))

    assert first.facts["version"] < second.facts["version"]


def test_folding_records_together_gives_the_same_entry_as_folding_each():
    pick = Random(current_seed()).choice

    def increment():
        return b"", None, Increment(pick([1, -1, 1 << 62]), pick([0, 5]), pick([True, False]))

    def other():
        value = pick([None, encode("text"), encode(7), encode((1 << 64) - 3)])
        return put(value, pick([0, 5]))

    for _ in range(2000):
        usual = increment()
        operations = [other(), *(pick([usual] * 9 + [increment(), other()]) for _ in range(4))]
        first, *rest = [
            (number.to_bytes(16), JournalRecord(1, NOW_MS + pick([0, 1, 2, 6]), KEY, *operation))
            for number, operation in enumerate(operations, 1)
        ]
        stored = expected = pick([None, fold(None, first[1], first[0])[0]])
        for version, record in rest:
            expected, _ = fold(expected, record, version)

        assert fold_many(stored, rest) == expected


@pytest.mark.parametrize("end", ENDINGS)
def test_a_worker_can_end_a_segment_for_all_and_keep_its_records(end):
    member = member_with(b"1")

    member.view().end_segment()

    assert write(member.view(), KEY, put(b"2")) is None
    assert value_of(member.view().read(KEY)) == b"1"
    end(member)
    assert value_of(member.stored(KEY)) == b"1"


def test_only_the_member_decides_that_a_key_has_expired():
    member = member_with()
    view = member.view()
    version = write(view, KEY, put(b"\1", ttl_ms=50))

    assert write(view, KEY, INCR, NOW_MS + 49) is None
    assert write(view, KEY, put_if(b"2", 0), NOW_MS + 60) is None
    assert write(view, KEY, put_if(b"2", version), NOW_MS + 48) > version


def test_a_paused_writer_does_not_renew_a_key_that_expired_before_the_segment():
    member = member_with()
    version = write(member.view(), KEY, put(b"1", ttl_ms=50))

    member.begin(now=1.06)

    assert write(member.view(), KEY, put_if(b"2", version), NOW_MS) is None


def test_a_conflict_appends_nothing():
    member = member_with(b"1")

    assert isinstance(write(member.view(), KEY, put_if(b"2", 0)), ConflictError)
    assert len(member.journal.tail) == FRAME_SIZE


def test_a_conditional_record_rules_out_puts_with_lower_versions():
    member = member_with()

    write(member.view(), KEY, INCR)

    assert member.replica.promises.highest[slot_of_name(KEY)] == version_of(member.stored(KEY))


@pytest.mark.parametrize("reserved", [KEY, BUCKET])
def test_reserved_keys_are_declined(reserved):
    member = Member()
    member.begin(reserved=[reserved])

    assert not member.view().accepts(BUCKET, KEY)
    assert write(member.view(), KEY, put(b"1")) is None
    assert not member.journal.tail


def test_the_largest_record_counts_and_a_larger_one_is_declined():
    member = member_with()
    name = BUCKET + bytes(2 * limits.KIB)
    value = bytes(ENTRY_MAX - len(put(b"")[0]))

    assert all(write(member.view(), name, put(value)) for _ in range(3))
    assert write(member.view(), name, put(value + b"!")) is None
    assert value_of(member.stored(name)) == value


def test_the_smallest_record_has_its_own_mark_and_costs_at_most_16_times_its_size():
    member = member_with()

    write(member.view(), BUCKET, (b"", None, Increment(1, is_evictable=True)), now_ms=0)

    size = len(member.journal.tail)
    assert size >= MARK_SPAN
    assert cost_of(BUCKET, member.stored(BUCKET)) <= 16 * size


def test_workers_stop_at_the_limit_and_when_the_member_is_far_behind():
    member = Member()
    member.begin(room=3 * FRAME_SIZE)
    view = member.view()
    assert [bool(write(view, KEY, put(b"1"))) for _ in range(4)] == [True, True, True, False]

    member.begin(room=3 * limits.MIB)
    while write(view, KEY, put(bytes(30_000))):
        pass
    assert len(member.journal.tail) < 2.1 * limits.MIB
    member.owner.catch_up()
    member.commit()
    assert write(view, KEY, put(b"1"))
