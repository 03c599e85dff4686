"""Lets a test choose what `microos.current_node` returns although its fixtures have open nodes."""

from microos.service import _current


def forget_open_nodes() -> None:
    """Make the next node that opens the only one that `current_node` knows."""
    _current.nodes.clear()
