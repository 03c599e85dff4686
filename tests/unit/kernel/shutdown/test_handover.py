"""A stopping node waits for a handover only while that makes progress."""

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
