"""The reconnect schedule for seeds and dead members.

A node keeps dialing each seed address at which there is no known live member. The first attempt is
immediate. Retries use exponential backoff from 0.2 s to 1 s during the first minute, and then occur
every `reconnect_interval`. This handles seeds that start at the same time, seeds that restart at
the same address, and a cluster that has lost all of its seeds. While all seeds are down, members
keep to the short interval.

Once per interval, each node pings a dead member with a probability equal to the ratio of dead to
live members, so every dead member receives about one ping per interval regardless of the cluster
size. Without these pings, a partition would never heal. This is a known problem in memberlist,
which forgets dead members after 30 s (metallb#589).
"""

from math import ceil

import msgspec

from microos._base.timing.backoff import Backoff, jittered
from microos._base.types import Address, NodeId, RandomSource

SEEDS_MAX = 256
SEED_SPACING = 0.05
"""Delay between the initial connection attempts to different seeds, in seconds."""

FIRST_DELAY = 0.2
EAGER_DELAY_MAX = 1.0
EAGER_TIME = 60.0
"""How long an unresponsive seed is retried at short intervals, in seconds."""

JITTER = (0.8, 1.2)
LONG_DEAD = 3600.0
LONG_DEAD_INTERVAL = 60.0
"""Minimum average interval between pings to members dead for over `LONG_DEAD`, in seconds."""


class Seed(msgspec.Struct):
    """Retry state for a seed address."""

    vacant_since: float
    """When the address was added as a seed, or when the member there last died or left."""
    retries: int = 0
    needs_exchange: bool = False
    """Whether we haven't exchanged member tables with this address since its member went down.

    Knowing of a successor isn't enough. It may have introduced itself in response to a ping for its
    predecessor, and would then found a second cluster, because it still knows nothing about us.
    """

    def reset(self, now: float) -> None:
        """Reset the backoff, because the member at this address has died or left."""
        self.vacant_since = now
        self.retries = 0

    def next_delay(self, now: float, interval: float, random: RandomSource) -> float:
        """Return the seconds until the next dial, using exponential backoff with 20% jitter."""
        eager = now - self.vacant_since < EAGER_TIME
        backoff = Backoff(FIRST_DELAY, min(EAGER_DELAY_MAX, interval))
        delay = backoff.delay(self.retries) if eager else interval
        self.retries += 1
        return jittered(delay, JITTER, random)


class JoinOutcome(msgspec.Struct, frozen=True):
    """The result of the last attempt to join through an address."""

    outcome: str
    """A `DialCompleted` outcome, or `rejected:` followed by a `JoinRejection` reason."""
    node_id: NodeId | None = None
    """The node that responded."""
    holder: Address | None = None
    """If the join was rejected for a name conflict, the address of the conflicting member."""

    @property
    def is_rejection(self) -> bool:
        """Whether a process responded and rejected the join."""
        return self.outcome.startswith("rejected:")


NO_RESPONSE = JoinOutcome("timeout")
"""The placeholder outcome for an address that hasn't responded yet."""


def reconnect_probability(dead: int, alive: int) -> float:
    """Return the probability of pinging a dead member in this interval."""
    return min(1.0, dead / max(1, alive))


def full_sync_stretch(count: int) -> int:
    """Return the factor by which to scale the push/pull interval for `count` members.

    Above 32 members, the interval grows with the member table so that each node's bandwidth usage
    remains constant. Digest comparison detects divergence much sooner than push/pull anyway.
    """
    return max(1, ceil(count / 32))
