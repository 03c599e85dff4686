"""What the rest of microos knows about the server that runs a process, whichever it is."""

import os
import signal
import socket
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

SERVER_SIGNALS = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGTTIN),
)
"""The signals that control servers, and that terminals and process managers send to all at once."""


@dataclass(frozen=True)
class AppServer:
    """The server that runs this process."""

    pid: int
    """Its main process, which may be this one."""
    is_stopping: Callable[[Collection[int]], bool] = lambda registered: True
    """Tells its last worker whether the whole server is stopping, which may block for a moment.

    Its argument has the PIDs that have had a node, and are therefore no new workers.
    """
    generation: int | None = None
    """Changes when the server reloads, but not when it recycles a worker. None if unknown."""
    former_pid: int | None = None
    """The main process that has started this one to replace it, if that is how it has reloaded."""
    reloads_singly: bool = False
    """Whether it can give one worker after another new code, so that only their files tell."""
    worker_count: int | None = None
    """Set if a reload only shows in that a worker starts while this many are still running."""
    free_port: Callable[[Collection[int]], None] = lambda registered: None
    """Makes a stopping server refuse connections, if it wouldn't by itself. This may block."""
    is_web: bool = True
    """Whether it serves a site, which is down from the moment that it is told to stop."""
    reloads_itself: bool = False
    """Whether it is a dedicated worker, which executes its command again to reload."""
    template: socket.socket | None = None
    """Leads to the copy of such a worker that forks its runners (`companions/dedicated.py`)."""
    obstacle: str = ""
    """Why it wasn't safe to fork that copy."""

    @property
    def has_workers(self) -> bool:
        return self.pid != os.getpid()

    @property
    def replaces_workers(self) -> bool:
        """Whether another worker may follow this one."""
        return self.has_workers or self.reloads_itself

    def asked_once(self) -> AppServer:
        """Return a copy whose `is_stopping` repeats its first verdict, on which a node acts."""
        verdicts: list[bool] = []

        def is_stopping(registered: Collection[int]) -> bool:
            if not verdicts:
                verdicts.append(self.is_stopping(registered))
            return verdicts[0]

        return replace(self, is_stopping=is_stopping)
