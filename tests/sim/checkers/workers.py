"""Checks the workers that share a directory.

| invariant | meaning |
|---|---|
| workers.member | at the end, a worker runs each directory's member |
| workers.sessions | at the end, no worker whose exit its directory can prove still has a session |
| workers.retired | at the end, the members have cleaned up after all workers that have exited |
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from microos._base.types import BootId, SessionId
from microos.raft.sessions import SessionInfo
from microos.testing._sim.simulation import Simulation
from microos.testing._sim.workers import SharedDirectory


class WorkerChecker:
    """Checks the shared directories of one run."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._exited: dict[BootId, SharedDirectory] = {}

    def exited(self, directory: SharedDirectory) -> None:
        """Record that a worker of `directory` has just exited."""
        for path, registration in directory.registrations.items():
            if path not in directory.live:
                self._exited |= dict.fromkeys(registration.boots, directory)

    def rebooted(self, directory: SharedDirectory) -> None:
        """Record that a directory can no longer prove that its earlier workers have exited."""
        self._exited = {boot: each for boot, each in self._exited.items() if each is not directory}

    def final(
        self, directories: Iterable[SharedDirectory], sessions: Mapping[SessionId, SessionInfo]
    ) -> None:
        left = [id for id, info in sessions.items() if info.boot in self._exited]
        if left:
            self._fail("sessions", f"the sessions {left} outlive their workers")
        for directory in directories:
            if directory.holder is None or directory.holder.member is None:
                self._fail("member", f"no worker runs the member of {directory.path}")
            stale = [str(path) for path in directory.registrations if path not in directory.live]
            if stale:
                self._fail("retired", f"{stale} are still registered")

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("liveness", f"workers.{invariant}", detail)
