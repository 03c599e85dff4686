"""The commands that run application code. Like `microos-node`, they need no `cli` extra."""

from collections.abc import Sequence
from importlib import import_module

RUNNERS = {
    "run": "Serve your services until the process is stopped.",
    "dev": "Run a project's services and web applications with live reload.",
}


def run_runner(name: str, arguments: Sequence[str]) -> int:
    """Run one of `RUNNERS` and return its exit code."""
    from microos._cli.exits import INTERRUPTED  # Every command imports this module.

    try:
        return int(import_module(f"microos._cli.{name}").main(arguments))
    except SystemExit as ended:  # Raised by argparse.
        return int(ended.code or 0)
    except KeyboardInterrupt:  # The command hasn't installed its signal handlers yet.
        return INTERRUPTED
