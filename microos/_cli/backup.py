"""`microos backup` and `microos restore`, which transfer a backup between a node and a file."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from microos._base.limits import MIB
from microos._base.platform import sync_file
from microos._cli.derived import custom
from microos._cli.target import CommandTarget, click
from microos.errors import StorageError

RESTORE_TIMEOUT = 30.0
"""The minimum timeout for `microos restore` in seconds, allowing for the node to become ready."""


@custom("backup")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def backup(target: CommandTarget, file: Path, **options: Any) -> None:
    # The file is only replaced once the new backup is complete and durable, so that a failure can't
    # destroy an earlier one.
    partial_file = file.with_name(f"{file.name}.part")
    size = 0
    try:
        with open(partial_file, "wb", opener=_open_private) as output, target.client() as client:
            with client.stream("backup", **options) as pieces:
                for piece in pieces:
                    output.write(piece)
                    size += len(piece)
            output.flush()
            sync_file(output.fileno())
        partial_file.replace(file)
    except OSError as error:
        raise StorageError(f"cannot write {file}: {error.strerror}") from error
    finally:
        with suppress(OSError):  # After a success, it has already been renamed.
            partial_file.unlink()
    target.show({"file": str(file), "bytes": size}, f"{file}: {size} bytes")


def _open_private(path: str, flags: int) -> int:
    """Create a file that only its owner can read, because backups contain account data."""
    return os.open(path, flags, 0o600)


@custom("restore")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
def restore(target: CommandTarget, file: Path, **options: Any) -> None:
    data = file.read_bytes()
    with target._replace(timeout=max(target.timeout, RESTORE_TIMEOUT)).client() as client:
        # Even an empty file is sent, so that the node rejects it.
        for start in range(0, max(len(data), 1), MIB):
            is_last = start + MIB >= len(data)
            client.call("restore", data=data[start : start + MIB], is_last=is_last, **options)
    target.show({"file": str(file), "bytes": len(data)}, f"restored from {file}")
