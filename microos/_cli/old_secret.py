"""`microos-node secret`, which prints the keys of a cluster that had join tokens."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from microos._base.security.keyring import format_key
from microos._cli.exits import report_error, report_write_error
from microos._cli.usage import OptionParser
from microos._kernel.formats.secured import KEY_FILE, parse_key_file
from microos._kernel.storage.files import wrap_os_errors
from microos.errors import MicroosError, StorageError

PROGRAM = "microos-node secret"

DESCRIPTION = """\
Print the secret of a cluster that had join tokens.

Up to 0.5, such a cluster kept its keys in its members' data directories. It
now needs them as its cluster secret, and so do its backups. Keys that a revoked
machine knows are left out. The directory isn't changed.
"""

EXAMPLES = """\
examples:
  (umask 077; microos-node secret /var/lib/microos > secret)
"""


def parser() -> argparse.ArgumentParser:
    """Return the argument parser of `microos-node secret`."""
    parser = OptionParser(
        prog=PROGRAM,
        description=DESCRIPTION,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "directory",
        metavar="DIRECTORY",
        type=Path,
        help="data directory of the member that stopped last",
    )
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command and return an exit code (see `_cli/exits.py`)."""
    try:
        secret = _secret_of(parser().parse_args(arguments).directory)
    except MicroosError as error:
        return report_error(PROGRAM, error)
    try:
        sys.stdout.write(f"{secret}\n")
        sys.stdout.flush()
    except OSError as error:
        return report_write_error(PROGRAM, error)
    return 0


def _secret_of(directory: Path) -> str:
    with wrap_os_errors(KEY_FILE):
        try:
            keys = parse_key_file((directory / KEY_FILE).read_bytes())
        except FileNotFoundError, NotADirectoryError:
            keys = None
    if keys is None or not keys.safe:
        raise StorageError(
            f"{directory} is not the data directory of a member of a cluster with join tokens; "
            "no other directory holds a secret",
            reason="foreign",
        )
    return ",".join(map(format_key, keys.safe))
