"""How a node announces its readiness and the health of its services to all members.

    starting ─▶ ready ─▶ draining      plus the services that have failing health checks

The announcement is a gossip user state, typically 20 bytes long, and is sent only when it changes.
Detailed health check results are not gossiped; they remain on the node that ran the checks
(`monitor/_monitor.py`).
"""

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal

import msgspec

from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import u64
from microos._base.timing.clock import Clock
from microos._kernel.membership.driver import GossipDriver
from microos.errors import RemoteProtocolError
from microos.gossip.members import GossipMember, MemberState

STATE_HEALTH = 3
"""The gossip user state that holds a `HealthAdvert`."""

UNHEALTHY_MAX = 32
"""The maximum number of unhealthy services in an announcement.

Unhealthy services beyond this limit appear healthy to other nodes, so callers don't discover the
problem until their calls fail.
"""

Phase = Literal["starting", "ready", "draining"]
PHASES: tuple[Phase, ...] = ("starting", "ready", "draining")

Health = Literal["passing", "warning", "critical"]
"""The result of a health check."""

HEALTH: tuple[Health, ...] = ("passing", "warning", "critical")
"""The health states, from best to worst."""

CpuSupply = Literal["", "short", "starved"]
"""How badly a process has recently lacked CPU time, if at all (`starvation.py`)."""

_Names = Annotated[tuple[int, ...], msgspec.Meta(max_length=UNHEALTHY_MAX)]


class HealthAdvert(msgspec.Struct, frozen=True, array_like=True):
    """A node's health announcement. The default values apply if it hasn't sent one."""

    phase: Phase = "starting"
    since: float = 0.0
    """The Unix time at which the phase started, according to the sender, or 0 if unknown."""
    critical: _Names = ()
    """The name hashes of the services whose health is `critical`."""
    warning: _Names = ()
    failing: _Names = ()
    """Name hashes of the instances that fail this node's calls (`router/_health/reports.py`)."""
    has_events: bool = False
    """Whether a client has reported that it joined, so that its departure is an event too."""
    has_failed: bool = False
    """Whether the node is stopping because it has failed, or its `open` block has raised."""
    cpu: CpuSupply = ""
    process: Annotated[str, msgspec.Meta(max_length=16)] = ""
    """`daemon`, `agent`, `worker`, `runner`, `task` or `script`. A simulated node has none."""

    def for_service(self, service: str) -> Health:
        """Return the health of one of the node's services."""
        if self.critical and name_hash(service) in self.critical:
            return "critical"
        if self.warning and name_hash(service) in self.warning:
            return "warning"
        return "passing"


_decode_advert: Decoder[HealthAdvert] = Decoder(HealthAdvert)


def health_of(member: GossipMember) -> HealthAdvert:
    """Return a member's latest health announcement, even if it has since died or left."""
    for kind, body in member.states:
        if kind == STATE_HEALTH:
            try:
                return _decode_advert(body)
            except RemoteProtocolError:
                break
    return HealthAdvert()


def without_load(member: GossipMember) -> GossipMember:
    """Return a member without its health score and CPU supply, for comparing it with another."""
    advert = msgspec.structs.replace(health_of(member), cpu="")
    return _with_advert(member, advert)


def without_suspicions(member: GossipMember) -> GossipMember:
    """Like `without_load`, but also omit suspicions of the member, and its own of others."""
    advert = msgspec.structs.replace(health_of(member), cpu="", failing=())
    state = MemberState.ALIVE if member.state is MemberState.SUSPECT else member.state
    return _with_advert(member, advert, state=state, incarnation=0, since=0.0)


def _with_advert(member: GossipMember, advert: HealthAdvert, **changes: object) -> GossipMember:
    states = dict(member.states) | {STATE_HEALTH: encode(advert)}
    return msgspec.structs.replace(member, states=tuple(sorted(states.items())), score=0, **changes)


class HealthAnnouncer:
    """Announces the health of this node."""

    def __init__(self, membership: GossipDriver, clock: Clock) -> None:
        self._membership = membership
        self._clock = clock
        self._advert = HealthAdvert()
        self._has_failed = False

    @property
    def phase(self) -> Phase:
        return self._advert.phase

    def begin(self) -> None:
        """Announce that this node is starting."""
        self._announce(since=self._clock.wall())

    def enter(self, phase: Phase) -> None:
        """Announce a lifecycle phase, unless this node is already in a later one.

        For example, a node may start draining before it becomes ready.
        """
        if PHASES.index(phase) > PHASES.index(self.phase):
            self._announce(phase=phase, since=self._clock.wall(), has_failed=self._has_failed)

    def set_services(self, health: Mapping[str, Health]) -> None:
        """Announce the health of this node's services, keyed by service name."""
        critical = [name_hash(name) for name in sorted(health) if health[name] == "critical"]
        warning = [name_hash(name) for name in sorted(health) if health[name] == "warning"]
        critical = critical[:UNHEALTHY_MAX]
        warning = warning[: UNHEALTHY_MAX - len(critical)]
        room = UNHEALTHY_MAX - len(critical) - len(warning)
        failing = self._advert.failing[:room]
        self._announce(critical=tuple(critical), warning=tuple(warning), failing=failing)

    def set_failing(self, instances: Sequence[int]) -> None:
        """Announce the `name_hash` of each instance that is failing this node's calls."""
        advert = self._advert
        room = UNHEALTHY_MAX - len(advert.critical) - len(advert.warning)
        failing = tuple(instances[:room])
        if failing != advert.failing:
            self._announce(failing=failing, is_hint=True)

    def set_has_events(self) -> None:
        """Announce that this client takes part in platform events (`monitor/_events/`)."""
        self._announce(has_events=True)

    def set_process(self, role: str) -> None:
        """Announce what kind of process runs this node."""
        self._announce(process=role)

    def set_cpu(self, supply: CpuSupply) -> None:
        """Announce whether this process lacks CPU time."""
        self._announce(cpu=supply, is_hint=True)

    def record_exit(self, error: BaseException | None) -> None:
        """Record how the application left its block, for the announcement that it is draining.

        Cancellation, Ctrl-C and `sys.exit` are how applications are asked to stop, so they aren't
        failures. This method is thread-safe.
        """
        if isinstance(error, Exception):
            self.record_failure()

    def record_failure(self) -> None:
        """Make the coming shutdown count as a crash, however graceful it is."""
        self._has_failed = True

    def _announce(self, *, is_hint: bool = False, **changes: object) -> None:
        """Announce changes. Those that overload causes are hints, which are cheaper to spread."""
        self._advert = msgspec.structs.replace(self._advert, **changes)
        body = encode(self._advert)
        self._membership.update(
            lambda gossip, now: gossip.set_state(STATE_HEALTH, body, now, is_hint=is_hint)
        )


def name_hash(name: str) -> int:
    """Hash a name to 32 bits, to keep gossip announcements small."""
    return u64(name.encode()) >> 32
