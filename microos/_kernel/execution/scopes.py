"""A set of cancel scopes that can be cancelled together.

Threads: node only.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import trio


class CancelScopes:
    """Tracks the cancel scopes of the tasks that are waiting on a shared condition."""

    def __init__(self) -> None:
        self._tags: dict[trio.CancelScope, object] = {}

    def __len__(self) -> int:
        return len(self._tags)

    def __contains__(self, scope: object) -> bool:
        return scope in self._tags

    def __iter__(self) -> Iterator[trio.CancelScope]:
        """Iterate over the scopes, oldest first."""
        return iter(self._tags)

    @contextmanager
    def open(self, tag: object = None) -> Iterator[trio.CancelScope]:
        """Run the block in a new scope that belongs to this set until the block exits."""
        with trio.CancelScope() as scope:
            self._tags[scope] = tag
            try:
                yield scope
            finally:
                del self._tags[scope]

    def cancel(self, *, keep: object = None) -> None:
        """Cancel all open scopes, except those that were opened with the tag `keep`."""
        for scope, tag in self._tags.items():
            if keep is None or tag != keep:
                scope.cancel()
