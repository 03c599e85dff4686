"""The topologies and the fault plan, which depends only on the seed.

A run is a sequence of rounds. In each round one or two faults overlap. Then all faults end, and all
operations must work again.

| kind | effect on `machines` |
|---|---|
| `split` | no packets pass between them and the other machines |
| `deaf` | they receive nothing from the other machines, but can send |
| `bridge` | the first reaches all machines; the rest cannot reach the other machines |
| `loss` | a fraction of all packets in the cluster is dropped |
| `pause` | their processes are suspended for longer than their leases |
| `disk` | their disks are full |
| `clock` | their wall clocks step forward or back, and are then corrected |
| `kill` | their processes are killed, and restarted with their data |
| `replace` | their processes are killed, and restarted without their data |
| `restart` | their workers shut down gracefully, and are restarted |
| `outage` | all machines are killed together, and restarted with their data |
| `rollout` | one machine after another is restarted, gated only by readiness |
| `scale_in` | they get SIGTERM together, and are restarted later |
| `kill_worker` | one worker is killed, and replaced later |
| `stop_worker` | the same, but it shuts down gracefully |
| `kill_agent` | the agent is killed, and the workers replace it |
| `pause_agent` | the agent is suspended, while the workers carry on |

In-memory buckets tolerate losing one machine at a time, so a round kills at most one, and the next
round starts only once all replicas are restored. An outage empties them. Deployments must not lose
any data.
"""

from collections.abc import Iterator, Mapping, Sequence
from random import Random

import msgspec

EXCLUSIVE = ("outage", "rollout", "scale_in")
"""Fault kinds that never overlap with another fault."""

ONE_PROCESS = ("kill_worker", "kill_agent", "stop_worker")
"""Fault kinds that terminate one of a machine's processes."""

TERMINATING = ("kill", "replace", "restart", *ONE_PROCESS, *EXCLUSIVE)
"""Fault kinds that terminate processes."""

MEMBERS_ONLY = ("disk", "replace", "scale_in")

CLOCK_STEPS = (-7200, -90, -3, 3, 90, 7200)
"""The seconds by which a wall clock may step."""


class Topology(msgspec.Struct, frozen=True, kw_only=True):
    """The shape of a cluster. Its machines are `n0`, `n1` and so on, with the members first."""

    name: str
    members: int
    """The number of machines with a data directory."""
    clients: int
    workers: int
    """The number of workers on each machine."""
    settings: Mapping[str, object]
    keeps_disks: bool
    """Whether a rollout restarts the machines, rather than replacing them with empty ones."""
    sizes: Mapping[str, tuple[int, ...]]
    """The kinds of fault, and how many machines each of them may affect."""

    @property
    def machines(self) -> int:
        return self.members + self.clients


EMBEDDED = Topology(
    name="embedded",
    members=3,
    clients=0,
    workers=3,
    settings={"agent": True},
    keeps_disks=True,
    sizes={
        "split": (1,),
        "deaf": (1,),
        "bridge": (2,),
        "loss": (3,),
        "pause": (1, 1, 2),
        "disk": (1, 2),
        "clock": (1, 2, 3),
        "kill": (1,),
        "replace": (1,),
        "restart": (1,),
        "outage": (3,),
        "rollout": (3,),
        "kill_worker": (1,),
        "kill_agent": (1,),
        "stop_worker": (1,),
        "pause_agent": (1, 1, 2),
    },
)

DEDICATED = Topology(
    name="dedicated",
    members=5,
    clients=2,
    workers=1,
    settings={"raft": {"dead_after": 10.0}},
    keeps_disks=False,
    sizes={
        "split": (1, 2),
        "deaf": (1, 2),
        "bridge": (3,),
        "loss": (7,),
        "pause": (1, 1, 2),
        "disk": (1, 3),
        "clock": (1, 3, 7),
        "kill": (1,),
        "replace": (1,),
        "restart": (1,),
        "outage": (7,),
        "rollout": (7,),
        "scale_in": (2, 3, 4),
    },
)

TOPOLOGIES = {topology.name: topology for topology in (EMBEDDED, DEDICATED)}

KINDS = tuple({**EMBEDDED.sizes, **DEDICATED.sizes})


class Fault(msgspec.Struct, frozen=True):
    kind: str
    machines: tuple[int, ...]
    after: float
    """Seconds from the start of the round to the start of the fault."""
    seconds: float
    clock_step: int = 0

    def __str__(self) -> str:
        names = " ".join(f"n{number}" for number in self.machines)
        step = f" by {self.clock_step:+} s" if self.clock_step else ""
        return f"{self.kind} {names}{step} for {self.seconds:.1f} s"


def rounds(
    topology: Topology, seed: int, wanted: Sequence[str] = KINDS
) -> Iterator[tuple[Fault, ...]]:
    """Yield rounds forever. Every fault kind leads one round before any kind leads a second."""
    random = Random(seed)
    kinds = [kind for kind in topology.sizes if kind in wanted]
    while kinds:
        for kind in random.sample(kinds, len(kinds)):
            faults = [_fault(topology, kind, random, after=0.0)]
            others = [other for other in kinds if _may_overlap(kind, other)]
            if others and random.random() < 0.5:
                after = random.uniform(0.0, 4.0)
                faults.append(_fault(topology, random.choice(others), random, after))
            yield tuple(faults)


def _may_overlap(first: str, second: str) -> bool:
    if first in EXCLUSIVE or second in EXCLUSIVE:
        return False
    return first not in TERMINATING or second not in TERMINATING


def _fault(topology: Topology, kind: str, random: Random, after: float) -> Fault:
    candidates = range(topology.members if kind in MEMBERS_ONLY else topology.machines)
    machines = random.sample(candidates, random.choice(topology.sizes[kind]))
    clock_step = random.choice(CLOCK_STEPS) if kind == "clock" else 0
    return Fault(kind, tuple(machines), after, random.uniform(4.0, 12.0), clock_step)
