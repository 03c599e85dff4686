"""Replacing the keys in running nodes' keyrings."""

from __future__ import annotations

from base64 import b64encode
from functools import partial

import pytest
import trio

from microos.settings import Settings
from tests.support.scenarios.work import Calls, Work
from tests.support.simulator.scenario import Cluster, run_cluster

ALL_NODES = (0, 1, 2, 3, 4)

A, B = b"a" * 32, b"b" * 32

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


@pytest.mark.slow
def test_key_rotation_under_load_fails_no_call() -> None:
    work = Work(*ALL_NODES)
    calls, stop = Calls(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        async with trio.open_nursery() as nursery:
            make = partial(calls.make, cluster, lambda: ALL_NODES, rate=100, until=stop)
            nursery.start_soon(make)
            for keys in ((A, B), (B, A), (B,)):
                for node in cluster.nodes:
                    await cluster.sleep(0.3)
                    keyring = node._kernel.keyring
                    assert keyring is not None
                    keyring.replace(keys)
            await cluster.sleep(1.0)
            stop.set()

    settings = Settings.local(secret=b64encode(A).decode())
    cluster = run_cluster(scenario, 5, settings=settings, services=work)

    assert calls.errors == []
    assert len(calls.took) > 450
    # No call needed a retry.
    assert all(run.call.attempt == 1 for run in work.runs)
    assert all(
        endpoint.retries == 0
        for machine in cluster.machines
        for endpoint in cluster[machine.number].router.statistics().endpoints
    )
