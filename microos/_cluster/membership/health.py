"""How a node announces its readiness and the health of its services to all members.

    starting ─▶ ready ─▶ draining      and the services whose checks do not all pass

The announcement is a user state of gossip. It usually has 20 bytes, and is sent only when it
changes. The results of the checks stay on their node (`monitor/_monitor.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal

import msgspec

from microos._base.clock import Clock
from microos._base.codec import Decoder, encode
from microos._base.hashing import u64
from microos._cluster.membership.driver import GossipDriver
from microos.errors import RemoteProtocolError
from microos.gossip.members import GossipMember

STATE_HEALTH = 3
"""Kind of the user state that holds a `HealthAdvert`."""

UNHEALTHY_MAX = 32
"""Services that an announcement has room for. Any others count as passing, so their callers notice
failures by the errors of their calls."""

Phase = Literal["starting", "ready", "draining"]
PHASES: tuple[Phase, ...] = ("starting", "ready", "draining")

Health = Literal["passing", "warning", "critical"]
"""The result of a health check."""

HEALTH: tuple[Health, ...] = ("passing", "warning", "critical")
"""From the best to the worst."""

_Names = Annotated[tuple[int, ...], msgspec.Meta(max_length=UNHEALTHY_MAX)]


class HealthAdvert(msgspec.Struct, frozen=True, array_like=True):
    """A node's announcement of its health. The default stands for a missing one."""

    phase: Phase = "starting"
    since: float = 0.0
    """When the phase began, by the clock of the node [s since 1970]; 0 if unknown."""
    critical: _Names = ()
    """Hashes of the names of services with this health."""
    warning: _Names = ()
    failing: _Names = ()
    """Hashes of the instances that fail the calls of this node (`router/_reports.py`)."""

    def of(self, service: str) -> Health:
        """Return the health of a service of the node."""
        if self.critical and name_hash(service) in self.critical:
            return "critical"
        if self.warning and name_hash(service) in self.warning:
            return "warning"
        return "passing"


_decode_advert: Decoder[HealthAdvert] = Decoder(HealthAdvert)


def health_of(member: GossipMember) -> HealthAdvert:
    """Return the last announcement of a member, also of one that has died or left."""
    for kind, body in member.states:
        if kind == STATE_HEALTH:
            try:
                return _decode_advert(body)
            except RemoteProtocolError:
                break
    return HealthAdvert()


class HealthAnnouncer:
    """Announces the health of this node."""

    def __init__(self, membership: GossipDriver, clock: Clock) -> None:
        self._membership = membership
        self._clock = clock
        self._advert = HealthAdvert()

    @property
    def phase(self) -> Phase:
        return self._advert.phase

    def begin(self) -> None:
        """Announce that this node starts."""
        self._announce(since=self._clock.wall())

    def enter(self, phase: Phase) -> None:
        """Announce a phase, unless a later one has begun: a node may stop before it is ready."""
        if PHASES.index(phase) > PHASES.index(self.phase):
            self._announce(phase=phase, since=self._clock.wall())

    def set_services(self, health: Mapping[str, Health]) -> None:
        """Announce the health of the services of this node, by name."""
        critical = [name_hash(name) for name in sorted(health) if health[name] == "critical"]
        warning = [name_hash(name) for name in sorted(health) if health[name] == "warning"]
        critical = critical[:UNHEALTHY_MAX]
        warning = warning[: UNHEALTHY_MAX - len(critical)]
        room = UNHEALTHY_MAX - len(critical) - len(warning)
        failing = self._advert.failing[:room]
        self._announce(critical=tuple(critical), warning=tuple(warning), failing=failing)

    def set_failing(self, instances: Sequence[int]) -> None:
        """Announce which instances fail the calls of this node, by `name_hash`."""
        advert = self._advert
        room = UNHEALTHY_MAX - len(advert.critical) - len(advert.warning)
        failing = tuple(instances[:room])
        if failing != advert.failing:
            self._announce(failing=failing)

    def _announce(self, **changes: object) -> None:
        self._advert = msgspec.structs.replace(self._advert, **changes)
        body = encode(self._advert)
        self._membership.ask(lambda gossip, now: gossip.set_state(STATE_HEALTH, body, now))


def name_hash(name: str) -> int:
    """Return the hash of a name: 32 bits, which are shorter than most names."""
    return u64(name.encode()) >> 32
