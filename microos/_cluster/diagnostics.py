"""Events that a node reports to its log, the simulator and tests."""

import msgspec


class NodeOpened(msgspec.Struct, frozen=True):
    """This node listens at its address."""

    _logged_as = ("info", "opened")

    node: str
    name: str
    address: str


class ClusterEstablished(msgspec.Struct, frozen=True):
    """This node knows its cluster now."""

    _logged_as = ("info", "cluster_established")

    cluster: str
    epoch: int = 1
    """Counts how often the cluster was recovered or restored, from 1."""


class NodeReady(msgspec.Struct, frozen=True):
    """This node is in the Raft group and has caught up."""

    _logged_as = ("info", "ready")


class NodeNotReady(msgspec.Struct, frozen=True):
    """This node is not ready or has no leader, and a seed has a problem or it has taken long."""

    _logged_as = ("warning", "not_ready")

    why: str
    """As `reason` in the node's statistics."""


class AwaitingData(msgspec.Struct, frozen=True):
    """This node has caught up with the log, but isn't ready because it lacks some of its data."""

    _logged_as = ("info", "awaiting_data")

    why: str


class NodeDraining(msgspec.Struct, frozen=True):
    """A stopping node is still handing over data."""

    _logged_as = ("info", "draining")

    feature: str
    remaining: str
    seconds: float
    """Time since the shutdown began."""
    obstacle: str


class HandoverIncomplete(msgspec.Struct, frozen=True):
    """A stopping node gave up on data that another node could have taken."""

    _logged_as = ("error", "handover_incomplete")

    feature: str
    at_risk: str
    why: str


class InMemoryDataDropped(msgspec.Struct, frozen=True):
    """A stopping node holds data only in memory, and no node remains to take it."""

    _logged_as = ("warning", "in_memory_data_dropped")

    feature: str
    data: str
    why: str


class MajorityStopped(msgspec.Struct, frozen=True):
    """This node's departure leaves the running nodes without a majority of the voters."""

    _logged_as = ("warning", "majority_stopped")

    stopped: tuple[str, ...]
    running: tuple[str, ...]
    advice: str = (
        "config changes, locks and events are unavailable until a stopped voter is restarted; to "
        "scale in, remove each node with `microos leave` or set leave_on_stop"
    )


class OtherClusterRejected(msgspec.Struct, frozen=True):
    """A node of another cluster with the same label and secret was refused. Noted once for each."""

    _logged_as = ("warning", "other_cluster")

    ours: str
    theirs: str
    """The id of its cluster."""
    name: str
    address: str


class LogQuarantined(msgspec.Struct, frozen=True):
    """This node's log was damaged and was set aside; the node returned under a new id."""

    _logged_as = ("error", "quarantined")

    number: int
    why: str


class StorageFailed(msgspec.Struct, frozen=True):
    """This node's files failed, so it has left the Raft group until it is restarted."""

    _logged_as = ("error", "storage_failed")

    why: str


class DirectoryTakenOver(msgspec.Struct, frozen=True):
    """This worker now also runs the member of the directory that it shares with its siblings."""

    _logged_as = ("info", "directory_taken_over")

    directory: str
    name: str


class TakeoverFailed(msgspec.Struct, frozen=True):
    """This worker couldn't start the member of its shared directory, and keeps trying."""

    _logged_as = ("error", "takeover_failed")

    directory: str
    why: str


class NoLocalSocket(msgspec.Struct, frozen=True):
    """This node has no Unix socket, so its own user needs the cluster secret for commands."""

    _logged_as = ("info", "no_local_socket")

    why: str


class DiskFull(msgspec.Struct, frozen=True):
    """This node cannot write now: it refuses writes until it can, and reads may be outdated."""

    _logged_as = ("warning", "disk_full")

    why: str


class DiskWritable(msgspec.Struct, frozen=True):
    """A disk that was full has room again."""

    _logged_as = ("info", "disk_writable")


class InternalError(msgspec.Struct, frozen=True):
    """A bug: an unexpected exception has cost one message or one connection."""

    _logged_as = ("error", "internal_error")

    traceback: str
