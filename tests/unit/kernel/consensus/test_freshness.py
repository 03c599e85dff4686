"""When a confirmation makes a replica fresh."""

from types import SimpleNamespace
from typing import cast

from microos._base.timing.clock import Clock
from microos._kernel.consensus.freshness import Freshness


def test_a_read_index_that_took_too_long_to_apply_confirms_nothing() -> None:
    clock = cast(Clock, SimpleNamespace(now=lambda: 10.0))
    freshness = Freshness(clock, interval=1.0, timeout=2.0)

    freshness.confirm(requested_at=7.5)
    assert freshness.is_stale
    freshness.confirm(requested_at=8.5)
    assert not freshness.is_stale
