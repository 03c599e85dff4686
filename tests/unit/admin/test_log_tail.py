"""Where the stream of `logs.tail` starts."""

import logging
from contextlib import aclosing
from types import SimpleNamespace
from typing import Any

import pytest

from microos._admin.operations.telemetry import tail_logs
from microos.log._recent import recent
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_a_log_tail_sees_the_next_line_of_a_node_whose_clock_is_behind() -> None:
    async def log(text: str = "a new remark") -> None:
        recent.add(logging.LogRecord("shop", logging.INFO, "", 0, text, (), None))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.shift_wall_clock(0, 1e9)
        await log("an old remark")
        clock = cluster[0]._kernel.runtime.clock
        caller: Any = SimpleNamespace(clock=clock, timeout=5.0, confirm_start=log)
        lines: Any = tail_logs(cluster[0], text="remark", caller=caller)
        async with aclosing(lines):
            assert (await anext(lines)).text == "a new remark"

    run_cluster(scenario, 2, within=30.0)
