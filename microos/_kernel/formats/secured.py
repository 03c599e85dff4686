"""Keeps a data directory that has been used with a cluster secret from opening without one.

A secret that a deployment forgot to pass must stop the node. It would otherwise serve its data
without encryption, and to processes that were never given the secret. The first row that applies
decides whether a directory is secured:

    the file `unsecured`     no: an operator has created it, to give up the secret
    the file `secured`       yes: a node has started with a secret
    the file `member`        yes, if it has the keys of a cluster with join tokens (formats 1 to 4)
    format 6 or earlier      yes, if it shows traces of a secret (`secret_traces.py`)
    anything else            no

Which secret it was isn't recorded, because a machine may be down while the others rotate it.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.security.keyring import parse_keys
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    HEAD_SIZE,
    SMALL_MAX,
    CorruptionError,
    load_identity,
    read_file,
    unpack_small,
    wrap_os_errors,
)
from microos.errors import RemoteProtocolError, StorageError

if TYPE_CHECKING:
    from microos._kernel.formats.step import StoredKeys

SECURED = "secured"
UNSECURED = "unsecured"
KEY_FILE = "member"

_FIRST_MARKED_FORMAT = 7

_PRINT_SECRET = (
    "set MICROOS_SECRET on every node and client to what `microos-node secret DIRECTORY` prints "
    "for the member that stopped last"
)


async def require_secret(disk: Disk, secret: str | None, path: Path | None = None) -> None:
    """Raise `StorageError` if a directory must not open with this `secret`. It isn't changed."""
    if secret is not None:
        keys = await _read_keys(disk)
        if keys is not None and set(parse_keys(secret)) & set(keys.exposed):
            raise StorageError(
                "the cluster secret is known to a machine that was revoked, and would admit it "
                f"again; nothing was changed; {_PRINT_SECRET}",
                reason="foreign",
            )
    elif await is_secured(disk, path):
        if await _read_keys(disk) is None:
            raise StorageError(
                "the data directory has been used with a cluster secret, but none is set; nothing "
                "was changed; set MICROOS_SECRET, or if it had none, or to give up the secret and "
                f"all that it encrypts, create an empty file named `{UNSECURED}` in it",
                reason="foreign",
            )
        raise StorageError(
            "the data directory belongs to a cluster that had join tokens, which a cluster secret "
            f"has replaced, but none is set; nothing was changed; {_PRINT_SECRET}",
            reason="foreign",
        )


async def is_secured(disk: Disk, path: Path | None = None) -> bool:
    """Apply the table in the module docstring."""
    with wrap_os_errors("the data directory"):
        names = await disk.names()
    if UNSECURED in names:
        return False
    if SECURED in names or await _read_keys(disk) is not None:
        return True

    try:
        identity = await load_identity(disk)
    except CorruptionError:
        from microos._kernel.storage.salvage import salvage_identity

        identity = await salvage_identity(disk)
    if identity is None or identity.format >= _FIRST_MARKED_FORMAT:
        return False
    from microos._kernel.formats.secret_traces import has_traces_of_secret

    return await has_traces_of_secret(disk, identity, path)


async def mark_secured(disk: Disk) -> None:
    """Record that a directory is used with a secret. This must precede the raise of its format."""
    with wrap_os_errors(SECURED):
        names = await disk.names()
        if SECURED in names and UNSECURED not in names:
            return
        # The file is empty, so that even a full disk usually has room for it.
        file = await disk.open(SECURED, create=True)
        await file.close()
        if UNSECURED in names:
            await disk.remove(UNSECURED)
        await disk.sync()


# The keys of a cluster with join tokens. Their file is never changed, because the cluster's earlier
# backups need them, and nobody may have a copy.


class TokenKeys(msgspec.Struct, frozen=True):
    """The keys that encrypt the stored values and backups of a cluster with join tokens."""

    safe: Sequence[bytes]
    """Primary key first. A client has none."""
    exposed: Sequence[bytes]
    """Those that a revoked machine knows."""


type _Key = Annotated[bytes, msgspec.Meta(min_length=limits.KEY_SIZE, max_length=limits.KEY_SIZE)]


class _Admission(msgspec.Struct, frozen=True, array_like=True, tag=3):
    secrets: tuple[_Key, ...]
    number: int
    """0 if the node was never admitted, in which case the keys are placeholders."""
    traffic: bytes
    changes: int
    members: tuple[list[Any], ...]
    exposed: int | None = None
    """How many of the last secrets a revoked machine knows. Format 1 lacks it."""


_decode_key_file: Decoder[tuple[bytes, _Admission]] = Decoder(tuple[bytes, _Admission])
_REVOKED = 7
"""The position of the time at which a member was revoked, or of 0."""


def parse_key_file(data: bytes) -> TokenKeys | None:
    """Return the keys in the file `member`, or None if its node was never admitted.

    Raises:
        CorruptionError: If the file is damaged.
    """
    try:
        _, admission = _decode_key_file(unpack_small(KEY_FILE, data))
    except (CorruptionError, RemoteProtocolError) as error:
        raise CorruptionError(
            f"the file {KEY_FILE}, which has the keys of a cluster with join tokens, is corrupt; "
            "copy it from another member, or delete it if MICROOS_SECRET has those keys",
            file=KEY_FILE,
        ) from error
    if admission.number == 0:
        return None

    secrets = admission.secrets
    if admission.exposed is not None:
        safe = len(secrets) - admission.exposed
    elif any(member[_REVOKED] for member in admission.members):
        safe = 1  # A revocation has replaced the primary key, but we can't tell how long ago.
    else:
        safe = len(secrets)
    return TokenKeys(secrets[:safe], secrets[safe:])


async def _read_keys(disk: Disk) -> TokenKeys | None:
    with wrap_os_errors(KEY_FILE):
        if KEY_FILE not in await disk.names():
            return None
        return parse_key_file(await read_file(disk, KEY_FILE, HEAD_SIZE + SMALL_MAX + 1))


async def stored_keys(disk: Disk, label: str, secret: str | None) -> StoredKeys:
    """Return the keys with which to convert a directory."""
    from microos._kernel.formats.step import StoredKeys

    keys = await _read_keys(disk) or TokenKeys((), ())
    kept = keys.safe if secret is None else parse_keys(secret)
    # The node only gets the keys of `secret`, so values under any other are encrypted again. We
    # can't insist on the file's primary key: a member that missed a revocation has an exposed one.
    retired = [key for key in (*keys.safe, *keys.exposed) if key not in kept]
    return StoredKeys(label, kept, exposed=retired)
