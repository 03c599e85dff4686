"""Diagnostic events about a node's lifecycle, consumed by logging, the simulator and tests."""

import msgspec


class ClusterEstablished(msgspec.Struct, frozen=True):
    """This node has bootstrapped or discovered its cluster."""

    _logged_as = ("info", "cluster_established")

    cluster: str
    epoch: int = 1
    """Starts at 1, and increases each time the cluster is recovered."""


class NodeReady(msgspec.Struct, frozen=True):
    """This node is in the Raft group and has caught up."""

    _logged_as = ("info", "ready")


class DiskFull(msgspec.Struct, frozen=True):
    """This node's disk is full, so writes are rejected and reads may be stale."""

    _logged_as = ("warning", "disk_full")

    reason: str


class DiskWritable(msgspec.Struct, frozen=True):
    """A disk that was full or failing accepts writes again."""

    _logged_as = ("info", "disk_writable")
