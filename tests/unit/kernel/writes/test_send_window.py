"""A send window is only limited by a delay that the writes in flight can have caused."""

from __future__ import annotations

from math import inf

from microos._kernel.writes.write_shedding import WINDOW_MIN, SendWindow


def test_a_trickle_over_a_jittery_link_does_not_hold_up_the_next_burst() -> None:
    window = SendWindow()
    for second, latency in enumerate([0.1, 0.6, 0.2]):
        window.record_answer(second, second + latency, in_flight=1000)
    assert window.size == inf


def test_a_distant_destination_is_only_limited_once_writes_queue() -> None:
    window = SendWindow()
    window.record_answer(0.0, 0.3, in_flight=2 * WINDOW_MIN)
    assert window.size == inf

    window.record_answer(1.0, 2.0, in_flight=10 * WINDOW_MIN)
    assert window.size < 10 * WINDOW_MIN
