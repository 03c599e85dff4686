"""An index that finds the patterns that match a topic without trying each of them.

The patterns form a trie of their segments, in which `*` and `**` are ordinary edges. Matching walks
all applicable edges at once, as a nondeterministic automaton does, so it never backtracks.
"""

from collections.abc import Hashable, Iterable

from microos._base.ordered_set import OrderedSet
from microos.event._topic import topic_matches


class _Branch[K: Hashable]:
    """The patterns that start with the same segments."""

    __slots__ = ("children", "keys", "segment")

    def __init__(self, segment: str) -> None:
        self.segment = segment
        self.children: dict[str, _Branch[K]] = {}
        self.keys: dict[K, str] = {}
        """The keys whose pattern ends here, each with that pattern."""


class PatternIndex[K: Hashable]:
    """Maps topic patterns to keys. No operation depends on the number of unrelated patterns."""

    def __init__(self) -> None:
        self._root = _Branch[K]("")

    def add(self, pattern: str, key: K) -> None:
        branch = self._root
        for segment in pattern.split("."):
            if segment not in branch.children:
                branch.children[segment] = _Branch(segment)
            branch = branch.children[segment]
        branch.keys[key] = pattern

    def remove(self, pattern: str, key: K) -> None:
        """Remove a pair that was added, along with the branches that only it needed."""
        path = [self._root]
        for segment in pattern.split("."):
            path.append(path[-1].children[segment])
        branch = path.pop()
        del branch.keys[key]
        while path and not (branch.keys or branch.children):
            parent = path.pop()
            del parent.children[branch.segment]
            branch = parent

    def match(self, topic: str) -> list[K]:
        """Return each key that has a pattern for `topic`, once."""
        reached = _with_empty_matches([self._root])
        for segment in topic.split("."):
            following = []
            for branch in reached:
                if branch.segment == "**":  # It can absorb any number of further segments.
                    following.append(branch)
                if segment in branch.children:
                    following.append(branch.children[segment])
                if "*" in branch.children:
                    following.append(branch.children["*"])
            reached = _with_empty_matches(following)
        # The trie knows nothing of the topics that wildcards skip, such as dead letters.
        keys: OrderedSet[K] = OrderedSet()
        for branch in reached:
            pattern = next(iter(branch.keys.values()), "")  # They all have the same one.
            if pattern and topic_matches(pattern, topic):
                keys.update(branch.keys)
        return list(keys)


def _with_empty_matches[K: Hashable](branches: Iterable[_Branch[K]]) -> OrderedSet[_Branch[K]]:
    """Add the branches that are reached if `**` matches no segment at all."""
    reached: OrderedSet[_Branch[K]] = OrderedSet()
    for start in branches:
        branch: _Branch[K] | None = start
        while branch is not None and branch not in reached:
            reached.add(branch)
            branch = branch.children.get("**")
    return reached
