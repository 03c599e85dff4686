"""The health evaluator, which feeds `doctor`, the console, the HTTP API and the metrics.

    request ─▶ snapshot (`_evidence/`) ─┬─▶ rules (`_rules/`) ─▶ findings, most urgent first
               latest network test ─────┘

Each rule is a pure function of the snapshot. Rules run only on demand, and requests that
arrive close together share one evaluation. Testing the network costs every node a dozen TLS
handshakes, so a poll uses the previous results and refreshes them in the background.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf

import trio
from msgspec import Struct
from msgspec.structs import replace

from microos._base.security.actors import Actor, on_behalf_of
from microos._base.telemetry.metric_registry import MetricFamily, Sample
from microos._kernel.membership.health import CpuSupply, health_of
from microos.errors import MicroosError
from microos.gossip.members import MemberState, listed_members
from microos.monitor._evidence.recent_calls import WINDOW_MAX
from microos.monitor._evidence.snapshot import ClusterSnapshot, HealthSources, take_snapshot
from microos.monitor._findings import LEVELS, UNKNOWN_TIME, Finding, subject_link
from microos.monitor._network.reachability import (
    ReachabilityReport,
    current_reports,
    without_targets,
)
from microos.monitor._rules.cluster import NODE_RULES, QUORUM_RULES, RISK_RULES
from microos.monitor._rules.cpu import blame_cpu, cpu_shortages, is_excused, without_delayed_tests
from microos.monitor._rules.culprit import blame_culprits
from microos.monitor._rules.engine import ENGINE_RULES
from microos.monitor._rules.event import EVENT_RULES
from microos.monitor._rules.lock import check_locks
from microos.monitor._rules.network import check_network
from microos.monitor._rules.overload import blame_bottlenecks, with_hangs_as_failures
from microos.monitor._rules.peering import check_ambiguous_services, check_peerings
from microos.monitor._rules.root_causes import (
    ROOT_CHECKS,
    fold_consequences,
    without_explained_symptoms,
)
from microos.monitor._rules.service import SERVICE_RULES
from microos.monitor._rules.standing import check_failing_workers, check_last_resort, check_splits
from microos.monitor._rules.task import TASK_RULES

RULES: tuple[Callable[[ClusterSnapshot], Iterator[Finding]], ...] = (
    *QUORUM_RULES,
    check_network,
    *NODE_RULES,
    *ENGINE_RULES,
    check_peerings,
    check_ambiguous_services,
    *SERVICE_RULES,
    *EVENT_RULES,
    *TASK_RULES,
    check_failing_workers,
    check_splits,
    check_last_resort,
    check_locks,
    *RISK_RULES,
)
"""Findings of the same level are listed in this order, which puts causes before their symptoms."""

MAX_AGE = 1.0
"""Seconds for which an evaluation is shared with later requests."""

STALE_AGE = 5.0
"""Seconds for which it is still returned while the next evaluation is running."""

FINDING_TTL = 300.0
"""Seconds without an evaluation after which a finding is no longer assumed to be the same one."""

DATED_CHECKS = ("service_down", "node_down")
"""The checks whose rules know when an outage began, even if it recurred between evaluations."""

TREND_SPACING = 10.0
"""Seconds between the snapshots that are kept to show trends."""

REPORT_WAIT = 1.0
"""Seconds to wait for a node's report, unless the caller chooses."""

SETTLE_TIME = 2.0
"""The age, in seconds, up to which a node that is still starting delays its evaluations."""

TRANSIENT_CHECKS = (
    "cpu_starved",
    "quorum_at_risk",
    "under_replicated",
    "node_not_ready",
    "node_unresponsive",
    "few_voters",
    "voter_placement",
    "consumer_lag",
    "task_backlog",
    "slow_instance",
)
TRANSIENT_TIME = 15.0
"""Seconds for which a deployment may cause `TRANSIENT_CHECKS` before polls report them."""

NETWORK_CHECKS = ("network_path", "network_untested", "no_instance")
NETWORK_TEST_INTERVAL = 120.0
NETWORK_TEST_INTERVAL_MIN = 10.0
"""Seconds between the tests that polls trigger: normally, and if the network is suspect."""

NETWORK_TEST_WAIT_FACTOR = 3
"""How much longer to wait for a node's test results than for its report."""


def diagnose(snapshot: ClusterSnapshot) -> list[Finding]:
    """Return the problems in a snapshot, most urgent first."""
    unexplained = with_hangs_as_failures(without_explained_symptoms(snapshot))
    found = [each for rule in RULES for each in rule(unexplained)]
    folded = list(fold_consequences(found, snapshot))
    findings = blame_cpu(blame_culprits(folded, unexplained), snapshot)
    findings = blame_bottlenecks(findings, unexplained)
    return sorted(findings, key=lambda finding: LEVELS.index(finding.level))


class HealthEvaluator:
    """Evaluates the rules on demand. The caller must already be authorized."""

    def __init__(self, node: HealthSources) -> None:
        self._node = node
        self._kernel = node.kernel
        self._clock = node.kernel.runtime.clock
        self._lock = trio.Lock()
        self._snapshots: deque[ClusterSnapshot] = deque(maxlen=2)
        """Earlier snapshots, at least `TREND_SPACING` apart."""
        self._snapshot: ClusterSnapshot | None = None
        self._started = self._ended = -inf
        self._network_results = _NetworkResults()
        self._is_testing_network = False
        self._findings: list[Finding] = []
        self._seen: dict[tuple[str, str], float] = {}
        """When each recent outage was last reported, as Unix time, keyed by check and subject."""

    async def findings(self, timeout: float, *, test_network: bool) -> list[Finding]:
        """Return the current findings. See `Monitor.findings`."""
        # Results are shared, so they must not depend on the scopes of the first caller.
        with on_behalf_of(Actor(None, kind="exempt")):
            await self._refresh(timeout, must_be_fresh=test_network)
            assert self._snapshot is not None
            if test_network:
                await self._test_network(self._snapshot, timeout)
                return list(self._findings)
            if not self._is_testing_network and self._is_network_test_due(self._snapshot):
                self._is_testing_network = self._kernel.tasks.spawn(
                    self._test_network_in_background
                )
        return without_transients(self._findings, self._snapshot)

    async def _refresh(self, timeout: float, *, must_be_fresh: bool) -> None:
        """Evaluate the rules, unless another request's evaluation will do."""
        asked_at = self._clock.now()
        # While a hung node holds up an evaluation, other polls get the previous result.
        is_previous_usable = not must_be_fresh and asked_at - self._ended < STALE_AGE
        if self._lock.locked() and is_previous_usable:
            return
        async with self._lock:
            # Decide only now, because an evaluation may have ended while we waited for the lock.
            if must_be_fresh:
                is_outdated = self._started <= asked_at
            else:
                is_outdated = asked_at - self._ended > MAX_AGE
            if is_outdated:
                await self._evaluate(timeout)

    async def metrics(self) -> list[MetricFamily]:
        """Return the findings as the metric `microos_health_findings`."""
        findings = await self.findings(REPORT_WAIT, test_network=False)
        counts = Counter((each.check, each.subject, each.level) for each in findings)
        return [
            MetricFamily(
                "microos_health_findings",
                "gauge",
                "Current problems, as reported by `microos doctor`.",
                ("check", "subject", "level"),
                [Sample(labels, float(count)) for labels, count in counts.items()],
            )
        ]

    async def _evaluate(self, timeout: float) -> None:
        await self._settle()
        started = self._clock.now()
        now = self._clock.wall()
        recent = [each for each in self._snapshots if 0 < now - each.time < 2 * TREND_SPACING]
        earlier = recent[0] if recent else None
        snapshot = await take_snapshot(self._node, timeout, earlier)
        if not recent or now - recent[-1].time >= TREND_SPACING:
            self._snapshots.append(snapshot)
        if started - self._ended > FINDING_TTL:
            self._findings = []
        self._snapshot = snapshot
        self._started = started
        self._ended = self._clock.now()
        self._diagnose()

    async def _settle(self) -> None:
        """Let a node that has only just started join the ring, which takes it a moment."""
        settled_age = self._kernel.finder.listening_time + SETTLE_TIME
        while self._kernel.transport.links.me().age < settled_age:
            with suppress(MicroosError):
                if (
                    self._kernel.statistics().ready
                    and not self._node.kv.statistics().under_replicated
                ):
                    return
            await self._clock.sleep(SETTLE_TIME / 40)

    def _diagnose(self) -> None:
        """Update the findings from the latest snapshot and the latest network test."""
        assert self._snapshot is not None
        # Read the shortages only now, because the network test itself may have revealed them.
        snapshot = replace(self._snapshot, shortages=self._shortages())

        # The network is tested less often than snapshots are taken, so add the last test's results,
        # unless they are so old that they may no longer be true.
        network = self._network_results
        if self._clock.now() - network.started < 2 * NETWORK_TEST_INTERVAL:
            reports = current_reports(network.reports, self._kernel.members.all())
            snapshot = replace(
                snapshot,
                reachability=reports,
                expected_testers=network.expected_testers,
                was_test_delayed=network.was_delayed,
            )

        findings = diagnose(replace(snapshot, seen=self._seen))
        self._findings = self._with_dates_and_links(findings, snapshot.time)
        self._remember_outages(snapshot)

    def _shortages(self) -> dict[str, CpuSupply]:
        return cpu_shortages(self._kernel.members.all(), self._clock.now())

    def _with_dates_and_links(self, findings: list[Finding], now: float) -> list[Finding]:
        """Return the findings with the start times and the links that their rules left open."""
        # A finding that we have reported before keeps its time, or it would look new every time.
        reported_since = {(each.check, each.subject): each.since for each in self._findings}

        completed = []
        for finding in findings:
            key = (finding.check, finding.subject)
            # A dated outage may have ended and begun again, which only its rule can tell.
            if key in reported_since and finding.check not in DATED_CHECKS:
                since = reported_since[key]
            elif finding.since == UNKNOWN_TIME:
                since = now
            else:
                since = finding.since
            links = finding.links or (subject_link(finding.kind, finding.subject),)
            completed.append(replace(finding, since=since, links=links))
        return completed

    def _remember_outages(self, snapshot: ClusterSnapshot) -> None:
        """Note the current outages, whose failed calls remain in the history after they end."""
        now = snapshot.time
        self._seen = {key: at for key, at in self._seen.items() if now - at < 2 * WINDOW_MAX}
        for each in self._findings:
            if each.check in ROOT_CHECKS:
                self._seen[each.check, each.subject] = now
        for service in snapshot.unserved_imports:
            self._seen["service_down", service] = now

    def _is_network_test_due(self, snapshot: ClusterSnapshot) -> bool:
        """Test sooner when a path may have just broken, or to notice that one was repaired."""
        has_new_symptoms = _network_symptoms(snapshot) != self._network_results.symptoms
        has_broken_path = any(finding.check in NETWORK_CHECKS for finding in self._findings)
        is_suspicious = has_new_symptoms or has_broken_path or self._network_results.was_delayed
        if "starved" in self._shortages().values():
            # Handshakes would only take more of the CPU time that is lacking.
            is_suspicious = False
        age = self._clock.now() - self._network_results.started
        return age > (NETWORK_TEST_INTERVAL_MIN if is_suspicious else NETWORK_TEST_INTERVAL)

    async def _test_network_in_background(self) -> None:
        assert self._snapshot is not None
        try:
            await self._test_network(self._snapshot, REPORT_WAIT)
        finally:
            self._is_testing_network = False

    async def _test_network(self, snapshot: ClusterSnapshot, timeout: float) -> None:
        """Have every node test its paths, and update the findings with the results."""
        if self._shortages().get(self._kernel.name) == "starved":
            return  # The results wouldn't arrive in time, and then neither would our response.
        results = await self._collect_network_results(snapshot, timeout)
        # Tests can overlap, and a slow one must not overwrite the results of a later one.
        if results.started >= self._network_results.started:
            self._network_results = results
            self._diagnose()

    async def _collect_network_results(
        self, snapshot: ClusterSnapshot, timeout: float
    ) -> _NetworkResults:
        """Run a network test, and return what it says about the nodes that were up throughout."""
        started = self._clock.now()
        processes_before = self._processes()

        # Other members forward the request to the nodes that didn't respond to this one.
        unreached = [node.name for node in snapshot.nodes if not node.has_responded]
        wait = NETWORK_TEST_WAIT_FACTOR * timeout
        try:
            reports = await self._node.reports.run_network_tests(unreached, wait)
        except MicroosError:
            reports = {}  # The nodes are reported as untested.

        # A node that started, stopped or restarted during the test may have been unreachable for
        # that reason alone, so discard the results about it.
        processes_after = self._processes()
        changed = {name for name, _boot in processes_before.symmetric_difference(processes_after)}

        # Likewise, only a node that was up throughout can be blamed for not reporting.
        unchanged = {name for name, _boot in processes_before.intersection(processes_after)}
        expected_testers = frozenset(
            node.name for node in snapshot.nodes if node.state != "dead" and node.name in unchanged
        )
        reports = without_targets(reports, changed)

        # These results outlive a CPU shortage, so discard now what that may have caused.
        shortages = self._shortages()
        conclusive = without_delayed_tests(reports, shortages)
        silent = expected_testers - reports.keys()
        excused = {
            name for name in sorted(silent) if is_excused(name, self._kernel.name, shortages)
        }
        return _NetworkResults(
            started=started,
            reports=conclusive,
            expected_testers=expected_testers - excused,
            was_delayed=conclusive != reports or bool(excused),
            symptoms=_network_symptoms(snapshot),
        )

    def _processes(self) -> set[tuple[str, int]]:
        """Return the name and the boot ID of each node that isn't shutting down."""
        return {
            (member.name, member.boot)
            for member in listed_members(self._kernel.members.all())
            if member.state is not MemberState.LEFT and health_of(member).phase != "draining"
        }


class _NetworkResults(Struct, frozen=True):
    started: float = -inf
    reports: dict[str, ReachabilityReport] = {}
    expected_testers: frozenset[str] = frozenset()
    """The nodes that were up throughout the test, and so should have reported."""
    was_delayed: bool = False
    """Whether results were discarded or missing because nodes lacked CPU time."""
    symptoms: frozenset[str] = frozenset()
    """The result of `_network_symptoms` when the test started."""


def _network_symptoms(snapshot: ClusterSnapshot) -> frozenset[str]:
    """Return the names of the nodes that show signs of a broken path."""
    return frozenset(
        node.name
        for node in snapshot.nodes
        if node.usage is None  # The node didn't respond.
        or node.usage.unheard
        or node.symptoms.circuits
        or node.symptoms.is_missing_services
    )


def without_transients(findings: list[Finding], snapshot: ClusterSnapshot) -> list[Finding]:
    """Omit what every deployment causes for a few seconds, unless it lasts or a node has died.

    `doctor` does report these, because deployment scripts ask it whether they may proceed.
    """
    if not snapshot.changing or any(each.check == "node_down" for each in findings):
        return list(findings)
    return [finding for finding in findings if not _is_transient(finding, snapshot)]


def _is_transient(finding: Finding, snapshot: ClusterSnapshot) -> bool:
    # Any client is briefly unready when the member that streams its state restarts, but only the
    # node that restarts has an excuse for not responding.
    if finding.check == "node_unresponsive" and finding.subject not in snapshot.changing:
        return False
    return finding.check in TRANSIENT_CHECKS and finding.since >= snapshot.time - TRANSIENT_TIME
