"""A window is only limited by a delay that the writes in flight can have caused."""

from microos._kernel.writes.window import BURST_MAX, DELAY_MAX, GROWTH_MAX, WINDOW_MIN, WriteWindow


def test_a_trickle_over_a_jittery_link_does_not_hold_up_the_next_burst() -> None:
    window = WriteWindow()
    for second, latency in enumerate([0.1, 0.6, 0.2]):
        window.record_answer(second, second + latency, in_flight=1000, is_small=True)
    assert window.allows(BURST_MAX - 1, now=2.2, has_waited=False)


def test_a_distant_destination_is_only_limited_once_writes_queue() -> None:
    window = WriteWindow()
    window.record_answer(0.0, 0.3, in_flight=10 * WINDOW_MIN, is_small=True)
    assert window.size > 10 * WINDOW_MIN

    window.record_answer(1.0, 2.0, in_flight=10 * WINDOW_MIN, is_small=True)
    assert not window.allows(10 * WINDOW_MIN, now=2.0, has_waited=False)


def test_a_backlog_without_answers_stops_growing() -> None:
    window = WriteWindow()
    assert window.allows(WINDOW_MIN, now=0.0, has_waited=False)
    assert not window.allows(WINDOW_MIN + 1, now=DELAY_MAX, has_waited=False)


def test_a_destination_that_has_become_slower_gets_its_window_back() -> None:
    window = WriteWindow()
    window.record_answer(0.0, 0.01, in_flight=1000, is_small=True)
    for second in range(1, 20):
        window.record_answer(second, second + 1.0, in_flight=window.size, is_small=True)
    assert window.size > 10 * WINDOW_MIN


def test_one_election_that_delays_two_rounds_refuses_no_write() -> None:
    window = WriteWindow()
    window.record_answer(0.0, 0.01, in_flight=1000, is_small=True)
    for sent_at in (0.005, 0.1, 0.2):
        window.record_answer(sent_at, 0.7, in_flight=1000, is_small=True)
    assert window.time_needed < 0.2

    window.record_answer(0.7, 1.4, in_flight=1000, is_small=True)
    assert window.time_needed > 0.7


def test_one_quick_answer_does_not_release_the_whole_queue() -> None:
    window = WriteWindow()
    window.record_answer(0.0, 0.001, in_flight=WINDOW_MIN, is_small=True)
    assert WINDOW_MIN < window.size <= GROWTH_MAX * WINDOW_MIN


def test_one_slow_round_as_in_an_election_is_no_reason_to_refuse_writes() -> None:
    window = WriteWindow()
    window.record_answer(0.0, 0.01, in_flight=1000, is_small=True)
    window.record_answer(1.0, 3.0, in_flight=1000, is_small=True)
    assert window.time_needed < 0.1

    window.record_answer(3.0, 5.0, in_flight=1000, is_small=True)
    assert window.time_needed > 2.0
