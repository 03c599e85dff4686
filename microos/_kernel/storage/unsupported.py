"""Rejects the data directories that this release can't open, before anything is written to them.

These are the directories of other formats, and those that 0.5 has used with join tokens. The latter
held their cluster's keys, so their nodes needed no `secret`. Opening one with the same settings
would serve its data without encryption, and without enforcing the policy.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from microos._kernel.storage.files import (
    HEAD_SIZE,
    IDENTITY,
    CorruptionError,
    parse_identity,
    unpack_small,
)
from microos.errors import StorageError


def reject_unsupported_directory(directory: Path) -> None:
    """Raise `StorageError` with reason `foreign` if a directory's small files rule it out.

    Call this before locking the directory or registering in it, so that it stays untouched.
    """
    if _holds_keys(directory / "member"):
        raise join_token_error(f"the data directory {directory}")
    if _holds_keys(directory / "client" / "member"):
        raise StorageError(
            f"the data directory {directory} belongs to a client that used join tokens, which have "
            "been removed; use an empty directory and the cluster's secret, which gives access to "
            "all of its data, or use the HTTP API with an account (see the changelog)",
            reason="foreign",
        )
    # A missing or damaged identity is left to the node, which knows what else the directory has.
    with suppress(OSError, CorruptionError):
        parse_identity(unpack_small(IDENTITY, (directory / IDENTITY).read_bytes()))


def join_token_error(what: str) -> StorageError:
    """Return the error for the directory of a member that used join tokens."""
    return StorageError(
        f"{what} belongs to a cluster with join tokens, which have been removed; with microos 0.5, "
        "save the output of `microos cluster secret` and run `microos backup --events FILE`, then "
        "restore that file into a new cluster that has empty data directories, the same label, and "
        "that secret as MICROOS_SECRET (see the changelog)",
        reason="foreign",
    )


def _holds_keys(file: Path) -> bool:
    # Unlike `Path.is_file`, this doesn't raise if the directory belongs to another user.
    if not os.path.isfile(file):
        return False
    # A node whose token was refused has left the file behind too, and may have joined a cluster
    # with a secret afterward. It never received a key, so its key number is 0.
    with suppress(OSError, ValueError, msgspec.DecodeError):
        match msgspec.msgpack.decode(file.read_bytes()[HEAD_SIZE:]):
            case [_, [_, _, key_number, *_]]:
                return bool(key_number)
    return True  # The file is unreadable, so assume that it does.
