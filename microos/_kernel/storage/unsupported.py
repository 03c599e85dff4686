"""Recognizes the data directories that 0.5 has used with join tokens, which can't be opened.

Such a directory held its cluster's keys, so its node needed no `secret`. Opening it with the same
settings would therefore serve the data without encryption, and without enforcing the policy.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from microos._kernel.storage.files import HEAD_SIZE
from microos.errors import StorageError

_KEY_FILES = ("member", "client/member")
"""Where members and clients kept their keys."""


def reject_join_token_directory(directory: Path) -> None:
    """Raise `StorageError` if the directory has joined a cluster with join tokens.

    Call this before locking the directory or registering in it, so that it stays untouched.
    """
    if any(_holds_keys(directory / name) for name in _KEY_FILES):
        raise StorageError(
            f"the data directory {directory} belongs to a cluster with join tokens, which have "
            "been removed; with microos 0.5, save the output of `microos cluster secret` and take "
            "a backup, then restore it into a new cluster that has empty data directories, the "
            "same label, and that secret as MICROOS_SECRET (see the changelog)",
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
