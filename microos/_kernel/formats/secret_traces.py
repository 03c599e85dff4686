"""Recognizes a directory of format 6 or earlier that was used with a cluster secret.

Those formats don't record it, so we look for what only a node with a secret could have stored: an
encrypted config value, a key that signs tokens, a machine that a join token has admitted, or peers
on the network. All of those formats store them alike. From format 3 on, a node without a secret
also left the file `credential`, so a directory that lacks it has always had a secret. The exception
is another user's directory, such as a volume that a container runs as root, which never gets one.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from microos._base.encoding.codec import Decoder
from microos._base.security.user_credential import CREDENTIAL_FILE, was_own_data_dir
from microos._base.types import is_remote_ip
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    CorruptionError,
    DirectoryIdentity,
    read_small,
    wrap_os_errors,
)
from microos._kernel.storage.salvage import salvage_log
from microos.errors import RemoteProtocolError
from microos.gossip.members import MemberFile
from microos.raft.entry import EntryKind, RaftEntry, decode_command

_CONFIG, _ACCOUNTS, _REGISTRY = 2, 6, 7

_FIRST_WITH_CREDENTIAL = 3

_ENCRYPTED_VALUE = b"\x81\xaemicroos.sealed"
"""The start of a MessagePack map with this one key, which a text that mentions it doesn't have."""

_LISTS_IN_STATE = {_ACCOUNTS: 3, _REGISTRY: 0}
"""The positions of the signing keys and of the admitted machines."""
_ADDING_COMMANDS = {_ACCOUNTS: 4, _REGISTRY: 1}
"""The tags of the commands that add the first of them."""

_decode_array: Decoder[list[Any]] = Decoder(list[Any])
_decode_members: Decoder[MemberFile] = Decoder(MemberFile)


async def has_traces_of_secret(disk: Disk, identity: DirectoryIdentity, path: Path | None) -> bool:
    """Search whatever is intact of a directory, whose `path` shows who owns it."""
    if await _was_on_network(disk):
        return True
    if not identity.cluster:
        return False
    if identity.format >= _FIRST_WITH_CREDENTIAL and (path is None or was_own_data_dir(path)):
        with wrap_os_errors("the data directory"):
            if CREDENTIAL_FILE not in await disk.names():
                return True
    salvaged = await salvage_log(disk, identity)
    log = salvaged.log
    entries = log.slice(log.first_index, log.last_index)
    return _is_in_snapshot(salvaged.snapshot) or any(map(_is_in_entry, entries))


async def _was_on_network(disk: Disk) -> bool:
    with suppress(CorruptionError, RemoteProtocolError):  # The node can do without this file too.
        data = await read_small(disk, "members")
        peers = () if data is None else _decode_members(data).members
        # A cluster that lives on loopback may still admit processes with a network address.
        return bool(peers) and all(is_remote_ip(peer.address.host) for peer in peers)
    return False


def _is_in_snapshot(chunks: Iterable[bytes]) -> bool:
    states = {number: bytearray() for number in (_CONFIG, *_LISTS_IN_STATE)}
    for number, _version, payload in map(_decode_array, chunks):
        if number in states:
            states[number] += payload
    return _ENCRYPTED_VALUE in states[_CONFIG] or any(
        states[number] and _decode_array(bytes(states[number]))[position]
        for number, position in _LISTS_IN_STATE.items()
    )


def _is_in_entry(entry: RaftEntry) -> bool:
    if entry.kind != EntryKind.COMMAND:
        return False
    with suppress(RemoteProtocolError):  # A malformed command has stored nothing.
        command = decode_command(entry.data)
        if command.state_machine == _CONFIG:
            return _ENCRYPTED_VALUE in command.body
        if tag := _ADDING_COMMANDS.get(command.state_machine):
            return _decode_array(command.body)[:1] == [tag]
    return False
