"""How many frames the call driver hands to a link at a time."""

from typing import Any

import pytest
import trio

from microos import Service
from tests.support.scenarios.calls import BACK, mirror
from tests.support.scenarios.work import names
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_concurrent_calls_are_batched_and_a_single_call_is_sent_immediately() -> None:
    def only_the_second(number: int) -> tuple[Service, ...]:
        return mirror(number) if number == 1 else ()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: names(cluster, 0, "mirror") == {"n1"}, 5.0)
        await cluster[0].call(BACK, b"")
        sends = [0, 0]
        for number in (0, 1):
            calls = cluster[number]._kernel.calls

            def count(*what: Any, number: int = number, send: Any = calls._send) -> int:
                sends[number] += 1
                return int(send(*what))

            calls._send = count

        started = cluster.now
        assert await cluster[0].call(BACK, b"alone") == ("n1", b"alone")
        alone = cluster.now - started
        got: list[bytes] = []

        async def ask(number: int) -> None:
            got.append((await cluster[0].call(BACK, b"%d" % number))[1])

        assert sends == [1, 1]
        started = cluster.now
        async with trio.open_nursery() as nursery:
            for number in range(64):
                nursery.start_soon(ask, number)
        taken = cluster.now - started

        assert sorted(got) == sorted(b"%d" % number for number in range(64))
        assert max(sends) <= 64 // 2
        assert taken < 20 * alone

    run_cluster(scenario, 3, services=only_the_second)
