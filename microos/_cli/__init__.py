"""The command-line tools: `microos` administers a cluster, and `microos-node` runs a node."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module

from microos._base.extras import missing_extra

OPTIONAL = ("click", "rich")

RUNNERS = {
    "run": "Serve your services until the process is stopped.",
    "dev": "Run a project's services and web applications with live reload.",
}
"""The commands that run application code. Like `microos-node`, they need no `cli` extra."""


def run_runner(name: str, arguments: Sequence[str]) -> int:
    """Run one of `RUNNERS` and return its exit code."""
    try:
        return int(import_module(f"microos._cli.{name}").main(arguments))
    except SystemExit as ended:  # Raised by argparse.
        return int(ended.code or 0)


def main() -> None:
    """Run `microos` and exit with one of the codes in `_cli/exits.py`."""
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
    sys.exit(commands.run(sys.argv[1:]))
