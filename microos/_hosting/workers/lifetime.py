"""Decides how long a companion runs, and lets the last worker of a stopping server wait for it.

A companion runs while another process uses it, and for a while longer if a server that has used it
may start another worker. Such a server runs none of our code, and once it exits, a container or
systemd kills what is left. Its last worker therefore *dismisses* the companions, and stays until
each has exited or said that it `outlives` the server.

The agent stays until the runner's last task has ended, but expects to be killed before that.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from math import inf

from microos._base.telemetry.log_record import log_event
from microos._hosting.workers.pacing import ReadPacer
from microos._kernel.kernel import Kernel
from microos._kernel.workers.registry import ProcessRecord, WorkerRegistry, agent_starters
from microos.errors import ShutdownError
from microos.settings._shutdown import grace_period_of

POLL_INTERVAL = 0.25
"""Seconds between a companion's checks of whether it is still needed, unless all is idle."""

EXIT_POLL_INTERVAL = 0.05
"""Seconds between a worker's checks of whether the companions have exited."""

LINGER = 5.0
"""Seconds that a companion waits for a process manager to replace users that were all killed."""

TURN_PAUSE_MAX = 8.0
"""The most seconds before an agent that has to wait for its turn may ask again."""

TURN_WARNING_INTERVAL = 120.0
"""Seconds between the warnings that it is still waiting."""

UNUSED_TIMEOUT = 15.0
"""Seconds that it waits for the next worker of a running server, which may have moved elsewhere."""


class CompanionLifetime:
    """Watches the users of the companion whose node is `kernel`.

    Args:
        is_user: Returns whether another process of the directory depends on this companion.
        take_turn: For an agent, returns whether the cluster can do without it at the moment.
    """

    def __init__(
        self,
        kernel: Kernel,
        registry: WorkerRegistry,
        is_user: Callable[[ProcessRecord], bool] = lambda _: True,
        take_turn: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._registry = registry
        self._is_user = is_user
        self._take_turn = take_turn
        self._random = kernel.runtime.random("agent_turns")
        self._next_turn_at = -inf
        self._warn_at = inf
        self._servers = [registry.own.server] if registry.own.is_supervised else []
        """The servers that may start another user."""
        self._unused_at = inf
        """When we found that nobody needs this companion, or infinity while somebody does."""
        self._deserted_at = inf
        """When we found that at most other companions use this one, or infinity."""
        self._terminate_at = inf
        self._pacer = ReadPacer(kernel)

    def terminate(self) -> None:
        """Handle SIGTERM, which has usually reached the users too, so they get to finish first."""
        grace_period = grace_period_of(self._kernel.settings.shutdown)
        self._terminate_at = min(self._terminate_at, self._clock.now() + grace_period)
        self._pacer.notify()

    async def wait_until_over(self) -> str:
        """Return why the companion should stop: `unused`, `outdated` or `terminated`."""
        while True:
            is_staying = False
            with suppress(OSError):  # The node fails if its directory is permanently gone.
                others = await self._registry.read()
                users = list(filter(self._is_user, others.live))
                self._track_servers(users)
                if reason := self._reason_to_stop(users) or await self._reason_to_retire(users):
                    self._shorten_grace_period(users)
                    self._kernel.tasks.spawn(self._follow_aborts)
                    return reason
                self._prepare_for_kill(users)
                await self._release_stopping_servers(_stopping_servers(others.live), users)
                is_staying = bool(users) and self._terminate_at == inf
            # None keeps the reads frequent, for when we have no users or have received SIGTERM.
            await self._pacer.pause(others if is_staying else None, POLL_INTERVAL)

    async def _users(self) -> list[ProcessRecord]:
        records = await self._registry.read()
        return [each for each in records.live if self._is_user(each)]

    def _track_servers(self, users: Sequence[ProcessRecord]) -> None:
        """Update which servers may start another user, and since when we have had no users.

        `_reason_to_stop` counts from `_unused_at`, since when there has been neither a user nor
        such a server. `_reason_to_retire` counts from `_deserted_at`, which ignores the servers.
        """
        active = [each for each in users if each.has_node]
        stopping_servers = _stopping_servers(users)
        for each in active:
            if each.is_supervised and each.server not in self._servers:
                self._servers.append(each.server)
        self._servers = [each for each in self._servers if each not in stopping_servers]
        if not active:
            self._servers = list(filter(self._registry.is_server_running, self._servers))

        if active or self._servers:
            self._unused_at = inf
        else:
            self._unused_at = min(self._unused_at, self._clock.now())

        # Start the wait for the next worker even if a task runner still uses this agent. The runner
        # waits for that worker too, and the two waits shouldn't add up.
        if all(each.is_companion for each in active):
            self._deserted_at = min(self._deserted_at, self._clock.now())
        else:
            self._deserted_at = inf

    def _prepare_for_kill(self, users: Sequence[ProcessRecord]) -> None:
        """Keep the data safe from when only tasks keep us running, until a worker returns."""
        if any(each.role == "worker" and each.phase == "open" for each in users):
            self._kernel.shutdown.expect_kill(False)
        elif any(each.finishes_tasks and each.has_node for each in users):
            self._kernel.shutdown.expect_kill(True)

    def _shorten_grace_period(self, users: Sequence[ProcessRecord]) -> None:
        """Count it from the server's stop, because the server only allows for one such period."""
        shutdown = self._kernel.shutdown
        used = max((each.grace_used for each in users), default=0.0)
        shutdown.grace_period = max(0.0, shutdown.grace_period - used)
        if any(each.is_web and each.phase == "dismissing" for each in users):
            shutdown.leases.hurry_tasks(stopped_at=self._clock.now() - used)

    def _reason_to_stop(self, users: Sequence[ProcessRecord]) -> str:
        """Return why this agent or task runner should exit, or an empty string if it must stay."""
        own = self._registry.own
        now = self._clock.now()
        active = [each for each in users if each.has_node]
        stopping_servers = _stopping_servers(users)

        # If our server's exit will kill this process, or is meant to say that its tasks are done,
        # stay only for that server's own users. Any others have to start a new companion.
        is_bound = own.ends_with_server or self._kernel.shutdown.leases.waits_without_limit
        if is_bound and own.server in stopping_servers and not _is_upgrade(own, active):
            return "" if any(each.server == own.server for each in active) else "unused"

        # Without a dismissal or SIGTERM (`_terminate_at`), linger in case the users are restarted.
        is_told_to_stop = bool(stopping_servers) or self._terminate_at < inf
        if not (active or self._servers) and (is_told_to_stop or now > self._unused_at + LINGER):
            return "unused"

        # An agent is outdated once no worker shares its version and settings. If it stopped sooner,
        # an old worker might start the replacement, with the old settings again.
        setups = [each.setup for each in active if each.role == "worker"]
        if own.is_member and setups and own.setup not in setups:
            return "outdated"
        # The grace period after SIGTERM is over, but users that are shutting down may still finish.
        if now > self._terminate_at and not any(each.phase == "stopping" for each in active):
            return "terminated"
        return ""

    async def _reason_to_retire(self, users: Sequence[ProcessRecord]) -> str:
        """Return a reason to exit that isn't urgent, but only once the cluster can spare us."""
        if self._take_turn is None or self._clock.now() < self._next_turn_at:
            return ""
        active = [each for each in users if each.has_node]
        if not active and self._clock.now() > self._deserted_at + UNUSED_TIMEOUT:
            reason = "unused"
        elif self._has_wrong_inheritance(active):
            reason = "outdated"
        else:
            return ""
        if await self._take_turn():
            return reason

        # The cluster still needs us. Ask again later, and warn after each interval of waiting.
        now = self._clock.now()
        self._warn_at = min(self._warn_at, now + TURN_WARNING_INTERVAL)
        if now >= self._warn_at:
            self._warn_at = inf
            advice = "keep its release until `microos members` shows that all members are ready"
            emit = self._kernel.telemetry.emit
            log_event(emit, "warning", "agent.awaiting_turn", reason=reason, advice=advice)
        # The pause is random, or else two agents could keep backing off for each other.
        self._next_turn_at = now + TURN_PAUSE_MAX * self._random.random()
        return ""

    def _has_wrong_inheritance(self, active: Sequence[ProcessRecord]) -> bool:
        """Return whether this agent has another release, priority or output than its workers."""
        own = self._registry.own
        starters = [each for each in agent_starters(active) if each.role == "worker"]
        if not starters or any(each.inheritance == own.inheritance for each in starters):
            return False
        # While our web server reloads, a separate task worker may briefly be the only worker. Wait
        # for the web workers to return, instead of comparing ourselves with that one.
        is_site_absent = own.is_web and not any(each.is_web for each in starters)
        return not (is_site_absent and self._registry.is_server_running(own.server))

    async def _release_stopping_servers(
        self, servers: Sequence[str], users: Sequence[ProcessRecord]
    ) -> None:
        """Tell the servers for whose sake this companion no longer runs not to wait for it."""
        outlives = tuple(each for each in servers if not any(_delays(user, each) for user in users))
        if outlives != self._registry.own.outlives:
            await self._registry.update(outlives=outlives)

    async def _follow_aborts(self) -> None:
        while True:
            with suppress(OSError):
                aborting = [each for each in await self._users() if each.phase == "aborting"]
                if any(self._registry.own.is_awaited_by(each.server) for each in aborting):
                    self._kernel.shutdown.abort()
                    return
            await self._clock.sleep(POLL_INTERVAL)


def _is_upgrade(own: ProcessRecord, users: Sequence[ProcessRecord]) -> bool:
    """Return whether a new server is taking our server's place, as after gunicorn's SIGUSR2."""
    neighbors = [each for each in users if each.pid_namespace == own.pid_namespace]
    # A dedicated worker beside a site is no such server, and neither is that site.
    sites = [each for each in neighbors if each.is_web and each.is_supervised]
    return own.is_web and any(each.server != own.server for each in sites)


def _delays(user: ProcessRecord, server: str) -> bool:
    """Return whether a stopping server is waiting for this user's node to close."""
    # A runner may serve other servers than the one that has started it.
    is_awaited = user.is_awaited_by(server) if user.is_companion else user.server == server
    return user.has_node and is_awaited


def _stopping_servers(users: Sequence[ProcessRecord]) -> list[str]:
    return [each.server for each in users if each.phase in ("dismissing", "aborting")]


async def dismiss_companions(
    kernel: Kernel, registry: WorkerRegistry, is_server_stopping: Callable[[], Awaitable[bool]]
) -> None:
    """If this is the last worker of a stopping server, wait until the companions have exited.

    The node must be registered as closed already. Of several workers that close at the same time,
    at least one therefore finds that it is the last.

    Raises:
        ShutdownError: If a companion didn't hand over its data, or doesn't respond.
        OSError: If the process records can't be read or written.
    """
    clock = kernel.runtime.clock
    dismissed = await _awaited_companions(registry)
    if not (dismissed and await is_server_stopping()):
        return

    settings = kernel.settings.shutdown
    deadline = clock.now() + grace_period_of(settings) + settings.stall_timeout
    grace_used = clock.now() - kernel.members.shutdown_started_at
    await registry.update(phase="dismissing", grace_used=grace_used)
    while awaited := await _awaited_companions(registry):
        # If our shutdown is aborted, tell the companions to abort theirs, and wait only briefly.
        if kernel.shutdown.is_aborted and registry.own.phase != "aborting":
            await registry.update(phase="aborting")
            deadline = clock.now() + LINGER
        # A companion that has begun to stop sets its own limits, and the agent only follows it.
        if any(each.phase != "open" for each in awaited) and not kernel.shutdown.is_aborted:
            deadline = max(deadline, clock.now() + max(settings.stall_timeout, LINGER))
        if clock.now() > deadline:
            raise ShutdownError(
                f"the {awaited[0].role} of {registry.directory} (process {awaited[0].pid}) hasn't "
                "stopped, and may lose its in-memory keys; check whether it is paused",
                reason="stalled",
            )
        await clock.sleep(EXIT_POLL_INTERVAL)

    # A companion leaves its error in its record. Raise it as our own.
    for each in (await registry.read()).all():
        if each.shutdown_error and any(each.pid == other.pid for other in dismissed):
            message, reason = each.shutdown_error
            raise ShutdownError(message, reason=reason)


async def _awaited_companions(registry: WorkerRegistry) -> list[ProcessRecord]:
    """Return the companions to wait for, which are none while our server has other workers."""
    server = registry.own.server
    live = (await registry.read()).live
    if any(each.server == server and each.has_node and not each.is_companion for each in live):
        return []
    return [each for each in live if each.is_companion and each.is_awaited_by(server)]
