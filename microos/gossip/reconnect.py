"""When to reconnect to seeds and to dead members.

If no living member is known at a seed address, the node dials it: at once, then after
0.2 s, and with doubled delays up to 1 s for a minute. After that it dials every
`reconnect_interval`, without end. This covers seeds that start at the same time, seeds that
return at their address, and a cluster that lost all its seeds.

Once per interval, each node pings a dead member with probability dead / alive. So each dead
member gets about one Ping per interval, whatever the size of the cluster. Without these
Pings a partition would never heal: memberlist forgets dead members after 30 s
(metallb#589).
"""

from __future__ import annotations

from math import ceil

import msgspec

from microos._base.backoff import Backoff, jittered
from microos._base.types import Address, NodeId, RandomSource

SEEDS_MAX = 256
SEED_SPACING = 0.05
"""Delay between the first dials to several seeds [s]."""

FIRST_DELAY = 0.2
EAGER_DELAY_MAX = 1.0
EAGER_TIME = 60.0
"""How long a seed that does not answer is dialled with short delays [s]."""

JITTER = (0.8, 1.2)
LONG_DEAD = 3600.0
LONG_DEAD_INTERVAL = 60.0
"""Each node pings members that are dead for longer than LONG_DEAD at most this often [s]."""


class Seed(msgspec.Struct):
    """An address at which the node tries to join the cluster."""

    wanted_since: float
    """Time since which no living member is known at the address [s]."""
    retries: int = 0

    def reset(self, now: float) -> None:
        """Restart with short delays, because the member at the address is gone."""
        self.wanted_since = now
        self.retries = 0

    def next_delay(self, now: float, interval: float, random: RandomSource) -> float:
        """Return the delay before the next dial [s]. It doubles up to a bound; jitter is 20 %."""
        eager = now - self.wanted_since < EAGER_TIME
        backoff = Backoff(FIRST_DELAY, min(EAGER_DELAY_MAX, interval))
        delay = backoff.delay(self.retries) if eager else interval
        self.retries += 1
        return jittered(delay, JITTER, random)


class JoinOutcome(msgspec.Struct, frozen=True):
    """The result of the last attempt to join at an address."""

    outcome: str
    """An outcome as in `Dialled`, or `rejected:` with the reason of a `Refuse`."""
    node_id: NodeId | None = None
    """The node that answered."""
    holder: Address | None = None
    """If the reason is `name`: the address of the member that already uses the name."""

    @property
    def is_refusal(self) -> bool:
        """Whether a process answered and refused to let this node join."""
        return self.outcome.startswith("rejected:")


NO_RESPONSE = JoinOutcome("timeout")
"""Stands for the answer of an address that has not answered yet."""


def reconnect_probability(dead: int, alive: int) -> float:
    """Return the probability of pinging a dead member in this interval."""
    return min(1.0, dead / max(1, alive))


def full_sync_stretch(count: int) -> int:
    """Return the factor by which `count` members stretch the interval of full exchanges.

    A table grows with the cluster, and so does the interval. So each node sends the same for these
    exchanges in every cluster above 32 members. The digests find differences much sooner.
    """
    return max(1, ceil(count / 32))
