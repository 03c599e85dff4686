"""A lock that is held while a block runs.

    async with node.sync.lock("ledger", ttl=10.0, wait=30.0) as lease:
        await ledger.write(total, fence=lease.token)

The queue of waiters is part of the replicated state. A waiter learns of its grant from its own
node's copy of the log.

The block runs in a cancel scope that is cancelled when the node's session ends. By the owner's
clock this happens before the cluster may grant the lock to another owner. A process that was
suspended for longer than its lease notices at its next checkpoint, or by `lease.check()`. If it
still writes something then, a store that compares fencing tokens rejects it.

Locks are not reentrant: each block is a separate owner.

The leader of an election is the owner of a lock in the namespace `LEADERS`.

Source: Burrows, "The Chubby lock service" (OSDI 2006), §2.4 (sequencers);
Kleppmann, "How to do distributed locking" (2016), fencing tokens.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from types import TracebackType

import trio

from microos._base import forks, limits
from microos._base.arguments import require_seconds, require_str
from microos._base.backoff import Backoff
from microos._base.callbacks import do_nothing
from microos._base.handle import Handle, any_thread
from microos._base.types import FencingToken, SessionId
from microos._base.watch import Watch, WatchRegistry
from microos._cluster.consensus.session import NodeSession
from microos._cluster.kernel import Kernel
from microos._cluster.shutdown.leases import ShutdownPhase
from microos._cluster.statistics import QueueStatistics
from microos._telemetry.durations import SpanDurations
from microos.errors import (
    LeaseLostError,
    LimitError,
    MicroosError,
    NoQuorumError,
    UnavailableError,
    UncertainError,
)
from microos.raft.composite import MachineRestored
from microos.settings import SyncSettings
from microos.sync._machine import LockMachine
from microos.sync._messages import (
    AcquireLock,
    CancelAcquire,
    LockAcquired,
    LockBusy,
    LockFreed,
    LockGranted,
    LockLost,
    LockOwner,
    ReleaseLock,
)

LEADERS = "microos.leader"
"""The namespace of elections."""

RELEASE_TIMEOUT = 5.0
"""Seconds that the end of a block waits for the release, which then continues in the background. A
stopping node waits for it separately (`_cluster/shutdown/leases.py`)."""

RELEASE_BACKOFF = Backoff(0.1, RELEASE_TIMEOUT)


class Lease(Handle):
    """A held lock: its fencing token, and whether it is still held."""

    name: str
    """The name of the lock."""
    token: FencingToken
    """Fencing token. Greater than the token of every earlier grant in the cluster."""

    def __init__(self, name: str, title: str, token: FencingToken, session: NodeSession) -> None:
        self.name = name
        self._title = title
        self.token = token
        self._session = session
        self._revoked = False
        """Whether the log has ended the lease."""
        self._released = False
        self._must_stop = False
        """Whether the owner, a leader task, has to return because its node is stopping."""

    @property
    def lost(self) -> str:
        """Why the owner must stop using the lock, or an empty string while it may continue.

        The reason is `expired`, `revoked` or `released`. A leader task also sees `stopping` when
        its node shuts down; it keeps the leadership until it has returned.
        """
        if self._released:
            return "released"
        return self._why_lost() or ("stopping" if self._must_stop else "")

    def _why_lost(self) -> str:
        return "revoked" if self._revoked else self._session.why_lost()

    @any_thread
    def check(self) -> None:
        """Raise if the lock may no longer be held. Call it before steps that must not run late.

        Raises:
            LeaseLostError: The lease has ended, or this is a leader task and its node is stopping.
        """
        if self.lost == "stopping":
            raise LeaseLostError(
                f"{self._title} is being handed over, because this node is stopping; return from "
                "the leader task to release it",
                reason="stopping",
            )
        if self.lost:
            raise LeaseLostError(
                f"{self._title} was lost ({self.lost}), and another owner may hold it now; "
                "acquire it again and check what was written",
                reason=self.lost,
            )

    def __repr__(self) -> str:
        return f"<Lease {self.name!r} token={self.token} {self.lost or 'held'}>"


class Sync(Handle):
    """`node.sync`."""

    def __init__(self, kernel: Kernel, settings: SyncSettings, node: str) -> None:
        """Register the locks.

        Args:
            node: The name of this node.
        """
        self._kernel = kernel
        self._node = node
        self._machine = LockMachine()
        self._settings = settings
        self._durations = SpanDurations(
            kernel.telemetry.metrics, "microos_lock_duration_seconds", "Time to acquire a lock."
        )
        self._owners = count(1)
        self._locks: dict[tuple[SessionId, int], Lock] = {}
        self._watches = WatchRegistry()
        """Of elections."""
        kernel.machines.register(self._machine, self._on_event)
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
    ) -> Lock:
        """Return a lock. Hold it with `async with`.

        Waiters get it in order of arrival. A writer that waits for a shared lock lets no further
        reader in.

        Args:
            name: 1 to 256 characters. Each namespace has its own names.
            ttl: How long the lock stays taken after its owner stops responding [s]. Default:
                `sync.ttl`. At least two election timeouts are used, so that an election does not
                end the lock.
            wait: Longest wait for the lock [s]. 0 tries once, inf waits forever. Default:
                `sync.wait`.
            limit: How many owners may hold the lock at once. 1 is an exclusive lock, more make it a
                semaphore. If owners pass different limits, the lowest one counts.
            shared: Hold the lock together with all others that share it, as readers do.

        Raises:
            LimitError: The name is empty or too long.
            TypeError: An argument has the wrong type.
            ValueError: A number is out of range, or a shared lock has a limit.

        Raises (on entering):
            UnavailableError: The lock is taken (`taken`, with wait=0) or was not free within
                `wait` (`deadline`).
            NoQuorumError: No majority of the voters responded, or the node is shutting down
                (`stopped`).
            LimitError: There are too many locks or waiters.

        Raises (on leaving):
            LeaseLostError: The lock was lost before the block ended, and the block was cancelled.
        """
        ttl = self._settings.ttl if ttl is None else ttl
        wait = self._settings.wait if wait is None else wait
        require_str("a lock name", name)
        require_seconds("ttl", ttl)
        require_seconds("wait", wait)
        if not 0 < len(name) <= limits.LOCK_NAME_LENGTH:
            raise LimitError(
                f"a lock name has 1 to {limits.LOCK_NAME_LENGTH} characters, found {len(name)}"
            )
        if not (ttl > 0 and math.isfinite(ttl)):
            raise ValueError(f"ttl must be positive and finite, found {ttl}")
        if not wait >= 0:
            raise ValueError(f"wait must be 0 or more, found {wait}; use inf to wait forever")
        if not (isinstance(limit, int) and 1 <= limit <= limits.LOCK_OWNERS_MAX):
            raise ValueError(
                f"limit must be a whole number from 1 to {limits.LOCK_OWNERS_MAX}, found {limit!r}"
            )
        if shared:
            if limit != 1:
                raise ValueError("a shared lock has no limit; pass either shared or limit")
            limit = limits.LOCK_OWNERS_MAX
        return Lock(self, name, namespace, ttl, wait, limit)

    @any_thread
    def owner(self, name: str, *, namespace: str = "default") -> LockOwner | None:
        """Return the owner of a lock, as this node knows it, or None if it is free. No I/O.

        If there are several owners, return the one that has held it longest.
        """
        return self._machine.owner(namespace, name)

    def owners(self) -> tuple[LockOwner, ...]:
        """Return the owners of all locks and elections, as this node knows them. No I/O."""
        return self._machine.owners()

    @any_thread
    def leader(self, name: str, *, ttl: float | None = None, wait: float = math.inf) -> Lock:
        """Return a block that runs while this node leads.

            async with node.sync.leader("scheduler") as lease: ...

        Entering it waits until no other block leads. The end of the block resigns. The arguments
        and the errors are those of `lock`. A lock of the same name is independent.
        """
        return self.lock(name, ttl=ttl, wait=wait, namespace=LEADERS)

    @any_thread
    def leader_of(self, name: str) -> LockOwner | None:
        """Return the leader, as this node knows it, or None. No I/O."""
        return self.owner(name, namespace=LEADERS)

    @any_thread
    def watch_leader(self, name: str) -> Watch[LockOwner | None]:
        """Watch an election: an async iterator that gives the leader, then each newer one.

            async with node.sync.watch_leader("scheduler") as leaders:
                async for leader in leaders: ...

        A slow reader skips leaders, and always gets the newest one.
        """
        return self._watches.watch(name, lambda: self.leader_of(name))

    # For Lock.

    def _on_event(self, event: object) -> None:
        if (
            isinstance(event, LockGranted | LockFreed | LockLost)
            and event.token
            and event.namespace == LEADERS
        ):
            self._watches.notify(event.name)
        match event:
            case LockGranted() if lock := self._locks.get((event.session, event.owner)):
                lock._on_granted(event.token)
            case LockLost() if lock := self._locks.get((event.session, event.owner)):
                lock._on_revoked()
            case MachineRestored():
                for lock in list(self._locks.values()):
                    lock._refresh(self._machine)
                for name in self._watches:
                    self._watches.notify(name)

    def _queues(self) -> tuple[QueueStatistics, ...]:
        bound = limits.LOCK_WAITERS_MAX
        return (QueueStatistics("sync.locks", len(self._locks), bound, "refuse", 0),)


class Lock(Handle):
    """A lock to hold with `async with`. Made by `node.sync.lock`."""

    def __init__(
        self, sync: Sync, name: str, namespace: str, ttl: float, wait: float, limit: int
    ) -> None:
        self._sync = sync
        self._kernel = sync._kernel
        self._clock = sync._kernel.runtime.clock
        self._name = name
        self._title = f"{'leadership' if namespace == LEADERS else 'lock'} {name!r}"
        """For error messages."""
        self._namespace = namespace
        self._ttl = ttl
        self._wait = wait
        self._limit = limit
        self._owner = next(sync._owners)  # Unique even if several threads ask.
        self._scope = trio.CancelScope()
        self._stop_watching: Callable[[], None] = do_nothing
        self._session: NodeSession | None = None
        self._token: FencingToken | None = None
        self._asked = False
        """Whether the log may contain this owner, as the holder or in the queue."""
        self._changed = trio.Event()
        self._lease: Lease | None = None
        self._process = forks.process

    async def __aenter__(self) -> Lease:
        if self._session is not None:
            raise RuntimeError("a lock can be entered only once; call node.sync.lock() again")
        if self._namespace == LEADERS:  # A candidate may wait for days, which is no slow request.
            lease = await self._acquire()
        else:
            with self._kernel.telemetry.recorder.span(
                "lock", self._name, durations=self._sync._durations
            ):
                lease = await self._acquire()
        self._lease = lease
        self._scope.__enter__()
        self._stop_watching = lease._session.on_lost(self._scope.cancel)
        self._kernel.shutdown.leases.hold(self, self._title, lease._session)
        return lease

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._lease is not None
        if self._process != forks.process:  # A forked child must not release its parent's lock.
            self._scope.__exit__(kind, error, traceback)
            return
        lost = self._lease._why_lost()
        self._stop_watching()
        self._kernel.shutdown.leases.drop(self)
        if lost:
            self._forget(self._lease._session)
        else:
            released = self._release(self._lease)  # Before the scope ends, which may raise.
        swallowed = bool(self._scope.__exit__(kind, error, traceback))
        if not lost:
            await self._wait_released(released, error)
        elif error is None or swallowed:
            self._lease.check()

    async def _wait_released(self, released: trio.Event, error: BaseException | None) -> None:
        try:
            deadline = self._clock.now() + RELEASE_TIMEOUT
            with self._clock.timeout_at(deadline), self._kernel.quorum_probe.until_cluster_gone():
                await released.wait()
        except trio.Cancelled:
            # A cancellation must not replace the exception of the block. Nurseries do the same.
            if error is None:
                raise

    # Events from the log for this owner.

    def _on_granted(self, token: FencingToken) -> None:
        self._token = token
        self._changed.set()

    def _on_revoked(self) -> None:
        if self._lease is not None:
            self._lease._revoked = True
            self._scope.cancel()
        self._changed.set()

    def _refresh(self, machine: LockMachine) -> None:
        """Read this owner's state from the machine. A snapshot replaced the events of the log."""
        assert self._session is not None
        token = machine.token_of(self._namespace, self._name, self._session.id, self._owner)
        if token is not None:
            self._on_granted(token)
        elif self._lease is not None:
            self._on_revoked()

    # Acquiring.

    async def _acquire(self) -> Lease:
        """Acquire the lock, unless the node shuts down first."""
        leases = self._kernel.shutdown.leases
        # Running code may need locks to finish, whereas a leadership would be new work.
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
            f"{self._title} was not acquired, because the node is stopping or has stopped; use it "
            "inside the block that opens the node",
            reason="stopped",
        )

    async def _queue_up(self, phase: ShutdownPhase) -> Lease:
        started = self._clock.now()
        # With wait=0 the request still needs time to reach the leader and come back.
        latest_answer = started + (self._wait if self._wait > 0 else self._sync._settings.wait)
        while True:
            session = self._session = await self._kernel.log.session(
                self._ttl, timeout=latest_answer - self._clock.now()
            )
            try:
                return await self._acquire_in(session, phase, latest_answer, started + self._wait)
            except MicroosError:
                if not session.lost or self._clock.now() >= started + self._wait:
                    raise
                # This node was cut off for longer than the ttl. Join the queue again.

    async def _acquire_in(
        self, session: NodeSession, phase: ShutdownPhase, latest_answer: float, deadline: float
    ) -> Lease:
        """Acquire the lock in a session.

        Args:
            phase: A grant that crosses this phase of a shutdown is given back.
            latest_answer: Deadline of the request to join the queue.
            deadline: End of the wait in the queue.
        """
        self._token = None
        self._sync._locks[session.id, self._owner] = self
        stop_watching = session.on_lost(lambda: self._changed.set())
        try:
            await self._ask(session, latest_answer)
            await self._wait_for_turn(session, deadline)
            if phase.is_reached:
                raise self._stopped()
            if self._token is None or session.lost:
                raise self._not_granted(session)
        except BaseException:
            self._forget(session)
            if self._asked:
                # Leave the queue, or release the lock if it was granted in the meantime.
                self._start_release(
                    session, CancelAcquire(self._namespace, self._name, self._owner)
                )
            raise
        finally:
            stop_watching()
        return Lease(self._name, self._title, self._token, session)

    async def _ask(self, session: NodeSession, deadline: float) -> None:
        """Request the lock; return once it is granted or this owner is in the queue."""
        time = int(self._clock.wall() * 1e6)
        waits, node = self._wait > 0, self._sync._node
        command = AcquireLock(
            self._namespace, self._name, self._owner, waits, self._limit, node, time
        )
        self._asked = True
        try:
            answer = await self._kernel.log.execute(
                LockMachine, command, timeout=deadline - self._clock.now(), session=session
            )
        except UncertainError as error:
            # Not uncertain for the caller: `CancelAcquire` undoes the request if it was committed.
            raise NoQuorumError(f"{self._title} was not acquired: {error}") from error
        except Exception:  # It was rejected or never sent, so there is nothing to cancel.
            self._asked = False
            raise
        if isinstance(answer, LockAcquired):
            self._token = answer.token
        elif isinstance(answer, LockBusy):
            self._asked = False
            raise UnavailableError(
                f"{self._title} is taken; pass wait=SECONDS to wait for it", reason="taken"
            )

    async def _wait_for_turn(self, session: NodeSession, deadline: float) -> None:
        """Wait in the queue until the lock is granted, the deadline passes or the session ends.

        Raises:
            NoQuorumError: This node no longer follows the log. It would not learn of its grant,
                and the lock would stay taken without an owner.
        """
        while self._token is None and not session.lost:
            self._changed = trio.Event()
            next_check = self._clock.now() + session.ttl
            with self._clock.timeout_at(min(deadline, next_check)) as scope:
                await self._changed.wait()
            if self._clock.now() >= deadline:
                return
            if scope.cancelled_caught:
                with self._clock.timeout_at(deadline):
                    await self._kernel.log.barrier(timeout=session.ttl)

    def _not_granted(self, session: NodeSession) -> MicroosError:
        if session.lost:
            return UnavailableError(
                f"{self._title} was not acquired: this node's session ended while waiting; "
                "try again",
                reason="deadline",
            )
        is_here = any(
            each is not self and each._title == self._title and each._token is not None
            for each in self._sync._locks.values()
        )
        owner = "this node holds it itself" if is_here else "its owner still holds it"
        return UnavailableError(
            f"{self._title} was not free within {self._wait:g} s, because {owner}; try again or "
            "wait longer",
            reason="deadline",
        )

    def _forget(self, session: NodeSession) -> None:
        self._sync._locks.pop((session.id, self._owner), None)

    # Releasing.

    def _release(self, lease: Lease) -> trio.Event:
        """Start to release the lock; return an event that is set once this is committed."""
        lease._released = True
        command = ReleaseLock(self._namespace, self._name, self._owner, lease.token)
        return self._start_release(lease._session, command)

    def _start_release(
        self, session: NodeSession, command: ReleaseLock | CancelAcquire
    ) -> trio.Event:
        done = trio.Event()
        self._kernel.shutdown.leases.expect_release(done)

        async def release() -> None:
            # A failing node cancels the blocks that it holds for other threads, which run on.
            await trio.lowlevel.checkpoint_if_cancelled()
            await self._submit_release(session, command)
            self._kernel.shutdown.leases.settle(done)
            done.set()

        self._kernel.tasks.spawn(release)
        return done

    async def _submit_release(
        self, session: NodeSession, command: ReleaseLock | CancelAcquire
    ) -> None:
        """Submit a command until it is committed or the session has ended, which frees its locks.

        A node whose disk is full or hangs does not see that an entry is committed. So the leader
        answers every attempt after the first. A member that is cut off from it asks another one.
        """
        self._forget(session)
        retries = 0
        while not session.lost:
            with suppress(MicroosError):
                await self._kernel.log.execute(
                    LockMachine,
                    command,
                    timeout=RELEASE_TIMEOUT,
                    session=session,
                    at_leader=retries > 0 or not self._kernel.log.has_leader,
                )
                return
            await self._clock.sleep_until(self._clock.now() + RELEASE_BACKOFF.delay(retries))
            retries += 1
