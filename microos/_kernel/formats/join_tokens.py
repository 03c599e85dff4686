"""Replays the registry of a cluster with join tokens (state machine 7 of formats 1 to 4).

The log doesn't say whether a revocation took effect. That depended on which machines were
registered, and so on which tokens were valid, so we keep as much of the registry as decides it.
"""

import hashlib
from typing import Any

import msgspec
from msgspec.structs import replace

from microos._base.encoding.codec import Decoder, encode

_MACHINES_MAX = 256
_MACHINES_SIZE_MAX = 60 * 1024
_TOKENS_MAX = 256

_FIRST_FORMAT_WITH_WALL_CLOCK = 3
"""From this format on, a token also expired by the submitter's clock, and not only in log time."""


class _Machine(msgspec.Struct, frozen=True, array_like=True):
    id: str
    name: str
    key: bytes
    address: Any
    services: tuple[str, ...] = ()
    token: bytes = b""
    since: int = 0
    revoked: int = 0
    is_client: bool = False
    is_ephemeral: bool = False
    parent: str = ""
    """The member whose tasks this client ran, and with which it was revoked or removed."""

    @property
    def holds_keys(self) -> bool:
        return not self.revoked and not self.is_client


class _Token(msgspec.Struct, array_like=True):
    digest: bytes
    services: tuple[str, ...]
    expires_at: int
    uses: int
    is_for_clients: bool = False
    expires_at_wall: int = 0
    parent: str = ""


class _Context(msgspec.Struct, frozen=True, array_like=True):
    time: int
    """Unix time in milliseconds."""

    @property
    def seconds(self) -> int:
        return max(1, self.time // 1000)


class _Found(msgspec.Struct, frozen=True, array_like=True, tag=1):
    about: _Context
    machine: _Machine
    encrypted_key: bytes
    is_open: bool = False


class _CreateToken(msgspec.Struct, frozen=True, array_like=True, tag=2):
    about: _Context
    digest: bytes
    services: tuple[str, ...]
    ttl: int
    uses: int
    is_for_clients: bool = False
    parent: str = ""


class _Register(msgspec.Struct, frozen=True, array_like=True, tag=3):
    about: _Context
    secret: bytes
    """Empty if a known member has a new node ID."""
    machine: _Machine


class _Rotate(msgspec.Struct, frozen=True, array_like=True, tag=4):
    about: _Context
    number: int
    copies: dict[str, bytes]
    secrets: bytes
    revoked: str = ""


class _Remove(msgspec.Struct, frozen=True, array_like=True, tag=5):
    ids: tuple[str, ...]


class _RevokeClient(msgspec.Struct, frozen=True, array_like=True, tag=6):
    about: _Context
    id: str


class _State(msgspec.Struct, frozen=True, array_like=True):
    machines: tuple[_Machine, ...] = ()
    tokens: tuple[_Token, ...] = ()
    key_number: int = 0
    key_time: int = 0
    copies: Any = None
    secrets: bytes = b""
    changes: int = 0
    is_open: Any = False
    """Only format 1 has this flag. The others have the audit trail in its place."""


_Command = _Found | _CreateToken | _Register | _Rotate | _Remove | _RevokeClient
_decode_command: Decoder[_Command] = Decoder(_Command)
_decode_state: Decoder[_State] = Decoder(_State)


def machine_of(node_id: str) -> str:
    """Return the ID under which a node is registered. A client's ends with that of its machine."""
    return node_id[16:] if node_id[15:16] == "-" else node_id


class Registry:
    """The admitted machines, starting from a snapshot's part, which may be empty."""

    def __init__(self, format: int, data: bytes) -> None:
        state = _decode_state(data) if data else _State()
        self._has_wall_clock = format >= _FIRST_FORMAT_WITH_WALL_CLOCK
        self.machines = {machine.id: machine for machine in state.machines}
        self._tokens = {token.digest: token for token in state.tokens}
        self._key_number = state.key_number
        self._is_open = state.is_open is True
        """Whether a cluster with a plain secret was registering its members, without tokens."""

    def is_revoked(self, node_id: str) -> bool:
        machine = self.machines.get(machine_of(node_id))
        return machine is not None and machine.revoked != 0

    def is_admitted(self, node_id: str) -> bool:
        return machine_of(node_id) in self.machines and not self.is_revoked(node_id)

    def apply(self, body: bytes, now: int) -> bool:
        """Apply a well-formed command at a log time, and return whether it was accepted."""
        match command := _decode_command(body):
            case _Found():
                return self._found(command)
            case _CreateToken():
                return self._create_token(command, now)
            case _Register(secret=b""):
                return self._rejoin(command)
            case _Register():
                return self._join(command, now)
            case _Rotate():
                return self._rotate(command)
            case _Remove():
                return self._remove(command)
            case _RevokeClient():
                return self._revoke_client(command)

    def _found(self, command: _Found) -> bool:
        if self.machines and (not self._is_open or command.machine.id in self.machines):
            return True
        if not self._add(command.machine, command.about):
            return False
        if self._key_number == 0:
            self._key_number, self._is_open = 1, command.is_open
        return True

    def _create_token(self, command: _CreateToken, now: int) -> bool:
        if not self.machines:
            return False
        if len(self._tokens) >= _TOKENS_MAX:
            tokens = self._tokens.values()
            spent = (each for each in tokens if not self._is_valid(each, now, command.about))
            del self._tokens[next(spent, next(iter(tokens))).digest]
        self._tokens[command.digest] = _Token(
            command.digest,
            command.services,
            expires_at=now + command.ttl,
            uses=command.uses,
            is_for_clients=command.is_for_clients,
            expires_at_wall=command.about.time + command.ttl // 1000,
            parent=command.parent,
        )
        return True

    def _is_valid(self, token: _Token, now: int, about: _Context) -> bool:
        if self._has_wall_clock and about.time >= token.expires_at_wall:
            return False
        return token.uses > 0 and now < token.expires_at

    def _rejoin(self, command: _Register) -> bool:
        former = [each for each in self.machines.values() if each.key == command.machine.key]
        if not former or not all(each.holds_keys for each in former):
            return False
        return self._add(replace(former[0], id=command.machine.id), command.about)

    def _join(self, command: _Register, now: int) -> bool:
        machine = command.machine
        digest = hashlib.sha256(command.secret).digest()
        if known := self.machines.get(machine.id):  # Only a retry may name a known ID.
            return not known.revoked and (known.key, known.token) == (machine.key, digest)
        token = self._tokens.get(digest)
        if token is None or not self._is_valid(token, now, command.about):
            return False
        if token.is_for_clients and not machine.is_client:
            return False
        machine = replace(machine, services=token.services, token=digest, parent=token.parent)
        if not self._add(machine, command.about):
            return False
        token.uses -= 1
        return True

    def _add(self, machine: _Machine, about: _Context) -> bool:
        if machine.id in self.machines:
            return False
        machines = [*self.machines.values(), replace(machine, since=about.seconds, revoked=0)]
        while len(machines) > _MACHINES_MAX or len(encode(machines)) > _MACHINES_SIZE_MAX:
            revoked = [each for each in machines if each.revoked]
            if not revoked:
                return False
            machines.remove(min(revoked, key=lambda each: each.revoked))
        self.machines = {each.id: each for each in machines}
        return True

    def _rotate(self, command: _Rotate) -> bool:
        target = self.machines.get(command.revoked)
        if command.revoked and target is None:
            return False
        # A machine may be registered under several node IDs, which all have its public key.
        members = [each for each in self.machines.values() if each.holds_keys]
        leaving = {each.id for each in members if target is not None and each.key == target.key}
        remaining = {each.id for each in members} - leaving
        is_next = command.number == self._key_number + 1
        if not (remaining and command.copies.keys() == remaining and is_next):
            return False

        if target is not None:
            self._tokens.clear()
        for id, each in self.machines.items():
            if not each.revoked and (id in leaving or each.parent in leaving):
                self.machines[id] = replace(each, revoked=command.about.seconds)
        self._key_number, self._is_open = command.number, False
        return True

    def _remove(self, command: _Remove) -> bool:
        gone = {id for id in command.ids if id in self.machines and not self.machines[id].revoked}
        self.machines = {
            id: each
            for id, each in self.machines.items()
            if each.revoked or (id not in gone and each.parent not in gone)
        }
        self._tokens = {key: each for key, each in self._tokens.items() if each.parent not in gone}
        return True

    def _revoke_client(self, command: _RevokeClient) -> bool:
        client = self.machines.get(command.id)
        if client is None or not client.is_client:
            return False
        self._tokens.pop(client.token, None)
        self.machines[client.id] = replace(client, revoked=command.about.seconds)
        return True
