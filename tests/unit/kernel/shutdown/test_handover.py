"""A stopping node waits for a handover only while that makes progress."""

import pytest

from microos._kernel.shutdown.handover import HandoverBacklog, HandoverTracker
from microos.settings import ShutdownSettings


def test_a_backlog_that_only_goes_up_and_down_stalls() -> None:
    settings = ShutdownSettings()
    amounts = iter([5, 9, 5])

    def backlog() -> HandoverBacklog:
        return HandoverBacklog(remaining=next(amounts), description="keys", has_recipient=True)

    tracker = HandoverTracker({"kv": backlog}, settings, lambda source, event: None, now=0.0)
    for now in (0.0, 1.0, 2.0):
        tracker.poll(now)

    assert tracker.reason_to_give_up(settings.stall_timeout) == "stalled"


@pytest.mark.parametrize(
    ("is_in_use", "advances_until", "stall_timeout", "saved_at"),
    [(False, 0, 30.0, 20), (True, 0, 30.0, 25), (False, 40, 30.0, 45), (False, 0, 60.0, 50)],
)
def test_data_is_saved_once_its_own_handover_is_stuck(
    is_in_use: bool, advances_until: int, stall_timeout: float, saved_at: int
) -> None:
    def keys() -> HandoverBacklog:
        return HandoverBacklog(
            remaining=100 - min(now, advances_until),
            description="keys",
            has_recipient=not is_in_use,
            is_in_use=is_in_use,
            can_be_saved=True,
        )

    def events() -> HandoverBacklog:
        return HandoverBacklog(remaining=100 - now, description="events", has_recipient=True)

    settings = ShutdownSettings(stall_timeout=stall_timeout)
    backlogs = {"kv": keys, "events": events}
    tracker = HandoverTracker(backlogs, settings, lambda source, event: None, now=0.0)
    for now in range(saved_at + 1):
        tracker.poll(now)
        assert tracker.is_time_to_save("kv", now) == (now == saved_at)
