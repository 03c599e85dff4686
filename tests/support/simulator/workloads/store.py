"""The parts of the KV and RPC workload that both layers share.

| keys | operations | main check |
|---|---|---|
| `p…` | plain writes, deletes and reads at `quorum`, some with a TTL | order of versions |
| `a…` | conditional writes and deletes, reads at `quorum` | no version is replaced twice |
| `m…` | a mix of both | linearizability |
| `o…` | operations at `one`, a few at `quorum` | replicas converge |
"""

from random import Random

from microos.errors import MicroosError
from microos.testing._sim.simulation import exponential
from tests.support.simulator.layer import Layer
from tests.support.simulator.swarm import StoreWorkloadConfig
from tests.support.simulator.workloads.impatience import Impatience
from tests.support.simulator.workloads.store_history import SUFFICIENT_TIMEOUT, KvOperation


class StoreUsers:
    """The simulated users of one process.

    Args:
        process: Node and boot.
        chance: The source of all random decisions.
    """

    def __init__(
        self, layer: Layer, store: StoreWorkloadConfig, process: str, chance: Random
    ) -> None:
        assert layer.kv is not None
        self._sim = layer.sim
        self._kv = layer.kv
        self._call_checker = layer.call_checker
        self._stop = layer.stop_ns
        self._store = store
        self._process = process
        self._chance = chance
        self._impatience = Impatience(layer, f"{process}.store")
        self._known: dict[bytes, int] = {}
        """The latest known version of each key, or 0 if it has no value."""

    def _draw(self, client: int) -> KvOperation:
        """Return the next operation of a client."""
        kind = self._chance.choice(b"pppaaammmo")
        key = b"%c%d" % (kind, self._chance.randrange(self._store.keys))
        timeout = self._impatience.timeout(self._chance.choice((SUFFICIENT_TIMEOUT, 2.0)))
        operation = KvOperation(0, "get", key, f"{self._process}.{client}", self._sim.now, timeout)
        dice = self._chance.randrange(10)
        if kind == ord("a") or (kind == ord("m") and self._chance.random() < 0.6):
            known = self._known.get(key, 0)
            operation.for_update = dice < 2
            if dice >= 4:
                operation.kind = "delete" if dice == 9 and known else "put"
                operation.condition = 0 if dice == 8 else known
            return operation
        operation.one = kind == ord("o") and self._chance.random() < 0.9
        operation.kind = "get" if dice < 4 else "put" if dice < 9 else "delete"
        if dice == 8:
            operation.ttl_ms = self._chance.randrange(100, 3000)
        return operation

    def _finish(self, operation: KvOperation, error: MicroosError | None) -> None:
        """Record the end of an operation, and the version that it read or wrote."""
        if error is None:
            operation.outcome = "ok"
            is_absent = operation.is_absent or operation.kind == "delete"
            self._known[operation.key] = 0 if is_absent else operation.visible_version
        else:
            operation.fail(error)
            if operation.outcome == "conflict":
                self._known[operation.key] = operation.visible_version
        self._kv.ended(operation)

    def _pause(self, mean_ns: int) -> int:
        return 1 + exponential(self._chance.getrandbits(64), mean_ns)
