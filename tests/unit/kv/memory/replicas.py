"""Reads what each replica stores."""

from microos.ring.core import StoreCore
from microos.ring.entry import name_of
from microos.ring.ring import seed_of, slot_of
from tests.support.scenarios.kv import owners
from tests.support.simulator.scenario import Cluster


def core_of(cluster: Cluster, number: int) -> StoreCore:
    return cluster[number].kv._driver.core


def replicas(cluster: Cluster, key: str, name: str = "things") -> list[bytes | None]:
    """Return the stored entry for `key` on each of its running replica owners."""
    slot, full = slot_of(seed_of(name), key.encode()), name_of(name, key.encode())
    found = []
    for number in owners(cluster, key, name):
        core = core_of(cluster, number)
        found.append(core.replica.store.get(slot, full, int(now_of(cluster, number) * 1000.0)))
    return found


def now_of(cluster: Cluster, number: int) -> float:
    return cluster.monotonic_clock(number)
