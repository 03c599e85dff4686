"""Connects the nodes of the processes that share a directory, which is one member with one vote.

The member holds the directory, and is either the agent or the first process. The others are its
clients, and start an agent if it goes away. To the cluster, that is an ordinary restart.

The member cleans up after the processes that have exited. It closes their sessions, which frees
their locks, partitions and tasks, and it removes them from the cluster.

The simulator runs this module too, so files, locks and processes stay behind the interface in
`_kernel/workers/registry.py`.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path

import trio

from microos._base.telemetry.log_record import log_event
from microos._base.timing.backoff import Backoff
from microos._base.types import Address, BootId, NodeId, parse_address, parse_port_range
from microos._hosting.workers.lifetime import dismiss_companions
from microos._hosting.workers.pacing import ReadPacer
from microos._kernel.kernel import Kernel
from microos._kernel.workers.registry import (
    ProcessRecord,
    ProcessRecords,
    WorkerRegistry,
    agent_starters,
)
from microos.errors import MicroosError, ShutdownError, StorageError
from microos.gossip.members import MemberState
from microos.settings import Settings
from microos.settings._settings import client_settings, without_first_port

POLL_INTERVAL = 0.05
"""Seconds between reads of the process records while a process waits for the member to start."""

REFRESH_INTERVAL = 0.2
"""The minimum number of seconds between the other reads."""

EXIT_POLL_INTERVAL = 0.3
"""Further seconds after which the member looks for processes that have exited."""

RETRY_DELAY = 1.0
"""Further seconds after which a client looks for the member, or a failed step is tried again."""

START_BACKOFF = Backoff(0.5, 5.0)
"""The delay before an agent that has failed to start is started again."""

HUNG_AFTER = 20.0
"""Seconds between the warnings about a companion that doesn't respond."""

REGISTER_TIMEOUT = 15.0
"""Seconds that a stopping process waits for an agent that it is starting."""

CLOSE_TIMEOUT = 5.0
"""Seconds that the member waits for the sessions of exited processes to be closed."""


def with_machine_zone(settings: Settings) -> Settings:
    """Make this machine the default zone, so that calls stay among its workers."""
    if not settings.seeds or settings.ring.zone:
        return settings
    host = parse_port_range(settings.advertise or settings.bind).host
    return settings.replace(ring={"zone": host})


def as_client_of(member: Address | None, settings: Settings) -> Settings:
    """Return the settings for a client of the directory's member, which gets the first port."""
    return client_settings(without_first_port(settings)).replace(
        seeds=() if member is None else (str(member),), raft={"observer": False}
    )


def may_start_agent(own: ProcessRecord, others: ProcessRecords) -> bool:
    """Return whether the directory lacks a member, and it is up to this process to start one."""
    return others.member is None and own in agent_starters([own, *others.live])


class DirectorySharing:
    """Coordinates a node with those of the other processes in its directory.

    Args:
        start_agent: Starts the agent, unless it is already starting. The member has none.
        is_server_stopping: Returns whether this process is exiting without being replaced.
    """

    def __init__(
        self,
        kernel: Kernel,
        registry: WorkerRegistry,
        start_agent: Callable[[], Awaitable[None]] | None = None,
        is_server_stopping: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._registry = registry
        self._start_agent = start_agent
        self._is_server_stopping = is_server_stopping
        self._seeds: list[Address] = []
        """The addresses of the directory's nodes that gossip has been told to join."""
        if start_agent is not None:
            self._seeds = [parse_address(seed) for seed in kernel.settings.seeds]
        self._has_member_data = False
        self._starting_agent = trio.Lock()
        self._failed_starts = 0
        self._report_at: dict[NodeId, float] = {}
        """When to report each companion that has fallen silent."""

    async def start(self) -> None:
        """Publish the node, and follow the other processes for as long as it runs.

        Every process publishes its address before it reads the others, so if two start
        concurrently, at least one of them discovers the other.
        """
        kernel = self._kernel
        try:
            await self._registry.add_boots([kernel.local.boot])
            await self._registry.update(node_id=kernel.node_id, address=kernel.local.address)
        except OSError as error:
            raise StorageError(
                f"can't register this process in {self._registry.directory}: {error}; make the "
                "directory writable, or free up disk space",
                reason="failed",
            ) from error

        if self._registry.has_member:
            kernel.readiness.siblings = self._serving_siblings
        kernel.readiness.needs_directory_member = self._start_agent is not None
        kernel.transport.links.watchdogs.has_siblings = True
        kernel.shutdown.on_stop(self._announce_stop)
        kernel.shutdown.on_stopped(self._finish_stop)
        kernel.tasks.spawn(self._follow_others)
        if self._registry.own.is_member:
            kernel.tasks.spawn(self._announce_data)
        elif self._start_agent is not None:
            # A rollout that waits for a worker must not go on before its machine has the data.
            kernel.readiness.add_condition(self._missing_on_member)

    async def _serving_siblings(self) -> list[NodeId]:
        """Return the nodes on which the machine's health depends."""
        live = (await self._registry.read()).live
        return [
            each.node_id
            for each in live
            if each.has_node and (each.is_member or each.role == "worker")
        ]

    async def _follow_others(self) -> None:
        """Keep reading the other processes' records, and react as our role requires."""
        pacer = ReadPacer(self._kernel)
        while self._registry.own.has_node:
            try:
                others = await self._registry.read()
                if self._registry.own.role == "worker":
                    self._report_hung_companions(others.live)
                if self._registry.own.is_member:
                    timeout = await self._follow_clients(others)
                elif self._registry.cleans_up:  # A task runner, in a directory without a member.
                    await self._clean_up(self._kernel, others.ended)
                    timeout = RETRY_DELAY
                else:
                    timeout = await self._follow_member(others)
            except FileNotFoundError:
                # Whoever locks that path next creates a new cluster, which we could never join.
                directory = self._registry.directory
                self._kernel.readiness.fail(f"{directory} was deleted or moved while it was in use")
                self._kernel.quorum_check.restarts_voter = False  # No agent will end the outage.
                return
            except OSError:
                await pacer.pause(None, REFRESH_INTERVAL, RETRY_DELAY)
            else:
                # With 0 or `inf`, we are waiting for a change, so the pacer must keep that timeout.
                is_routine = 0 < timeout < inf
                await pacer.pause(others if is_routine else None, REFRESH_INTERVAL, timeout)

    def _report_hung_companions(self, live: Sequence[ProcessRecord]) -> None:
        """Warn of companions that run but are silent in gossip. Only a new server kills them."""
        now = self._clock.now()
        members = self._kernel.members.all()
        alive = {each.node_id for each in members if each.state is MemberState.ALIVE}
        running = [each for each in live if each.is_companion and each.phase == "open"]
        silent = [each for each in running if each.node_id and each.node_id not in alive]
        self._report_at = {
            each.node_id: self._report_at.get(each.node_id, now + HUNG_AFTER) for each in silent
        }
        for each in silent:
            if now >= self._report_at[each.node_id]:
                self._report_at[each.node_id] = now + HUNG_AFTER
                log_event(
                    self._kernel.telemetry.emit,
                    "warning",
                    "node.process_hung",
                    role=each.role,
                    pid=each.pid,
                    advice="it isn't responding; resume it, kill it, or restart the server",
                )

    def _use_as_seeds(self, processes: Sequence[ProcessRecord]) -> None:
        seeds = [each.address for each in processes if each.address and each.has_node]
        added = [address for address in seeds if address not in self._seeds]
        removed = [address for address in self._seeds if address not in seeds]
        self._kernel.members.update_seeds(added, removed)
        self._seeds = seeds

    # A client's part.

    async def _follow_member(self, others: ProcessRecords) -> float:
        """Join the member or replace it, and return the seconds until the next look.

        Requests keep waiting for a quorum while `restarts_voter` is set. This node isn't ready
        until `_has_member_data` is, so we look again as soon as possible until then.
        """
        kernel = self._kernel
        own = self._registry.own
        if self._start_agent is None:
            return inf
        if others.has_left_during(own.server):
            # The member was removed on purpose, so don't start an agent, which would rejoin.
            kernel.quorum_check.restarts_voter = False
            if others.member is None:  # It has responded to `microos leave` by now.
                kernel.shutdown.leave_confirmed.set()
            return 0.0

        member = others.member
        kernel.members.nearest = None if member is None else member.node_id
        self._use_as_seeds([] if member is None else [member])
        self._has_member_data = member is not None and member.has_data
        is_member_up = member is not None and member.phase == "open" and bool(member.address)
        # A missing member is only a temporary outage, unless the agent fails to start.
        kernel.quorum_check.restarts_voter = not (is_member_up or self._failed_starts)
        if is_member_up:
            self._failed_starts = 0
            return RETRY_DELAY if self._has_member_data else 0.0
        if may_start_agent(own, others) and not kernel.members.is_departing:
            await self._replace_member(self._start_agent)
        return 0.0

    async def _replace_member(self, start_agent: Callable[[], Awaitable[None]]) -> None:
        """Start the agent, and back off if that fails. `_finish_stop` waits for the same lock."""
        try:
            async with self._starting_agent:
                await start_agent()
        except MicroosError as error:
            if not self._failed_starts:  # Log only the first failure of a series.
                log_event(
                    self._kernel.telemetry.emit,
                    "error",
                    "agent.failed_to_start",
                    directory=str(self._registry.directory),
                    reason=str(error),
                )
            delay = START_BACKOFF.delay(self._failed_starts)
            self._failed_starts += 1
            await self._clock.sleep(delay)

    def _missing_on_member(self) -> str:
        return "" if self._has_member_data else "the data directory's member isn't ready yet"

    # The member's part.

    async def _announce_data(self) -> None:
        await self._kernel.readiness.has_data.wait()
        with suppress(OSError):  # The file has its block already, so only a broken disk fails.
            await self._registry.update(has_data=True)

    async def _follow_clients(self, others: ProcessRecords) -> float:
        """Reach out to the clients, and return the seconds until the next look."""
        self._use_as_seeds(others.live)
        self._announce_replacement(others.live)
        if not (others.live or others.ended):
            return inf  # A process that starts later wakes us by joining.
        await self._clean_up(self._kernel, others.ended)
        return EXIT_POLL_INTERVAL  # Nothing signals that a file lock has been released.

    def _announce_replacement(self, clients: Sequence[ProcessRecord]) -> None:
        """Record whether another process would take over this member's data directory.

        Our shutdown reads `has_successor` to decide whether it is permanent. The other members read
        the advert to decide whether to expect us back (`RingMembership.returning`).
        """
        shutdown = self._kernel.shutdown
        own = self._registry.own
        if clients:
            shutdown.has_successor = any(each.phase == "open" for each in clients)
        else:
            # The server's next worker may be slow to start, and will expect the data to be there.
            is_servers_agent = own.role == "agent" and own.is_supervised
            shutdown.has_successor = is_servers_agent and self._registry.is_server_running(
                own.server
            )
        # Even a client that is stopping starts an agent, so that it can finish its requests.
        is_needed = any(each.has_node for each in clients)
        self._kernel.members.adverts.set_replaceable(is_needed and not shutdown.is_leaving)

    async def _clean_up(self, member: Kernel, ended: Mapping[Path, ProcessRecord | None]) -> None:
        """Close exited workers' sessions, and remove the process records that need nothing more.

        Args:
            ended: The exited workers' records by path. An unreadable one is None.
        """
        unclosed_boots = await _close_sessions(member, ended.values())

        # Only its record says what remains to be done for a worker, so it is removed last.
        for path, sibling in ended.items():
            if sibling is not None:
                is_other_node = sibling.node_id not in ("", member.node_id)
                if is_other_node and not _retire(member, sibling.node_id):
                    continue  # It hasn't been removed from the cluster yet.
                if sibling.may_still_run or unclosed_boots.intersection(sibling.boots):
                    continue  # Its sessions are still open.
                self._report_if_crashed(sibling)
            await self._registry.remove(path)

    def _report_if_crashed(self, ended: ProcessRecord) -> None:
        """Warn if a process that has exited was a companion, and never closed its node."""
        if not (ended.is_companion and ended.has_node):
            return
        if not self._registry.is_server_running(ended.server):
            return  # It was killed along with everything else.
        emit = self._kernel.telemetry.emit
        advice = "check whether the kernel has killed it for lack of memory"
        if ended.role == "agent":
            advice = f"the agent has crashed, and a new one has taken over; {advice}"
            log_event(emit, "warning", "agent.replaced", pid=ended.pid, advice=advice)
        else:
            log_event(emit, "warning", "task.runner_died", pid=ended.pid, advice=advice)

    # Stopping.

    async def _announce_stop(self, deadline: float) -> None:
        """Register as stopping and, as the member, settle whether an agent should replace us."""
        own = self._registry.own
        shutdown = self._kernel.shutdown
        with suppress(OSError):
            finishes_tasks = shutdown.leases.has_tasks_to_finish
            await self._registry.update(phase="stopping", finishes_tasks=finishes_tasks)
            if not own.is_member:
                return
            live = (await self._registry.read()).live
            self._announce_replacement(live)
            if shutdown.is_leaving:
                # Mark the servers as having left, or their workers would start an agent and rejoin.
                servers = dict.fromkeys(each.server for each in (own, *live))
                await self._registry.update(left_servers=tuple(servers))

    async def _finish_stop(self) -> None:
        """Register this node as closed and, as a server's last worker, wait for the companions."""
        shutdown = self._kernel.shutdown
        error = None if shutdown.error is None else (str(shutdown.error), shutdown.error.reason)
        try:
            # Let an agent that we are starting register first, or we wouldn't wait for its exit.
            with self._clock.timeout(REGISTER_TIMEOUT):
                await self._starting_agent.acquire()
            await self._registry.update(phase="closed", shutdown_error=error)
            if self._is_server_stopping is not None:
                await dismiss_companions(self._kernel, self._registry, self._is_server_stopping)
        except ShutdownError as failure:
            shutdown.error = shutdown.error or failure
        except OSError:
            pass  # The companions stop by themselves once the server has exited.


async def _close_sessions(member: Kernel, ended: Iterable[ProcessRecord | None]) -> set[BootId]:
    """Close exited workers' sessions, and return the boot IDs for which that has failed."""
    unclosed_boots: set[BootId] = set()
    for sibling in ended:
        # Closing the sessions of code that still runs would give its locks a second owner.
        if sibling is not None and not sibling.may_still_run:
            unclosed_boots.update(sibling.boots)

    if unclosed_boots:
        with suppress(MicroosError):  # The next round tries again.
            await member.log.close_sessions(unclosed_boots, timeout=CLOSE_TIMEOUT)
            return set()
    return unclosed_boots


def _retire(member: Kernel, node_id: NodeId) -> bool:
    """Remove an exited worker from the cluster, and return whether the removal is complete.

    Each call takes at most one step, so call this function again until it returns True.
    """
    if not member.readiness.is_ready:
        return False  # This member may not have heard of the worker yet.

    states = {each.node_id: each.state for each in member.members.all()}
    state = states.get(node_id)
    if state is MemberState.ALIVE:
        # Either gossip hasn't detected the exit yet, or the data directory was copied.
        return False
    if state in (MemberState.SUSPECT, MemberState.DEAD):
        member.members.forget(node_id)  # Announce that it has left, and check again next time.
        return False

    return True
