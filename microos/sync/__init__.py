"""Distributed locks and leader election, with leases and fencing tokens."""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos._base.types import FencingToken, SessionId
    from microos._kernel.execution.watch import Watch
    from microos.sync._lease import Lease
    from microos.sync._lock import Lock
    from microos.sync._messages import LockOwner, LockWaiter
    from microos.sync._sync import Sync

__all__ = ["FencingToken", "Lease", "Lock", "LockOwner", "LockWaiter", "SessionId", "Sync", "Watch"]

export_lazily(globals())
