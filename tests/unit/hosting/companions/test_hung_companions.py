"""A new server kills only a companion that shows no sign of life."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from microos._base.process import platform
from microos._hosting.companions import companion
from microos._kernel.workers.registry import ProcessRecord

RUNNER = ProcessRecord(2, "", "", (), (), role="runner", server="old")


@pytest.mark.parametrize(
    ("first", "later", "is_killed"),
    [(5, 5, True), (5, 6, False), (5, None, False), (None, None, False)],
    ids=["hung", "slow", "woken", "starved"],
)
async def test_only_a_companion_that_sleeps_throughout_is_killed(
    first: int | None, later: int | None, is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = Mock()
    cpu_times = [first] * companion.HUNG_CHECKS + [later]
    monkeypatch.setattr(platform, "cpu_time_if_asleep", Mock(side_effect=cpu_times))
    monkeypatch.setattr(companion, "HUNG_CHECK_INTERVAL", 0.0)
    monkeypatch.setattr(companion, "os", system)

    await companion.kill_if_hung(RUNNER, Mock(own=replace(RUNNER, server="new")), Mock())

    assert system.kill.called == is_killed
