"""Conformance tests for buckets in the cluster. `engines/test_engines.py` reuses them."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from microos._base import limits
from tests.support.scenarios.kv import ready, settings_with
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kv.conformance import conform, conform_in_races


def test_buckets_in_the_cluster_conform() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        await conform(cluster[0].kv.bucket)

    run_cluster(scenario, 1)


@pytest.mark.slow
@pytest.mark.parametrize("client", [False, True])
def test_durable_buckets_conform(client: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.start(1, client=client)
        await cluster.ready()
        await conform(partial(cluster[1].kv.bucket, durable=True))

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["evict", "durable", "near_cache"])
@pytest.mark.parametrize("writers", [[0, 1, 2], [0, 0, 0]], ids=["three nodes", "one node"])
def test_racing_operations_are_linearizable(option: str, writers: list[int]) -> None:
    """A near cache promises that for its own node's writes, and for others' after a delay."""
    staleness = 0.2

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        options: dict[str, Any] = {option: True}
        buckets = [cluster[number].kv.bucket("things", int, **options) for number in writers]
        is_stale = option == "near_cache" and any(writers)
        await conform_in_races(buckets, staleness=1.1 * staleness if is_stale else 0.0)

    run_cluster(scenario, 3, settings=settings_with(kv={"near_cache_staleness": staleness}))


def test_a_scan_reads_a_limited_number_of_values_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KV_BULK_KEYS", 10)
    names = {f"{n:02}": n for n in range(25)}
    sizes: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        things = cluster[0].kv.bucket("things", int)
        await things.put_many(names)
        read = things._read_all

        def counted(keys: Sequence[bytes], *options: Any) -> Any:
            sizes.append(len(keys))
            return read(keys, *options)

        monkeypatch.setattr(things, "_read_all", counted)
        assert [item async for item in things.scan()] == list(names.items())

    run_cluster(scenario, 1)
    assert sizes == [10, 10, 5]
