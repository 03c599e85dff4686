"""Decides when a node is ready, and explains why it isn't.

no cluster yet ─▶ in the group and caught up ─▶ all readiness conditions met
                  `is_ready`, `wait_ready`      `missing_data`, `has_data`

The application's code needs less than that, namely `has_config`. That takes the values of the
node's own config sources, and `has_state`: the cluster's config, the policy and the registered
instances. Catching up provides those, and so does a member's last known copy.

Threads: node only.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf

import trio

from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import next_second
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.current_group import CurrentGroup
from microos._kernel.formation.join import ClusterFinder
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.net.links import DIAL_TIMEOUT
from microos._kernel.observability.diagnostics import DiskFull, DiskWritable
from microos._kernel.observability.telemetry import NodeTelemetry
from microos.errors import NoQuorumError
from microos.gossip.reconnect import NO_RESPONSE

POLL_INTERVAL = 0.05
"""Seconds between polls of the readiness conditions that haven't been met yet."""

LOG_WAITING_AFTER = 10.0
"""Seconds after which a node logs why it isn't ready. Seed problems are logged immediately."""

STATE_EXPECTED_WITHIN = 2.0
"""Seconds after a node's start during which requests wait for its state, instead of failing."""

NETWORK_EXPECTED_WITHIN = 4.0
"""Seconds that a restarted member allows for its network to come up, and for redialing others."""

AWAITING_STATE = "waiting for the cluster's config, policy and registered instances"

CUT_OFF_AFTER = 5.0
"""Seconds without a quorum before a node reports an outage, unless elections take longer."""


@dataclass(eq=False, repr=False)
class NodeReadiness:
    """Tracks a node's progress toward readiness."""

    _local: LocalNode
    _telemetry: NodeTelemetry
    _members: MemberDirectory
    _current: CurrentGroup
    _finder: ClusterFinder

    def __post_init__(self) -> None:
        self._clock = self._local.runtime.clock
        self._unmet: list[Callable[[], str]] = [self.missing_config]
        self._state_callbacks: list[Callable[[], None]] = []
        self.has_state = trio.Event()
        """Set once this node has a copy of the replicated state, even a stale one."""
        self._missing_sources = ""
        self._config_callbacks: list[Callable[[], None]] = []
        self.has_config = trio.Event()
        """Set once the application may run: with `has_state`, unless a config source is late."""
        self.state_due = trio.Event()
        """Set with `has_state`, or after `STATE_EXPECTED_WITHIN` if that comes first."""
        self.has_own_copy = False
        """Whether this node has found a last known copy on its disk."""
        raft = self._local.settings.raft
        self.quorum_patience = NETWORK_EXPECTED_WITHIN + raft.election_timeout_max
        """Seconds for which a restarted member looks for a quorum, before it uses its own copy."""

        # The member that we depend on may start after we do, as a worker's agent can. Without a
        # quorum, it offers its copy one `quorum_patience` later. We allow as much again for its
        # start and for fetching the copy.
        self._open_patience = 2 * self.quorum_patience
        """Seconds for which `open` waits for a state that is known to exist."""

        # A member that keeps crashing is always starting, so its clients must take its copy at some
        # point. They hold out for longer than `open` does, because the two mistakes differ. If
        # `open` returns too early, requests fail with a reason and the hooks run late. If we take a
        # stale copy too early, the hooks run with an old config, and never run again.
        self.starting_member_patience = 3 * self.quorum_patience
        """Seconds for which a client refuses the copy of a member that still looks for a quorum."""

        self._stop_waiting_at = inf
        """The deadline that all calls of `wait_for_available_state` share."""
        self.has_data = trio.Event()
        """Set once every readiness condition has been met."""
        self.failed = trio.Event()
        """Set when the node can't continue without a restart."""
        self.failure = ""
        """Why `failed` is set."""
        self.siblings: Callable[[], Awaitable[Sequence[str]]] = _no_siblings
        """Returns the node IDs of the directory's member and other workers, or "" for a new one."""
        self.needs_directory_member = False
        """Whether this is a client of the member in its own directory."""
        self.disk_problem = ""
        """Why this node can't create its Raft log (a full or failed disk), or an empty string."""
        self.unreachable = ""
        """Why peers can't connect to this node (`monitor/_network/dial_back.py`), or empty."""

    def add_condition(self, missing: Callable[[], str]) -> None:
        """Add a condition that `Node.wait_ready()` and the readiness endpoint wait for.

        Args:
            missing: Returns a description of the data that the node still lacks, or an empty string
                if the condition is met. Polling starts when the node has caught up with the Raft
                log. The condition latches: once met, it is never checked again.
        """
        self._unmet.append(missing)

    def on_state(self, callback: Callable[[], None]) -> None:
        """Call `callback` as soon as `has_state` is set, which may be now."""
        if self.has_state.is_set():
            callback()
        else:
            self._state_callbacks.append(callback)

    def report_state(self) -> None:
        """Record that this node has caught up, or has settled for a last known copy."""
        if self.has_state.is_set():
            return
        self._members.flush()  # The application's code starts now, and may call other services.
        self.has_state.set()
        self.state_due.set()
        for callback in self._state_callbacks:
            callback()
        self._check_config()

    def on_config(self, callback: Callable[[], None]) -> None:
        """Call `callback` as soon as `has_config` is set, which may be now."""
        if self.has_config.is_set():
            callback()
        else:
            self._config_callbacks.append(callback)

    def report_sources(self, missing: str) -> None:
        """Record which config sources have no values yet, starting before the node does."""
        self._missing_sources = missing
        self._check_config()

    def _check_config(self) -> None:
        if self.has_state.is_set() and not (self._missing_sources or self.has_config.is_set()):
            self.has_config.set()
            for callback in self._config_callbacks:
                callback()

    def missing_config(self) -> str:
        """Explain why `has_config` isn't set, or return an empty string if it is."""
        return self.missing_state() or self._missing_sources

    async def expect_state(self) -> None:
        """Limit how long callers wait for the state (`state_due`), and log if it stays missing."""
        with self._clock.timeout(STATE_EXPECTED_WITHIN):
            await self.has_state.wait()
        self.state_due.set()
        with self._clock.timeout(LOG_WAITING_AFTER):
            await self.has_state.wait()
        if not self.has_state.is_set():  # `log_waiting` gives the cause.
            log_event(self._telemetry.emit, "info", "node.awaiting_data", reason=AWAITING_STATE)

    async def wait_for_available_state(self) -> None:
        """Wait a bounded time for the state, provided that our disk or a known member has a copy.

        Joining a large or distant cluster takes a while, and so does finding that there is no
        quorum. If `open` returned meanwhile, the application's first call or config read would
        fail. The same goes for a node that is about to create its cluster alone.
        """
        is_available = self.has_own_copy or self._members.with_log() or self._finder.creates_alone
        if self.has_state.is_set() or not is_available:
            return
        self._stop_waiting_at = min(self._stop_waiting_at, self._clock.now() + self._open_patience)
        with self._clock.timeout_at(self._stop_waiting_at):
            await self.has_state.wait()

    def missing_state(self) -> str:
        """Explain why `has_state` isn't set, or return an empty string if it is."""
        if self.has_state.is_set():
            return ""
        return f"node {self._local.name!r} is {AWAITING_STATE}: {self.reason()}"

    async def require_state(self) -> None:
        """Raise `NoQuorumError` if the state is missing, which would otherwise read as empty."""
        if not self.state_due.is_set():
            await self.state_due.wait()
        if not self.has_state.is_set():
            raise NoQuorumError(self.missing_state())

    def fail(self, reason: str) -> None:
        """Report that only a restart can help this node."""
        self.failure = self.failure or reason
        self._members.health.record_failure()
        self.failed.set()

    def fault(self) -> str:
        """Return what is broken in this node, in words that are fit for strangers."""
        if self.failed.is_set():
            return "the node has failed; its log says why"
        return "the node's disk is failing" if self.storage == "failed" else ""

    def outage(self) -> str:
        """Return why durable requests have been failing, in words that are fit for strangers."""
        group = self._current.group
        if self.storage == "full":
            return "the node's disk is full"
        if group is None or not self._current.caught_up.is_set():
            return ""
        limit = max(CUT_OFF_AFTER, 3 * self._local.settings.raft.election_timeout_max)
        is_cut_off = self._clock.now() > group.freshness.confirmed_at + limit
        return "the node can't reach a majority of the voters" if is_cut_off else ""

    @property
    def is_ready(self) -> bool:
        """Whether this node is in the Raft group, has caught up, and has working storage."""
        return self._current.caught_up.is_set() and self.storage != "failed"

    @property
    def storage(self) -> str:
        """Threads: any."""
        if self.disk_problem:
            return "full"
        return self._current.group.storage if self._current.group is not None else "ok"

    @property
    def seeds_exhausted(self) -> bool:
        """Whether every seed has been tried without discovering another member."""
        missing = self._members.gossip.core.seeds_missing()
        # A seed that has accepted the connection is about to send its member table.
        is_pending = any(each == NO_RESPONSE or each.outcome == "ok" for each in missing.values())
        if is_pending or self._finder.seeds.is_resolving:
            return False
        return bool(missing) and self._members.count_live() == 1

    async def wait_ready(self, timeout: float = inf) -> None:
        """Wait until this node has joined the Raft group and caught up.

        Raises:
            NoQuorumError: If the node isn't ready in time. The message includes the reason.
        """
        with self._clock.timeout(timeout):
            while not self._current.caught_up.is_set():
                await self._current.caught_up.wait()
        if not self._current.caught_up.is_set():
            raise NoQuorumError(f"not ready after {timeout:g} s: {self.reason()}")

    def missing_data(self) -> str:
        """Return what this node still needs to become ready, or an empty string once it is."""
        if self.has_data.is_set():
            return ""
        if not self._current.caught_up.is_set():
            return self.reason() or "not ready yet"
        descriptions = []
        still_unmet = []
        for missing in self._unmet:
            if description := missing():
                descriptions.append(description)
                still_unmet.append(missing)
        self._unmet = still_unmet  # A condition latches once it is met.
        if not descriptions:
            self.has_data.set()
        return "; ".join(descriptions)

    def reason(self) -> str:
        """Return why this node can't serve requests, or an empty string if it can."""
        if self.disk_problem:
            return self.disk_problem
        group = self._current.group
        is_caught_up = self._current.caught_up.is_set()
        if group is not None:
            if group.storage != "ok":
                return group.reason()
            if is_caught_up and group.leader:
                return ""
            if isinstance(group, ClientGroup) and group.stream.is_receiving:
                return group.reason()  # A member is responding, so the seeds aren't to blame.
            if is_caught_up:
                return "; ".join([*self._seed_problems(), group.reason()])
        return self._reason_not_joined(is_caught_up=is_caught_up)

    def _reason_not_joined(self, *, is_caught_up: bool) -> str:
        """Explain why this node has no Raft group, or hasn't caught up with it."""
        local = self._local
        group = self._current.group
        problems = self._seed_problems()
        if self.unreachable and not is_caught_up:
            problems.insert(0, self.unreachable)
        if isinstance(group, ClientGroup) and group.problem:
            problems.append(group.problem)

        if group is None or local.never_holds_log:
            waiting = self._finder.waiting(seeds_ok=not problems)
            return f"no cluster found yet: {'; '.join([*problems, waiting])}"
        if local.files.quarantined:
            return (
                "rejoining the cluster after the Raft log was quarantined: "
                f"{local.files.quarantined}; if most voters have lost their data, stop the nodes "
                "and run `microos-node recover`"
            )
        return f"still joining the Raft group: {'; '.join([*problems, group.reason()])}"

    def report_disk(self, diagnostic: DiskFull | DiskWritable) -> None:
        """Record and log whether the disk has enough space to create the Raft log."""
        self.disk_problem = diagnostic.reason if isinstance(diagnostic, DiskFull) else ""
        self._telemetry.emit("node", diagnostic)

    async def poll_conditions(self) -> None:
        """Poll the readiness conditions, so that they latch even if nobody asks for them."""
        await self.wait_ready()
        report_at = self._clock.now() + LOG_WAITING_AFTER
        while reason := self.missing_data():
            if self._clock.now() >= report_at and self._members.health.phase == "ready":
                report_at = self._clock.now() + LOG_WAITING_AFTER
                log_event(self._telemetry.emit, "info", "node.awaiting_data", reason=reason)
            await self._clock.sleep(POLL_INTERVAL)

    async def log_waiting(self) -> None:
        """Log why this node isn't ready or has no leader. Seed problems skip the usual delay."""
        emit = self._telemetry.emit
        healthy_at = self._clock.now()
        first_dials_end = self._clock.now() + DIAL_TIMEOUT
        # Remember several reasons, because they alternate as a client tries each member in turn.
        logged_reasons = deque[str](maxlen=16)
        is_dns_reported = False
        while not self._members.is_departing:
            await self._clock.sleep_until(next_second(self._clock.now()))
            reason = self.reason()
            now = self._clock.now()
            dns_problem = self._finder.seeds.resolution_problem()

            if not reason:
                healthy_at = now
                logged_reasons.clear()
                # With no reason to mention the unresolved seeds, they get a warning of their own.
                if dns_problem and not is_dns_reported:
                    log_event(emit, "warning", "node.seeds_unresolved", problem=dns_problem)
                    is_dns_reported = True
            elif reason not in logged_reasons:
                is_starting = now < first_dials_end
                if self._is_worth_logging(reason, now - healthy_at, is_starting=is_starting):
                    log_event(emit, "warning", "node.not_ready", reason=reason)
                    logged_reasons.append(reason)
                    if dns_problem:  # It is one of the seed problems that a reason lists.
                        is_dns_reported = True

    def _is_worth_logging(self, reason: str, duration: float, *, is_starting: bool) -> bool:
        """Return whether a reason is news, and is unlikely to go away by itself.

        Args:
            duration: The seconds since this node started or was last healthy.
            is_starting: Whether the first dials to the seeds may still be in progress.
        """
        if self._has_own_event(reason):
            return False
        if is_starting and self._awaits_a_seed():
            return False  # The reason would say that the connection has timed out.
        patience = LOG_WAITING_AFTER
        if not self._current.caught_up.is_set():
            # Even a healthy new cluster first listens for an existing one, then elects a leader.
            raft = self._local.settings.raft
            patience = max(patience, raft.quiet + 2 * raft.election_timeout_max)
        return self._is_kept_out_by_seeds() or duration > patience

    def _has_own_event(self, reason: str) -> bool:
        """Return whether the cause has been logged elsewhere, so that `reason` is a symptom."""
        is_unreachable = bool(self.unreachable) and self.unreachable in reason
        return is_unreachable or self.storage != "ok"

    def _is_kept_out_by_seeds(self) -> bool:
        if self.needs_directory_member:
            return False  # That member is the only seed, and is replaced if it has exited.
        return not self._current.caught_up.is_set() and bool(self._seed_problems())

    def _awaits_a_seed(self) -> bool:
        """Return whether the first attempt to reach some seed has no outcome yet."""
        outcomes = self._members.gossip.core.seeds_missing().values()
        return any(outcome is NO_RESPONSE for outcome in outcomes)

    def _seed_problems(self) -> list[str]:
        local = self._local
        seeds = self._finder.seeds
        problems = seeds.problems(
            local.address, local.name, self._members.gossip.core.seeds_missing()
        )
        if self._current.group is None:
            problems += seeds.bootstrap_problems(local.address) + self._finder.problems()
        return problems


async def _no_siblings() -> Sequence[str]:
    return ()
