"""The platform's own durable buckets, on virtual time."""

from typing import Any

import pytest

from microos import LimitError, UnauthorizedError
from microos._base import limits
from microos.kv._durable import state_machine
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SMALL, CHORDS = "microos.small", "microos.celery.chords"


@pytest.mark.seeds(1)
def test_they_survive_a_power_cut_and_each_has_its_own_quota(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        client = await start_client(cluster, 3)
        small = client.kv._internal_durable(SMALL, bytes)
        chords: Any = client.kv._internal_durable(CHORDS, bytes)
        for number in range(4):
            await small.put(str(number), bytes(1_000_000))
        await chords.put_many(dict.fromkeys([b"a", b"a/1", b"a/\xff\xff", b"a0", b"b/1"], b""))

        for number in range(3):
            cluster.crash(number, silent=True)
        await cluster.sleep(1.0)
        for number in range(3):
            cluster.restart(number)
        await cluster.ready(60.0)

        with pytest.raises(LimitError, match=f"{SMALL}' is full"):
            await cluster[0].kv._internal_durable(SMALL, bytes).put("more", bytes(1_000_000))
        await cluster[0].kv._internal_durable(CHORDS, bytes).put("b/2", bytes(1_000_000))
        assert [await chords.count(prefix) for prefix in ("", "a/", "c")] == [6, 2, 0]
        usage = await client.kv.durable_usage()
        assert (usage.keys, usage.size, usage.buckets) == (0, 0, ())
        with pytest.raises(UnauthorizedError):
            await client.kv.bucket(CHORDS, durable=True).get("a")

    monkeypatch.setitem(limits.KV_INTERNAL_QUOTAS, SMALL, 4 * limits.MIB)
    monkeypatch.setitem(state_machine._INTERNAL_QUOTAS, SMALL.encode(), 4 * limits.MIB)
    run_cluster(scenario, 4, seed=seed, first=3)
