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

Source: Burrows, "The Chubby lock service" (OSDI 2006), §2.4 (sequencers); Kleppmann, "How to do
distributed locking" (2016), fencing tokens.

Threads: node only.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from types import TracebackType

import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.process import forks
from microos._base.telemetry.durations import SpanDurations
from microos._base.timing.backoff import Backoff
from microos._base.types import FencingToken, SessionId
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.handle import Handle
from microos._kernel.execution.portal.activity import Activity, current_activity
from microos._kernel.kernel import Kernel
from microos._kernel.shutdown.leases import ShutdownPhase
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.settings import SyncSettings
from microos.sync._lease import Lease, RequestLeases, current_request
from microos.sync._messages import (
    LEADERS,
    AcquireLock,
    CancelAcquire,
    LockAcquired,
    LockBusy,
    LockQueued,
    LockReleased,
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


@dataclass(frozen=True)
class LockContext:
    """What all the locks of one node share."""

    kernel: Kernel
    settings: SyncSettings
    node_name: str
    durations: SpanDurations
    locks: dict[tuple[SessionId, int], Lock]
    """Where a lock registers by session and owner number, to get the state machine's events."""
    owner_numbers: Iterator[int] = field(default_factory=partial(count, 1))
    """Hands out the owner numbers, which tell apart the locks that share a session."""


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
        context: LockContext,
        name: str,
        namespace: str,
        ttl: float,
        wait: float | None,
        limit: int,
        warn_after: float,
    ) -> None:
        self._context = context
        self._kernel = context.kernel
        self._clock = context.kernel.runtime.clock
        self._name = name
        self._label = f"{'leadership' if namespace == LEADERS else 'lock'} {name!r}"
        """The description of this lock in error messages."""
        self._namespace = namespace
        self._ttl = ttl
        self._wait = context.settings.wait if wait is None else wait
        self._has_own_wait = wait is not None
        self._waiting_since = 0.0
        """The time from which `_wait` counts."""
        self._limit = limit
        self._warn_after = warn_after
        self._holder = (context.kernel.runtime.host_name, context.kernel.runtime.pid)
        """The host and the process that operators see. `microos lock` substitutes its own."""
        self._rank = 0
        """See `AcquireLock`. Only leader tasks set it."""
        self._is_detached = False
        """Whether the holder is another process, of whose code this node knows nothing."""

        # The state of the acquisition, and then of the block.
        self._owner_number = next(context.owner_numbers)  # This is atomic, so any thread may do it.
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
                "lock", self._name, durations=self._context.durations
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
                    self._owner_number = next(self._context.owner_numbers)
                    self._is_revoked = False

    def _request_timeout(self) -> float:
        """Return the seconds that are left for joining the queue."""
        # Even with wait=0, allow enough time for a round trip to the Raft leader.
        return self._waiting_since + (self._wait or self._context.settings.wait) - self._clock.now()

    async def _acquire_in(self, session: NodeSession, phase: ShutdownPhase) -> Lease:
        """Acquire the lock within one session.

        Args:
            phase: If shutdown reaches this phase before the lock is granted, the lock is released
                instead of being used.
        """
        # Register before sending the request, so that the grant can't be missed.
        self._token = None
        self._context.locks[session.id, self._owner_number] = self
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
            node=self._context.node_name,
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
            turn = writes.turn(kind, timeout, default_timeout=self._context.settings.wait)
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
            for each in self._context.locks.values()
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
        self._context.locks.pop((session.id, self._owner_number), None)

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
