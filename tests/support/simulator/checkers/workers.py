"""Checks the workers that share a directory.

| invariant | meaning |
|---|---|
| workers.closed | a session is closed only after its process has exited |
| workers.member | at the end, each directory has a member |
| workers.sessions | at the end, the sessions that a worker had at its proven exit are closed |
| workers.retired | at the end, the members have cleaned up after all workers that have exited |
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress

from microos._base.types import BootId, SessionId
from microos.errors import RemoteProtocolError
from microos.raft.entry import EntryKind, RaftEntry, decode_command
from microos.raft.sessions import CloseSessions, SessionInfo, decode_system_command
from microos.testing._sim.simulation import Simulation
from microos.testing._sim.workers import SharedDirectory


class WorkerChecker:
    """Checks the shared directories of one run.

    Args:
        running: Returns the boot IDs of the nodes that are running.
    """

    def __init__(self, sim: Simulation, running: Callable[[], Collection[BootId]]) -> None:
        self._sim = sim
        self._running = running
        self._exited: dict[BootId, SharedDirectory] = {}
        self._sessions_at_exit: dict[BootId, set[SessionId]] = {}

    def committing(self, entry: RaftEntry, sessions: Mapping[SessionId, SessionInfo]) -> None:
        """Check an entry that the oracle, which has `sessions`, is about to apply."""
        if entry.kind != EntryKind.COMMAND:
            return
        with suppress(RemoteProtocolError):  # A faulty member may have proposed it.
            command = decode_command(entry.data)
            body = None if command.state_machine else decode_system_command(command.body)
            for id in body.sessions if isinstance(body, CloseSessions) else ():
                if id in sessions and sessions[id].boot in self._running():
                    self._sim.fail("safety", "workers.closed", f"session {id} is still in use")

    def exited(self, directory: SharedDirectory, sessions: Mapping[SessionId, SessionInfo]) -> None:
        """Record that a worker of `directory` has just exited, while the oracle has `sessions`."""
        for path, record in directory.records.items():
            if path not in directory.live:
                self._exited |= dict.fromkeys(record.boots, directory)
        # A request for a session may commit after the member has listed the worker's sessions. That
        # one is left to expire, and holds no lease, because the worker never learned its ID.
        for boot in self._exited:
            self._sessions_at_exit.setdefault(boot, set(sessions))

    def rebooted(self, directory: SharedDirectory) -> None:
        """Record that a directory can no longer prove that its earlier workers have exited."""
        self._exited = {boot: each for boot, each in self._exited.items() if each is not directory}

    def final(
        self, directories: Iterable[SharedDirectory], sessions: Mapping[SessionId, SessionInfo]
    ) -> None:
        left = [
            id
            for id, info in sessions.items()
            if info.boot in self._exited and id in self._sessions_at_exit[info.boot]
        ]
        if left:
            self._fail("sessions", f"the sessions {left} outlive their workers")
        for directory in directories:
            if not any(directory.records[path].is_member for path in directory.live):
                self._fail("member", f"no process runs the member of {directory.path}")
            stale = [str(path) for path in directory.records if path not in directory.live]
            if stale:
                self._fail("retired", f"{stale} are still registered")

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("liveness", f"workers.{invariant}", detail)
