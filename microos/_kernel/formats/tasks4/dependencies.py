"""Which blocked tasks are waiting for which others, in formats 3 and 4."""

from collections.abc import Iterable

import msgspec


class DependenciesState(msgspec.Struct, array_like=True):
    unmet: dict[str, dict[str, None]] = {}
    """For each blocked task, the dependencies that haven't succeeded."""
    decided: dict[str, str] = {}
    """The blocked tasks that needn't wait any longer, each with the reason why it can't run, if
    there is one. One task may decide many, so they are released a limited number at a time.
    """


class Dependencies:
    """The edges between unfinished tasks, all of which are named by their keys."""

    def __init__(self, state: DependenciesState) -> None:
        self.state = state
        self.dependents: dict[str, set[str]] = {}
        for key, unmet in state.unmet.items():
            self._add_edges(key, unmet)

    def block(self, key: str, dependencies: Iterable[str]) -> None:
        unmet = dict.fromkeys(dependencies)
        self.state.unmet[key] = unmet
        self._add_edges(key, unmet)

    def unblock(self, key: str) -> tuple[str, ...]:
        """Stop tracking a task, and return the dependencies that it was still waiting for."""
        self.state.decided.pop(key, None)
        unmet = self.state.unmet.pop(key, {})
        for dependency in unmet:
            self.dependents[dependency].remove(key)
            if not self.dependents[dependency]:
                del self.dependents[dependency]
        return tuple(unmet)

    def may_form_cycle(self, key: str, dependencies: list[str], steps: int) -> bool:
        """Return whether a task would end up waiting for itself, or `steps` edges can't tell."""
        # A dependency must exist first, so a longer cycle needs a task that already waits for this.
        if key not in self.dependents:
            return key in dependencies
        # The search follows what the task would wait for. Anyone can add tasks that wait for it,
        # so those must not use up the steps.
        pending = list(dependencies)
        seen: set[str] = set()
        while pending:
            dependency = pending.pop()
            if dependency in seen:
                continue
            seen.add(dependency)
            unmet = self.state.unmet.get(dependency, {})
            steps -= len(unmet)
            if dependency == key or steps < 0:
                return True
            pending.extend(unmet)
        return False

    def succeeded(self, dependency: str) -> None:
        # The order of a set differs between processes, but all replicas must release in the same
        # one.
        for key in sorted(self.dependents.pop(dependency, ())):
            unmet = self.state.unmet[key]
            del unmet[dependency]
            if not unmet:
                self.state.decided.setdefault(key, "")

    def failed(self, dependency: str, problem: str) -> None:
        """Doom the dependents of a task. The edges stay, because a retry has to wait again."""
        for key in sorted(self.dependents.get(dependency, ())):
            self.state.decided.setdefault(key, problem)

    def _add_edges(self, key: str, dependencies: Iterable[str]) -> None:
        for dependency in dependencies:
            self.dependents.setdefault(dependency, set()).add(key)
