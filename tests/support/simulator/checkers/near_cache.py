"""Invariants of the near cache, checked against the store's history of acknowledged writes.

| invariant | meaning |
|---|---|
| near_cache.stale | a read reflects all writes acknowledged over `STALENESS` before it began |
| near_cache.own_write | a read reflects every write that its own process had completed |
| near_cache.provenance | every value read was written to this key, by a write that took effect |
"""

from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.simulator.checkers.kv import TTL_FRACTION, KvChecker
from tests.support.simulator.workloads.store_history import KvOperation

STALENESS = 0.8
"""The `kv.near_cache_staleness` setting of all nodes, which is shorter than most faults."""


class NearCacheChecker:
    """Checks the reads of one process, which is identified by its node and boot."""

    def __init__(self, sim: Simulation, kv: KvChecker, process: str) -> None:
        self._sim = sim
        self._kv = kv
        self._process = process

    def ended(self, read: KvOperation) -> None:
        """Check a successful read."""
        if read.found is not None:
            source = self._kv.history[read.found]
            if source.key != read.key or source.outcome in ("unavailable", "conflict"):
                self._fail("provenance", f"{read} found the value of {source}")
        bound_ns = int(STALENESS / TTL_FRACTION * SECOND)  # The reader's clock may run slow.
        if write := self._kv.missed_write(read, read.begun_ns - bound_ns):
            self._fail("stale", f"{read} missed {write}")
        if write := self._kv.missed_write(read, read.begun_ns, self._process):
            self._fail("own_write", f"{read} missed {write}")

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("safety", f"near_cache.{invariant}", detail)
