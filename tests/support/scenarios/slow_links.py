"""A cluster that keeps writing while one node is behind a slow link."""

from random import Random
from typing import Any

import pytest

import microos
from tests.support.scenarios.joining import is_ready
from tests.support.seeds import current_seed
from tests.support.simulator.scenario import Cluster
from tests.support.tuning import tune

RATE = 100_000
"""The slow link's bandwidth in bytes per second."""

DOCUMENTS, DOCUMENT_SIZE = 20, 50_000
SNAPSHOT_TIME = DOCUMENTS * DOCUMENT_SIZE / RATE
SHORT_LOG = {"trailing_bytes": 100_000, "snapshot_after_bytes": 100_000}
SETTINGS = tune(microos.Settings.lan(), raft=SHORT_LOG)
NO_REPLICAS = SETTINGS.replace(ring={"participate": False}).ring

ROLES: dict[str, dict[str, Any]] = {
    "member": {},
    "observer": {"raft": {"observer": True}},
    "client": {"client": True},
}


def system(role: str) -> Any:
    return pytest.param(role, marks=pytest.mark.system)


async def fill_config(cluster: Cluster) -> None:
    random = Random(current_seed())
    for number in range(DOCUMENTS):
        await cluster[0].config.set(f"doc{number}.text", random.randbytes(DOCUMENT_SIZE // 2).hex())


async def keep_writing(cluster: Cluster, rate: int) -> None:
    """Write `rate` bytes per second that every node receives, without enlarging the state."""
    while True:
        await cluster[0].config.set("clock.now", f"{cluster.now:<{rate // 4}}")
        await cluster.sleep(0.25)


def is_current(cluster: Cluster, number: int) -> bool:
    return (
        is_ready(cluster, number)
        and bool(cluster[number].statistics().leader)
        and cluster.now - float(cluster[number].config.get("clock.now") or 0) < 1.0
    )


def count_bytes(cluster: Cluster, number: int) -> list[int]:
    """Return a list that receives the size of each segment that arrives at a machine."""
    sizes: list[int] = []

    def count(kind: str, sender: str, receiver: str, data: bytes) -> None:
        if receiver == f"n{number}":
            sizes.append(len(data))

    cluster.rules.taps["bytes"] = count
    return sizes


async def assert_stays_current(cluster: Cluster, number: int) -> None:
    for _ in range(20):
        await cluster.sleep(0.25)
        assert cluster[number].statistics().leader
    assert is_current(cluster, number)
