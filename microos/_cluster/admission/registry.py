"""The state machine that holds the members and the traffic key of a cluster with join tokens.

    RegisterFirstMember ────────────────────────▶ member ──RotateTrafficKey──▶ revoked
    CreateJoinToken ─▶ token ──RegisterMember──▶

The traffic key encrypts datagrams. The Raft log never contains it in plaintext. Instead, it stores
one copy per member, encrypted with that member's public key, so a revoked member can't read the
next traffic key. The secrets that protect stored values are in turn encrypted with the traffic key.
The machines of clients are registered too, but get no copy.

A token expires when its TTL has passed in log time or on the wall clock, whichever comes first. Log
time pauses while the cluster is down, and a wall clock can be set back.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from math import inf
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.codec import encode
from microos._base.types import NodeId, SessionId, is_untrusted, pack_position
from microos._cluster.admission.credentials import machine_id_of
from microos._net.handshake import RegisteredMember, is_valid_address
from microos._security.access import AuditContext, Authorizer
from microos._security.audit import AuditSnapshot, AuditTrail
from microos.errors import ConflictError, RejectedError, UnauthorizedError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import AdmissionChange, CommandOutcome, TypedStateMachine

NUMBER = 7

_Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_Count = Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]
_Services = Annotated[
    tuple[Annotated[str, msgspec.Meta(min_length=1, max_length=limits.SERVICE_NAME_LENGTH)], ...],
    msgspec.Meta(max_length=limits.SERVICES_PER_NODE),
]
_Secrets = Annotated[bytes, msgspec.Meta(max_length=limits.KIB)]
_Copies = Annotated[dict[NodeId, bytes], msgspec.Meta(max_length=limits.REGISTERED_MAX)]


class JoinTokenRecord(msgspec.Struct, frozen=True, array_like=True):
    """The cluster's record of a join token."""

    digest: _Digest
    """The SHA-256 hash of the token's secret."""
    services: _Services
    """The services that members admitted with this token may announce. Empty allows all."""
    expires_at: int
    """The expiration time, in microseconds of log time."""
    uses: int
    """The number of times that the token can still be used."""
    client_only: bool = False
    expires_at_wall: int = 0
    """The expiration time, as Unix time in milliseconds."""

    def has_expired(self, now: int, about: AuditContext) -> bool:
        """Return whether the token has expired, given a command's log time and audit context."""
        return now >= self.expires_at or about.time >= self.expires_at_wall


class RegisterFirstMember(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Register the node that bootstrapped the cluster."""

    about: AuditContext
    member: RegisteredMember
    encrypted_key: bytes
    """The traffic key, encrypted for this member."""


class CreateJoinToken(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Create a join token."""

    about: AuditContext
    digest: _Digest
    services: _Services
    ttl: _Count
    """Microseconds until the token expires."""
    uses: _Count
    client_only: bool = False


class RegisterMember(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Register a member that presented a join token's secret.

    An empty secret re-registers an existing member that was assigned a new ID after its log was
    corrupted.
    """

    about: AuditContext
    secret: Annotated[bytes, msgspec.Meta(max_length=64)]
    member: RegisteredMember


class RotateTrafficKey(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Rotate the traffic key and optionally revoke a member, which also voids all join tokens."""

    about: AuditContext
    number: int
    """The new key's sequence number, which must be one higher than the current key's."""
    copies: _Copies
    """The new key, encrypted for each remaining member."""
    secrets: _Secrets
    """The stored-value secrets, encrypted with the new key."""
    revoked: str = ""


class RemoveMembers(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Remove members that can never rejoin because their keys were not persisted."""

    nodes: Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=limits.REGISTERED_MAX)]


class RevokeClient(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Revoke a client's machine and the token that admitted it. It knew none of the keys."""

    about: AuditContext
    machine_id: NodeId


RegistryCommand = (
    RegisterFirstMember
    | CreateJoinToken
    | RegisterMember
    | RotateTrafficKey
    | RemoveMembers
    | RevokeClient
)


class RegistryCommandApplied(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The command was applied."""


class RegistryChanged(msgspec.Struct, frozen=True):
    """The members or the traffic key have changed."""


class _RegistryState(msgspec.Struct, frozen=True, array_like=True):
    members: tuple[RegisteredMember, ...] = ()
    tokens: tuple[JoinTokenRecord, ...] = ()
    number: int = 0
    time: int = 0
    copies: dict[NodeId, bytes] = {}
    secrets: bytes = b""
    changes: int = 0
    audit: AuditSnapshot | None = None


class MemberRegistry(TypedStateMachine[RegistryCommand, RegistryCommandApplied, _RegistryState]):
    """The registered members, join tokens and encrypted copies of the traffic key."""

    number = NUMBER
    name = "members"

    def __init__(self) -> None:
        self.members: dict[NodeId, RegisteredMember] = {}
        """Members by node ID. Revoked ones are retained for accurate error messages."""
        self.tokens: dict[bytes, JoinTokenRecord] = {}
        """Tokens by digest. Spent and expired ones are retained for accurate error messages."""
        self.key_number = 0
        """The sequence number of the traffic key, or 0 until the first member is registered."""
        self.key_time = 0
        """When the current key was created, in Unix time according to the submitting node."""
        self.copies: dict[NodeId, bytes] = {}
        self.secrets = b""
        """The stored-value secrets, encrypted with the traffic key; empty before any rotation."""
        self.changes = 0
        """The number of commands applied."""
        self.time = 0
        """The log time of the last applied command, in microseconds."""
        self._revision = 0
        self.audit = AuditTrail(limits.MEMBER_CHANGES)
        """Recent token creations, admissions, revocations and key rotations."""

    def remaining(self, without: str = "") -> dict[NodeId, RegisteredMember]:
        """Return the members that hold the keys, excluding `without` and its former node IDs."""
        omitted = self.members.get(NodeId(without))
        key = omitted.key if omitted is not None else b""
        return {
            n: m for n, m in self.members.items() if not (m.revoked or m.is_client) and m.key != key
        }

    def apply(self, session: SessionId, command: bytes, stamp: CommandStamp) -> CommandOutcome:
        outcome = super().apply(session, command, stamp)
        if not outcome.events:
            return outcome
        # Terminate the sessions of revoked members, so that their pending commands can't create
        # join tokens.
        revoked = frozenset(node_id for node_id, member in self.members.items() if member.revoked)
        change = AdmissionChange(frozenset(self.members) - revoked, revoked)
        return msgspec.structs.replace(outcome, admission_change=change)

    def execute(
        self,
        command: RegistryCommand,
        session: SessionId,
        stamp: CommandStamp,
        events: list[object],
    ) -> RegistryCommandApplied:
        """Apply one command. Cost: O(members) for `RotateTrafficKey`."""
        self.time, self._revision = stamp.time, pack_position(stamp.epoch, stamp.index)
        self._apply(command, stamp.time)
        self.changes += 1
        events.append(RegistryChanged())
        return RegistryCommandApplied()

    def _apply(self, command: RegistryCommand, now: int) -> None:
        match command:
            case RegisterFirstMember(about, member, encrypted_key):
                if self.members:
                    return
                self._add(member, about)
                self.key_number, self.key_time = 1, _unix_time(about)
                self.copies[member.node_id] = encrypted_key
            case CreateJoinToken() if not self.members:
                raise RejectedError("the cluster has no members yet")
            case CreateJoinToken(about, digest, services, ttl, uses, client_only):
                if len(self.tokens) >= limits.JOIN_TOKENS_MAX:
                    ended = (
                        d
                        for d, token in self.tokens.items()
                        if not token.uses or token.has_expired(now, about)
                    )
                    del self.tokens[next(ended, next(iter(self.tokens)))]
                self.tokens[digest] = JoinTokenRecord(
                    digest, services, now + ttl, uses, client_only, about.time + ttl // 1000
                )
                self._log(about, "create join token", ", ".join(services))
            case RegisterMember(about, b"", member):
                former = [m for m in self.members.values() if m.key == member.key]
                if not former or any(m.revoked or m.is_client for m in former):
                    raise _denial("unregistered", f"node {member.node_id} is not a member")
                self._add(msgspec.structs.replace(former[0], node_id=member.node_id), about)
            case RegisterMember():
                self._join(command, now)
            case RotateTrafficKey():
                self._rotate(command)
            case RemoveMembers(nodes):
                for node_id in nodes:
                    if node_id in self.members and not self.members[node_id].revoked:
                        del self.members[node_id]
                        self.copies.pop(node_id, None)
            case RevokeClient(about, machine_id):
                client = self.members.get(machine_id)
                if client is None or not client.is_client:
                    raise ConflictError(f"{machine_id} is not a client", reason="absent")
                self.tokens.pop(client.token, None)
                self.members[machine_id] = msgspec.structs.replace(
                    client, revoked=_unix_time(about)
                )
                self._log(about, "revoke machine", client.name, machine_id)

    def _join(self, command: RegisterMember, now: int) -> None:
        digest, member = hashlib.sha256(command.secret).digest(), command.member
        token, known = self.tokens.get(digest), self.members.get(member.node_id)
        if known is not None and known.revoked:
            raise _denial("revoked", f"node {member.node_id} was revoked")
        if known is not None and (known.key, known.token) == (member.key, digest):
            return  # This is a retry of a request that already succeeded.
        if token is None:
            raise _denial("token_unknown", "the join token is unknown to this cluster")
        if token.has_expired(now, command.about):
            raise _denial("token_expired", "the join token has expired")
        if not token.uses:
            raise _denial("token_used", "the join token has already been used")
        if token.client_only and not member.is_client:
            raise _denial("client_only", "the join token only admits clients")
        member = msgspec.structs.replace(member, services=token.services, token=digest)
        self._add(member, command.about)
        self.tokens[digest] = msgspec.structs.replace(token, uses=token.uses - 1)
        self._log(command.about, "admit machine", member.name, str(member.address))

    def _add(self, member: RegisteredMember, about: AuditContext) -> None:
        if member.node_id in self.members:
            raise _denial("identity", f"node {member.node_id} is registered with a different key")
        if not is_valid_address(member.address):
            raise RejectedError("invalid member address")
        if is_untrusted(member.node_id) or (
            member.is_client and member.node_id != machine_id_of(member.key)
        ):
            raise _denial("identity", f"{member.node_id} is not a valid ID for this machine")
        member = msgspec.structs.replace(member, since=_unix_time(about), revoked=0)
        current = [*self.members.values(), member]
        while len(current) > limits.REGISTERED_MAX or len(encode(current)) > limits.REGISTERED_SIZE:
            oldest = min(current, key=lambda each: each.revoked or inf)
            if not oldest.revoked:
                raise _denial("full", f"the member registry is full ({len(self.members)} members)")
            current.remove(oldest)
        self.members = {each.node_id: each for each in current}

    def _rotate(self, command: RotateTrafficKey) -> None:
        remaining = self.remaining(without=command.revoked)
        if command.revoked not in ("", *self.members):
            raise ConflictError(f"{command.revoked} is not a member", reason="absent")
        if not remaining:
            raise RejectedError("cannot revoke the last member of the cluster")
        if command.number != self.key_number + 1 or command.copies.keys() != remaining.keys():
            raise ConflictError("the cluster membership changed concurrently; retry the operation")
        about = command.about
        if command.revoked:
            self.tokens.clear()  # The revoked member may have issued tokens for itself.
            name = self.members[NodeId(command.revoked)].name
            self._log(about, "revoke machine", name, command.revoked)
        else:
            self._log(about, "replace keys")
        for node_id, member in self.members.items():
            if not (member.revoked or member.is_client or node_id in remaining):
                self.members[node_id] = msgspec.structs.replace(member, revoked=_unix_time(about))
        self.key_number, self.key_time = command.number, _unix_time(about)
        self.copies, self.secrets = command.copies, command.secrets

    def _log(self, about: AuditContext, action: str, target: str = "", details: str = "") -> None:
        self.audit.append(about.record(self._revision, action, target, details))

    def projection(self, access: Authorizer) -> _RegistryState:
        return _RegistryState(
            public_entries(self.members.values()), number=self.key_number, changes=self.changes
        )

    # Snapshots and invariants.

    def dump(self) -> _RegistryState:
        members, tokens = tuple(self.members.values()), tuple(self.tokens.values())
        key = self.key_number, self.key_time, self.copies, self.secrets
        return _RegistryState(members, tokens, *key, self.changes, self.audit.snapshot())

    def load(self, state: _RegistryState) -> None:
        self.members = {member.node_id: member for member in state.members}
        self.tokens = {token.digest: token for token in state.tokens}
        self.key_number, self.key_time = state.number, state.time
        self.copies, self.secrets = state.copies, state.secrets
        self.changes = state.changes
        self.audit = AuditTrail(limits.MEMBER_CHANGES, state.audit)

    def check(self) -> None:
        """Assert all invariants. Cost: O(state)."""
        assert len(self.members) <= limits.REGISTERED_MAX
        assert len(self.tokens) <= limits.JOIN_TOKENS_MAX
        assert bool(self.key_number) == bool(self.members)
        # Members that joined after the last key rotation received the key on admission, so they
        # don't appear in `copies`.
        assert self.copies.keys() <= self.members.keys()
        assert all(token.uses >= 0 for token in self.tokens.values())


def public_entries(members: Iterable[RegisteredMember]) -> tuple[RegisteredMember, ...]:
    """Return what a client needs in order to authenticate its peers."""
    return tuple(msgspec.structs.replace(member, token=b"") for member in members)


def _denial(reason: str, message: str) -> UnauthorizedError:
    return UnauthorizedError(message, reason=reason)


def _unix_time(about: AuditContext) -> int:
    """Return a command's Unix time in whole seconds, clamped to a minimum of 1."""
    return max(1, about.time // 1000)
