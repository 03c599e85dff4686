"""Leader-only state and logic.

    propose, change ──▶ log ──▶ followers (replication.py)
    heartbeats      ──▶ all members, once per interval
    quorum check    ──▶ step down unless a majority responded within half the election timeout
    transfer        ──▶ the target catches up, then campaigns immediately

Source: Ongaro, dissertation, §3.6.2, §3.10, §4.3, §6.2; etcd-io/raft, raft.go.
"""

import math
from collections.abc import Callable, Sequence

from microos._base.encoding.codec import encode
from microos._base.types import Index, NodeId, Term
from microos.raft import configuration as configurations
from microos.raft.diagnostics import RaftDiagnostic
from microos.raft.effects import ProposalAppended, ProposalDropped, ProposalRejected
from microos.raft.entry import Configuration, ConfigurationChange, EntryKind, RaftEntry
from microos.raft.log import RaftLog
from microos.raft.messages import HeartbeatRequest
from microos.raft.replication import LogReplication
from microos.settings import RaftSettings


class Leadership:
    """The state of a leader, from its election until it steps down."""

    def __init__(
        self,
        id: NodeId,
        log: RaftLog,
        configuration: Configuration,
        *,
        term: Term,
        settings: RaftSettings,
        emit: Callable[[RaftDiagnostic], None],
        now: float,
    ) -> None:
        self._id = id
        self._log = log
        self._term = term
        self._settings = settings
        self._elected_at = now
        self._entry_time_at_election = log.latest_time()
        """The time in microseconds from which `entry_time` counts on."""
        self.replication = LogReplication(
            id, log, configuration, term=term, settings=settings, emit=emit
        )

        self.heartbeat_deadline = now + settings.heartbeat_interval
        """When to send the next heartbeats."""
        self.quorum_deadline = now + settings.election_timeout_max / 2
        """When to check next that a majority of the voters is still responding."""
        self.transferee: NodeId | None = None
        """The target of the leadership transfer in progress, if there is one."""
        self.pending_change_index = Index(0)
        """Further configuration changes are rejected until this index has been applied."""
        self.uncommitted_bytes = 0
        """The size of this leader's own uncommitted entries, not counting its no-op."""

    # Appending to the Raft log.

    def begin(self, boot: int, now: float) -> None:
        """Append a no-op entry so that entries from earlier terms can be committed (§3.6.2).

        Configuration changes are rejected until the no-op entry is committed. Otherwise, the quorum
        of a new configuration might not overlap the quorum of a configuration proposed by an
        earlier leader (Ongaro, raft-dev, 10 July 2015).

        Args:
            boot: This process's boot ID, which identifies the leader period (see `lineage.py`).
        """
        self.pending_change_index = self._append(EntryKind.EMPTY, [boot.to_bytes(8)], now).last

    def propose(self, data: Sequence[bytes], now: float) -> ProposalAppended | ProposalDropped:
        """Append commands, unless too many bytes are uncommitted or a transfer is in progress."""
        if self.transferee is not None:
            return ProposalDropped("transfer", self.transferee)
        size = sum(map(len, data))
        # Waive the size limit when there are no uncommitted entries. Otherwise, an oversized batch
        # could never be appended.
        exceeds_limit = self.uncommitted_bytes + size > self._settings.uncommitted_bytes_max
        if exceeds_limit and self.uncommitted_bytes:
            return ProposalDropped("uncommitted", self._id)
        return self._append(EntryKind.COMMAND, data, now)

    def change(
        self,
        change: ConfigurationChange,
        configuration: Configuration,
        *,
        applied: Index,
        now: float,
    ) -> ProposalAppended | ProposalDropped | ProposalRejected:
        """Append the configuration that starts `change`, unless another change is in progress.

        Args:
            change: The requested change.
            configuration: The latest configuration in the log.
            applied: Index of the last applied entry.
            now: This member's clock, in seconds.
        """
        if self.transferee is not None:
            return ProposalDropped("transfer", self.transferee)
        if applied < self.pending_change_index:
            return ProposalRejected("pending")
        reason = configurations.rejection_reason(configuration, change)
        if reason:
            return ProposalRejected(reason)
        return self._append_configuration(configurations.apply_change(configuration, change), now)

    def leave_joint(self, configuration: Configuration, *, applied: Index, now: float) -> None:
        """Append the final configuration once the joint one has been applied."""
        if configuration.outgoing and applied >= self.pending_change_index:
            self._append_configuration(configurations.leave_joint(configuration), now)

    def _append_configuration(self, configuration: Configuration, now: float) -> ProposalAppended:
        self.pending_change_index = Index(self._log.last_index + 1)
        return self._append(EntryKind.CONFIGURATION, [encode(configuration)], now)

    def _append(self, kind: EntryKind, data: Sequence[bytes], now: float) -> ProposalAppended:
        time = max(self.entry_time(now), self._log.last_time)
        first = Index(self._log.last_index + 1)
        self._log.append(
            [
                RaftEntry(self._term, Index(first + offset), time, int(kind), body)
                for offset, body in enumerate(data)
            ]
        )
        if kind != EntryKind.EMPTY:
            self.uncommitted_bytes += sum(map(len, data))
        self.replication.schedule_all()
        return ProposalAppended(self._term, first, self._log.last_index)

    def entry_time(self, now: float) -> int:
        """Return a new entry's timestamp in microseconds, which advances with the leader's clock.

        State machines see log time, which is ahead of this by `LastRestore.time_offset`.
        """
        return self._entry_time_at_election + int(max(0.0, now - self._elected_at) * 1e6)

    # Heartbeats and the quorum check.

    def heartbeats(
        self, commit: Index, round: int, now: float
    ) -> list[tuple[NodeId, HeartbeatRequest]]:
        """Return a heartbeat for every other member, and schedule the next round.

        Args:
            commit: This member's commit index.
            round: Number of the latest read round.
            now: This member's clock, in seconds.
        """
        self._next_heartbeat(now)
        sent_ms = self.age_ms(now)
        self.replication.heartbeat_ms = sent_ms
        return [
            # Cap the commit index at `match`, beyond which the follower's log may differ from ours.
            (node_id, HeartbeatRequest(self._term, min(progress.match, commit), round, sent_ms))
            for node_id, progress in self.replication.progress.items()
            if node_id != self._id
        ]

    def age_ms(self, now: float) -> int:
        """Return the milliseconds since the election."""
        return int((now - self._elected_at) * 1000.0)

    def _next_heartbeat(self, now: float, *, latest: float = math.inf) -> None:
        """Schedule the next heartbeat. A leader without followers wakes up less often."""
        wait = self._settings.heartbeat_interval
        is_alone = all(node_id == self._id for node_id in self.replication.progress)
        if is_alone:
            wait = max(wait, self._settings.election_timeout_max / 2)
        self.heartbeat_deadline = min(latest, now + wait)

    def check_quorum(
        self, configuration: Configuration, *, applied: Index, late: float, now: float
    ) -> bool:
        """Return False if the quorum check is due and a majority of voters hasn't responded.

        The check also aborts any leadership transfer that is still in progress.

        Args:
            configuration: The latest configuration in the log.
            applied: Index of the last applied entry.
            late: How late the timer fired, in seconds.
            now: This member's clock, in seconds.
        """
        # Extend the deadline by the duration of the stall, during which we could neither send
        # heartbeats nor receive responses.
        self.quorum_deadline += late
        if now < self.quorum_deadline:
            return True
        self.quorum_deadline = now + self._settings.election_timeout_max / 2
        responded = self.replication.is_quorum_active(configuration)
        if applied >= self.pending_change_index:
            self.replication.forget_removed(configuration)
        if not responded:
            return False
        self.transferee = None
        return True

    # Leadership transfer and configuration changes.

    def start_transfer(self, to: NodeId, configuration: Configuration, now: float) -> bool:
        """Start a leadership transfer: stop accepting proposals and bring `to` up to date.

        Returns:
            Whether the transfer was started and its target is already caught up.
        """
        if to in (self._id, self.transferee):
            return False
        if not configurations.is_voter(configuration, to):
            return False
        self.transferee = to
        # The next quorum check aborts the transfer, so give the target a full period.
        self.quorum_deadline = now + self._settings.election_timeout_max / 2
        if self.replication.is_caught_up(to):
            return True
        self.replication.schedule(to, empty=True)
        return False

    def set_configuration(self, configuration: Configuration, now: float) -> None:
        """Adopt a new configuration from the log."""
        self.replication.set_configuration(configuration, active=True)
        transferee = self.transferee
        if transferee is not None and not configurations.is_voter(configuration, transferee):
            self.transferee = None
        self._next_heartbeat(now, latest=self.heartbeat_deadline)

    def check(self, configuration: Configuration) -> None:
        self.replication.check(configuration)
        assert self._log.last_term == self._term
        assert self._log.pending is None
