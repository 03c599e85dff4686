"""Diagnostic events about a node's lifecycle, consumed by logging, the simulator and tests."""

import msgspec


class NodeOpened(msgspec.Struct, frozen=True):
    """This node has started listening on its address."""

    _logged_as = ("info", "opened")

    node: str
    name: str
    address: str


class ClusterEstablished(msgspec.Struct, frozen=True):
    """This node has bootstrapped or discovered its cluster."""

    _logged_as = ("info", "cluster_established")

    cluster: str
    epoch: int = 1
    """Starts at 1, and increases each time the cluster is recovered or restored."""


class HistoryReplaced(msgspec.Struct, frozen=True):
    """The cluster's state was restored or recreated. This node drops its leases and reloads it."""

    _logged_as = ("warning", "history_replaced")

    reason: str
    applied: int
    """The last log index that this node had applied in the previous history."""


class NodeReady(msgspec.Struct, frozen=True):
    """This node is in the Raft group and has caught up."""

    _logged_as = ("info", "ready")


class NodeNotReady(msgspec.Struct, frozen=True):
    """This node isn't ready or has no leader.

    The event is reported after a grace period, or immediately if there is a known problem with a
    seed.
    """

    _logged_as = ("warning", "not_ready")

    reason: str
    """The same as `reason` in the node's statistics."""


class AwaitingData(msgspec.Struct, frozen=True):
    """This node has caught up with the Raft log, but needs more data to become ready."""

    _logged_as = ("info", "awaiting_data")

    reason: str


class NodeDraining(msgspec.Struct, frozen=True):
    """A stopping node is still handing over data."""

    _logged_as = ("info", "draining")

    feature: str
    remaining: str
    seconds: float
    """Seconds since the shutdown started."""
    obstacle: str


class HandoverIncomplete(msgspec.Struct, frozen=True):
    """A stopping node abandoned a data handover, even though another node could accept the data."""

    _logged_as = ("error", "handover_incomplete")

    feature: str
    at_risk: str
    reason: str


class InMemoryDataDropped(msgspec.Struct, frozen=True):
    """A stopping node is discarding in-memory data, because no other node is left to receive it."""

    _logged_as = ("warning", "in_memory_data_dropped")

    feature: str
    data: str
    reason: str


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
    """A node from another cluster with the same label and secret was rejected.

    This is reported once per foreign cluster.
    """

    _logged_as = ("warning", "other_cluster")

    ours: str
    theirs: str
    """The other cluster's ID."""
    name: str
    address: str


class LogQuarantined(msgspec.Struct, frozen=True):
    """This node's log was corrupt and has been quarantined. The node rejoins under a new ID."""

    _logged_as = ("error", "quarantined")

    number: int
    reason: str


class StorageFailed(msgspec.Struct, frozen=True):
    """This node's storage has failed, so it stays out of the Raft group until it is restarted."""

    _logged_as = ("error", "storage_failed")

    reason: str


class DirectoryTakenOver(msgspec.Struct, frozen=True):
    """This worker has taken over running the member for its shared data directory."""

    _logged_as = ("info", "directory_taken_over")

    directory: str
    name: str


class TakeoverFailed(msgspec.Struct, frozen=True):
    """This worker couldn't start the member for its shared data directory, and will retry."""

    _logged_as = ("error", "takeover_failed")

    directory: str
    reason: str


class AddressGuessed(msgspec.Struct, frozen=True):
    """No seed resolved to a routable address at startup, so this node guessed its own address."""

    # The cause and a wrong guess each have a warning of their own, which names the right setting.
    _logged_as = ("info", "address_guessed")

    host: str
    seeds: str
    advice: str = (
        "no seed resolved to a routable address in time; if other nodes can't reach this host "
        "address, set `bind` to one that they can"
    )


class AwaitingPort(msgspec.Struct, frozen=True):
    """This worker is waiting for another process to release one of the ports in `bind`."""

    _logged_as = ("info", "awaiting_port")

    bind: str


class RandomPortChosen(msgspec.Struct, frozen=True):
    """This client listens on a random port, because the ports in `bind` are in use."""

    _logged_as = ("info", "random_port")

    port: int
    reason: str


class WorkerPortMissing(msgspec.Struct, frozen=True):
    """This worker listens on a random port, because `bind` has only the port of the member."""

    _logged_as = ("warning", "worker_port_missing")

    bind: str
    advice: str = (
        "this worker listens on a random port, which a firewall or port mapping won't let through; "
        "set `bind` to a range (HOST:FIRST-LAST) with a port for each worker"
    )


class NoLocalSocket(msgspec.Struct, frozen=True):
    """This node has no Unix socket, so even local admin commands have to use TCP."""

    _logged_as = ("info", "no_local_socket")

    reason: str


class UserCredentialNotStored(msgspec.Struct, frozen=True):
    """This node has no secret and nowhere to keep a credential, so it admits no other process."""

    _logged_as = ("warning", "credential_not_stored")

    directories: str
    advice: str = (
        "these directories can't be written to, or other users can access them; remove them, set "
        "XDG_RUNTIME_DIR to a private directory, or set `data_dir` or MICROOS_SECRET"
    )


class DiskFull(msgspec.Struct, frozen=True):
    """This node's disk is full, so writes are rejected and reads may be stale."""

    _logged_as = ("warning", "disk_full")

    reason: str


class DiskWritable(msgspec.Struct, frozen=True):
    """A disk that was full has free space again."""

    _logged_as = ("info", "disk_writable")


class InternalError(msgspec.Struct, frozen=True):
    """A bug raised an exception, which caused a message or a connection to be dropped."""

    _logged_as = ("error", "internal_error")

    traceback: str
