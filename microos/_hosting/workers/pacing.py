"""Decides when to read the process records again, so that an idle directory is rarely read.

Nothing signals that a process record has changed, or that its lock has been released. But a process
that starts, stops, hangs or dies also shows in gossip, so frequent reads can wait for that.

A suspicion isn't such news. Processes that lack CPU time suspect each other all the time, whereas
one that has really ended loses its links, and is soon declared dead.
"""

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.timing.clock import next_second
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import without_suspicions
from microos._kernel.net.diagnostics import LinkLost
from microos._kernel.workers.registry import ProcessRecords
from microos.gossip.members import MemberState

SETTLE_TIME = 2.0
"""Seconds of frequent reads after news, because gossip may be ahead of the process records."""

IDLE_INTERVAL = 5.0
"""The most seconds between reads. Gossip doesn't reveal a deleted directory, for example."""


class ReadPacer:
    """Paces one task that keeps reading the process records."""

    def __init__(self, kernel: Kernel, idle_interval: float = IDLE_INTERVAL) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._idle_interval = idle_interval
        self._news_at = self._clock.now()
        self._news = ResettableEvent()
        self._siblings: set[str] | None = None
        """The node IDs in the last read, or None if any node's news may matter."""
        self._members = {each.node_id: each for each in kernel.members.all()}
        kernel.members.on_change(self._on_members_changed)
        kernel.telemetry.subscribe(LinkLost, lambda lost: self._on_news_of(lost.node_id))

    def _on_members_changed(self) -> None:
        before = self._members
        self._members = {each.node_id: each for each in self._kernel.members.all()}
        for node_id, member in self._members.items():
            old = before.get(node_id)
            if member is old:
                continue
            if old is None or without_suspicions(old) != without_suspicions(member):
                self._on_news_of(node_id)
            if old is None or old.boot != member.boot:
                self._news.set()  # A process registers before it joins, so one read will find it.

    def _on_news_of(self, node_id: str) -> None:
        """Ignore other directories, because somewhere in a cluster there is always news."""
        if self._siblings is None or node_id in self._siblings:
            self.notify()

    def notify(self) -> None:
        """Return to frequent reads for a while."""
        self._news_at = self._clock.now()
        self._news.set()

    async def pause(self, seen: ProcessRecords | None, seconds: float, extra: float = 0.0) -> None:
        """Wait until the next read is due.

        Args:
            seen: The result of the last read, or None if the caller is waiting for a change.
            seconds: How long to wait unless the directory is idle.
            extra: How much longer to wait if it isn't idle. News cuts this part short.
        """
        self._siblings = None if seen is None else {each.node_id for each in seen.live}
        now = self._clock.now()
        if seen is not None and self._is_idle(seen):
            read_at = next_second(now + self._idle_interval - 1)
        else:
            read_at = now + seconds + extra
            await self._clock.sleep_until(now + seconds)
        with self._clock.timeout_at(read_at):
            await self._news.wait()
        self._news.clear()

    def _is_idle(self, seen: ProcessRecords) -> bool:
        """Return whether no process is coming or going, and gossip would tell us if one did."""
        if seen.ended or self._clock.now() < self._news_at + SETTLE_TIME:
            return False
        if self._kernel.log.is_stale and not self._kernel.starvation.is_short:
            return False  # A lack of CPU time doesn't explain the lag, so we may be cut off.
        members = self._kernel.members.all()
        alive = {each.node_id for each in members if each.state <= MemberState.SUSPECT}
        return all(each.phase == "open" and each.node_id in alive for each in seen.live)
