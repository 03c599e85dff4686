"""Rejects the data directories of later releases, before anything is written to them."""

from contextlib import suppress
from pathlib import Path

from microos._kernel.storage.files import IDENTITY, CorruptionError, parse_identity, unpack_small


def reject_unsupported_directory(directory: Path) -> None:
    """Raise `StorageError` with reason `foreign` if a directory has a format that we don't know.

    Call this before locking the directory or registering in it, so that it stays untouched.
    """
    # A missing or damaged identity is left to the node, and to `microos-node recover`.
    with suppress(OSError, CorruptionError):
        parse_identity(unpack_small(IDENTITY, (directory / IDENTITY).read_bytes()))
