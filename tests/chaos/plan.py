"""The fault plan, which depends only on the seed.

A run is a sequence of rounds. In each round one or two faults overlap. Then all faults end, and all
operations must work again.

| kind | effect on `nodes` |
|---|---|
| `split` | no packets pass between them and the other nodes |
| `deaf` | they receive nothing from the other nodes, but can send |
| `bridge` | the first reaches all nodes; the rest cannot reach the other nodes |
| `loss` | a fraction of all packets in the cluster is dropped |
| `pause` | they are suspended for longer than their leases |
| `disk` | their disks are full |
| `kill` | they are killed and restarted with their data |
| `replace` | they are killed and restarted without their data |
| `restart` | they shut down gracefully and are restarted |
| `outage` | all members are killed together and restarted with their data |
| `rollout` | one member after another is replaced by an empty one, gated only by readiness |
| `scale_in` | they get SIGTERM together, and are restarted later |

Nodes `n0` to `n4` are members, and the rest are clients. Network faults, pauses, kills and restarts
affect both roles.

The KV store is in memory and tolerates losing one replica of a key at a time, so a round kills at
most one process, and the next round starts only once all replicas are restored. An outage empties
the store, except for its durable buckets. Deployments must not lose any data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

import msgspec

MEMBERS = 5
NODES = MEMBERS + 2

EXCLUSIVE = ("outage", "rollout", "scale_in")
"""Fault kinds that never overlap with another fault."""

TERMINATING = ("kill", "replace", "restart", *EXCLUSIVE)
"""Fault kinds that terminate processes."""

MEMBERS_ONLY = ("disk", "replace", *EXCLUSIVE)

SIZES = {
    "split": (1, 2),
    "deaf": (1, 2),
    "bridge": (3,),
    "loss": (NODES,),
    "pause": (1, 1, 2),
    "disk": (1, 3),
    "kill": (1,),
    "replace": (1,),
    "restart": (1,),
    "outage": (MEMBERS,),
    "rollout": (MEMBERS,),
    "scale_in": (2, 3, 4),
}
"""How many nodes each kind of fault may affect."""

KINDS = tuple(SIZES)


class Fault(msgspec.Struct, frozen=True):
    kind: str
    nodes: tuple[int, ...]
    after: float
    """Seconds from the start of the round to the start of the fault."""
    seconds: float

    def __str__(self) -> str:
        names = "all" if len(self.nodes) == NODES else " ".join(f"n{node}" for node in self.nodes)
        return f"{self.kind} {names} for {self.seconds:.1f} s"


def rounds(seed: int, kinds: Sequence[str] = KINDS) -> Iterator[tuple[Fault, ...]]:
    """Yield rounds forever. Every fault kind leads one round before any kind leads a second."""
    random = Random(seed)
    while True:
        for kind in random.sample(kinds, len(kinds)):
            faults = [_fault(kind, random, after=0.0)]
            others = [k for k in kinds if k not in EXCLUSIVE and not {k, kind} <= {*TERMINATING}]
            if others and kind not in EXCLUSIVE and random.random() < 0.5:
                faults.append(_fault(random.choice(others), random, after=random.uniform(0.0, 4.0)))
            yield tuple(faults)


def _fault(kind: str, random: Random, after: float) -> Fault:
    candidates = range(MEMBERS if kind in MEMBERS_ONLY else NODES)
    nodes = random.sample(candidates, random.choice(SIZES[kind]))
    return Fault(kind, tuple(nodes), after, random.uniform(4.0, 12.0))
