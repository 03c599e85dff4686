"""Every kind of write to a full in-memory bucket reports the cause, and earlier writes survive."""

from functools import partial

import pytest

from microos import LimitError, Settings, UncertainError
from microos._base import limits
from tests.support.scenarios.kv import ready
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


@pytest.mark.repetitive
@pytest.mark.guarantee("ttls-durability-and-memory", "Memory")
@pytest.mark.parametrize("roomy", [0, 1], ids=["all owners are full", "one owner has room"])
def test_a_write_to_a_full_bucket_names_the_cause(roomy: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(3):
            memory = limits.MIB * (64 if number < roomy else 1)
            cluster.start(number, kv=Settings.local(kv={"memory": memory}).kv)
        await ready(cluster)
        blobs, large = cluster[1].kv.bucket("blobs", bytes), bytes(600_000)
        await blobs.put_many({"kept": large, "short": b""})
        # An owner with room stores the value, so that the write may still take effect.
        expected = UncertainError if roomy else LimitError

        for write in (
            partial(blobs.put, "a", large),
            partial(blobs.put, "short", large),
            partial(blobs.put, "b", large, if_absent=True),
            partial(blobs.update, "c", lambda _: large, initial=b""),
            partial(blobs.put_many, {"small": b"fits", "d": large}),
        ):
            began = cluster.now
            with pytest.raises(expected, match=r"increase kv\.memory") as full:
                await write()
            assert cluster.now - began < 1.0

        assert full.value.facts["keys"] == ("d",)
        assert await blobs.get_many(["kept", "small"]) == {"kept": large, "small": b"fits"}
        for node in cluster.nodes:
            assert await node.kv.bucket("blobs", bytes).get("short") == b""

    run_cluster(scenario, 3, first=0)
