"""Which event logs the offsets of a backup apply to."""

from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine
from microos.event._restore import LogComparison
from microos.event._store import EventPage


def test_a_log_that_ends_before_the_backup_is_not_the_one_that_it_was_taken_from() -> None:
    events = EventStateMachine()
    events.last = 10
    comparison = LogComparison(events, GroupStateMachine(), {})

    assert comparison.is_same_log(EventPage((), 10))
    assert not comparison.is_same_log(EventPage((), 9))
