"""Applies the rules that formats 2 to 4 had for clients that joined with a token.

Today's state machines trust every node, and would give some of those clients' commands another
effect. So we follow as much of the state as those rules read, and rewrite the commands.
"""

from collections.abc import Container
from typing import Any

import msgspec

from microos._base.encoding.codec import Decoder, encode_in_order
from microos._kernel.formats.join_tokens import Registry, machine_of
from microos.errors import StorageError

_decode_array: Decoder[list[Any]] = Decoder(list[Any])

# Accounts.

_CREATE_ACCOUNT, _UPDATE_ACCOUNT, _DELETE_ACCOUNT = 1, 2, 3
_ACCOUNTS_MAX = 10_000
_HIDDEN_HASH = "*"


class _Account(msgspec.Struct, array_like=True):
    name: str
    hash: str = ""
    scopes: Any = None
    redirects: Any = None
    metadata: Any = None
    is_user: bool = False
    is_disabled: bool = False
    version: int = 0


class AccountHashes:
    """A client never saw an account's hash, and its updates have `*` for "the current one"."""

    def __init__(self, state: bytes) -> None:
        stored = msgspec.convert(_decode_array(state)[2] if state else [], list[_Account])
        self._accounts = {account.name: account for account in stored}

    def convert(self, body: bytes) -> bytes:
        """Follow an applied command, and return it with the real hash."""
        command = _decode_array(body)
        if command[0] == _DELETE_ACCOUNT:
            self._accounts.pop(command[2], None)
        if command[0] not in (_CREATE_ACCOUNT, _UPDATE_ACCOUNT):
            return body

        account = msgspec.convert(command[2], _Account)
        current = self._accounts.get(account.name)
        if command[0] == _CREATE_ACCOUNT:
            if current is None and len(self._accounts) < _ACCOUNTS_MAX:
                self._accounts[account.name] = _Account(account.name, account.hash, version=1)
        elif current is not None and current.version == account.version:
            current.version += 1
            if account.hash == _HIDDEN_HASH:
                command[2][1] = current.hash
                return encode_in_order(command)
            current.hash = account.hash
        return body


# Consumer groups.

_JOIN_GROUP, _LEAVE_GROUP, _DELETE_GROUP = 1, 2, 4
_GROUPS_MAX = 1000
_CLIENT_GROUPS_MAX = 200
_FIRST_FORMAT_WITH_HOLDERS = 3
"""From this format on, clients had a quota of groups, and could lose a group to another service."""


class _Group(msgspec.Struct, array_like=True):
    patterns: frozenset[str]
    consumers: list[tuple[tuple[int, int], Any]]
    """Each consumer's session and number, and its state."""
    partitions: Any = None
    platform_after: int = 0
    service: str = ""
    is_untrusted: bool = False
    since: float = 0.0
    holders: frozenset[str] = frozenset()
    """The machines that have consumed in an untrusted group. Trusted ones are the empty string."""
    is_orphan: bool = False
    """Whether its last holder was revoked."""
    is_push: bool = False


class _Join(msgspec.Struct, frozen=True, array_like=True, tag=_JOIN_GROUP):
    group: str
    consumer: int
    position: int
    node: str
    patterns: frozenset[str]
    platform_after: int = 0
    service: str = ""
    client_id: str = ""
    since: float = 0.0
    time: float = 0.0
    fitness: Any = None
    limits_wildcards: bool = False
    is_push: bool = False
    only_reserves: bool = False

    @property
    def is_untrusted(self) -> bool:
        return bool(self.client_id) or self.is_push


class GroupOwners:
    """A client couldn't share a group with another service.

    If such a join were accepted now, it would take partitions from the real consumers, and their
    later commits would be ignored.

    Args:
        sessions: A live view of the open sessions.
    """

    def __init__(self, format: int, state: bytes, sessions: Container[int]) -> None:
        self._has_holders = format >= _FIRST_FORMAT_WITH_HOLDERS
        self._sessions = sessions
        self._groups = msgspec.convert(_decode_array(state)[0] if state else {}, dict[str, _Group])

    def convert(self, body: bytes, session: int, index: int) -> bytes:
        """Follow an applied command, and return it, or an empty body if only its format refused it.

        Raises:
            StorageError: If it took a group from a client, which no command of today does.
        """
        command = _decode_array(body)
        group = self._groups.get(command[1])
        if group is not None:
            group.consumers = [each for each in group.consumers if each[0][0] in self._sessions]

        if command[0] == _JOIN_GROUP:
            join = msgspec.convert(command, _Join)
            is_of_client = group is not None and group.is_untrusted and not group.is_push
            if not self._join(join, session, index) and (join.client_id or is_of_client):
                return b""
        elif group is not None and command[0] == _LEAVE_GROUP:
            group.consumers = [each for each in group.consumers if each[0] != (session, command[2])]
        elif group is not None and command[0] == _DELETE_GROUP and not group.consumers:
            del self._groups[command[1]]
        return body

    def follow(self, registry: Registry) -> None:
        """Forget the holders that are no longer admitted."""
        for group in self._groups.values():
            gone = [id for id in sorted(group.holders) if id and not registry.is_admitted(id)]
            if gone:
                group.holders = group.holders.difference(gone)
                group.is_orphan = not group.holders and any(map(registry.is_revoked, gone))

    def _join(self, join: _Join, session: int, index: int) -> bool:
        if join.group not in self._groups and self._exceeds_quota(join):
            return False
        name = self._group_in_the_way(join)
        if name is not None and not self._groups.pop(name).is_push:
            raise StorageError(
                f"entry {index} of the Raft log took the consumer group {name!r} from a client "
                "that had a join token, which can't be converted; nothing was changed; run the "
                "release that last used the data directory until it has taken a snapshot",
                reason="foreign",
            )
        if join.group not in self._groups:
            if len(self._groups) >= _GROUPS_MAX or self._exceeds_quota(join):
                return False
            self._groups[join.group] = _Group(
                join.patterns,
                consumers=[],
                service=join.service,
                is_untrusted=join.is_untrusted,
                is_push=join.is_push,
            )

        group = self._groups[join.group]
        is_foreign = group.service != join.service and (group.is_untrusted or join.is_untrusted)
        if is_foreign or group.is_push != join.is_push:
            return False
        if join.only_reserves:
            return True
        if group.consumers and group.patterns != join.patterns:
            return False
        group.consumers.append(((session, join.consumer), None))
        group.patterns, group.is_orphan = join.patterns, False
        if group.is_untrusted:
            group.holders |= {machine_of(join.client_id)}
        return True

    def _exceeds_quota(self, join: _Join) -> bool:
        if not (self._has_holders and join.is_untrusted):
            return False
        machine = machine_of(join.client_id)
        held = sum(
            each.service == join.service or (machine != "" and machine in each.holders)
            for each in self._groups.values()
            if each.is_untrusted and not each.is_orphan
        )
        return held >= _CLIENT_GROUPS_MAX

    def _group_in_the_way(self, join: _Join) -> str | None:
        """Return the group that gave up its name or its room for a join, if there is one."""
        if not self._has_holders:
            return None
        group = self._groups.get(join.group)
        if group is None:
            orphans = (name for name, each in self._groups.items() if each.is_orphan)
            return min(orphans, default=None) if len(self._groups) >= _GROUPS_MAX else None
        if not group.is_untrusted or group.service == join.service:
            return None
        if _is_named_after(join.group, group.service):
            return None
        return join.group if group.is_orphan or _is_named_after(join.group, join.service) else None


def _is_named_after(group: str, service: str) -> bool:
    return group == service or group.startswith(f"{service}.")
