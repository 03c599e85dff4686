"""Distributed locks that are held for the duration of an `async with` block.

    async with node.sync.lock("ledger", ttl=10.0, wait=30.0) as lease:
        await ledger.write(total, fence=lease.token)

The wait queue is part of the replicated state. A waiter is notified when its node applies the Raft
log entry that grants the lock.

The critical section runs in a cancel scope that is cancelled when the node's session ends. The
owner's local timeout expires before the cluster can grant the lock to anyone else. If a process is
suspended for longer than the TTL, it detects the lost lock at its next checkpoint or call to
`lease.check()`. Any write that the process attempts before then can be rejected by a storage system
that checks fencing tokens. The cluster may still have a session that its node has lost, so the
owner releases the lock all the same, once its code has ended.

A forced release cancels the same scope, but only when the owner's node applies it, which may be
after the next owner has started.

Locks are not reentrant: each `async with` block counts as a separate owner.

A leader election is simply a lock in the `LEADERS` namespace.

Source: Burrows, "The Chubby lock service" (OSDI 2006), §2.4 (sequencers); Kleppmann, "How to do
distributed locking" (2016), fencing tokens.

Threads: node only.
"""

import math
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from itertools import count
from types import TracebackType
from typing import Protocol

import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.process import forks
from microos._base.python.arguments import require_seconds, require_str
from microos._base.security.audit import AuditContext
from microos._base.telemetry.durations import SpanDurations
from microos._base.timing.backoff import Backoff
from microos._base.types import FencingToken, SessionId
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.execution.portal.activity import Activity, current_activity
from microos._kernel.execution.watch import Watch, WatchRegistry
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.shutdown.leases import ShutdownPhase
from microos.errors import (
    LeaseLostError,
    LimitError,
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.raft.composite import StateMachineRestored
from microos.settings import SyncSettings
from microos.sync._ages import LeaseAges
from microos.sync._messages import (
    LEADERS,
    AcquireLock,
    CancelAcquire,
    ForceRelease,
    LockAcquired,
    LockBusy,
    LockFreed,
    LockGranted,
    LockLost,
    LockOwner,
    LockQueued,
    LockReleased,
    LockWaiter,
    ReleaseLock,
    lock_resource,
)
from microos.sync._state_machine import LockStateMachine

RELEASE_TIMEOUT = 5.0
"""Seconds that `Lock.__aexit__` waits for the release to be committed.

After this timeout, the release continues in the background. A stopping node also waits for pending
releases (`_kernel/shutdown/leases.py`).
"""

RELEASE_BACKOFF = Backoff(0.1, 0.5)

RequestLeases = dict["Lease", Activity | None]
"""Leases, each with what tracks its `with` block if that runs outside the node's event loop."""


class LeaseCollector(Protocol):
    """A web request, which checks its locks before it responds (`integrations/_leases.py`)."""

    def leases_for_caller(self) -> RequestLeases | None:
        """Return where to add the calling code's lease, or None if it isn't the request's own."""


current_request: ContextVar[LeaseCollector | None] = ContextVar("current_request", default=None)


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


class Sync(Handle):
    """Distributed locks and leader election, available as `node.sync`.

    Don't instantiate this class yourself. The methods that look up owners and leaders read this
    node's replica of the lock state, so their results may be slightly stale. Cancelling `owners` or
    `waiters` has no side effects.

    If the access policy covers locks, acquiring a lock or campaigning in an election requires
    `lock.write/NAME`, and looking up its owner requires `lock.read/NAME`. Otherwise, these methods
    raise `UnauthorizedError`.

    Example:
        >>> async with node.sync.lock("ledger", ttl=10.0, wait=5.0) as lease:
        ...     node.sync.owner("ledger").token == lease.token
        True
    """

    def __init__(
        self,
        kernel: Kernel,
        settings: SyncSettings,
        node: str,
        state_machine: LockStateMachine,
        ages: LeaseAges,
    ) -> None:
        """Follow the lock state machine. `node` is the name of this node."""
        self._kernel = kernel
        self._node_name = node
        self._state_machine = state_machine
        """This node's replica of the cluster's locks."""
        self._ages = ages
        """Keeps track of how long the locks have been held."""
        self._settings = settings

        kernel.state_machines.register(state_machine, self._on_event)
        # The audit trail is looked up each time, because restoring a snapshot replaces it.
        kernel.state_machines.add_audit_trail(lambda: state_machine.audit)

        self._durations = SpanDurations(
            kernel.telemetry.metrics, "microos_lock_duration_seconds", "Time to acquire a lock."
        )
        self._owner_numbers = count(1)
        """Hands out the owner numbers, which tell apart the locks that share a session."""
        self._locks: dict[tuple[SessionId, int], Lock] = {}
        """The locks that this node holds or awaits, by session and owner number."""
        self._watches = WatchRegistry()
        """The open `watch_leader` iterators, by election name."""
        self._leader_callbacks: list[Callable[[], None]] = []
        """Called when any election may have a new leader. Unlike watches, they skip none."""

        kernel.access.on_change(self._watches.check)
        kernel.telemetry.add_queues(self._queues)

    @any_thread
    def lock(
        self,
        name: str,
        *,
        ttl: float | None = None,
        wait: float | None = None,
        limit: int = 1,
        shared: bool = False,
        namespace: str = "default",
        warn_after: float = 0.0,
    ) -> Lock:
        """Return a distributed lock, which you acquire by entering it with `async with`.

        Waiters are served in FIFO order, so new readers queue behind a waiting writer. Locks are
        not reentrant. See `Lock` for the exceptions that entering and leaving the block can raise.

        Args:
            name: The name of the lock, 1 to 256 characters long.
            ttl: Seconds until the lock expires after its owner stops responding. Defaults to the
                `sync.ttl` setting. The TTL is raised to at least twice the election timeout, so
                that the lock survives a Raft election.
            wait: Seconds to wait for the lock. Pass 0 to try only once, or `math.inf` to wait
                forever. Defaults to the `sync.wait` setting, which in a task or an event handler
                doesn't count the time for which the request is shed.
            limit: The number of owners that may hold the lock concurrently. The default of 1 makes
                it a mutex, and a higher number makes it a semaphore. If owners pass different
                limits, the lowest one applies.
            shared: If true, acquire a read lock, which can be held concurrently with other read
                locks but not with an exclusive lock.
            namespace: The scope of `name`. Locks in different namespaces are independent. Defaults
                to `"default"`.
            warn_after: Seconds for which you may hold the lock before monitoring can report it as
                stuck. Pass `math.inf` for a lock that is held for the lifetime of the process. By
                default, `sync.stuck_after` and `sync.stuck_after_uncontended` apply.

        Raises:
            LimitError: If `name` is empty or too long.
            TypeError: If an argument has the wrong type.
            ValueError: If a number is out of range, or if you pass both `shared` and `limit`.

        Example:
            >>> async with node.sync.lock("ledger"):
            ...     try:
            ...         async with node.sync.lock("ledger", wait=0):
            ...             pass
            ...     except microos.UnavailableError as error:
            ...         print(error.reason)
            taken
        """
        ttl = self._settings.ttl if ttl is None else ttl
        has_own_wait = wait is not None
        wait = self._settings.wait if wait is None else wait
        require_str("lock name", name)
        require_seconds("ttl", ttl)
        require_seconds("wait", wait)
        require_seconds("warn_after", warn_after)

        if not 0 < len(name) <= limits.LOCK_NAME_LENGTH:
            raise LimitError(
                f"lock name must be 1 to {limits.LOCK_NAME_LENGTH} characters long, got {len(name)}"
            )
        # These comparisons are negated so that they reject NaN too.
        if not (ttl > 0 and math.isfinite(ttl)):
            raise ValueError(f"ttl must be positive and finite, got {ttl}")
        if not wait >= 0:
            raise ValueError(
                f"wait must be non-negative, got {wait}; use math.inf to wait indefinitely"
            )
        if not warn_after >= 0:
            raise ValueError(f"warn_after must be non-negative, got {warn_after}")
        if not (isinstance(limit, int) and 1 <= limit <= limits.LOCK_OWNERS_MAX):
            raise ValueError(
                f"limit must be an integer from 1 to {limits.LOCK_OWNERS_MAX}, got {limit!r}"
            )
        if shared and limit != 1:
            raise ValueError("shared and limit are mutually exclusive")

        # A read lock is just a semaphore with the highest limit. An exclusive owner keeps readers
        # out, because the lowest limit applies.
        owner_limit = limits.LOCK_OWNERS_MAX if shared else limit
        return Lock(
            self,
            name,
            namespace,
            ttl=ttl,
            wait=wait if has_own_wait else None,
            limit=owner_limit,
            warn_after=float(warn_after),
        )

    @any_thread
    def owner(self, name: str, *, namespace: str = "default") -> LockOwner | None:
        """Return the owner of a lock, or None if the lock is free. This does no I/O.

        If the lock has several owners, return the one that acquired it first. On a client, what
        other nodes have done with the lock can take about a second to show.

        Args:
            name: The name of the lock.
            namespace: The namespace that was passed to `lock`. Defaults to `"default"`.
        """
        self._kernel.access.require("lock.read", lock_resource(namespace, name))
        return self._state_machine.owner(namespace, name)

    def owners(self) -> tuple[LockOwner, ...]:
        """Return the owners of all readable locks and elections, sorted by namespace and name."""
        may_see = self._kernel.access.may_see
        return tuple(
            owner
            for owner in self._state_machine.owners()
            if may_see("lock.read", lock_resource(owner.namespace, owner.name))
        )

    def waiters(
        self, name: str, *, namespace: str = "default", limit: int = 100
    ) -> tuple[LockWaiter, ...]:
        """Return the waiters of a lock, in the order in which they will acquire it.

        Args:
            name: The name of the lock or election.
            namespace: The namespace that was passed to `lock`, or `"microos.leader"` for an
                election. Defaults to `"default"`.
            limit: The maximum number of waiters to return. Defaults to 100.
        """
        self._kernel.access.require("lock.read", lock_resource(namespace, name))
        return self._state_machine.waiters(namespace, name, limit)

    async def force_release(
        self,
        name: str,
        token: int,
        *,
        namespace: str = "default",
        reason: str = "",
        timeout: float = RELEASE_TIMEOUT,
    ) -> None:
        """Take a lock away from its owner, and grant it to the next waiter.

        The owner's block is cancelled and raises `LeaseLostError`, as if its lease had expired, and
        its other locks are unaffected. The next owner doesn't wait for that, so **the two can
        overlap** unless the protected resource checks fencing tokens. The release is recorded in
        `node.auth.audit()`. If you cancel this method, the release may still take effect.

        Args:
            name: The name of the lock or election.
            token: The fencing token of the owner to evict, from `owner` or `owners`. It ensures
                that the release never hits an owner that acquired the lock in the meantime.
            namespace: The namespace that was passed to `lock`, or `"microos.leader"` for an
                election. Defaults to `"default"`.
            reason: An optional comment for the audit log, of up to 1,000 characters.
            timeout: Seconds to wait for the release to be committed. Defaults to 5.

        Raises:
            ConflictError: If the lock is not held with this token. Nothing was changed.
            UnauthorizedError: If the caller lacks the scope `microos:lock:write`, or the access
                policy denies `lock.write/NAME`.
            LimitError: If `name` or `reason` is too long.
            NoQuorumError: If a quorum of voters didn't respond. Nothing was changed.
            UncertainError: If the lock may or may not have been released. It is safe to retry.

        Example:
            >>> try:
            ...     async with node.sync.lock("ledger") as lease:
            ...         await node.sync.force_release("ledger", lease.token, reason="hung")
            ... except microos.LeaseLostError as error:
            ...     print(error.reason)
            revoked
        """
        require_str("lock name", name)
        require_str("reason", reason)
        require_seconds("timeout", timeout)
        if not isinstance(token, int):
            raise TypeError(f"token must be the owner's fencing token, got {token!r}")
        if len(reason) > limits.LOCK_REASON_LENGTH:
            raise LimitError(
                f"reason must be at most {limits.LOCK_REASON_LENGTH} characters long, "
                f"got {len(reason)}"
            )

        kernel = self._kernel
        kernel.access.require_scope("unlock", "microos:lock:write")
        kernel.access.require("lock.write", lock_resource(namespace, name))
        unix_ms = int(kernel.runtime.clock.wall() * 1000)
        context = AuditContext(unix_ms, kernel.access.actor(), self._node_name)
        command = ForceRelease(namespace, name, FencingToken(token), context, reason)
        await kernel.log.execute(LockStateMachine, command, timeout=timeout)

    @any_thread
    def leader(self, name: str, *, ttl: float | None = None, wait: float = math.inf) -> Lock:
        """Return an async context manager that takes part in a leader election.

        Entering the block waits until this candidate is elected, and leaving the block gives up
        leadership. The context manager raises the same exceptions as any other `Lock`. Elections
        and ordinary locks have separate namespaces, so their names never conflict.

        Args:
            name: The name of the election, 1 to 256 characters long.
            ttl: Seconds for which a leader stays elected after it stops responding.
                Defaults to the `sync.ttl` setting.
            wait: Seconds to wait to be elected. The default is to wait forever.

        Example:
            >>> async with node.sync.leader("scheduler") as lease:
            ...     node.sync.leader_of("scheduler").token == lease.token
            True
        """
        return self.lock(name, ttl=ttl, wait=wait, namespace=LEADERS)

    @any_thread
    def leader_of(self, name: str) -> LockOwner | None:
        """Return the current leader of an election, or None if there isn't one. This does no I/O.

        Args:
            name: The name of the election.
        """
        return self.owner(name, namespace=LEADERS)

    @any_thread
    def watch_leader(self, name: str) -> Watch[LockOwner | None]:
        """Return an async iterator that yields an election's current leader, and then each change.

        The iterator yields None when there is no leader. A slow reader may skip intermediate
        leaders, but always receives the latest one.

        Args:
            name: The name of the election.

        Example:
            >>> async with node.sync.watch_leader("scheduler") as leaders:
            ...     print(await anext(leaders))
            ...     async with node.sync.leader("scheduler"):
            ...         print((await anext(leaders)).name)
            None
            scheduler
        """
        return self._watches.watch(name, lambda: self.leader_of(name))

    # Used by `Lock`.

    def _on_event(self, event: object) -> None:
        self._ages.observe(event)
        if isinstance(event, LockGranted | LockFreed | LockLost):
            # An event without a token is about a mere candidate, so the leader is the same.
            if event.namespace == LEADERS and event.token:
                self._watches.notify(event.name)
                for callback in self._leader_callbacks:
                    callback()
            lock = self._locks.get((event.session, event.owner))
            if lock is None:
                return  # The owner is on another node, or has left its block.
            if isinstance(event, LockGranted):
                lock._on_granted(event.token)
            elif isinstance(event, LockLost):
                lock._on_revoked()
        elif isinstance(event, StateMachineRestored):
            for lock in list(self._locks.values()):
                lock._refresh(self._state_machine)
            for name in list(self._watches):
                self._watches.notify(name)
            for callback in self._leader_callbacks:
                callback()

    def _queues(self) -> tuple[QueueStatistics, ...]:
        bound = limits.LOCK_WAITERS_MAX
        return (QueueStatistics("sync.locks", len(self._locks), bound, "reject", 0),)


class Lock(Handle):
    """A single-use async context manager that holds a distributed lock while its block runs.

    Don't instantiate this class; call `Sync.lock` or `Sync.leader`. Entering the `async with` block
    acquires the lock and returns a `Lease`, and exiting the block releases the lock. If the lease
    is lost while the block is running, the block is cancelled.

    If you cancel a task while it is waiting for the lock, the task is removed from the queue. If
    the lock was granted in the meantime, it is released.

    Raises:
        UnavailableError: On entry, if the lock is held and `wait` is 0 (reason `taken`), or if it
            didn't become free in time (reason `deadline`).
        NoQuorumError: On entry, if a majority of the voters didn't respond, or if the node is
            shutting down (reason `stopped`).
        LimitError: On entry, if the cluster has too many locks.
        UnauthorizedError: On entry, if the access policy denies `lock.write/NAME`.
        OverloadedError: On entry, if the lock has too many waiters or the cluster is overloaded.
        LeaseLostError: On exit, if the lease was lost before the block finished.

    Example:
        >>> lock = node.sync.lock("ledger", wait=5.0)
        >>> async with lock as lease:
        ...     print("holding", lease.name)
        holding ledger
    """

    def __init__(
        self,
        sync: Sync,
        name: str,
        namespace: str,
        ttl: float,
        wait: float | None,
        limit: int,
        warn_after: float,
    ) -> None:
        self._sync = sync
        self._kernel = sync._kernel
        self._clock = sync._kernel.runtime.clock
        self._name = name
        self._label = f"{'leadership' if namespace == LEADERS else 'lock'} {name!r}"
        """The description of this lock in error messages."""
        self._namespace = namespace
        self._ttl = ttl
        self._wait = sync._settings.wait if wait is None else wait
        self._has_own_wait = wait is not None
        self._waiting_since = 0.0
        """The time from which `_wait` counts."""
        self._limit = limit
        self._warn_after = warn_after
        self._holder = (sync._kernel.runtime.host_name, sync._kernel.runtime.pid)
        """The host and the process that operators see. `microos lock` substitutes its own."""
        self._rank = 0
        """See `AcquireLock`. Only leader tasks set it."""
        self._is_detached = False
        """Whether the holder is another process, of whose code this node knows nothing."""

        # The state of the acquisition, and then of the block.
        self._owner_number = next(sync._owner_numbers)  # This is atomic, so any thread may do it.
        """The number that tells this lock apart from the others in its session."""
        self._scope = trio.CancelScope()
        """Encloses the block, and is cancelled if the lease is lost."""
        self._stop_watching_session: Callable[[], None] = do_nothing
        """Keeps the loss of the session from cancelling `_scope`, once the block has ended."""
        self._session: NodeSession | None = None
        """The session in which the lock was last requested."""
        self._token: FencingToken | None = None
        """The fencing token, once the lock has been granted."""
        self._may_be_in_log = False
        """Whether the Raft log may contain this owner, either as a holder or as a waiter."""
        self._is_request_applied = False
        """Whether the request to join the queue is known to have been applied."""
        self._is_revoked = False
        """Whether the Raft log has dropped this owner, which may happen before it has a lease."""
        self._changed = ResettableEvent()
        """Wakes `_wait_for_turn`, which clears it before each wait."""
        self._lease: Lease | None = None
        """The lease, once the block has been entered."""
        self._request_leases: RequestLeases | None = None
        """The leases of the web request that has entered the block, if any."""
        self._creating_process = forks.process
        """Identifies the process that created this object, as opposed to a fork of it."""

    def _before_entering(self) -> None:
        """Threads: any. The lock isn't in use yet."""
        if self._request_leases is None and (request := current_request.get()) is not None:
            self._request_leases = request.leases_for_caller()

    async def __aenter__(self) -> Lease:
        if self._session is not None:
            raise RuntimeError(
                "a lock object can be entered only once; call node.sync.lock() to create a new one"
            )
        self._kernel.access.require("lock.write", lock_resource(self._namespace, self._name))
        if self._namespace == LEADERS:  # Don't trace leader elections, which can wait for days.
            lease = await self._acquire()
        else:
            with self._kernel.telemetry.recorder.span(
                "lock", self._name, durations=self._sync._durations
            ):
                lease = await self._acquire()
        self._lease = lease
        # The scope stays open until `__aexit__`, so that losing the lease cancels the block.
        self._scope.__enter__()
        self._stop_watching_session = lease._session.on_lost(self._scope.cancel)
        self._kernel.shutdown.leases.hold(self, self._label, lease._session)
        self._before_entering()  # A trio application has no proxy to do this.
        if self._request_leases is not None:
            self._request_leases[lease] = current_activity.get()
        return lease

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Release the lock, and raise `LeaseLostError` if it was lost during the block."""
        assert self._lease is not None
        is_forked_child = self._creating_process != forks.process
        if is_forked_child:  # It must not release its parent's lock.
            self._scope.__exit__(kind, error, traceback)
            return

        is_lost = bool(self._lease._loss_reason())
        # A loss brings us here while an application in another thread is still inside its block.
        if self._request_leases and not (is_lost and self._request_leases.get(self._lease)):
            self._request_leases.pop(self._lease, None)
        self._stop_watching_session()
        self._kernel.shutdown.leases.drop(self)
        self._unregister(self._lease._session)
        if is_lost:
            self._exit_lost(self._lease, kind, error, traceback)
        else:
            await self._exit_and_release(self._lease, kind, error, traceback)

    def _exit_lost(
        self,
        lease: Lease,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Leave a block whose lease has been lost, and raise `LeaseLostError`."""
        # This node has given up on the lease, but unless it was revoked, the cluster may still list
        # us as the owner. Release the lock in the background, so that others needn't wait for it to
        # expire. We can't do that for another process, whose code may still be using the lock.
        if not self._is_revoked and not self._is_detached:
            self._kernel.tasks.spawn(partial(self._release_lost, lease, current_activity.get()))

        was_cancelled_by_loss = self._scope.__exit__(kind, error, traceback)
        # Report the loss, unless that would replace an exception of the block's own.
        if was_cancelled_by_loss or error is None:
            lease.check()

    # State machine events for this lock owner.

    def _on_granted(self, token: FencingToken) -> None:
        self._token = token
        self._wake()

    def _on_revoked(self) -> None:
        self._is_revoked = True
        if self._lease is not None:
            self._lease._revoked = True
            self._scope.cancel()
        self._wake()

    def _wake(self) -> None:
        """Wake `_wait_for_turn`, whichever event it is waiting on by now."""
        self._changed.set()

    def _refresh(self, state_machine: LockStateMachine) -> None:
        """Reload this owner's state after a snapshot restore, which emits no per-lock events."""
        assert self._session is not None
        claimant = (self._session.id, self._owner_number)
        token = state_machine.token_of(self._namespace, self._name, *claimant)
        if token is not None:
            self._on_granted(token)
        elif self._lease is not None or state_machine.is_revoked(*claimant):
            self._on_revoked()

    # Acquiring.

    async def _acquire(self) -> Lease:
        """Acquire the lock, unless the node shuts down first."""
        leases = self._kernel.shutdown.leases
        # Leader elections stop as soon as shutdown begins, because a newly elected leader would
        # start new work. Ordinary locks remain available for longer, because in-flight work may
        # need them to complete.
        phase = leases.stopping if self._namespace == LEADERS else leases.closed
        if not phase.is_reached:
            leases.expect_release(self)
            try:
                with phase.cancels():
                    return await self._queue_up(phase)
            finally:
                leases.settle(self)
        raise self._stopped()

    def _stopped(self) -> NoQuorumError:
        return NoQuorumError(
            f"{self._label} was not acquired because the node is shutting down or has already "
            "stopped",
            reason="stopped",
        )

    async def _queue_up(self, phase: ShutdownPhase) -> Lease:
        """Acquire the lock, rejoining the queue whenever this owner is dropped from it."""
        self._waiting_since = self._clock.now()
        while True:
            session = await self._kernel.log.session(
                self._ttl,
                timeout=self._request_timeout(),
                kind="detached" if self._is_detached else "plain",
            )
            self._session = session
            try:
                return await self._acquire_in(session, phase)
            except MicroosError:
                # An owner drops out of the queue if its session expires, for example during a
                # network partition, or if the lock is force-released before this task can use it.
                is_dropped = bool(session.lost) or self._is_revoked
                can_rejoin = is_dropped and self._clock.now() < self._waiting_since + self._wait
                if not can_rejoin:
                    raise
                if self._is_revoked:
                    # The state machine remembers a revoked owner number, so rejoin under a new one.
                    self._owner_number = next(self._sync._owner_numbers)
                    self._is_revoked = False

    def _request_timeout(self) -> float:
        """Return the seconds that are left for joining the queue."""
        # Even with wait=0, allow enough time for a round trip to the Raft leader.
        return self._waiting_since + (self._wait or self._sync._settings.wait) - self._clock.now()

    async def _acquire_in(self, session: NodeSession, phase: ShutdownPhase) -> Lease:
        """Acquire the lock within one session.

        Args:
            phase: If shutdown reaches this phase before the lock is granted, the lock is released
                instead of being used.
        """
        # Register before sending the request, so that the grant can't be missed.
        self._token = None
        self._sync._locks[session.id, self._owner_number] = self
        stop_watching = session.on_lost(self._wake)

        try:
            await self._submit_acquire(session)
            await self._wait_for_turn(session, self._waiting_since + self._wait)
            return self._lease_after_wait(session, phase)
        except BaseException:
            # Nobody will use the lock, so a request that may be in the log has to be undone.
            self._unregister(session)
            if self._may_be_in_log:
                self._withdraw(session)
            raise
        finally:
            stop_watching()

    def _withdraw(self, session: NodeSession) -> None:
        """Leave the wait queue, or release the lock if it was granted in the meantime."""
        cancel = CancelAcquire(self._namespace, self._name, self._owner_number)
        self._start_release(session, cancel)
        if not self._is_request_applied and session.in_flight:
            last = session.last_sequence
            self._kernel.tasks.spawn(partial(self._cancel_again, session, cancel, last))

    def _acquire_command(self) -> AcquireLock:
        host, pid = self._holder
        return AcquireLock(
            namespace=self._namespace,
            name=self._name,
            owner=self._owner_number,
            wait=self._wait > 0,
            limit=self._limit,
            node=self._sync._node_name,
            time=int(self._clock.wall() * 1e6),
            host=host[: limits.LABEL_LENGTH],
            pid=pid,
            warn_after=self._warn_after,
            rank=self._rank,
        )

    async def _submit_acquire(self, session: NodeSession) -> None:
        """Request the lock, and return once it is granted or this owner is queued."""
        command = self._acquire_command()
        log = self._kernel.log
        writes = self._kernel.log_writes
        kind = None if self._namespace == LEADERS else "lock requests"
        timeout = self._request_timeout()
        if self._has_own_wait:
            turn = writes.turn(kind, timeout, default_timeout=self._sync._settings.wait)
        else:
            turn = writes.turn(kind, None, default_timeout=timeout)
        began_at = self._clock.now()
        waiting_since = self._waiting_since

        async def request(time_left: float) -> object:
            if not self._has_own_wait:
                # The default is for a lock that is held, so a task doesn't spend it on being shed.
                self._waiting_since = waiting_since + self._clock.now() - began_at
            return await log.execute(LockStateMachine, command, timeout=time_left, session=session)

        # Set the flags first, because the command may commit even if this task is cancelled.
        self._may_be_in_log = True
        self._is_request_applied = False
        try:
            with turn:
                result = await turn.write(0, request, parameter="wait")
        except UncertainError as error:
            # The caller needn't deal with the uncertainty. `_may_be_in_log` is still set, so
            # `_acquire_in` withdraws the request in case it was committed.
            raise NoQuorumError(f"{self._label} was not acquired: {error}") from error
        except RejectedError, UnavailableError:  # There is nothing to cancel.
            self._may_be_in_log = False
            raise

        self._is_request_applied = True
        match result:
            case LockAcquired():
                self._token = result.token
            case LockQueued():
                pass  # `_on_granted` delivers the token later.
            case LockBusy():  # With wait=0, the owner was never queued.
                self._may_be_in_log = False
                raise UnavailableError(
                    f"{self._label} is already held; pass wait=SECONDS to wait for it to be "
                    "released",
                    reason="taken",
                )

    async def _wait_for_turn(self, session: NodeSession, deadline: float) -> None:
        """Wait in the queue until the lock is granted, the deadline passes or the session ends.

        Raises:
            NoQuorumError: If this node is no longer receiving the Raft log. If the node kept
                waiting, it could be granted the lock without noticing, and never use it.
        """
        while self._token is None and not session.lost and not self._is_revoked:
            self._changed.clear()
            next_check = self._clock.now() + session.ttl
            with self._clock.timeout_at(min(deadline, next_check)) as scope:
                await self._changed.wait()
            if self._clock.now() >= deadline:
                return
            if scope.cancelled_caught:
                # Nothing has happened for a whole TTL, so check that the log still arrives.
                with self._clock.timeout_at(deadline):
                    await self._kernel.log.barrier(timeout=session.ttl)

    def _lease_after_wait(self, session: NodeSession, phase: ShutdownPhase) -> Lease:
        """Return the lease, or raise the error that explains why the wait ended without one."""
        # These three come first, because they make even a lock that was granted unusable.
        if phase.is_reached:
            raise self._stopped()
        if session.lost:
            raise UnavailableError(
                f"{self._label} was not acquired: this node's session ended before the request "
                "was granted; try again",
                reason="deadline",
            )
        if self._is_revoked:
            raise UnavailableError(
                f"{self._label} was not acquired: it was force-released as soon as it had been "
                "granted; try again",
                reason="deadline",
            )
        if self._token is None:
            raise self._timed_out()
        return Lease(self._name, self._label, self._token, session)

    def _timed_out(self) -> UnavailableError:
        # Locks aren't reentrant, so point it out if the caller may have been waiting for itself.
        is_held_locally = any(
            each._namespace == self._namespace and each._name == self._name
            for each in self._sync._locks.values()
            if each is not self and each._token is not None
        )
        obstacle = (
            "this node already holds it" if is_held_locally else "it is still held by another owner"
        )
        return UnavailableError(
            f"{self._label} was not acquired within {self._wait:g} s because {obstacle}; retry or "
            "increase `wait`",
            reason="deadline",
        )

    def _unregister(self, session: NodeSession) -> None:
        self._sync._locks.pop((session.id, self._owner_number), None)

    # Releasing.

    async def _exit_and_release(
        self,
        lease: Lease,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Leave the block and release the lock, finishing in the background if interrupted."""
        lease._released = True
        command = ReleaseLock(self._namespace, self._name, self._owner_number, lease.token)
        is_submitted = False
        was_taken_away = False

        # The node must not finish stopping before the release is committed or handed on.
        self._kernel.shutdown.leases.expect_release(lease)
        try:
            # The block ends here, so its cancel scope must not cover the wait for the release.
            self._scope.__exit__(kind, error, traceback)
            deadline = self._clock.now() + RELEASE_TIMEOUT
            with self._clock.timeout_at(deadline), self._kernel.quorum_check.until_cluster_gone():
                was_taken_away = await self._submit_release(lease._session, command)
                is_submitted = True
        except trio.Cancelled:
            # As in a nursery, cancellation must not replace the block's own exception.
            if error is None:
                raise
        finally:
            if not is_submitted:
                # The wait was cancelled, timed out, or found no quorum, so leave it to a new task.
                self._start_release(lease._session, command)
            self._kernel.shutdown.leases.settle(lease)

        if was_taken_away:
            # The lock was force-released during the block, and we have only just found out.
            lease._correct_to_revoked()
            if error is None:
                lease.check()

    async def _release_lost(self, lease: Lease, activity: Activity | None) -> None:
        """Release a lost lock, once the code that ran under it in other threads has ended."""
        if activity is not None:
            await activity.wait_ended()
        command = ReleaseLock(self._namespace, self._name, self._owner_number, lease.token)
        await self._give_back(lease._session, command)

    async def _give_back(self, session: NodeSession, command: ReleaseLock | CancelAcquire) -> None:
        log = self._kernel.log
        release = partial(
            log.execute, LockStateMachine, command, timeout=RELEASE_TIMEOUT, session=session
        )
        await log.give_back(session, release)

    def _start_release(self, session: NodeSession, command: ReleaseLock | CancelAcquire) -> None:
        async def release() -> None:
            await self._submit_release(session, command)
            self._kernel.shutdown.leases.settle(release)

        self._kernel.shutdown.leases.expect_release(release)
        self._kernel.tasks.spawn(release)

    async def _cancel_again(self, session: NodeSession, cancel: CancelAcquire, last: int) -> None:
        """Repeat a cancellation once the session's commands up to number `last` have finished.

        An unconfirmed request may still be on its way to the leader. If it arrived after its
        cancellation, the lock would be granted to an owner that no longer exists. The log drops a
        late request once a command has acknowledged its sequence number, but no command does so
        while an earlier one is in flight.
        """
        waits = 0
        while session.acknowledged < last and self._kernel.log.is_in_log(session):
            await self._clock.sleep(RELEASE_BACKOFF.delay(waits))
            waits += 1
        await self._submit_release(session, cancel)

    async def _submit_release(
        self, session: NodeSession, command: ReleaseLock | CancelAcquire
    ) -> bool:
        """Retry a release until it commits. If the session is lost, continue in the background.

        Returns:
            Whether the lock is known to have been taken away before the release.
        """
        # When a node fails, it cancels the tasks that hold locks on behalf of other threads. Those
        # threads keep running, so their locks must not be released.
        await trio.lowlevel.checkpoint_if_cancelled()

        log = self._kernel.log
        retries = 0
        while not session.lost:
            is_first_attempt = retries == 0
            # The result normally comes from this node's own Raft log. If an attempt has failed, a
            # full or unresponsive disk may be keeping that log from applying entries. If no leader
            # is known, we may be cut off from it, and need another member to forward the command.
            can_use_own_log = is_first_attempt and log.has_leader
            try:
                result = await log.execute(
                    LockStateMachine,
                    command,
                    timeout=RELEASE_TIMEOUT,
                    session=session,
                    at_leader=not can_use_own_log,
                )
            except MicroosError:
                await self._clock.sleep(RELEASE_BACKOFF.delay(retries))
                retries += 1
            else:
                # Only the first attempt can tell, because a retry also finds the lock gone if an
                # earlier attempt was committed.
                was_already_gone = result == LockReleased(freed=False)
                return was_already_gone and is_first_attempt

        # This node has lost the session, but the cluster may still have it, and with it the lock.
        self._kernel.tasks.spawn(partial(self._give_back, session, command))
        return False


def set_holder(lock: Lock, host: str, pid: int) -> None:
    """Have this node acquire a lock on behalf of another process, whose `pid` is 0 if unknown."""
    if pid:
        lock._holder = host, pid
    lock._is_detached = True
