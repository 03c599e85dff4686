"""Defers work until the calling thread's transactions have committed."""

from collections.abc import Callable
from functools import partial

from django.db import DEFAULT_DB_ALIAS, connections


def open_transactions() -> set[str]:
    """Return the aliases of the databases on which this thread is inside an `atomic` block."""
    # `TestCase` opens a transaction on every database, but a test captures the callbacks of one.
    return {
        connection.alias
        for connection in connections.all(initialized_only=True)
        if any(not block._from_testcase for block in connection.atomic_blocks)
    }


def on_commit_of_all(function: Callable[[], object]) -> None:
    """Call `function` once the last of this thread's open transactions has committed."""
    waiting = open_transactions() or {DEFAULT_DB_ALIAS}

    def note_commit(alias: str) -> None:
        waiting.discard(alias)
        if not waiting:
            function()

    # Iterate over a copy, because outside of a transaction, `on_commit` calls back immediately.
    for alias in sorted(waiting):
        connections[alias].on_commit(partial(note_commit, alias))
