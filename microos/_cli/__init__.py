"""The command-line tools: `microos` administers a cluster, and `microos-node` runs a node."""

import atexit
import gc
import sys

from microos._base.python.extras import missing_extra
from microos._cli.runners import RUNNERS, run_runner
from microos._cli.signals import make_terminable

OPTIONAL = ("click", "rich")


def main() -> None:
    """Run `microos` and exit with one of the codes in `_cli/exits.py`."""
    make_terminable()
    if sys.argv[1:] and sys.argv[1] in RUNNERS:
        sys.exit(run_runner(sys.argv[1], sys.argv[2:]))
    try:
        # Import lazily, so that `microos-node`, which shares this package, works without the `cli`
        # extra.
        from microos._cli import commands
    except ImportError as error:
        if error.name not in OPTIONAL:
            raise
        sys.stderr.write(missing_extra("microos: this command", "cli") + "\n")
        sys.exit(2)
    atexit.register(gc.freeze)  # Collecting every module at exit can take a fifth of the time.
    sys.exit(commands.run(sys.argv[1:]))
