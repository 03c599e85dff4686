"""State machine 16: what this cluster imports from others. Exports are accounts."""

import shlex
from collections.abc import Mapping

import msgspec

from microos._base import limits
from microos._base.security.audit import AuditContext, AuditSnapshot, AuditTrail
from microos._base.types import SessionId, pack_position
from microos.errors import LimitError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

NUMBER = 16


class Peering(msgspec.Struct, frozen=True, array_like=True):
    """How to reach another cluster, and what to import from it."""

    name: str
    urls: tuple[str, ...]
    credential: str
    """`ACCOUNT:SECRET`. It must never be shown or logged."""
    services: tuple[str, ...]
    topics: tuple[str, ...]
    ca: str = ""
    """The certificates to trust, in PEM format, or an empty string for the system's."""
    failover: tuple[str, ...] = ()
    """Those of the `services` that are stateless, so that their calls may fail over."""
    is_paused: bool = False
    """Whether it came from a backup, and sends nothing until the operator adds it again."""

    def why_paused(self) -> str:
        words = ["microos", "peering", "add", self.name, *self.urls]
        for service in self.services:
            words += ["--failover" if service in self.failover else "--service", service]
        words += [word for each in self.topics for word in ("--topic", each)]
        if not all(each.startswith("https:") for each in self.urls):
            words.append("--allow-http")
        return (
            "it was restored from a backup, and is paused in case this cluster is only a copy; "
            f"if it should use {self.name!r}, first start this cluster's own services, so that "
            f"their calls stay here, and then run `{shlex.join(words)}`"
        )

    def __repr__(self) -> str:
        return f"<Peering {self.name}>"


class AddPeering(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Adds a peering, or replaces the one with the same name."""

    peering: Peering
    context: AuditContext


class RemovePeering(msgspec.Struct, frozen=True, array_like=True, tag=2):
    name: str
    context: AuditContext


class RecordProvided(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Records that this cluster provides some of the services that it imports."""

    services: tuple[str, ...]


class ForgetProvided(msgspec.Struct, frozen=True, array_like=True, tag=4):
    service: str


Command = AddPeering | RemovePeering | RecordProvided | ForgetProvided


class PeeringsChanged(msgspec.Struct, frozen=True):
    """A command has changed the state."""


class _PeeringsState(msgspec.Struct, frozen=True, array_like=True):
    peerings: tuple[Peering, ...] = ()
    audit: AuditSnapshot | None = None
    provided: tuple[str, ...] = ()


class PeeringStateMachine(TypedStateMachine[Command, bool, _PeeringsState]):
    """The peerings. A command's result says whether one with that name existed before."""

    number = NUMBER
    name = "peerings"

    def __init__(self) -> None:
        self.load(_PeeringsState())

    def load(self, state: _PeeringsState) -> None:
        self.peerings = {each.name: each for each in state.peerings}
        self.audit = AuditTrail(limits.PEERING_AUDIT_RECORDS, state.audit)
        self.provided = dict.fromkeys(state.provided)
        """The services that this cluster has both provided and imported, oldest first.

        A name outlives its peering. After a restore, nothing else knows that the service belongs
        here, so removing the peering and adding it again would let its calls cross.
        """

    def dump(self) -> _PeeringsState:
        peerings = tuple(self.peerings.values())
        return _PeeringsState(peerings, self.audit.snapshot(), tuple(self.provided))

    def imported_services(self) -> set[str]:
        return {service for each in self.peerings.values() for service in each.services}

    def check(self) -> None:
        assert len(self.peerings) <= limits.PEERINGS_MAX
        assert len(self.provided) <= limits.PROVIDED_SERVICES_MAX
        self.audit.check()

    def execute(
        self,
        command: Command,
        session: SessionId,
        stamp: CommandStamp,
        events: list[object],
    ) -> bool:
        position = pack_position(stamp.epoch, stamp.index)
        existed = False
        if isinstance(command, RecordProvided):
            self._record_provided(command.services)
        elif isinstance(command, ForgetProvided):
            self.provided.pop(command.service, None)
        elif isinstance(command, AddPeering):
            new = command.peering
            self._require_room(new)
            existed = new.name in self.peerings
            self.peerings[new.name] = new
            failover = [f"failover={each}" for each in new.failover]
            details = " ".join([*new.urls, *new.services, *new.topics, *failover])
            self.audit.append(command.context.record(position, "add peering", new.name, details))
        else:
            existed = self.peerings.pop(command.name, None) is not None
            if existed:
                record = command.context.record(position, "remove peering", command.name, "")
                self.audit.append(record)
        events.append(PeeringsChanged())
        return existed

    def pause_all_except(self, before: Mapping[str, Peering]) -> None:
        """Pause the peerings that a restore has brought, unless we were running them `before`.

        A cluster that only tests a backup would otherwise run its restored tasks against the other
        region's real services. We can't tell it from a rebuilt production cluster, so both wait.
        """
        for name, restored in self.peerings.items():
            old = before.get(name)
            is_running = (
                old is not None
                and not old.is_paused
                and (old.urls, old.credential) == (restored.urls, restored.credential)
            )
            self.peerings[name] = msgspec.structs.replace(restored, is_paused=not is_running)

    def _record_provided(self, services: tuple[str, ...]) -> None:
        """Add these names, and make room by dropping the oldest ones that no peering imports."""
        self.provided |= dict.fromkeys(services)
        imported = self.imported_services()
        unused = [each for each in self.provided if each not in imported]
        excess = max(0, len(self.provided) - limits.PROVIDED_SERVICES_MAX)
        for service in unused[:excess]:
            del self.provided[service]

    def _require_room(self, new: Peering) -> None:
        peerings = {**self.peerings, new.name: new}.values()
        services = sum(len(each.services) for each in peerings)
        if len(peerings) > limits.PEERINGS_MAX or services > limits.IMPORTED_SERVICES_MAX:
            raise LimitError(
                f"a cluster may have {limits.PEERINGS_MAX} peerings, which import "
                f"{limits.IMPORTED_SERVICES_MAX} services in all; remove those that you don't need",
                reason="count",
            )
