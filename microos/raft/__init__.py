"""Raft consensus without I/O: you supply the network, the disk and the clock.

This API is provisional, so it may change in any minor release. See docs/libraries/raft.md.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.types import Index, NodeId
    from microos.raft.core import Raft
    from microos.raft.effects import (
        ProposalAppended,
        ProposalDropped,
        ProposalForwarded,
        ProposalRejected,
        RaftEffects,
    )
    from microos.raft.entry import (
        BatchPersisted,
        Configuration,
        ConfigurationChange,
        EntriesApplied,
        EntryKind,
        HardState,
        PersistBatch,
        RaftEntry,
        SnapshotMark,
        SnapshotSent,
    )
    from microos.raft.log import RaftLog
    from microos.raft.messages import InstallSnapshot, decode_message

__all__ = [
    "BatchPersisted",
    "Configuration",
    "ConfigurationChange",
    "EntriesApplied",
    "EntryKind",
    "HardState",
    "Index",
    "InstallSnapshot",
    "NodeId",
    "PersistBatch",
    "ProposalAppended",
    "ProposalDropped",
    "ProposalForwarded",
    "ProposalRejected",
    "Raft",
    "RaftEffects",
    "RaftEntry",
    "RaftLog",
    "SnapshotMark",
    "SnapshotSent",
    "decode_message",
]

export_lazily(globals())
