"""`microos-node recover`, which recovers a cluster from a lost quorum or from damaged files."""

import argparse
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from stat import S_ISREG

import trio

from microos._base.telemetry.log_record import escape_for_terminal
from microos._cli.exits import INTERRUPTED, USAGE, report_error
from microos._cli.usage import OptionParser
from microos._kernel.formation.recovery import RecoveryReport
from microos._node.startup.recover import recover
from microos.errors import MicroosError, SettingsError
from microos.settings import Settings

PROGRAM = "microos-node recover"

DESCRIPTION = """\
Recover a cluster from one surviving node.

Use this if a majority of the voters is permanently lost, or if an entry in the
Raft log prevents nodes from starting. Stop the surviving nodes and compare
their logs with --dry-run. Then recover the node with the highest term and
index, and start it. The other surviving nodes automatically discard their logs
and rejoin the cluster.

If the files of a single machine are damaged, this salvages everything before
the damage, says what is lost, and keeps the original files.
"""

EXAMPLES = """\
examples:
  microos-node recover --data-dir /var/lib/microos --dry-run
  microos-node recover --data-dir /var/lib/microos
"""

WARNING = "the cluster will continue from this node's log, and any later changes will be lost"


def parser() -> argparse.ArgumentParser:
    """Return the argument parser of `microos-node recover`."""
    parser = OptionParser(
        prog=PROGRAM,
        description=DESCRIPTION,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "--data-dir",
        metavar="DIRECTORY",
        type=Path,
        required=True,
        help="data directory of the stopped node",
    )
    add("--dry-run", action="store_true", help="show the state of the log without changing it")
    add("--yes", "-y", action="store_true", help="don't ask for confirmation")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command and return an exit code (see `_cli/exits.py`)."""
    options = parser().parse_args(arguments)
    directory = options.data_dir
    if not directory.is_dir():
        return report_error(PROGRAM, SettingsError([f"--data-dir: {directory} does not exist"]))

    try:
        if options.dry_run:
            _show_log(directory)
            _print_lines(["Nothing was changed. Recover the node with the highest term and index."])
            return 0

        if options.yes:
            report = _recover_from(directory)
            _print_lines(_describe_log(report))
        else:
            _show_log(directory)  # Let the user see the log before deciding.
            if sys.stdin is None or not sys.stdin.isatty():
                sys.stderr.write(f"{PROGRAM}: {WARNING}; pass --yes to confirm\n")
                return USAGE
            _ask_for_confirmation()
            report = _recover_from(directory)
    except MicroosError as error:
        return report_error(PROGRAM, error)
    except KeyboardInterrupt:
        return INTERRUPTED
    finally:
        _restore_owner(directory)
    _print_lines(_describe_next_steps(report))
    return 0


def _show_log(directory: Path) -> None:
    """Print the state of the Raft log, without changing it."""
    report = trio.run(partial(recover, directory, confirmed=False, secret=_secret()))
    _print_lines(_describe_log(report))


def _recover_from(directory: Path) -> RecoveryReport:
    return trio.run(partial(recover, directory, confirmed=True, secret=_secret()))


def _secret() -> str | None:
    """Return MICROOS_SECRET, validated as a node would."""
    secret = os.environ.get("MICROOS_SECRET")
    return Settings.local(secret=secret).secret if secret else None


def _ask_for_confirmation() -> None:
    sys.stderr.write(f"Warning: {WARNING}. Continue? [y/N]: ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise MicroosError("aborted; nothing was changed")


def _describe_log(report: RecoveryReport) -> Iterator[str]:
    yield f"cluster {report.cluster}, epoch {report.epoch}, voters {', '.join(report.voters)}"
    yield f"This node's log ends at term {report.term}, index {report.index}."
    if report.damage:
        yield f"Damage: {report.damage}."
        if report.lost:
            known = f" (at least {report.lost})"
        elif report.is_cut_short:
            known = " (an unknown number, because the log's end is missing)"
        else:
            known = ", if there were any,"
        yield f"Everything up to that index is salvaged. Later entries{known} are lost."
    for events in report.lost_events:
        yield f"Lost, unless another survivor has a copy: {events}."
    for what in report.not_converted:
        yield f"Not converted from the earlier format: {what}."
    if report.unconfirmed:
        yield (
            f"The last {report.unconfirmed} log entries are retained, although they may be "
            "uncommitted."
        )
    for entry in report.skipped:
        yield (
            f"Entry {entry.index} ({entry.state_machine}) can't be applied and is skipped: "
            f"{entry.reason}"
        )
    yield "Recovering from this node may lose:"
    yield "- changes to config, accounts, policy, events and durable buckets after that index"
    yield "- in-memory values whose replicas were all on lost nodes or on this one"
    if report.peers:
        yield f"Other members may have a more complete log: {', '.join(report.peers)}."
        yield (
            "A recovery makes them discard it. If they still have a quorum, start this node with "
            "an empty data directory and with them as seeds instead."
        )


def _describe_next_steps(report: RecoveryReport) -> Iterator[str]:
    yield f"Recovered; this node will bootstrap epoch {report.epoch + 1}. Start it now."
    if not report.is_alone:
        yield "For each node that won't return, run `microos ring force-remove ID`."
        yield "`microos ring show` lists the IDs of all replica owners. The former members were:"
        yield from (f"  {node_id}  {name}" for node_id, name in report.others)
    yield "`microos doctor` reports the recovery until you run `microos forget history`."
    yield f"The old log was saved as {report.originals}; delete it once the cluster is healthy."


def _print_lines(lines: Iterable[str]) -> None:
    sys.stdout.writelines(f"{escape_for_terminal(line)}\n" for line in lines)
    sys.stdout.flush()


def _restore_owner(folder: Path) -> None:
    """When running as root, restore the ownership of new files to the data directory's owner."""
    owner = folder.stat()
    if os.geteuid() != 0:
        return
    for path in folder.rglob("*"):
        status = path.lstat()
        # Skip symlinks and hard links, which the directory's owner could exploit to take ownership
        # of files outside the directory.
        if status.st_uid == 0 and status.st_nlink == 1 and S_ISREG(status.st_mode):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
