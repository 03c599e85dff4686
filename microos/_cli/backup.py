"""`microos backup` and `microos restore`, which transfer a backup between a node and a file."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from signal import SIGTERM
from typing import Any, BinaryIO

from microos._base import limits
from microos._base.encoding.text import read_bytes
from microos._base.process.platform import sync_file
from microos._cli.derived import custom
from microos._cli.signals import signal_handlers
from microos._cli.target import CommandTarget, click, confirm, location_type
from microos.errors import IncompleteBackupError, RejectedError, StorageError

RESTORE_TIMEOUT = 30.0
"""The minimum timeout for `microos restore` in seconds, allowing for an election or two."""


@custom("backup")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
def backup(target: CommandTarget, file: Path, **options: Any) -> None:
    location_type(str(file))
    # The backup would take the place of a link, a pipe or a device, instead of going through it.
    is_special = os.path.islink(file) or (os.path.exists(file) and not os.path.isfile(file))
    if is_special or str(file) == "-":
        raise click.BadParameter(
            f"a backup needs a regular file, not a link or a stream such as {str(file)!r}",
            param_hint="'FILE'",
        )
    omissions: list[str] = []
    lacks: list[str] = []
    try:
        # SIGTERM must raise, or it would leave a partial file behind.
        with signal_handlers({SIGTERM: _exit_on_signal}), _partial_file(file) as output:
            with target.client() as client, client.stream("backup", **options) as pieces:
                for piece in pieces:
                    if isinstance(piece, bytes):
                        output.write(piece)
                    else:
                        omissions, lacks = piece["omissions"], piece["lacks"]
            size = output.tell()
            # The earlier backup may have the only copy of what this one lacks.
            if lacks and file.exists():
                file = file.with_name(f"{file.name}.incomplete")
            output.flush()
            sync_file(output.fileno())
            output.close()
            os.replace(output.name, file)
    except OSError as error:
        raise StorageError(f"cannot write {file}: {error.strerror}") from error
    lines = [f"{file}: {size} bytes", *(f"not included: {each}" for each in omissions)]
    result = {"file": str(file), "bytes": size, "omissions": omissions, "lacks": lacks}
    target.show(result, *lines)
    if lacks:
        raise IncompleteBackupError(
            f"the backup is incomplete, because it lacks {', and '.join(lacks)}; everything else "
            f"was saved in {file}, which can be restored"
        )


def _exit_on_signal(number: int, frame: object) -> None:
    raise SystemExit(128 + number)


@contextmanager
def _partial_file(file: Path) -> Iterator[BinaryIO]:
    """Yield a new file beside `file`, to be renamed once it is whole and durable.

    A failure or a concurrent backup therefore can't destroy an earlier one.
    """
    partial_file = file.with_name(f"{file.name}.{os.urandom(4).hex()}.part")
    try:
        with open(partial_file, "xb", opener=_open_private) as output:
            yield output
    finally:
        with suppress(OSError):  # After a success, it has already been renamed.
            partial_file.unlink()


def _open_private(path: str, flags: int) -> int:
    """Create a file that only its owner can read, because backups contain account data."""
    return os.open(path, flags, 0o600)


@custom("restore")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--yes", "-y", is_flag=True, help="Don't ask for confirmation.")
def restore(target: CommandTarget, file: Path, yes: bool, **options: Any) -> None:
    try:
        data = read_bytes(file, limits.BACKUP_FILE_MAX, str(file))
    except OSError as error:
        raise StorageError(f"cannot read {file}: {error.strerror}") from error
    except ValueError as error:
        raise RejectedError(
            f"the backup cannot be restored; nothing was changed: {error}"
        ) from None

    def upload(*, is_preview: bool) -> Any:
        with target._replace(timeout=max(target.timeout, RESTORE_TIMEOUT)).client() as client:
            return client.upload("restore", data, is_preview=is_preview, **options)

    if not yes:
        # Only a node can decrypt the file, and so tell its date and what it lacks.
        confirm(", and ".join(upload(is_preview=True)["notices"]))
    result = upload(is_preview=False)
    lines = [f"restored from {file}", *result["notices"]]
    target.show({"file": str(file), "bytes": len(data), **result}, *lines)
