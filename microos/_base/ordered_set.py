"""A set that iterates in insertion order.

A built-in `set` iterates in the order of its members' hashes, which depend on memory addresses and
on `PYTHONHASHSEED`. A node that looped over one would act differently each time that a simulation
is replayed, and replicas that apply the same log could disagree.

Threads: any, to the same extent as a `dict`.
"""

from collections.abc import Iterable


class OrderedSet[T](dict[T, None]):
    """A set that iterates from its oldest member to its newest.

    Adding a member again doesn't move it. The class derives from `dict`, so that `in`, `len`,
    iteration and `clear` cost no Python call, and are atomic when threads share the set.

    Don't use it as a long queue. A `dict` finds its oldest member by skipping all those that were
    removed before it, so emptying it from the front takes quadratic time. `OrderedDict` doesn't.

    In a `msgspec.Struct`, give the field `default_factory=OrderedSet`, because msgspec copies only
    the built-in collections for each instance.
    """

    __slots__ = ()

    def __init__(self, members: Iterable[T] = ()) -> None:
        for member in members:
            self[member] = None

    def __repr__(self) -> str:
        return f"OrderedSet({list(self)!r})"

    def add(self, member: T) -> None:
        self[member] = None

    def remove(self, member: T) -> None:
        """Remove `member`, or raise `KeyError` if it is absent."""
        del self[member]

    def discard(self, member: T) -> None:
        """Remove `member` if it is present."""
        self.pop(member, None)

    def update(self, members: Iterable[T]) -> None:  # type: ignore[override]
        for member in members:
            self[member] = None

    def copy(self) -> OrderedSet[T]:
        return OrderedSet(list(self))
