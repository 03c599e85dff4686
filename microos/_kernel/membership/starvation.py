"""Detects that this process isn't getting the CPU time that it needs, and tells the cluster.

    a timer fires late ─▶ subtract the time in which the process did run ─▶ stall ─▶ gossip

To its peers, a starved node looks like a hung process, a broken network path or a slow disk. Only
the node itself can tell the difference, and it may be too slow to respond to a query, so it gossips
what it knows (`monitor/_rules/cpu.py`).

Late timers are used instead of Linux's scheduler statistics because they work on every platform,
and also reveal a hypervisor that withholds the CPU and a tool that throttles with SIGSTOP.

A long stall means that the process was suspended, which doesn't count against its tasks' timeouts
and lease (`seconds_suspended`).

Source: jHiccup and Hadoop's `JvmPauseMonitor` also measure pauses by oversleeping.
"""

from collections import deque
from math import inf
from typing import NamedTuple

from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.metric import Histogram
from microos._base.timing.clock import next_second
from microos._base.types import NodeId
from microos._kernel.local.runtime import Runtime
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.membership.health import CpuSupply, health_of
from microos._kernel.net.links import LinkManager
from microos._kernel.observability.telemetry import NodeTelemetry
from microos.gossip.members import MemberState

STALL_MIN = 0.1
"""Shorter stalls, in seconds, are ordinary scheduling delays."""

SUSPENSION_MIN = 1.0
"""A stall of this many seconds counts as a suspension of the process."""

WINDOW = 15.0
"""Seconds for which a stall counts, and thus for which a shortage is reported after it ends."""

SHORT_AFTER = 0.5
"""Seconds of stalls within `WINDOW` that can make a request of `microos doctor` time out."""

STARVED_AFTER = 5.0
"""Seconds of stalls within `WINDOW` that are a problem in themselves."""

CHRONIC_STALLS = 4
"""This many stalls within `WINDOW` tell a busy host from a process that was paused once."""

CLOSE_WATCH = 2.0
"""Seconds after a stall in which the timer runs every `STALL_MIN`, instead of every second."""


class _Stall(NamedTuple):
    ended_at: float
    seconds: float


class _Sample(NamedTuple):
    due: float
    active_before: float
    suspended_before: float


class StarvationDetector:
    """Measures the lag of the node's event loop, and announces how much of it is starvation."""

    def __init__(
        self,
        runtime: Runtime,
        telemetry: NodeTelemetry,
        members: MemberDirectory,
        links: LinkManager,
    ) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self._members = members
        self._links = links
        self._lag = Histogram(
            "microos_loop_delay_seconds",
            "Lag of the node's event loop, in seconds. Above 0.1, something is blocking it.",
            registry=telemetry.metrics,
        )
        self._stalls: deque[_Stall] = deque()
        """The stalls that ended within `WINDOW`, oldest first."""
        self._sample = _Sample(due=inf, active_before=0.0, suspended_before=0.0)
        """The pending sample. It is replaced as a whole, because other threads read it."""
        self._supply: CpuSupply = ""
        self.is_chronic = False
        """Whether this process stalls again and again, so that routine work should slow down."""
        self.last_short_at = -inf
        """When the latest stall of a shortage ended. Durations from before then are inflated."""
        links.watchdogs.cpu_supplies = self._supplies_with

    @property
    def is_short(self) -> bool:
        """Whether this process lacks CPU time, so that optional work should wait."""
        return bool(self._supply)

    def seconds_suspended(self) -> float:
        """Return for how long this process has been suspended in total. Threads: any.

        The result is up to a second short for each suspension, which may begin between samples.
        """
        # When the process resumes, all timers fire together, and our caller's may precede that of
        # `run`. So we also count the time by which the pending sample is overdue.
        sample = self._sample
        lag = self._clock.now() - sample.due
        if lag < SUSPENSION_MIN:
            return sample.suspended_before
        stalled_for = lag - (self._active_seconds() - sample.active_before)
        return sample.suspended_before + (stalled_for if stalled_for >= SUSPENSION_MIN else 0.0)

    def _supplies_with(self, node_id: NodeId) -> tuple[CpuSupply, CpuSupply]:
        peer = self._members.address_book.get(node_id)
        # Ignore the CPU shortage of a dead peer, which could never announce that it has ended.
        if peer is None or peer.state > MemberState.SUSPECT:
            return self._supply, ""
        return self._supply, health_of(peer).cpu

    async def run(self) -> None:
        while True:
            due = self._next_sample_time()
            active_before = self._active_seconds()
            self._sample = _Sample(due, active_before, self.seconds_suspended())
            await self._clock.sleep_until(due)
            now = self._clock.now()
            lag = max(0.0, now - due)
            self._lag.observe(lag)

            # A process that delays its own timers, by computing or in a blocking call, has a CPU.
            stalled_for = lag - (self._active_seconds() - active_before)
            if stalled_for >= STALL_MIN:
                self._stalls.append(_Stall(now, stalled_for))
            self._assess(now)
            self._members.patience.follow_adverts(self._members.all(), is_host_busy=self.is_chronic)

    def _next_sample_time(self) -> float:
        """Wake an idle process only once a second, although that misses most short stalls."""
        now = self._clock.now()
        if self._stalls and now < self._stalls[-1].ended_at + CLOSE_WATCH:
            return now + STALL_MIN
        return next_second(now)

    def _active_seconds(self) -> float:
        return self._runtime.cpu_time() + self._runtime.loop.blocked_seconds

    def _assess(self, now: float) -> None:
        """Add up the recent stalls, and announce the result if it has changed."""
        while self._stalls and self._stalls[0].ended_at < now - WINDOW:
            self._stalls.popleft()
        total = sum(stall.seconds for stall in self._stalls)

        supply: CpuSupply
        if total < SHORT_AFTER:
            supply = ""
        else:
            supply = "short" if total < STARVED_AFTER else "starved"
            self.last_short_at = self._stalls[-1].ended_at
        is_chronic = bool(supply) and len(self._stalls) >= CHRONIC_STALLS
        if is_chronic != self.is_chronic:
            self.is_chronic = is_chronic
            self._members.set_host_busy(is_chronic)
        if supply == self._supply:
            return

        self._supply = supply
        self._members.health.set_cpu(supply)
        self._links.is_cpu_short = self.is_short
        if supply == "starved":
            log_event(
                self._runtime.observe,
                "warning",
                "node.cpu_starved",
                seconds=round(total, 1),
                advice="raise this process's CPU limit, or reduce the load on its host",
            )
