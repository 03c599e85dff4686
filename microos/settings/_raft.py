"""Settings for consensus."""

from collections.abc import Iterator
from typing import Annotated

from msgspec import Meta

from microos._base import limits
from microos._base.python.fields import PresetOnly, Section
from microos.settings._types import Delay, Number, Seconds

_VOTERS_MAX = 5

_Size = Annotated[int, Meta(ge=0, le=1 << 40)]
_EntrySize = Annotated[int, Meta(ge=limits.COMMAND_MAX, le=1024 * limits.MIB)]


class RaftSettings(Section, frozen=True, kw_only=True):
    """Consensus: the replicated Raft log that underlies config, locks and the ring.

    Example:
        >>> settings = microos.Settings.lan(raft={"voters": 3, "learners": 2})
        >>> settings.raft.log_replicas
        5
    """

    election_timeout_max: Seconds = 1.0
    """The upper bound of the election timeout in seconds, referred to as E in other settings. Each
    timeout is drawn from [E/2, E); for comparison, etcd uses 1 to 2 seconds. The timeout is
    extended up to eightfold on disks where fsync takes longer than E/8. The shortest lock TTL and
    the time to detect a dropped connection follow from E, which must be from 0.1 to 30 seconds.
    """

    heartbeat_interval: Seconds = 0.125
    """Seconds between the leader's heartbeats. Must be at most an eighth of
    `raft.election_timeout_max`.
    """

    append_entries_max: PresetOnly[Number] = 4096
    """The maximum number of log entries per append request."""

    inflight_max: PresetOnly[Number] = 256
    """The maximum number of unacknowledged append requests per follower."""

    uncommitted_bytes_max: _EntrySize = 64 * 1024 * 1024
    """The maximum size in bytes of the leader's uncommitted entries. Once this limit is reached,
    new commands are queued, and a command fails with `OverloadedError` if its deadline expires
    while it is in the queue.
    """

    apply_bytes_max: PresetOnly[Number] = 1024 * 1024
    """The maximum size in bytes of committed entries that are waiting to be applied."""

    snapshot_after_entries: PresetOnly[Number] = 20_000
    """Take a snapshot after this many Raft log entries have been applied."""

    snapshot_after_bytes: PresetOnly[Number] = 4 * 1024 * 1024
    """Take a snapshot after the Raft log has grown by this many bytes, or by half the size of the
    previous snapshot if that is more.
    """

    trailing_bytes: PresetOnly[_Size] = 8 * 1024 * 1024
    """The number of bytes of the Raft log to retain in memory after a snapshot, so that slow
    followers can catch up. A follower that falls further behind receives the snapshot instead.
    """

    catch_up_bytes: _Size = 128 * 1024 * 1024
    """The number of bytes of the Raft log to retain in memory for a node that is catching up. This
    must hold everything that is written while the node receives its snapshot, or the node needs
    another one. The memory is released once the node has caught up or has stopped responding.
    """

    voters: int = 0
    """The number of voters: 1, 3 or 5. Set to 0 to choose automatically: 3 voters once the cluster
    reaches three nodes, and 5 voters once it reaches five.
    """

    learners: Number = 10
    """The number of nodes that replicate the Raft log without voting. Any additional nodes become
    observers, which stream the replicated state from a voter or learner. Observers provide the same
    API as other nodes, and are promoted when a voter or learner is lost. Lower values reduce the
    replication load on the leader.
    """

    observer: bool = False
    """Whether this node always remains an observer, so that it never replicates the Raft log or
    votes. Unlike a client node, an observer still stores keys for the KV store.
    """

    dead_after: Seconds = 30.0
    """Seconds after which a dead or stopped voter is replaced. Must be at least 10 times
    `raft.election_timeout_max`.
    """

    quiet: Delay = 5.0
    """Seconds that a seed spends looking for an existing cluster before it bootstraps a new one.
    If all seeds lose their disks, the remaining members must find them within this time, so raise
    it if DNS takes longer to show their new addresses. A node without `seeds` waits at most 2 s.
    """

    evidence: PresetOnly[bool] = True
    """Whether followers start an election immediately when there is evidence that the leader's
    process has died. A lost connection to the leader, followed by a refused reconnection attempt,
    counts as such evidence.
    """

    @property
    def log_replicas(self) -> int:
        """The maximum number of nodes that replicate the Raft log, counting voters and learners."""
        return (self.voters or _VOTERS_MAX) + self.learners


def validate_raft(raft: RaftSettings) -> Iterator[str]:
    """Yield an error for an invalid voter count, and for each timeout that contradicts another."""
    election = f"raft.election_timeout_max = {raft.election_timeout_max:g} s"
    # etcd recommends a heartbeat interval of one tenth of the election timeout. A limit of one
    # eighth allows four heartbeats within the shortest randomized timeout.
    if raft.heartbeat_interval > raft.election_timeout_max / 8:
        yield (
            f"raft.heartbeat_interval: expected at most {election} / 8, "
            f"got {raft.heartbeat_interval}"
        )
    if raft.voters not in (0, 1, 3, 5):
        yield f"raft.voters: expected 0, 1, 3 or 5, got {raft.voters}"
    if raft.dead_after < 10 * raft.election_timeout_max:
        yield f"raft.dead_after: expected at least 10 times {election}, got {raft.dead_after}"
