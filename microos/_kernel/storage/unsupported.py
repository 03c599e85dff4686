"""Rejects the data directories that this release can't open, before anything is written to them."""

import os
from pathlib import Path

from microos._kernel.storage.files import IDENTITY, CorruptionError, parse_identity, unpack_small
from microos.errors import StorageError


def reject_unsupported_directory(directory: Path) -> None:
    """Raise `StorageError` with reason `foreign` if a directory's small files rule it out.

    Call this before locking the directory or registering in it, so that it stays untouched.
    """
    try:
        parse_identity(unpack_small(IDENTITY, (directory / IDENTITY).read_bytes()))
    except OSError, CorruptionError:
        # A missing or damaged identity is normally left to the node, and to `microos-node recover`,
        # which assumes our own format. But up to 0.5, a directory could hold its cluster's keys
        # instead of needing a `secret`, and we would then serve its data without encryption.
        # Unlike `Path.is_file`, `isfile` doesn't raise if the directory belongs to another user.
        if any(os.path.isfile(directory / name) for name in ("member", "client/member")):
            raise StorageError(
                f"the data directory {directory} has a key file from microos 0.5 or earlier, and "
                "no readable format version; run the release that last used it and upgrade one "
                "minor version at a time, or use an empty data directory",
                reason="foreign",
            ) from None
