"""What the processes that share a directory tell each other, wherever it is stored.

`_hosting/workers/siblings.py` keeps these *process records* in locked files, and the simulator
keeps them in memory.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import msgspec

from microos._base.types import Address, BootId, NodeId

ProcessRole = Literal["worker", "script", "agent", "runner"]
"""A *script* has no services and no server. The agent and the task runner are *companions*."""

ProcessPhase = Literal["open", "stopping", "closed", "dismissing", "aborting"]
"""A process is `dismissing` if its server is stopping, and it waits for the companions to exit.

It is `aborting` if it has been told not to wait for their tasks and handovers.
"""


class ProcessRecord(msgspec.Struct, frozen=True):
    """The information that a process publishes to the others in its directory."""

    pid: int
    network: str
    """Identifies the machine and the network namespace."""
    cluster: str
    secrets: tuple[str, ...]
    """A digest of each cluster secret."""
    services: tuple[str, ...]
    protocol: int = 0
    """The version of the wire protocol."""
    pid_namespace: str = ""
    """Where `pid` is valid. Each container numbers its processes from 1."""
    role: ProcessRole = "worker"
    phase: ProcessPhase = "open"
    server: str = ""
    """Identifies the server's main process, or else this process. A companion has its starter's."""
    former_server: str = ""
    """Identifies the main process that the server is replacing in a reload, if any."""
    is_supervised: bool = False
    """Whether that server would replace this process."""
    is_web: bool = False
    """Whether that server is a web server."""
    ends_with_server: bool = False
    """Whether the server's exit gets everything killed that it has started, as in a container."""
    setup: dict[str, str] = {}
    """The version of microos, and a digest of each setting or section that concerns the member."""
    inheritance: str = ""
    """A digest of what else an agent would get from this process, such as its release and log."""
    release: str = ""
    """The working directory in which it has loaded the application."""
    started_at: float = 0.0
    """When it began to do so, as a Unix time."""
    generation: int | None = None
    """Changes when its server reloads, if that server reveals it."""
    secret_keys: tuple[str, ...] = ()
    """A digest of the web application's `SECRET_KEY`, and of each of its fallbacks."""
    celery_tasks: tuple[str, ...] = ()
    """Digests of some of its Celery tasks' names, which tell one such application from another."""

    is_member: bool = False
    """Whether the process holds the directory, and runs its member."""
    has_data: bool = False
    """Whether that member has become ready, with its replicas in sync."""
    node_id: NodeId = NodeId("")
    """The ID of the process's node, which is empty until that has opened."""
    address: Address | None = None
    boots: tuple[BootId, ...] = ()
    """The boot IDs of the nodes that run its application: its own, and its task children's."""
    fingerprint: str = ""
    """Tells this record from a copy, and from one that was made before a reboot."""
    may_still_run: bool = False
    """Set by the member if the process's node has closed, but has left application code running."""

    task_group: str = ""
    """Set if a runner runs the worker's `def` tasks. Unlike `runner`, it survives a deployment."""
    runner: str = ""
    """The name of that runner, once the worker's node has opened. A runner has its own, until
    another has replaced it.
    """
    standings: dict[str, tuple[int, str, float]] = {}
    """For the runner, the `Standing` of each of the worker's services."""
    task_modules: tuple[str, ...] = ()
    """For the runner, the modules in which the worker has declared tasks of `django.tasks`."""

    grace_used: float = 0.0
    """The seconds for which the process had been stopping when it dismissed the companions."""
    finishes_tasks: bool = False
    """Whether it began to stop while it had tasks that must finish (`shutdown/leases.py`)."""
    outlives: tuple[str, ...] = ()
    """The stopping servers that needn't wait for this companion, because others still use it."""
    left_servers: tuple[str, ...] = ()
    """The servers that were running when `microos leave` decommissioned this member."""
    shutdown_error: tuple[str, str] | None = None
    """The message and the reason, if the process has stopped without handing over its data."""

    @property
    def machine(self) -> str:
        """The part of `network` that all containers of a machine have in common."""
        return self.network.partition(" ")[0]

    @property
    def servers(self) -> set[str]:
        """The main processes under which its application may have run before the last reload."""
        return {self.server, self.former_server} - {""}

    @property
    def is_companion(self) -> bool:
        return self.role in ("agent", "runner")

    @property
    def has_node(self) -> bool:
        """Whether the process's node has yet to close."""
        return self.phase in ("open", "stopping")

    def is_awaited_by(self, server: str) -> bool:
        """Return whether a stopping server has to wait for this companion."""
        # A site's restart mustn't take as long as the longest task of the worker beside it.
        is_busy_for_another = self.finishes_tasks and self.is_supervised and self.server != server
        return server not in self.outlives and not is_busy_for_another

    def conflict(self, other: ProcessRecord) -> str:
        """Return why `other` can't be a worker of the same application, or an empty string.

        The two workers' secrets and services must overlap but needn't be identical, because old and
        new workers run side by side while a deployment rotates a secret or adds a service.

        A process without services fits any application. It may be a script that found the directory
        free during a restart, and it must not keep the application from starting again.
        """
        if other.machine != self.machine:
            return "that process runs on another machine"
        if other.role == "runner":
            return ""  # It may be finishing a task from several deployments ago.
        if other.cluster != self.cluster:
            return f"that process belongs to cluster {other.cluster!r}, not {self.cluster!r}"
        if not _overlap(other.secrets, self.secrets):
            return "that process uses a different cluster secret"
        if other.services and self.services and not _overlap(other.services, self.services):
            return (
                f"that process runs a different application (services {list(other.services)}, "
                f"expected {list(self.services)})"
            )
        if (other.pid, other.pid_namespace) == (self.pid, self.pid_namespace):
            return "this process has already opened a node in that directory"
        return ""


def _overlap(first: Sequence[str], second: Sequence[str]) -> bool:
    return first == second or any(item in second for item in first)


def agent_starters(processes: Sequence[ProcessRecord]) -> list[ProcessRecord]:
    """Return those that should start the agent: the web workers, or else any workers, or else all.

    A task worker may have a lower priority than the site. A script's settings may also lack what
    only a member needs, such as the seeds.
    """
    workers = [each for each in processes if each.role == "worker" and each.has_node]
    return [each for each in workers if each.is_web] or workers or list(processes)


class ProcessRecords(msgspec.Struct, frozen=True):
    """The records of the other processes."""

    live: list[ProcessRecord]
    ended: dict[Path, ProcessRecord | None]
    """The stale ones by path, or None for one that is unreadable.

    A stale process record lists `boots` only if it is the original, because only then does its lock
    say anything about the process.
    """

    @property
    def member(self) -> ProcessRecord | None:
        return next((each for each in self.live if each.is_member), None)

    def all(self) -> list[ProcessRecord]:
        return [*self.live, *filter(None, self.ended.values())]

    def has_left_during(self, server: str) -> bool:
        """Return whether the member was decommissioned while this server was running."""
        return any(server in each.left_servers for each in self.all())


class WorkerRegistry(ABC):
    """This process's record in a shared directory, and what it knows of the others."""

    def __init__(self, directory: Path, own: ProcessRecord) -> None:
        self.directory = directory
        self.own = own
        self.has_member = True
        """False if the directory only serves to share a task runner among clients of daemons."""

    @property
    def cleans_up(self) -> bool:
        """Whether this process closes the sessions of those that have exited."""
        return self.own.is_member or (self.own.role == "runner" and not self.has_member)

    async def update(self, **changes: object) -> None:
        """Change some fields of this process's record.

        Raises:
            OSError: If it can't be written.
        """
        self.own = msgspec.structs.replace(self.own, **changes)
        await self._store()

    async def add_boots(self, boots: Sequence[BootId]) -> None:
        """Have these nodes' sessions closed once this process and its children have exited."""
        await self.update(boots=(*self.own.boots, *boots))

    async def remove_boots(self, boots: Sequence[BootId]) -> None:
        await self.update(boots=tuple(boot for boot in self.own.boots if boot not in boots))

    # The operating system, or the simulator.

    @abstractmethod
    async def read(self) -> ProcessRecords:
        """Return the other processes' records.

        Raises:
            FileNotFoundError: If the directory has been deleted, moved or replaced.
            OSError: If it can't be read.
        """

    @abstractmethod
    async def remove(self, path: Path) -> None:
        """Remove a stale process record."""

    @abstractmethod
    def is_server_running(self, server: str) -> bool:
        """Return whether a `ProcessRecord.server` is known to be running."""

    def lock_descriptor(self) -> int | None:
        """Return a file descriptor that keeps our record live in a child that inherits it."""
        return None

    @abstractmethod
    async def _store(self) -> None:
        """Store `own`."""
