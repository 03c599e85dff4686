"""State machine 15, the registrations. Checks and renewals only reach it if they change one."""

from typing import Annotated

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.security.audit import AuditContext, AuditSnapshot, AuditTrail
from microos._base.types import SessionId, pack_position
from microos.discovery._registration import (
    Declarer,
    Registration,
    RegistrationKey,
    parse_address,
    require_same_topics,
)
from microos.errors import ConflictError, LimitError, RejectedError, UnauthorizedError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

NUMBER = 15

NOTE_LENGTH = 500


class Register(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Adds, replaces or renews a registration."""

    registration: Registration
    context: AuditContext


class Deregister(msgspec.Struct, frozen=True, array_like=True, tag=2):
    key: RegistrationKey
    is_admin: bool
    context: AuditContext


class HealthVerdict(msgspec.Struct, frozen=True, array_like=True, tag=3):
    key: RegistrationKey
    revision: int
    problem: str
    """Why the instance is critical, or an empty string if it passes."""
    verified_ip: str
    """The address to list from now on, or an empty string to keep the current one."""
    time: Annotated[float, msgspec.Meta(ge=0.0, le=1e11)]


class RemoveOrphan(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Removes a registration, unless it has been repeated or has recovered in the meantime."""

    key: RegistrationKey
    revision: int
    context: AuditContext
    has_lost_owner: bool = False
    """Whether its account is gone, in which case its health doesn't matter."""


class DropDeclarers(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Forgets processes that have stopped, and removes the registration with the last of them."""

    key: RegistrationKey
    declarers: tuple[Declarer, ...]
    context: AuditContext


class DeregisterOwner(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Removes the registrations of an account that has been deleted."""

    owner: str
    context: AuditContext


class RegistrationChanged(msgspec.Struct, frozen=True):
    """A registration was added, changed or removed. Observers see this, so it has only the key."""

    key: RegistrationKey


class OwnerDeregistered(msgspec.Struct, frozen=True):
    """All of an account's registrations were removed."""

    owner: str


class _RegistrationsState(msgspec.Struct, frozen=True, array_like=True):
    registrations: tuple[Registration, ...] = ()
    audit: AuditSnapshot | None = None


Command = Register | Deregister | HealthVerdict | RemoveOrphan | DropDeclarers | DeregisterOwner


class RegistryStateMachine(TypedStateMachine[Command, bool, _RegistrationsState]):
    """The registrations. A command's result says whether it changed one."""

    number = NUMBER
    name = "registrations"

    def __init__(self) -> None:
        self.load(_RegistrationsState())

    def load(self, state: _RegistrationsState) -> None:
        self.registrations = {each.key: each for each in state.registrations}
        self.audit = AuditTrail(limits.REGISTRATION_AUDIT_RECORDS, state.audit)

    def dump(self) -> _RegistrationsState:
        return _RegistrationsState(tuple(self.registrations.values()), self.audit.snapshot())

    def check(self) -> None:
        assert len(self.registrations) <= limits.REGISTRATIONS_MAX
        self.audit.check()

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> bool:
        position = pack_position(stamp.epoch, stamp.index)
        if isinstance(command, DeregisterOwner):
            owned = [each for each in self.registrations.values() if each.owner == command.owner]
            for each in owned:
                self._remove(each, command.context, position, "its account was deleted")
            events.append(OwnerDeregistered(command.owner))
            return bool(owned)

        key = command.registration.key if isinstance(command, Register) else command.key
        old = self.registrations.get(key)
        if isinstance(command, Register):
            self._register(command, old, position)
        elif old is None:
            return False
        elif isinstance(command, Deregister):
            _require_owner(old, command.context.by, is_admin=command.is_admin)
            _require_undeclared(old)
            self._remove(old, command.context, position, "on request")
        elif isinstance(command, DropDeclarers):
            self._drop_declarers(command, old, position)
        elif command.revision != old.revision:
            return False
        elif isinstance(command, HealthVerdict):
            self.registrations[key] = _judged(old, command)
        elif isinstance(command, RemoveOrphan) and command.has_lost_owner:
            self._remove(old, command.context, position, "its account was deleted")
        elif isinstance(command, RemoveOrphan) and old.state == "critical":
            self._remove(old, command.context, position, "it stayed critical")
        events.append(RegistrationChanged(key))
        return self.registrations.get(key) is not old

    def _register(self, command: Register, old: Registration | None, position: int) -> None:
        new = command.registration
        try:
            parse_address(new.service, new.url)
        except ValueError:  # Every node's catalog would fail on it.
            raise RejectedError("the registration's URL is malformed") from None
        if old is not None and old.declarers and new.declarers:
            others = [each for each in old.declarers if each[0] != new.declarers[0][0]]
            new = replace(new, declarers=(*others, *new.declarers))
        elif old is not None:
            _require_owner(old, new.owner, is_admin=new.is_admin)
        if old is None or old.owner != new.owner:
            self._require_room(new.owner, is_addition=old is None)
        if new.subscriptions:
            require_same_topics(new, self.registrations.values())

        time = command.context.time / 1000
        if not new.health:
            new = replace(new, state="passing", note="", since=time)
        elif old is not None and _target_of(old) == _target_of(new):
            new = replace(new, state=old.state, note=old.note, since=old.since)
        else:
            new = replace(new, state="unknown", note="", since=time)
        self.registrations[new.key] = replace(new, revision=position)

        if old is None or (old.as_requested(), old.owner) != (new.as_requested(), new.owner):
            target = "/".join(new.key)
            self.audit.append(
                command.context.record(position, "register instance", target, new.url)
            )

    def _require_room(self, owner: str, *, is_addition: bool) -> None:
        owned = sum(each.owner == owner for each in self.registrations.values())
        if owned >= limits.REGISTRATIONS_PER_OWNER:
            problem = f"an identity may register {limits.REGISTRATIONS_PER_OWNER} instances"
        elif is_addition and len(self.registrations) >= limits.REGISTRATIONS_MAX:
            problem = f"a cluster may have {limits.REGISTRATIONS_MAX} registered instances"
        else:
            return
        raise LimitError(f"{problem}; remove some with `microos deregister`", reason="count")

    def _drop_declarers(self, command: DropDeclarers, old: Registration, position: int) -> None:
        """Forget processes that declared an external service, and remove it with the last one."""
        remaining = tuple([each for each in old.declarers if each not in command.declarers])
        if remaining == old.declarers:
            return
        if remaining:
            self.registrations[old.key] = replace(old, declarers=remaining)
        else:
            self._remove(old, command.context, position, "the nodes that declared it have stopped")

    def _remove(self, old: Registration, context: AuditContext, position: int, why: str) -> None:
        del self.registrations[old.key]
        self.audit.append(context.record(position, "deregister instance", "/".join(old.key), why))


def _target_of(registration: Registration) -> tuple[str, ...]:
    """Return what must stay the same for the last verdict to remain valid."""
    return registration.url, registration.health, registration.verified_ip, registration.machine


def _judged(old: Registration, verdict: HealthVerdict) -> Registration:
    return replace(
        old,
        state="critical" if verdict.problem else "passing",
        note=verdict.problem[:NOTE_LENGTH],
        since=verdict.time,
        verified_ip=verdict.verified_ip or old.verified_ip,
    )


def _require_owner(old: Registration, identity: str, *, is_admin: bool) -> None:
    if not is_admin and (old.is_admin or identity != old.owner):
        raise UnauthorizedError(
            f"instance {old.id!r} of {old.service!r} was registered by another identity; choose "
            "another ID, or ask an administrator to deregister it"
        )


def _require_undeclared(old: Registration) -> None:
    if old.declarers:
        raise ConflictError(
            f"instance {old.id!r} of {old.service!r} is declared with `Service.external` or "
            "`microos-node --service`; stop the nodes that declare it instead"
        )
