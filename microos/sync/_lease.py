"""The lease that a lock's owner gets, and how a web request collects those that it holds.

Threads: node only.
"""

from contextvars import ContextVar
from typing import Protocol

from microos._base.types import FencingToken
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.execution.portal.activity import Activity
from microos.errors import LeaseLostError


class Lease(Handle):
    """Proof that you hold a lock or lead an election, along with its fencing token.

    Don't instantiate this class; entering a `Lock` returns a lease.

    Example:
        >>> async with node.sync.lock("ledger") as lease:
        ...     lease.check()
        ...     print(lease.name, lease.token > 0)
        ledger True
        >>> lease.lost
        'released'
    """

    name: str
    """The name of the lock or election."""
    token: FencingToken
    """The fencing token, which is greater than that of every earlier grant in the cluster."""

    def __init__(self, name: str, label: str, token: FencingToken, session: NodeSession) -> None:
        self.name = name
        self._label = label
        self.token = token
        self._session = session
        self._revoked = False
        """Whether a committed Raft log entry has revoked the lease."""
        self._released = False
        self._must_stop = False
        """Whether the leader task holding this lease must return, to hand it over."""

    @property
    def lost(self) -> str:
        """Why the owner must stop using the lock, or an empty string while the lease is valid.

        The reason is `expired`, `revoked` or `released`. For a leader task, the reason is
        `stopping` during shutdown or a handover to a better instance, although the node remains the
        leader until the task returns.
        """
        if self._released:
            return "released"
        reason = self._loss_reason()
        if not reason and self._must_stop:
            return "stopping"
        return reason

    def _loss_reason(self) -> str:
        """Threads: any."""
        return "revoked" if self._revoked else self._session.peek_lost()

    def _correct_to_revoked(self) -> None:
        """Report a released lease as revoked, because it turns out to have been lost earlier."""
        self._revoked = True  # This comes first, or another thread could find the lease valid.
        self._released = False

    @any_thread
    def check(self) -> None:
        """Raise an exception if the lease is no longer valid.

        Threads can't be cancelled, so call this method before any step that requires the lock to be
        held. The check does no I/O and is thread-safe.

        Raises:
            LeaseLostError: If the lease has ended, or if it belongs to a leader task that is
                being handed over.
        """
        if self.lost == "stopping":
            raise LeaseLostError(
                f"{self._label} is being handed over because this node is shutting down or a "
                "better instance is waiting; return from the leader task to release it",
                reason="stopping",
            )
        if self.lost:
            raise LeaseLostError(
                f"{self._label} was lost ({self.lost}) and may now be held by another owner; "
                "reacquire it and verify which writes were applied",
                reason=self.lost,
            )

    def __repr__(self) -> str:
        return f"<Lease {self.name!r} token={self.token} {self.lost or 'held'}>"


RequestLeases = dict[Lease, Activity | None]
"""Leases, each with what tracks its `with` block if that runs outside the node's event loop."""


class LeaseCollector(Protocol):
    """A web request, which checks its locks before it responds (`integrations/_leases.py`)."""

    def leases_for_caller(self) -> RequestLeases | None:
        """Return where to add the calling code's lease, or None if it isn't the request's own."""


current_request: ContextVar[LeaseCollector | None] = ContextVar("current_request", default=None)
