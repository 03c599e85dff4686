"""The ranges from which a simulated cluster's settings are drawn.

Default settings hide bugs. With 64 entries per append, the simulator doesn't find the problem in
figure 8 of the Raft paper; with one entry per append, it finds it within minutes. Most settings are
therefore randomized half of the time. `tests/simulation/sim/test_swarm.py` lists the exceptions and
the reason for each.
"""

from random import Random
from typing import Any

from msgspec.structs import replace

from microos.settings import GossipSettings, KvSettings, RaftSettings, RingSettings
from microos.testing._sim.simulation import MILLISECOND, SECOND


def draw_raft(chance: Random, tail: int) -> RaftSettings:
    """Return Raft settings whose liveness bounds fit in a quiet tail of `tail` nanoseconds."""
    longest = min(SECOND, tail // 25)
    timeout = log_uniform(chance.getrandbits(64), 120 * MILLISECOND, longest) / SECOND
    drawn = RaftSettings(
        election_timeout_max=timeout,
        dead_after=12 * timeout,
        quiet=0.5,
        heartbeat_interval=timeout / chance.choice((8, 8, 8, 16)),
    )
    knobs = _some(
        chance,
        append_entries_max=(1, 1, 2, 64),
        inflight_max=(1, 2, 8),
        apply_bytes_max=(1, 200),
        snapshot_after_entries=(4, 16, 64, 200),
        trailing_bytes=(0, 100, 1000),
    )
    return replace(drawn, **knobs)


def draw_gossip(chance: Random, tail: int) -> GossipSettings:
    """Return gossip settings whose detection bounds fit in a quiet tail of `tail` nanoseconds."""
    interval = log_uniform(chance.getrandbits(64), 100 * MILLISECOND, tail // 50) / SECOND
    drawn = GossipSettings(
        probe_interval=interval,
        probe_timeout_max=interval / 2,
        gossip_interval=interval / 5,
        full_sync_interval=interval * 30,
        exchange_timeout=interval * 5,
        reconnect_interval=interval * 5,
    )
    knobs = _some(
        chance,
        indirect_probes=(1, 2, 3),
        verifiers=(1, 2, 6),
        retransmit_factor=(2, 3, 4),
        gossip_fanout=(1, 2, 3),
        datagram_size=(1200, 1400),
    )
    return replace(drawn, **knobs, eager_delay=chance.choice((0.0, 0.002, 0.01)))


def draw_ring(chance: Random) -> RingSettings:
    """Return ring settings that lead to several ring epochs within a run."""
    window = chance.choice((0.1, 0.3, 0.5))
    return RingSettings(
        batch_window=window,
        batch_window_max=window * chance.choice((1, 2)),
        replace_after=chance.choice((0.5, 1.0, 3.0)),
    )


def draw_kv(chance: Random) -> KvSettings:
    """Return store settings whose bounds fit into a quiet tail."""
    grace = chance.choice((0.2, 1.0, 3.0))
    interval = chance.choice((0.5, 1.0))
    return KvSettings(
        timeout=grace / 2,
        compare_interval=interval,
        drop_grace=grace,
        # Late messages should find a tombstone in some runs, and find it purged in others.
        tombstone_window=0.1 if interval < 1.0 else 3600.0,
    )


def _some(chance: Random, **choices: tuple[int, ...]) -> dict[str, Any]:
    """Return values for about half of these settings."""
    return {name: chance.choice(c) for name, c in choices.items() if chance.random() < 0.5}


def log_uniform(bits: int, low: int, high: int) -> int:
    """Map 64 random bits to an integer from `low` to `high`, log-uniformly distributed."""
    assert 0 < low <= high
    # Approximate with integers: pick an octave uniformly, then a uniform value within it.
    octaves = (high // low).bit_length()
    octave = (bits >> 32) * octaves >> 32
    base = low << octave
    return min(high, base + base * (bits & 0xFFFF_FFFF) // (1 << 32))
