"""How long tasks get when their web server stops."""

from unittest.mock import Mock

import pytest

from microos import Settings
from microos._kernel.shutdown.leases import LeaseTracker


@pytest.mark.parametrize(("grace_period", "is_hurried"), [(None, True), (25.0, False)])
def test_an_explicit_grace_period_wins(grace_period: float | None, is_hurried: bool) -> None:
    runtime = Mock()
    runtime.clock.call_at = lambda _, callback: callback()
    leases = LeaseTracker(runtime, Settings.lan(shutdown={"grace_period": grace_period}), Mock())

    leases.hurry_tasks(stopped_at=0.0)

    assert leases.tasks_due.is_reached == is_hurried
