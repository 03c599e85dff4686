"""A transfer window follows the queueing delay."""

from microos._base.overload.window import WINDOW_MIN, TransferWindow

ROUND_TRIP, DELAY_MAX = 1.0, 0.2


def full_window() -> TransferWindow:
    window = TransferWindow(8 * WINDOW_MIN, DELAY_MAX)
    window.measure(0.0, ROUND_TRIP)
    for _ in range(4):
        window.acknowledge(window.size, window.size)
    assert window.size == 8 * WINDOW_MIN
    return window


def test_queueing_halves_the_window_once_per_round_trip_down_to_the_minimum() -> None:
    window, sizes = full_window(), []
    for sent_at in (10.0, 10.5, 20.0, 30.0, 40.0):
        window.measure(sent_at, sent_at + ROUND_TRIP + 2 * DELAY_MAX)
        sizes.append(window.size // WINDOW_MIN)
    assert sizes == [4, 4, 2, 1, 1]


def test_the_window_grows_only_while_it_is_used_and_the_link_is_not_queueing() -> None:
    window = TransferWindow(8 * WINDOW_MIN, DELAY_MAX)
    window.measure(0.0, ROUND_TRIP)
    window.acknowledge(100, in_flight=100)
    window.measure(10.0, 10.0 + ROUND_TRIP + 0.75 * DELAY_MAX)
    window.acknowledge(WINDOW_MIN, in_flight=WINDOW_MIN)
    assert window.size == WINDOW_MIN
