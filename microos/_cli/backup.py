"""`microos backup` and `microos restore`: copy the data of a cluster into a file, and back."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from microos._base.limits import MIB
from microos._cli.verb import Target, click, node_options
from microos.errors import StorageError

RESTORE_TIMEOUT = 30.0
"""Shortest timeout of `microos restore`: the node becomes ready again meanwhile [s]."""


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--events", is_flag=True, help="Include the durable events.")
@click.option(
    "--stale",
    is_flag=True,
    help="Copy what the node knows, although no majority of the voters answers.",
)
@node_options
def backup(target: Target, file: Path, events: bool, stale: bool) -> None:
    """Write the config with its history, accounts, rules and durable buckets to FILE.

    All of it belongs to one moment. If the cluster has a secret, FILE is encrypted with it. Locks
    and in-memory buckets are not included.

    \b
    Example:
      microos backup /backups/monday
    """
    part = file.with_name(f"{file.name}.part")
    size = 0
    try:
        with open(part, "wb", opener=_private) as written, target.client() as client:
            with client.stream("backup", events=events, stale=stale) as pieces:
                for piece in pieces:
                    written.write(piece)
                    size += len(piece)
            written.flush()
            os.fsync(written.fileno())
        part.replace(file)
    except OSError as error:
        raise StorageError(f"{file} cannot be written: {error.strerror}") from error
    finally:
        with suppress(OSError):
            part.unlink()
    target.show({"file": str(file), "bytes": size}, f"{file}: {size} bytes")


def _private(path: str, flags: int) -> int:
    """Open a file that only its owner can read, because it contains accounts."""
    return os.open(path, flags, 0o600)


@click.command()
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--yes", is_flag=True, help="Confirm that the present data are replaced.")
@node_options
def restore(target: Target, file: Path, yes: bool) -> None:
    """Replace the cluster's config, accounts, rules and durable buckets by those in FILE.

    The cluster may be a new one: if all machines are lost, start new nodes as usual first, with the
    same secret and label. Locks and in-memory buckets stay as they are. Fencing tokens are
    above all earlier ones. Changes that are made during the command are lost.

    \b
    Example:
      microos restore /backups/monday --yes
    """
    if not yes:
        raise click.UsageError(
            "the present data of the cluster are replaced; pass --yes to confirm"
        )
    data = file.read_bytes()
    with target._replace(timeout=max(target.timeout, RESTORE_TIMEOUT)).client() as client:
        for begin in range(0, max(len(data), 1), MIB):
            is_last = begin + MIB >= len(data)
            client.call("restore", data=data[begin : begin + MIB], is_last=is_last)
    target.show({"file": str(file), "bytes": len(data)}, f"{file} is restored")
