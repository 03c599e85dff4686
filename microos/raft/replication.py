"""Log replication: sending appends on the leader, and handling them on a follower.

    leader    … 4 5 5 5 6 6 │             previous = where the leader expects the logs to match
    follower  … 4 5 5 4 4   │             rejected: "try (4, term 5)", one append per term

Appends aren't sent immediately. Instead, followers are marked as needing one, and the appends are
built at the end of the turn. This coalesces proposals, responses and commit index updates into one
message per follower.

An entry is committed once it is replicated on a majority of the voters, provided that it belongs to
the leader's **current** term. Entries from earlier terms are committed indirectly, along with such
an entry (figure 8 of the Raft paper).

A follower that receives a snapshot also needs everything that is written during the transfer, so
compaction spares those entries (`retain`). Otherwise, a follower on a slow link would receive one
snapshot after another (hashicorp/consul#9609). The bytes in flight follow the round-trip time of
heartbeats, which unlike that of appends doesn't include the follower's disk.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
(2014), §5.3, §5.4.2; dissertation, §3.5, §3.6.2, §10.2.1; etcd-io/raft, raft.go.
"""

from collections.abc import Callable

from microos._base.overload.window import TransferWindow
from microos._base.types import Index, NodeId, Term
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
        """The followers to send to in this turn, and whether each needs even an empty append."""
        self._removed: tuple[NodeId, ...] = ()
        """Followers whose removal was already committed when `forget_removed` last ran."""
        self.progress: dict[NodeId, FollowerProgress] = {}
        """What we know about each member's log, including the leader's own."""
        self.heartbeat_ms = 0
        """When the latest heartbeats were sent, in milliseconds since the election."""

        # No follower has responded to this leader yet, so only its own log counts so far.
        self.set_configuration(configuration, active=False)
        self.acknowledge_own()

    def set_configuration(self, configuration: Configuration, *, active: bool) -> None:
        """Start replicating to the new members of `configuration`.

        Removed members remain followers until `forget_removed` drops them, so that they learn of
        their removal.

        Args:
            active: Whether new members count as active until the next quorum check.
        """
        is_initial = not self.progress
        delay_max = QUEUEING_RATIO * self._settings.election_timeout_max
        for node_id in configuration.members():
            if node_id in self.progress:
                continue
            limit = TransferWindow(INFLIGHT_BYTES_MAX, delay_max)
            window = Inflights(self._settings.inflight_max, limit)
            if is_initial:
                # A new leader assumes that its followers have its whole log, until they reject it.
                next_index = Index(self._log.last_index + 1)
                progress = FollowerProgress(next_index, window=window, active=active)
            else:
                next_index = Index(max(self._log.last_index, 1))
                progress = FollowerProgress(next_index, window=window, active=active)
                # The member may be a promoted observer, which first fetches a snapshot by itself.
                progress.catch_up = CatchUp(is_fetching=True)
            self.progress[node_id] = progress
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
            message = self._next_message(node_id, commit, even_if_empty=empty)
            while message is not None:
                out.append((node_id, message))
                message = self._next_message(node_id, commit, even_if_empty=False)
        self._scheduled.clear()
        return out

    def _next_message(
        self, node_id: NodeId, commit: Index, *, even_if_empty: bool
    ) -> AppendRequest | InstallSnapshot | None:
        """Return the next message for a follower and record it as sent, or None if there is none.

        Args:
            even_if_empty: Whether to return an append even if it carries no entries.
        """
        progress = self.progress[node_id]
        if progress.is_paused:
            return None
        lacks_entries = progress.next <= self._log.last_index
        if not lacks_entries and not even_if_empty:
            return None

        # An append names the entry that precedes it, so that the follower can check for a match.
        previous = Index(progress.next - 1)
        previous_term = self._log.term(previous)
        if previous_term is None:  # The entries that the follower needs have been compacted.
            return self._snapshot_message(node_id, progress)

        has_entries_to_send = lacks_entries and not progress.window.full
        if not has_entries_to_send and not even_if_empty:
            return None  # The window is full, so the entries have to wait for a response.

        entries: tuple[RaftEntry, ...] = ()
        if has_entries_to_send:
            # Using at most half of the window leaves room for a second append in flight.
            entries = self._log.slice(
                progress.next,
                self._log.last_index,
                bytes_max=min(APPEND_BYTES_MAX, progress.window.limit.size // 2),
                count_max=self._settings.append_entries_max,
            )

        # Backtracking needs a response, and a follower doesn't respond to an empty append that
        # advances its commit index. So we send index 0, which can't advance it.
        withholds_commit = not has_entries_to_send and progress.state is ProgressState.BACKTRACK
        announced_commit = Index(0) if withholds_commit else commit

        last = Index(previous + len(entries))
        size = sum(map(entry_size, entries))
        # Note which heartbeat preceded this append. If the follower responds to a later one without
        # having responded to the append, the append was lost.
        progress.prior_heartbeat_ms = self.heartbeat_ms
        progress.sent(last, len(entries), size, announced_commit)
        return AppendRequest(self._term, previous, previous_term, announced_commit, entries)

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
            return False  # The sender isn't one of our followers.
        progress.active = True
        if response.reject:
            self._rejected(node_id, progress, response)
            return False
        # Ignore an acknowledgement for an index beyond the end of the leader's log.
        if response.index > self._log.last_index:
            return False

        # A response that doesn't advance `match` is stale, unless we are backtracking. Then it
        # still shows where the logs match, which is all that we were waiting to learn.
        has_advanced = progress.acknowledge(response.index)
        is_backtracking = progress.state is ProgressState.BACKTRACK
        ends_backtracking = is_backtracking and response.index == progress.match
        if not has_advanced and not ends_backtracking:
            return False

        if progress.state is ProgressState.REPLICATE:
            progress.window.free(response.index)
            progress.paused = False
        elif is_backtracking:
            # We have found where the logs match, so appends can be pipelined from here on.
            progress.become_replicate()
        else:
            # We are sending a snapshot. It is only needed while the follower lacks entries that
            # have been compacted.
            needs_snapshot = progress.match + 1 < self._log.first_index
            if not needs_snapshot:
                progress.become_replicate()

        # Send what the follower still lacks. A new commit index is worth an append without entries.
        lacks_commit = progress.can_bump_commit(commit)
        lacks_entries = progress.next <= self._log.last_index
        if lacks_commit or lacks_entries:
            self.schedule(node_id, empty=lacks_commit)
        return True

    def _rejected(
        self, node_id: NodeId, progress: FollowerProgress, response: AppendResponse
    ) -> None:
        hint = response.hint_index
        if response.hint_term:
            hint, _ = self._log.find_conflict_by_term(hint, response.hint_term)
        was_replicating = progress.state is ProgressState.REPLICATE
        if progress.reject(response.index, hint):
            if was_replicating:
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
            if progress.state is ProgressState.BACKTRACK and sent_ms <= progress.prior_heartbeat_ms:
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
        behind: dict[NodeId, CatchUp] = {}
        for node_id, progress in self.progress.items():
            if progress.catch_up is None:
                continue  # We only retain entries for a follower that is new or got a snapshot.
            if progress.needed < first:
                behind[node_id] = progress.catch_up
            elif progress.state is ProgressState.REPLICATE:
                # It has caught up. In any other state, a snapshot may still be in transit at the
                # next compaction, and the follower will need the entries that follow it.
                progress.catch_up = None

        if not behind:
            return first
        return self._retain_for(behind, snapshot_index=last, kept_anyway=first)

    def _retain_for(
        self, behind: dict[NodeId, CatchUp], *, snapshot_index: Index, kept_anyway: Index
    ) -> Index:
        """Return the first entry to keep for followers that need entries before `kept_anyway`.

        We keep at most `catch_up_bytes` of entries, and give up on a follower that needs more.
        """
        oldest_affordable = self._log.first_within(snapshot_index, self._settings.catch_up_bytes)
        retained = kept_anyway
        for node_id, catch_up in behind.items():
            progress = self.progress[node_id]
            needed = progress.needed
            is_over_budget = needed < oldest_affordable
            lag = snapshot_index + 1 - needed
            if progress.state is ProgressState.REPLICATE:
                catch_up.record_lag(lag)

            # Testing for equality keeps us from reporting every further setback as well.
            keeps_losing_ground = catch_up.setbacks == SETBACKS_MAX
            is_being_cut_off = is_over_budget and needed >= self._log.first_index
            if keeps_losing_ground or is_being_cut_off:
                self._emit(FollowerTooSlow(node_id, lag))

            if is_over_budget:
                progress.catch_up = None  # The follower will have to start over from a snapshot.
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
        for progress in self.progress.values():
            self._expire_catch_up(progress)
            progress.active = False
        return joint_vote_result(configuration, votes) is VoteResult.WON

    def _expire_catch_up(self, progress: FollowerProgress) -> None:
        """Stop retaining the log for a follower that has been silent for `dead_after` seconds."""
        catch_up = progress.catch_up
        if catch_up is None:
            return
        if catch_up.is_fetching and not progress.match:
            return  # If a new follower dies before its first response, the autopilot removes it.
        if progress.active:
            catch_up.silent_checks = 0
        else:
            catch_up.silent_checks += 1
        # There are two quorum checks per election timeout.
        checks_max = 2 * self._settings.dead_after / self._settings.election_timeout_max
        if catch_up.silent_checks > checks_max:
            progress.catch_up = None

    def is_caught_up(self, node_id: NodeId) -> bool:
        progress = self.progress.get(node_id)
        return progress is not None and progress.match == self._log.last_index

    def best_successor(self, configuration: Configuration) -> NodeId | None:
        """Return the active voter with the longest log, if any, breaking ties by node ID."""
        successors = [
            node_id
            for node_id in voters(configuration)
            if node_id != self._id and self.progress[node_id].active
        ]
        # The voters are sorted, and `max` returns the first of several equals.
        return max(successors, key=lambda node_id: self.progress[node_id].match, default=None)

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
        truncated_at = log.merge(append.entries, commit)
        last = Index(append.previous_index + len(append.entries))
        return AppendResponse(append.term, last), truncated_at
    hint, hint_term = log.find_conflict_by_term(append.previous_index, append.previous_term)
    rejection = AppendResponse(
        append.term, append.previous_index, reject=True, hint_index=hint, hint_term=hint_term
    )
    return rejection, None
