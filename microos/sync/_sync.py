"""The public API for locks and leader elections: `node.sync`.

It creates each `Lock` (`_lock.py`), passes the state machine's events on to it, and looks up owners
and leaders in this node's replica of the state.

A leader election is simply a lock in the `LEADERS` namespace.

Threads: node only.
"""

import math
from collections.abc import Callable

from microos._base import limits
from microos._base.python.arguments import require_seconds, require_str
from microos._base.security.audit import AuditContext
from microos._base.telemetry.durations import SpanDurations
from microos._base.types import FencingToken, SessionId
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.execution.watch import Watch, WatchRegistry
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import LimitError
from microos.raft.composite import StateMachineRestored
from microos.settings import SyncSettings
from microos.sync._ages import LeaseAges
from microos.sync._lock import RELEASE_TIMEOUT, Lock, LockContext
from microos.sync._messages import (
    LEADERS,
    ForceRelease,
    LockFreed,
    LockGranted,
    LockLost,
    LockOwner,
    LockWaiter,
    lock_resource,
)
from microos.sync._state_machine import LockStateMachine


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

        durations = SpanDurations(
            kernel.telemetry.metrics, "microos_lock_duration_seconds", "Time to acquire a lock."
        )
        self._locks: dict[tuple[SessionId, int], Lock] = {}
        """The locks that this node holds or awaits, by session and owner number."""
        self._lock_context = LockContext(kernel, settings, node, durations, self._locks)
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
            self._lock_context,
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
