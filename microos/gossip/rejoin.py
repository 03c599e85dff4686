"""Reconnects to seeds, to members from the previous run, and to dead members.

The schedule is defined in `reconnect.py`.
"""

from collections.abc import Sequence
from math import ceil

from microos._base.timing.backoff import jittered
from microos._base.types import Address
from microos.gossip.members import CLIENT, MemberEntry, MemberState
from microos.gossip.prober import Prober
from microos.gossip.reconnect import (
    EAGER_DELAY_MAX,
    JITTER,
    LONG_DEAD,
    LONG_DEAD_INTERVAL,
    SEED_SPACING,
    SEEDS_MAX,
    Seed,
    reconnect_probability,
)
from microos.gossip.state import GossipState, put_bounded


class Rejoiner:
    """Dials seeds and former members, and pings dead members."""

    def __init__(self, state: GossipState, prober: Prober) -> None:
        self._state = state
        self._prober = prober

    def join(self, addresses: Sequence[Address], now: float) -> None:
        """Add seeds, which are retried indefinitely."""
        seeds = self._state.seeds
        for position, address in enumerate(addresses[:SEEDS_MAX]):
            if address == self._state.me.address:
                continue
            if len(seeds) >= SEEDS_MAX and address not in seeds:
                oldest = next(iter(seeds))
                self.remove([oldest])
            seeds[address] = Seed(now)
            self._state.timers.set(("seed", address), now + position * SEED_SPACING)

    def remove(self, addresses: Sequence[Address]) -> None:
        """Stop trying the seeds at `addresses`."""
        for address in addresses:
            if self._state.seeds.pop(address, None) is not None:
                self._state.timers.cancel(("seed", address))

    def start(self, now: float) -> None:
        """Start all timers."""
        interval = self._state.settings.reconnect_interval
        self._state.timers.set(("ping_dead", ""), now + interval * self._state.random.random())
        for address in self._state.seeds:
            self._state.timers.set(("seed", address), now)
        if self._state.former_members:
            self._state.timers.set(("dial_former", ""), now + EAGER_DELAY_MAX)

    def stop(self) -> None:
        """Stop all timers."""
        for kind in ("ping_dead", "dial_former"):
            self._state.timers.cancel((kind, ""))
        for address in self._state.seeds:
            self._state.timers.cancel(("seed", address))

    def on_seed(self, address: Address, now: float) -> None:
        seed = self._state.seeds[address]
        interval = self._state.settings.reconnect_interval
        if self._state.must_alert_seeds():
            interval = min(interval, EAGER_DELAY_MAX)
            if self._state.cluster:
                # A dial to a host that is switched off hangs until it times out. If we waited for
                # that, the seed could return and found a second cluster in the meantime.
                self._state.stop_awaiting_join(address)
        elif self._state.is_occupied(address) and not seed.needs_exchange:
            check_at = now + jittered(interval, JITTER, self._state.random)
            self._state.timers.set(("seed", address), ceil(check_at))  # Idle timers share a wakeup.
            return
        delay = seed.next_delay(now, interval, self._state.random)
        self._state.timers.set(("seed", address), now + delay)
        self._state.dial_to_join(address, now)

    def on_dial_former(self, _: object, now: float) -> None:
        """Dial members saved in the previous run, until another live member is discovered."""
        former_members = self._state.former_members
        if self._state.table.size > 1 or not former_members:
            return
        # The file lists a day's dead too, which would crowd the others out of a single sample.
        live = [each for each in former_members if each.state is not MemberState.DEAD]
        dead = [each for each in former_members if each.state is MemberState.DEAD]
        for members in (live, dead):
            for member in self._state.random.sample(members, min(3, len(members))):
                self._state.dial_to_join(member.address, now)
        interval = jittered(self._state.settings.reconnect_interval, JITTER, self._state.random)
        self._state.timers.set(("dial_former", ""), now + interval)

    def on_ping_dead(self, _: object, now: float) -> None:
        """Ping a random dead member, in case it was only cut off by a network partition."""
        state = self._state
        interval = state.settings.reconnect_interval
        ping_at = now + jittered(interval, JITTER, state.random)
        state.timers.set(("ping_dead", ""), ping_at if state.table.dead else ceil(ping_at))

        if not state.table.dead:
            return

        # Killed workers leave hundreds of tombstones in a day. In one draw with those, a member
        # that is merely cut off would hardly ever be pinged, so it has a draw of its own.
        maybe_cut_off: list[MemberEntry] = []
        probably_gone: list[MemberEntry] = []
        for entry in state.other_entries():
            if entry.state is MemberState.DEAD and not entry.is_leaf:  # Leaves reconnect to us.
                is_long_dead = now - entry.since > LONG_DEAD
                is_gone = is_long_dead or entry.is_refused or CLIENT in entry.labels
                (probably_gone if is_gone else maybe_cut_off).append(entry)

        for dead in (maybe_cut_off, probably_gone):
            chosen = self._choose_dead(dead, now)
            if chosen is not None and chosen.address != state.me.address:
                seq = state.next_seq()
                put_bounded(self._prober.dead_pings, seq, chosen.address)
                self._prober.ping_member(seq, chosen, now, over_link=bool(state.udp_blocked))

    def _choose_dead(self, dead: Sequence[MemberEntry], now: float) -> MemberEntry | None:
        """Return the dead member to ping in this interval, or None to leave it to other nodes."""
        state = self._state
        if not dead:
            return None
        probability = reconnect_probability(len(dead), alive=state.table.size - 1)
        if state.random.random() >= probability:
            return None
        entry = state.random.choice(dead)
        if now - entry.since > LONG_DEAD:
            long_dead_probability = state.settings.reconnect_interval / LONG_DEAD_INTERVAL
            if state.random.random() >= long_dead_probability:
                return None
        return entry
