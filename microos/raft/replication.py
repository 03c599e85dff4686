"""Log replication: sending appends on the leader, and handling them on a follower.

    leader    … 4 5 5 5 6 6 │             previous = where the leader expects the logs to match
    follower  … 4 5 5 4 4   │             rejected: "try (4, term 5)", one append per term

Appends aren't sent immediately. Instead, followers are marked as needing one, and the appends are
built at the end of the turn. This coalesces proposals, responses and commit index updates into one
message per follower.

An entry is committed once it is replicated on a majority of the voters, provided that it belongs to
the leader's *current* term. Entries from earlier terms are committed indirectly, along with such an
entry (figure 8 of the Raft paper).

A follower that receives a snapshot also needs everything that is written during the transfer, so
compaction spares those entries (`retain`). Otherwise, a follower on a slow link would receive one
snapshot after another (hashicorp/consul#9609). The bytes in flight follow the round-trip time of
heartbeats, which unlike that of appends doesn't include the follower's disk.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
(2014), §5.3, §5.4.2; dissertation, §3.5, §3.6.2, §10.2.1; etcd-io/raft, raft.go.
"""

from __future__ import annotations

from collections.abc import Callable

from microos._base.types import Index, NodeId, Term
from microos._base.window import TransferWindow
from microos.raft.configuration import voters
from microos.raft.diagnostics import (
    BacktrackingStarted,
    FollowerTooSlow,
    RaftDiagnostic,
    SnapshotStarted,
)
from microos.raft.entry import Configuration, RaftEntry
from microos.raft.log import RaftLog, entry_size
from microos.raft.messages import AppendRequest, AppendResponse, InstallSnapshot
from microos.raft.progress import CatchUp, FollowerProgress, Inflights, ProgressState
from microos.raft.quorum import VoteResult, joint_quorum_index, joint_vote_result
from microos.settings import RaftSettings

APPEND_BYTES_MAX = 64 * 1024
"""Maximum total size of the entries in one append, in bytes.

The limit is kept low so that appends don't delay heartbeats. A larger entry is sent on its own.
"""

INFLIGHT_BYTES_MAX = 8 * 1024 * 1024
"""Maximum unacknowledged bytes per follower, which must accommodate the largest entry."""

QUEUEING_RATIO = 0.4
"""The heartbeat delay at which a follower's window shrinks, relative to the election timeout."""

SETBACKS_MAX = 3
"""A follower is reported as too slow once its lag has grown at this many compactions in a row."""


class LogReplication:
    """The replication progress of all followers during one leader's term."""

    def __init__(
        self,
        id: NodeId,
        log: RaftLog,
        configuration: Configuration,
        *,
        term: Term,
        settings: RaftSettings,
        emit: Callable[[RaftDiagnostic], None],
    ) -> None:
        self._id = id
        self._log = log
        self._term = term
        self._settings = settings
        self._emit = emit
        self._scheduled: dict[NodeId, bool] = {}
        self._removed: tuple[NodeId, ...] = ()
        """Followers whose removal was already committed when `forget_removed` last ran."""
        self.progress: dict[NodeId, FollowerProgress] = {}
        self.heartbeat_ms = 0
        """The timestamp of the latest heartbeats."""
        self.set_configuration(configuration, active=False)
        self.acknowledge_own()

    def set_configuration(self, configuration: Configuration, *, active: bool) -> None:
        """Start replicating to the new members of `configuration`.

        Removed members remain followers until `forget_removed` drops them, so that they learn of
        their removal.

        Args:
            active: Whether new members count as active until the next quorum check.
        """
        is_first = not self.progress
        delay_max = QUEUEING_RATIO * self._settings.election_timeout_max
        for node_id in configuration.members():
            if node_id not in self.progress:
                limit = TransferWindow(INFLIGHT_BYTES_MAX, delay_max)
                progress = self.progress[node_id] = FollowerProgress(
                    Index(self._log.last_index + 1 if is_first else max(self._log.last_index, 1)),
                    window=Inflights(self._settings.inflight_max, limit),
                    active=active,
                )
                if not is_first:  # It may be a promoted observer.
                    progress.catch_up = CatchUp(is_fetching=True)
                self.schedule(node_id, empty=True)

    def forget_removed(self, configuration: Configuration) -> None:
        """Stop replicating to followers that were already removed as of the previous call.

        Args:
            configuration: The committed configuration.
        """
        members = configuration.members()
        removed = [
            node_id for node_id in self.progress if node_id not in members and node_id != self._id
        ]
        for node_id in removed:
            if node_id in self._removed:
                del self.progress[node_id]
                self._scheduled.pop(node_id, None)
        self._removed = tuple(removed)

    # Sending.

    def schedule(self, node_id: NodeId, *, empty: bool) -> None:
        """Schedule a follower's missing entries to be sent in this turn.

        If `empty` is true, an append is sent even if no entries are missing.
        """
        if node_id != self._id:
            self._scheduled[node_id] = self._scheduled.get(node_id, False) or empty

    def schedule_all(self) -> None:
        """Schedule an append to every follower, with its missing entries and the commit index."""
        for node_id in self.progress:
            self.schedule(node_id, empty=True)

    @property
    def has_scheduled(self) -> bool:
        """Whether an append is scheduled for any follower in this turn."""
        return bool(self._scheduled)

    def appends(self, commit: Index) -> list[tuple[NodeId, AppendRequest | InstallSnapshot]]:
        """Build the scheduled messages to followers, and record them as sent."""
        out: list[tuple[NodeId, AppendRequest | InstallSnapshot]] = []
        for node_id, empty in self._scheduled.items():
            message = self._next_message(node_id, commit, empty=empty)
            while message is not None:
                out.append((node_id, message))
                message = self._next_message(node_id, commit, empty=False)
        self._scheduled.clear()
        return out

    def _next_message(
        self, node_id: NodeId, commit: Index, *, empty: bool
    ) -> AppendRequest | InstallSnapshot | None:
        progress = self.progress[node_id]
        if progress.is_paused or (not empty and progress.next > self._log.last_index):
            return None
        previous = Index(progress.next - 1)
        previous_term = self._log.term(previous)
        if previous_term is None:
            return self._snapshot_message(node_id, progress)

        entries: tuple[RaftEntry, ...] = ()
        if progress.next <= self._log.last_index and not progress.window.full:
            entries = self._log.slice(
                progress.next,
                self._log.last_index,
                bytes_max=min(APPEND_BYTES_MAX, progress.window.limit.size // 2),
                count_max=self._settings.append_entries_max,
            )
        if not entries and not empty:
            return None
        if not entries and progress.state is ProgressState.BACKTRACK:
            # Omit the commit index. Backtracking requires a response, and followers don't respond
            # to a request that only advances the commit index.
            commit = Index(0)
        size = sum(map(entry_size, entries))
        progress.backtracked_ms = self.heartbeat_ms
        progress.sent(Index(previous + len(entries)), len(entries), size, commit)
        return AppendRequest(self._term, previous, previous_term, commit, entries)

    def _snapshot_message(
        self, node_id: NodeId, progress: FollowerProgress
    ) -> InstallSnapshot | None:
        mark = self._log.mark
        # Don't start a snapshot transfer to an unresponsive follower.
        if mark is None or not progress.active:
            return None
        progress.become_snapshot(mark.index)
        self._emit(SnapshotStarted(node_id, mark.index))
        return InstallSnapshot(self._term, mark)

    # Responses.

    def on_append_response(self, node_id: NodeId, response: AppendResponse, commit: Index) -> bool:
        """Process a follower's response, and return whether the commit index may advance."""
        progress = self.progress.get(node_id)
        if progress is None:
            return False
        progress.active = True
        if response.reject:
            self._rejected(node_id, progress, response)
            return False
        # Ignore an acknowledgement for an index beyond the end of the leader's log.
        if response.index > self._log.last_index:
            return False
        # An accepted append moves the follower to the `REPLICATE` state even if `match` doesn't
        # advance.
        is_new = progress.acknowledge(response.index)
        if not is_new and not (
            progress.state is ProgressState.BACKTRACK and response.index == progress.match
        ):
            return False
        if progress.state is ProgressState.REPLICATE:
            progress.window.free(response.index)
            progress.paused = False
        elif (
            progress.state is ProgressState.BACKTRACK or progress.match + 1 >= self._log.first_index
        ):
            progress.become_replicate()
        empty = progress.can_bump_commit(commit)
        if empty or progress.next <= self._log.last_index:
            self.schedule(node_id, empty=empty)
        return True

    def _rejected(
        self, node_id: NodeId, progress: FollowerProgress, response: AppendResponse
    ) -> None:
        hint = response.hint_index
        if response.hint_term:
            hint, _ = self._log.find_conflict_by_term(hint, response.hint_term)
        replicated = progress.state is ProgressState.REPLICATE
        if progress.reject(response.index, hint):
            if replicated:
                self._emit(BacktrackingStarted(node_id, progress.next))
            self.schedule(node_id, empty=True)

    def on_heartbeat_response(self, node_id: NodeId, sent_ms: int, now_ms: int) -> None:
        """Mark the follower as active, measure its link's delay, and resume sending to it."""
        progress = self.progress.get(node_id)
        if progress is None:
            return
        progress.active = True
        if 0 < sent_ms <= now_ms:
            progress.window.limit.measure(sent_ms / 1000.0, now_ms / 1000.0)
            if progress.state is ProgressState.BACKTRACK and sent_ms <= progress.backtracked_ms:
                return  # The append is still in transit, and repeating it would clog a slow link.
        progress.paused = False
        if progress.match < self._log.last_index or progress.state is ProgressState.BACKTRACK:
            self.schedule(node_id, empty=True)

    def unreachable(self, node_id: NodeId) -> None:
        """Fall back to backtracking, because the messages in flight are probably lost."""
        progress = self.progress.get(node_id)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.start_backtracking()
            self._emit(BacktrackingStarted(node_id, progress.next))

    def snapshot_sent(self, node_id: NodeId, ok: bool) -> None:
        """Record the end of a snapshot transfer, and pause until the follower responds."""
        progress = self.progress.get(node_id)
        if progress is None or progress.state is not ProgressState.SNAPSHOT:
            return
        if not ok:
            progress.snapshot = Index(0)
        progress.start_backtracking()
        progress.paused = True
        self._emit(BacktrackingStarted(node_id, progress.next))

    # Compaction.

    def retain(self, last: Index, first: Index) -> Index:
        """Return the first entry to keep for the followers that are catching up.

        Args:
            last: The index of the new snapshot.
            first: The first entry that is kept in any case.
        """
        retained, oldest = first, None
        for node_id, progress in self.progress.items():
            catch_up, needed = progress.catch_up, progress.needed
            if catch_up is None:
                continue
            is_replaying = progress.state is ProgressState.REPLICATE
            if needed >= first:
                progress.catch_up = None if is_replaying else catch_up
                continue
            oldest = oldest or self._log.first_within(last, self._settings.catch_up_bytes)
            lag = last + 1 - needed
            if is_replaying:
                has_grown = catch_up.lag is not None and lag > catch_up.lag
                catch_up.lag, catch_up.setbacks = lag, catch_up.setbacks + 1 if has_grown else 0
            if catch_up.setbacks == SETBACKS_MAX or self._log.first_index <= needed < oldest:
                self._emit(FollowerTooSlow(node_id, lag))
            if needed < oldest:
                progress.catch_up = None
            else:
                retained = min(retained, needed)
        return retained

    # Quorum decisions.

    def acknowledge_own(self) -> None:
        """Treat the durable part of the leader's own log as acknowledged."""
        own = self.progress.get(self._id)
        if own is not None:
            own.acknowledge(self._log.stable)

    def committed(self, configuration: Configuration) -> Index | None:
        """Return the highest index stored on a majority, or None if it's from an earlier term."""
        match = {node_id: progress.match for node_id, progress in self.progress.items()}
        index = Index(joint_quorum_index(configuration, match))
        return index if self._log.term(index) == self._term else None

    def is_quorum_active(self, configuration: Configuration) -> bool:
        """Return whether a quorum has responded since the last call, and reset `active` flags."""
        votes = {
            node_id: node_id == self._id or self.progress[node_id].active
            for node_id in voters(configuration)
        }
        checks_max = 2 * self._settings.dead_after / self._settings.election_timeout_max
        for progress in self.progress.values():
            catch_up = progress.catch_up
            # If a new follower dies before its first response, the autopilot removes it.
            if catch_up is not None and (progress.match or not catch_up.is_fetching):
                catch_up.silent_checks = 0 if progress.active else catch_up.silent_checks + 1
                if catch_up.silent_checks > checks_max:
                    progress.catch_up = None
            progress.active = False
        return joint_vote_result(configuration, votes) is VoteResult.WON

    def is_caught_up(self, node_id: NodeId) -> bool:
        progress = self.progress.get(node_id)
        return progress is not None and progress.match == self._log.last_index

    def best_successor(self, configuration: Configuration) -> NodeId | None:
        """Return the active voter with the longest log, if any, breaking ties by node ID."""
        successors = [
            (-self.progress[node_id].match, node_id)
            for node_id in voters(configuration)
            if node_id != self._id and self.progress[node_id].active
        ]
        return min(successors)[1] if successors else None

    def check(self, configuration: Configuration) -> None:
        assert {*configuration.members()} <= {*self.progress}
        for node_id, progress in self.progress.items():
            progress.check()
            assert progress.match <= self._log.last_index
            if node_id == self._id:
                assert progress.match <= self._log.stable


def handle_append(
    log: RaftLog, append: AppendRequest, commit: Index
) -> tuple[AppendResponse, Index | None]:
    """Append the leader's entries to a follower's log.

    Args:
        log: The follower's log, which is left unchanged if the append is rejected.
        append: A request from the follower's current term.
        commit: The follower's commit index.

    Returns:
        The response, and the index at which the log was truncated (None if it wasn't).

    Source:
        AppendEntries, receiver implementation (paper, figure 2).
    """
    if append.previous_index < commit:
        # This message is delayed or duplicated. Committed entries are identical on all members, so
        # the consistency check can be skipped.
        return AppendResponse(append.term, commit), None
    if log.term(append.previous_index) == append.previous_term:
        cut = log.merge(append.entries, commit)
        return AppendResponse(append.term, Index(append.previous_index + len(append.entries))), cut
    hint, term = log.find_conflict_by_term(append.previous_index, append.previous_term)
    rejected = AppendResponse(
        append.term, append.previous_index, reject=True, hint_index=hint, hint_term=term
    )
    return rejected, None
