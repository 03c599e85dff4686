"""The replicated event log, without a node."""

from random import Random

import msgspec
import pytest

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.types import pack_position
from microos._kernel.consensus.retention import ClockReading
from microos.event._log.commands import ExpireEvents, PublishEvents, PublishResult, SetRetention
from microos.event._log.ids import BLOCK_DURATION, WINDOW, IdWindow, IdWindowSnapshot
from microos.raft.state_machine import CommandRejected
from tests.unit.event.log.applied_log import RECORD, Log

FIRST = pack_position(1, 1)
"""The position of the first event."""

DAY = 86400.0


def test_id_can_be_reused_after_ten_idle_minutes() -> None:
    log = Log()
    assert log.publish(id="a") == PublishResult((FIRST,))
    log.time += WINDOW
    assert log.publish(id="a") == PublishResult((FIRST,), (0,))
    log.time += 1
    assert log.publish(id="a") == PublishResult((FIRST + 2,))


@pytest.mark.slow
@pytest.mark.guarantee("durable-events", "Deduplication")
def test_ids_are_deduplicated_for_ten_minutes_even_after_a_snapshot() -> None:
    random = Random(0)
    decode: Decoder[IdWindowSnapshot] = Decoder(IdWindowSnapshot)
    window, known, time = IdWindow(IdWindowSnapshot()), dict[str, tuple[int, int]](), 0
    for position in range(1, 20_000):
        time += random.choice((0, 1000, WINDOW // 1000))
        window.expire(time)
        if position % 1000 == 0:
            window = IdWindow(decode(encode(window.snapshot())))
            window.check()
        id = f"{random.randrange(3000)}"
        found, before = window.find("order", id), known.get(id)
        if before is not None and time - before[1] <= WINDOW:
            assert found == before[0]
        elif found is None or before is None:
            assert found is None
            window.add("order", id, position, time)
            known[id] = position, time
        else:  # IDs expire in blocks.
            assert found == before[0]
            assert time - before[1] <= WINDOW + BLOCK_DURATION


def test_full_topic_accepts_a_duplicate_event() -> None:
    log = Log()
    size = len(encode(msgspec.structs.replace(RECORD, id="a")))
    log.apply(SetRetention(quotas={RECORD.topic: size}))
    assert log.publish(id="a") == PublishResult((FIRST + 1,))
    assert log.publish(id="a") == PublishResult((FIRST + 1,), (0,))
    assert isinstance(log.publish(id="b"), CommandRejected)


@pytest.mark.parametrize(
    "fields",
    [
        {"topic": ""},
        {"time": 1 << 57},
        {"origin": "a" * (limits.EVENT_STRING_LENGTH + 1)},
        {"data": "text"},
    ],
)
def test_event_that_readers_could_not_decode_is_rejected(fields: dict[str, object]) -> None:
    log = Log()
    assert isinstance(log.publish(**fields), CommandRejected)
    assert log.state_machine.last == 0


def test_positions_increase_even_if_a_command_has_more_events_than_log_entries() -> None:
    log = Log()

    batch = log.apply(PublishEvents((encode(RECORD),) * 3))
    single = log.publish()

    assert batch == PublishResult((FIRST, FIRST + 1, FIRST + 2))
    assert single == PublishResult((FIRST + 3,))


def test_an_event_that_precedes_the_first_reading_after_downtime_outlives_the_old_ones() -> None:
    log = Log()
    log.apply(ExpireEvents(ClockReading((1, 1), wall=0.0)))
    log.publish(topic="old")
    old = log.state_machine.last
    log.term = 2
    log.publish(topic="new")

    log.apply(ExpireEvents(ClockReading((1, 2), wall=31 * DAY)))

    assert log.state_machine.expired == old
    assert not log.state_machine.closed
    assert list(log.state_machine.open.topics) == ["new"]


def test_a_first_reading_that_an_election_has_delayed_ages_no_event() -> None:
    log = Log()
    log.publish()
    log.term = 2
    log.apply(ExpireEvents(ClockReading((1, 1), wall=20_000 * DAY)))

    log.term = 3
    log.apply(ExpireEvents(ClockReading((1, 3), wall=20_000 * DAY)))
    assert log.state_machine.expired < log.state_machine.last

    log.term = 4
    log.apply(ExpireEvents(ClockReading((1, 4), wall=20_031 * DAY)))
    assert log.state_machine.expired == log.state_machine.last


def test_a_reading_that_an_election_has_delayed_does_not_hide_the_downtime() -> None:
    log = Log()
    log.apply(ExpireEvents(ClockReading((1, 1), wall=0.0)))
    log.publish()
    log.term = 2

    log.apply(ExpireEvents(ClockReading((1, 1), wall=1.0)))
    log.apply(ExpireEvents(ClockReading((1, 2), wall=31 * DAY)))

    assert log.state_machine.expired == log.state_machine.last
