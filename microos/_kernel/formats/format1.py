"""Converts format 1 to format 2.

Format 1 has locks, config, events, consumer groups and accounts. Its events need no change. The
structs here are those of format 1, and what we write in their place are arrays of format 2.
"""

import re
from collections.abc import Sequence
from itertools import starmap
from typing import Any

import msgspec
from msgspec.structs import replace

from microos._base.encoding.codec import Decoder, encode_in_order
from microos._base.security.audit import AuditContext, AuditRecord, AuditTrail
from microos._base.timing.hlc import to_unix_time
from microos._kernel.formats.step import Part, Parts, Step, in_config_command, in_config_state
from microos.raft.entry import CommandStamp, LogCommand

# State machines.
_SYSTEM = 0
_LOCKS = 1
_CONFIG = 2
_GROUPS = 4
_ACCOUNTS = 6

# Commands.
_RAISE_LEVEL = 5
_PATCH = 2
_REPORT = 3
_CREATE_ACCOUNT = 1
_UPDATE_ACCOUNT = 2
_ADD_KEY = 4

_CLUSTER_VERSION = 1
"""Format 1 counted its features up to 4. Format 2 has them all, and counts from 1 again."""

_AUDIT_RECORDS = 10_000
_LOGIN_ACTIONS = ("log in", "end login", "revoke token")
_REWORDED = {
    "set mode of the rules": "set policy mode",
    "its code was used again": "authorization code reuse detected",
    "an old refresh token was used again": "refresh token reuse detected",
}
_NEW_SCOPES = re.compile(r"(?<=scopes: ).*?(?=, |$)")
_NEVER = (1 << 62) - 1
"""A Unix time in milliseconds that no clock reaches."""

_SCOPES_MAX = 64
_PLATFORM_PREFIX = "microos:"
_PLATFORM_SCOPES = (
    "admin",
    *(f"{area}:read" for area in ("admin", "account", "metrics", "policy", "trace")),
    *(
        f"{area}:{permission}"
        for area in (
            "config",
            "db",
            "event",
            "kv",
            "lock",
            "log",
            "node",
            "ring",
            "route",
            "service",
        )
        for permission in ("read", "write")
    ),
)
"""The scopes that granted admin operations, most powerful first. They had no prefix yet."""

_decode: Decoder[Any] = Decoder(Any)


class Conversion(Step):
    def snapshot(self, parts: Parts) -> Parts:
        conversions = {
            _SYSTEM: _system_state,
            _LOCKS: _lock_state,
            _CONFIG: lambda data: in_config_state(_config_state(data), self._bind_secret),
            _GROUPS: _group_state,
            _ACCOUNTS: self._account_state,
        }
        return parts | {
            number: Part(1, convert(parts[number].data))
            for number, convert in conversions.items()
            if number in parts
        }

    def command(self, command: LogCommand, stamp: CommandStamp) -> LogCommand:
        number = command.state_machine
        if number not in (_SYSTEM, _CONFIG, _GROUPS, _ACCOUNTS):
            return command

        data = command.body
        body = _decode(in_config_command(data, self._bind_secret) if number == _CONFIG else data)
        tag = body[0]
        if (number, tag) == (_SYSTEM, _RAISE_LEVEL):
            body[1] = min(body[1], _CLUSTER_VERSION)
        elif (number, tag) == (_CONFIG, _PATCH):
            body = [tag, *msgspec.structs.astuple(msgspec.convert(body, _Patch))]
            body += (False, None, True)  # `limits_values`, `if_dotted_keys` and `sorts_keys`.
        elif (number, tag) == (_GROUPS, _REPORT):
            body[4] = [_progress(each) for each in body[4]]
        elif (number, tag) == (_ACCOUNTS, _ADD_KEY):
            self._note_signing_keys()
            return replace(command, body=b"")
        elif number == _ACCOUNTS:
            body[1] = _context(*body[1][:3])
            if tag in (_CREATE_ACCOUNT, _UPDATE_ACCOUNT):
                body[2] = self._account(msgspec.convert(body[2], _Account))
        return replace(command, body=encode_in_order(body))

    def _bind_secret(self, ciphertext: bytes, context: tuple[str, ...]) -> bytes:
        """From format 2 on, a secret only decrypts at the path at which it was stored."""
        return self.keys.encrypt_again(ciphertext, None, context)

    def _account_state(self, data: bytes) -> bytes:
        state = _decode_accounts(data)
        if state.keys:
            self._note_signing_keys()

        changes = AuditTrail(_AUDIT_RECORDS)
        logins = AuditTrail(_AUDIT_RECORDS)
        for old in state.audit:
            # A member that still has the signing keys in its log gets no records of them either.
            if old.action != "replace signing key":
                (logins if old.action in _LOGIN_ACTIONS else changes).append(old.record())

        return encode_in_order(
            (
                state.revision,
                state.mode,
                [self._account(each) for each in state.accounts],
                (),
                state.rules,
                state.last_rule,
                state.codes,
                [_login(each) for each in state.logins],
                state.revoked,
                changes.snapshot(),
                logins.snapshot(),
            )
        )

    def _account(self, account: _Account) -> tuple[object, ...]:
        """Return an account that may perform the same admin operations as before."""
        wanted = _scopes(account.scopes)
        scopes = tuple(sorted(wanted[:_SCOPES_MAX]))
        if lost := sorted({*account.scopes, *wanted} - {*scopes}):
            self.dropped.add(f"the scopes {' '.join(lost)} of the account {account.name!r}")

        # The login page let a client request the scopes that it held itself. Only an application
        # that called `authorize` directly could go beyond those.
        login_scopes = scopes if account.redirects else ()
        if account.redirects:
            self.dropped.add(
                f"the option to authorize the client {account.name!r} for scopes that it doesn't "
                "hold (if your code does so, add them to its `login_scopes`)"
            )
        return *msgspec.structs.astuple(replace(account, scopes=scopes)), login_scopes

    def _note_signing_keys(self) -> None:
        # They are Ed25519 keys, whereas later formats sign with P-256.
        self.dropped.add("the signing keys (access tokens have to be issued again)")


def _system_state(data: bytes) -> bytes:
    index, time, configuration, sessions, level = _decode(data)
    return encode_in_order((index, time, configuration, sessions, min(level, _CLUSTER_VERSION)))


# Locks.


class _Claim(msgspec.Struct, frozen=True, array_like=True):
    session: int
    owner: int
    number: int
    limit: int = 1
    node: str = ""
    clock: int = 0
    granted: int = 0

    def converted(self) -> tuple[object, ...]:
        *first, granted = msgspec.structs.astuple(self)
        return *first, "", granted


class _Lock(msgspec.Struct, frozen=True, array_like=True):
    namespace: str
    name: str
    owner: tuple[int, int]
    token: int
    last: Any
    free_at: int
    waiters: tuple[tuple[int, int, int], ...]
    owners: tuple[_Claim, ...] = ()
    queue: tuple[_Claim, ...] = ()
    """If present, these two supersede `owner`, `token` and `waiters`."""


_decode_locks: Decoder[tuple[int, list[_Lock]]] = Decoder(tuple[int, list[_Lock]])


def _lock_state(data: bytes) -> bytes:
    last_token, locks = _decode_locks(data)
    converted = []
    for lock in locks:
        owners = lock.owners or (_Claim(*lock.owner, lock.token),)
        waiters = lock.queue or starmap(_Claim, lock.waiters)
        claims = [[claim.converted() for claim in each] for each in (owners, waiters)]
        converted.append((lock.namespace, lock.name, *claims))
    return encode_in_order((last_token, converted))


# Config.


class _Patch(msgspec.Struct, frozen=True, array_like=True, tag=_PATCH):
    namespace: str
    name: str
    path: list[str]
    value: bytes
    if_version: int | None = None
    author: str = ""
    hlc: int = 0
    reason: str = ""


class _ConfigChange(msgspec.Struct, frozen=True, array_like=True):
    revision: int
    namespace: str
    name: str
    version: int
    author: str
    hlc: int
    checksum: bytes
    """Empty if the document was deleted."""
    chain: bytes
    reason: str = ""

    def record(self) -> AuditRecord:
        account, _, node = self.author.rpartition("@")
        return AuditRecord(
            time=to_unix_time(self.hlc),
            actor=account,
            node=node,
            action="set config" if self.checksum else "delete config",
            target=self.name,
            details=self.reason,
            revision=self.revision,
            namespace=self.namespace,
            version=self.version,
        )


class _ConfigState(msgspec.Struct, frozen=True, array_like=True):
    documents: list[list[Any]]
    chain_start: bytes
    audit: list[_ConfigChange]
    earlier: list[list[Any]] = []


_decode_config: Decoder[_ConfigState] = Decoder(_ConfigState)


def _config_state(data: bytes) -> bytes:
    state = _decode_config(data)
    for version in (*state.documents, *state.earlier):
        version[2] = version[2] or b""  # A deleted document was None.
    audit = AuditTrail(_AUDIT_RECORDS)
    for change in state.audit:
        audit.append(change.record())
    return encode_in_order((state.documents, audit.snapshot(), state.earlier))


# Consumer groups.


def _group_state(data: bytes) -> bytes:
    (groups,) = _decode(data)
    for _patterns, consumers, partitions in groups.values():
        for _id, consumer in consumers:
            consumer.insert(1, "")
        for partition in partitions:
            partition[0] = _progress(partition[0])
    return encode_in_order((groups, {}, AuditTrail(0).snapshot()))


def _progress(progress: list[Any]) -> list[Any]:
    """Return a partition's progress with counts of crashes, where format 1 has flags."""
    converted = _with_count(progress)
    if len(converted) > 2:
        converted[2] = [_with_count(event) for event in converted[2]]
    return converted


def _with_count(fields: list[Any]) -> list[Any]:
    """The flag is the fourth field, both of a partition and of an unacknowledged event."""
    return [*fields[:3], *map(int, fields[3:4]), *fields[4:]]


# Accounts.


class _Account(msgspec.Struct, frozen=True, array_like=True):
    name: str
    secret: str = ""
    scopes: tuple[str, ...] = ()
    redirects: tuple[str, ...] = ()
    metadata: dict[str, str] = {}
    is_user: bool = False
    is_disabled: bool = False
    version: int = 0
    valid_from: int = 0


class _AccountChange(msgspec.Struct, frozen=True, array_like=True):
    context: tuple[int, str, str]
    action: str
    target: str
    details: str = ""

    def record(self) -> AuditRecord:
        """Return the record that a member gets if it still has this change in its log."""
        details = _REWORDED.get(self.details, self.details)
        if self.action in ("add rule", "remove rule"):
            details = details.replace(" to everybody", " to anyone")
        elif self.action == "change account":
            details = _NEW_SCOPES.sub(
                lambda old: " ".join(sorted(_scopes(old[0].split()))), details
            )
        action = _REWORDED.get(self.action, self.action)
        return _context(*self.context).record(0, action, self.target, details)


class _AccountState(msgspec.Struct, frozen=True, array_like=True):
    revision: int
    mode: str
    accounts: list[_Account]
    keys: list[Any]
    rules: list[Any]
    last_rule: int
    codes: list[Any]
    logins: list[list[Any]]
    revoked: list[Any]
    audit: list[_AccountChange]


_decode_accounts: Decoder[_AccountState] = Decoder(_AccountState)


def _context(time: int, by: str, node: str) -> AuditContext:
    """Return a context whose record has the same revision, whether it is replayed or restored.

    Revisions order the records of all trails. So does the time. Its low 38 bits stay below every
    position in the log, and don't wrap between 2022 and the end of 2030.
    """
    return AuditContext(time, by, node, revision=time % (1 << 38))


def _scopes(old: Sequence[str]) -> list[str]:
    # The old names stay, because the application's rules and endpoints may ask for them too.
    # One that happens to have the prefix granted nothing, and mustn't start to.
    kept = [scope for scope in old if not scope.startswith(_PLATFORM_PREFIX)]
    return [*kept, *(_PLATFORM_PREFIX + scope for scope in _PLATFORM_SCOPES if scope in kept)]


def _login(fields: list[Any]) -> tuple[object, ...]:
    """Return a login with the `expires` of format 2. In format 1, it had no maximum age."""
    return *fields[:6], _NEVER, *fields[6:]
