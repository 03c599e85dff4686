"""`microos-node recover`: continue a cluster that has lost the majority of its voters for good."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from stat import S_ISREG

from microos._cli.exits import report_error
from microos._telemetry.log_record import escape_for_terminal
from microos.errors import MicroosError, SettingsError

PROGRAM = "microos-node recover"

EXAMPLES = """\
examples:
  microos-node recover --data-dir /var/lib/microos        show what this node has; change nothing
  microos-node recover --data-dir /var/lib/microos --yes  continue the cluster from this node
"""


def parser() -> argparse.ArgumentParser:
    """Return the parser of the options."""
    created = argparse.ArgumentParser(
        prog=PROGRAM,
        description="Continue a cluster that has lost the majority of its voters for good, or "
        "whose nodes cannot start because of an entry in the log. Stop a surviving node first. "
        "Without --yes the command shows what the node has. Confirm it on the survivor with the "
        "highest term and index, and start that node. The others join it by themselves.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    created.add_argument(
        "--data-dir", metavar="DIRECTORY", type=Path, required=True, help="of the stopped node"
    )
    created.add_argument(
        "--yes",
        action="store_true",
        help="confirm that the other voters are lost; those that still run give up their log",
    )
    return created


def main(arguments: Sequence[str]) -> int:
    """Run the command; return one of the codes of `_cli/exits.py`."""
    options = parser().parse_args(arguments)
    # Imported here because trio and the node take long to import, and help does not need them.
    import trio

    from microos._cluster.formation.recovery import RecoveryReport
    from microos._node.recover import recover

    def lines(found: RecoveryReport) -> Iterator[str]:
        yield f"cluster {found.cluster}, epoch {found.epoch}, voters {', '.join(found.voters)}"
        yield f"The log of this node ends at term {found.term}, index {found.index}."
        if found.unconfirmed:
            yield f"Its last {found.unconfirmed} entries are kept, confirmed or not."
        for entry in found.left_out:
            yield f"Left out: entry {entry.index} ({entry.machine}) cannot be applied: {entry.why}"
        yield "These may be missing:"
        yield "- changes to config, accounts, rules, events and durable buckets after that index"
        yield "- in-memory values whose replicas were all on lost nodes, or on this one"
        if not options.yes:
            yield "Nothing was changed. Pass --yes on the survivor with the highest term and index."
            return
        yield f"Epoch {found.epoch + 1} begins with this node. Start it now."
        yield "For each node that will not return, run `microos ring force-remove ID --yes`."
        yield "`microos ring show` lists the ids of all nodes with keys. This node has known these:"
        yield from (f"  {node}  {name}" for node, name in found.others)
        yield f"The old log was kept as epoch-{found.epoch}-*; delete it when all is well."

    if not options.data_dir.is_dir():
        return report_error(
            PROGRAM, SettingsError([f"--data-dir: {options.data_dir} does not exist"])
        )
    try:
        found = trio.run(partial(recover, options.data_dir, confirmed=options.yes))
    except MicroosError as error:
        return report_error(PROGRAM, error)
    finally:
        _keep_owner(options.data_dir)
    for line in lines(found):
        sys.stdout.write(f"{escape_for_terminal(line)}\n")
    return 0


def _keep_owner(folder: Path) -> None:
    """Give files of root to the owner of the directory, because root often runs this command."""
    owner = folder.stat()
    for path in folder.rglob("*") if os.geteuid() == 0 else ():
        found = path.lstat()
        # The owner of the directory may have made links to files elsewhere.
        if found.st_uid == 0 and found.st_nlink == 1 and S_ISREG(found.st_mode):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
