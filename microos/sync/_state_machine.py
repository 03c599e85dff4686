"""State machine 1: locks, each with its owners and a FIFO queue of waiters.

                 acquire                       release, cancel, end of session,
                                               forced release
    (no record) ─────────▶ owned by X, token ──────────────────────────────▶ first waiter owns it,
                                                                             or no record

Each owner specifies a limit on the number of concurrent owners, and the lowest limit applies. This
single rule covers three kinds of lock:

| lock | limit |
|---|---|
| exclusive | 1 |
| semaphore | its size |
| shared, for readers | `limits.LOCK_OWNERS_MAX` |

Locks are granted in strict FIFO order, so readers can't starve a writer.

Fencing tokens increase strictly across all grants of all locks. A token is normally the index of
the Raft log entry that granted the lock. Because one entry can grant many locks, the actual token
is the greater of that index and the previous token plus one. The latest token is part of the
replicated state, so it survives snapshots and restarts.

When a session ends, its pending requests are dequeued before its locks are reassigned, so that a
lock is never granted to a session that has already ended.

Releasing a lock and granting it to the next waiter happen in one atomic step, so waiters never need
to poll.

A forced release names the fencing token of the grant that it ends, so it can never hit a later
owner. Unlike an expiry, it doesn't wait until the owner has stopped, and only fencing protects the
resource until the owner learns of it.

Source: Burrows, "The Chubby lock service" (OSDI 2006), §2.4 (sequencers). Unlike etcd, which
builds locks on watched keys, we keep the queue in the state machine.
"""

import math
from collections import OrderedDict
from itertools import islice

import msgspec

from microos._base import limits
from microos._base.ordered_set import OrderedSet
from microos._base.security.audit import AuditSnapshot, AuditTrail
from microos._base.types import FencingToken, SessionId, pack_position
from microos.errors import ConflictError, LimitError, OverloadedError, RejectedError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import RoutineEntry, SessionEvent, TypedStateMachine
from microos.sync._messages import (
    LEADERS,
    AcquireCancelled,
    AcquireLock,
    CancelAcquire,
    Command,
    ForceRelease,
    LockAcquired,
    LockBusy,
    LockFreed,
    LockGranted,
    LockLost,
    LockOwner,
    LockQueued,
    LockReleased,
    LockUsage,
    LockWaiter,
    ReleaseLock,
    Result,
    lock_resource,
)

NUMBER = 1

_Key = tuple[str, str]
"""A lock's namespace and name."""

_Owner = tuple[SessionId, int]
"""A session and an owner number within it."""


class _LockClaim(msgspec.Struct, frozen=True, array_like=True):
    """An owner of a lock, or a waiter in its queue."""

    session: SessionId
    owner: int
    number: int
    """An owner's fencing token, or the index of the log entry that queued a waiter."""
    limit: int
    """The maximum total number of owners allowed while this claim holds the lock."""
    node: str
    """The name of the claimant's node."""
    clock: int
    """The offset from Raft log time to Unix time on the claimant's clock, in microseconds."""
    reserved: str = ""
    """Unused. It keeps the later fields at their positions in stored data."""
    time: int = 0
    """The Raft log time at which the lock was granted or the waiter was queued, in microseconds."""
    host: str = ""
    pid: int = 0
    warn_after: float = 0.0
    rank: int = 0

    @property
    def token(self) -> FencingToken:
        """An owner's fencing token. A waiter has none."""
        return FencingToken(self.number)

    @property
    def since(self) -> float:
        """`time` as Unix time on the claimant's clock."""
        return (self.clock + self.time) / 1e6


class _LockState(msgspec.Struct):
    owners: dict[_Owner, _LockClaim] = msgspec.field(default_factory=dict)
    waiters: OrderedDict[_Owner, _LockClaim] = msgspec.field(default_factory=OrderedDict)
    """The waiters in order of arrival."""
    gave_up: int = 0
    """See `LockUsage`. Waiters time out, so the queue of a stuck lock is often empty."""


class _LockSnapshot(msgspec.Struct, frozen=True, array_like=True):
    namespace: str
    name: str
    owners: tuple[_LockClaim, ...]
    waiters: tuple[_LockClaim, ...]
    gave_up: int = 0


class _Revocation(msgspec.Struct, frozen=True, array_like=True):
    """An owner that has lost its lock to a forced release, in the form that snapshots store."""

    claimant: _Owner


class _LockTableSnapshot(msgspec.Struct, frozen=True, array_like=True):
    last_token: FencingToken = FencingToken(0)
    locks: tuple[_LockSnapshot, ...] = ()
    revoked: tuple[_Revocation, ...] = ()
    audit: AuditSnapshot | None = None


class LockStateMachine(TypedStateMachine[Command, Result, _LockTableSnapshot]):
    """The replicated state machine that tracks all of the cluster's locks."""

    number = NUMBER
    name = "locks"

    def __init__(self) -> None:
        self._locks: dict[_Key, _LockState] = {}
        """The locks that have at least one owner."""
        self._claims_by_session: dict[SessionId, OrderedSet[tuple[_Key, int]]] = {}
        """The key and the owner number of each session's claims."""
        self._last_token = FencingToken(0)
        """The token of the most recent grant of any lock."""
        self._revoked: OrderedSet[_Owner] = OrderedSet()
        """The owners that most recently lost a lock by force, oldest first.

        A waiter whose node skips both the grant and the forced release, because it restores a
        snapshot, would otherwise keep waiting forever.
        """
        self.audit = AuditTrail(limits.FORCED_RELEASES)
        self.granted_at = 0
        """The Raft log time of the last grant that this node applied. It isn't replicated."""

    def execute(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> Result:
        """Apply one command. Cost: O(owners), or O(waiters) for a repeated `AcquireLock`."""
        for text in (command.namespace, command.name):
            if len(text) > limits.LOCK_NAME_LENGTH:
                raise LimitError(
                    f"lock name and namespace must each be at most {limits.LOCK_NAME_LENGTH} "
                    f"characters long, got {len(text)}"
                )
        if not command.name:
            raise RejectedError("lock name must not be empty")

        result = self._perform(command, session, stamp, events)
        if command.namespace != LEADERS:  # Any node may be watching an election.
            affected = {each.session for each in events if isinstance(each, SessionEvent)}
            events.append(RoutineEntry(stamp.index, tuple(sorted(affected - {session}))))
        return result

    def _perform(
        self, command: Command, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> Result:
        match command:
            case AcquireLock():
                return self._acquire(session, command, stamp, events)
            case ReleaseLock():
                return self._release(session, command, stamp, events)
            case CancelAcquire():
                return self._cancel(session, command, stamp, events)
            case ForceRelease():
                return self._force_release(command, stamp, events)

    def _acquire(
        self, session: SessionId, body: AcquireLock, stamp: CommandStamp, events: list[object]
    ) -> Result:
        """Grant the lock if it has room, and otherwise queue the request or turn it down."""
        key = (body.namespace, body.name)
        claimant = (session, body.owner)
        lock = self._locks.get(key) or _LockState()
        # A repeated request only reports where its owner stands.
        if claimant in lock.owners:
            return LockAcquired(lock.owners[claimant].token)
        if claimant in lock.waiters:
            return LockQueued(1 + list(lock.waiters).index(claimant))

        # A lock without owners isn't in the table, so this request would add one.
        if not lock.owners and len(self._locks) >= limits.LOCKS_MAX:
            raise LimitError(
                f"cannot acquire lock {body.name!r}: the limit of {limits.LOCKS_MAX} locks has "
                "been reached; release unused locks first",
                reason="count",
            )

        # Both this request's limit and those of the current owners apply. Nobody overtakes a
        # waiter, so that readers can't starve a writer.
        claim = _new_claim(session, body, stamp)
        limit = min(claim.limit, _lowest_owner_limit(lock))
        has_room = not lock.waiters and len(lock.owners) < limit
        if not has_room and not body.wait:
            return LockBusy()
        if len(lock.waiters) >= limits.LOCK_WAITERS_MAX:
            raise OverloadedError(
                f"lock {body.name!r} has reached the limit of {limits.LOCK_WAITERS_MAX} waiters; "
                "try again later"
            )

        # Every request joins the queue, because `_grant` takes the next owner from there.
        lock.waiters[claimant] = claim
        self._locks[key] = lock
        self._index_claim(key, claim)
        if has_room:
            self._grant(key, stamp, events)
            return LockAcquired(lock.owners[claimant].token)
        return LockQueued(len(lock.waiters))

    def _release(
        self, session: SessionId, body: ReleaseLock, stamp: CommandStamp, events: list[object]
    ) -> Result:
        key = (body.namespace, body.name)
        claimant = (session, body.owner)
        lock = self._locks.get(key)
        if lock is None or claimant not in lock.owners or lock.owners[claimant].token != body.token:
            return LockReleased(freed=False)
        self._free(key, claimant, stamp, events)
        return LockReleased(freed=True)

    def _cancel(
        self, session: SessionId, body: CancelAcquire, stamp: CommandStamp, events: list[object]
    ) -> Result:
        key = (body.namespace, body.name)
        claimant = (session, body.owner)
        lock = self._locks.get(key)
        if lock is None:
            return AcquireCancelled(freed=False)
        if claimant in lock.owners:
            self._free(key, claimant, stamp, events)
            return AcquireCancelled(freed=True)
        if claimant in lock.waiters:
            del lock.waiters[claimant]
            lock.gave_up += 1
            self._unindex_claim(key, claimant)
            self._grant(key, stamp, events)  # The next waiters may be able to share the lock.
        return AcquireCancelled(freed=False)

    def _force_release(
        self, body: ForceRelease, stamp: CommandStamp, events: list[object]
    ) -> Result:
        """Evict the owner that has a given fencing token, and record who did so."""
        key = (body.namespace, body.name)
        lock = self._locks.get(key) or _LockState()
        # Matching on the token ensures that the command never hits a later owner.
        evicted = next((each for each in lock.owners.values() if each.token == body.token), None)
        if evicted is None:
            state = "has a different holder" if lock.owners else "is free"
            raise ConflictError(
                f"lock {body.name!r} in the namespace {body.namespace!r} is not held with the "
                f"fencing token {body.token} and {state}, so nothing was released; `microos locks` "
                "lists the current holders",
                reason="version",
            )

        claimant = (evicted.session, evicted.owner)
        self._remember_revoked(claimant)
        self._audit_forced_release(body, evicted, stamp)
        events.append(LockLost(*key, *claimant, body.token, evicted.node))
        self._remove_owner(key, claimant, stamp, events)
        return LockReleased(freed=True)

    def _remember_revoked(self, claimant: _Owner) -> None:
        """Record an eviction for a node that restores a snapshot, and so misses `LockLost`."""
        self._revoked.add(claimant)
        if len(self._revoked) > limits.FORCED_RELEASES:
            oldest = next(iter(self._revoked))
            self._revoked.remove(oldest)

    def _audit_forced_release(
        self, body: ForceRelease, owner: _LockClaim, stamp: CommandStamp
    ) -> None:
        action = "force-release election" if body.namespace == LEADERS else "force-release lock"
        details = f"held by {owner.node} (process {owner.pid} on {owner.host}), token {body.token}"
        if body.reason:
            details += f": {body.reason}"
        position = pack_position(stamp.epoch, stamp.index)
        resource = lock_resource(body.namespace, body.name)
        self.audit.append(body.audit_context.record(position, action, resource, details))

    def on_sessions_ended(
        self, sessions: tuple[SessionId, ...], stamp: CommandStamp
    ) -> tuple[object, ...]:
        """Remove ended sessions from all locks, and then grant those locks to the next waiters.

        Cost: O(locks that these sessions hold or are waiting for).
        """
        events: list[object] = []
        changed: OrderedSet[_Key] = OrderedSet()
        for session in sessions:
            claims = self._claims_by_session.get(session, OrderedSet())
            # A replica that has restored a snapshot has these in another order. Sort them, or the
            # replicas would hand out different fencing tokens below.
            for key, owner_number in sorted(claims):
                self._unindex_claim(key, (session, owner_number))
                lost = self._drop_claim(key, (session, owner_number))
                events.append(lost)
                changed.add(key)

        # Grant only now, or a lock could go to a session that ends in the same entry.
        for key in changed:
            self._grant(key, stamp, events)
        return tuple(events)

    def _drop_claim(self, key: _Key, claimant: _Owner) -> LockLost:
        """Remove an owner or a waiter without granting the lock, and return the event for it."""
        lock = self._locks[key]
        if claimant in lock.owners:
            owner = lock.owners.pop(claimant)
            lock.gave_up = 0  # This counts from the last change of owners.
            return LockLost(*key, *claimant, owner.token, owner.node)
        del lock.waiters[claimant]
        return LockLost(*key, *claimant, FencingToken(0))  # A waiter has no token.

    # Ownership changes.

    def _free(self, key: _Key, claimant: _Owner, stamp: CommandStamp, events: list[object]) -> None:
        owner = self._locks[key].owners[claimant]
        events.append(LockFreed(*key, *claimant, owner.token))
        self._remove_owner(key, claimant, stamp, events)

    def _remove_owner(
        self, key: _Key, claimant: _Owner, stamp: CommandStamp, events: list[object]
    ) -> None:
        lock = self._locks[key]
        del lock.owners[claimant]
        lock.gave_up = 0
        self._unindex_claim(key, claimant)
        self._grant(key, stamp, events)

    def _grant(self, key: _Key, stamp: CommandStamp, events: list[object]) -> None:
        """Grant a lock to as many waiters as the limits allow, or delete it if it is unused.

        Cost: O(owners).
        """
        lock = self._locks[key]
        limit = _lowest_owner_limit(lock)
        while lock.waiters:
            claimant, waiter = next(iter(lock.waiters.items()))
            limit = min(limit, waiter.limit)
            if len(lock.owners) >= limit:
                return
            del lock.waiters[claimant]
            token = self._next_token(stamp)
            lock.owners[claimant] = msgspec.structs.replace(waiter, number=token, time=stamp.time)
            lock.gave_up = 0
            self.granted_at = stamp.time
            events.append(LockGranted(*key, *claimant, token, waiter.limit))
        if not lock.owners:
            del self._locks[key]

    def _next_token(self, stamp: CommandStamp) -> FencingToken:
        # A fencing token exceeds the Raft log index by at most the number of waiters. Each waiter
        # was enqueued by a separate log entry, so tokens can't grow faster than the log.
        token = max(pack_position(stamp.epoch, stamp.index), self._last_token + 1)
        self._last_token = FencingToken(token)
        return self._last_token

    def _index_claim(self, key: _Key, claim: _LockClaim) -> None:
        self._claims_by_session.setdefault(claim.session, OrderedSet()).add((key, claim.owner))

    def _unindex_claim(self, key: _Key, claimant: _Owner) -> None:
        session, owner = claimant
        claims = self._claims_by_session[session]
        del claims[key, owner]
        if not claims:
            del self._claims_by_session[session]

    # Local reads of this node's applied state.

    def owner(self, namespace: str, name: str) -> LockOwner | None:
        """Return the owner that acquired a lock first, or None if the lock is free."""
        lock = self._locks.get((namespace, name))
        if lock is None:
            return None
        owners = tuple(lock.owners.values())  # Copy, since this may run in another thread.
        return _owner_info((namespace, name), lock, owners[0]) if owners else None

    def token_of(
        self, namespace: str, name: str, session: SessionId, owner: int
    ) -> FencingToken | None:
        """Return an owner's fencing token, or None if it doesn't hold the lock."""
        lock = self._locks.get((namespace, name))
        if lock is None:
            return None
        claim = lock.owners.get((session, owner))
        return None if claim is None else claim.token

    def owners(self) -> tuple[LockOwner, ...]:
        """Return the owners of all locks, sorted by namespace and name. Cost: O(n log n)."""
        return tuple(
            _owner_info(key, lock, owner)
            for key, lock in sorted(self._locks.items(), key=lambda item: item[0])
            for owner in lock.owners.values()
        )

    def is_revoked(self, session: SessionId, owner: int) -> bool:
        """Return whether an owner has recently lost its lock to a forced release."""
        return (session, owner) in self._revoked

    def waiters(self, namespace: str, name: str, limit: int) -> tuple[LockWaiter, ...]:
        """Return the first `limit` waiters of a lock."""
        lock = self._locks.get((namespace, name))
        claims = islice(lock.waiters.values(), limit) if lock else ()
        return tuple(LockWaiter(each.node, each.host, each.pid, each.since) for each in claims)

    def best_candidate(self, election: str) -> _LockClaim | None:
        """Return an election's first waiter with the lowest rank. Cost: O(waiters)."""
        lock = self._locks.get((LEADERS, election))
        waiters = lock.waiters.values() if lock else ()
        return min(waiters, key=lambda waiter: waiter.rank, default=None)

    def usage(self, log_time: float | None, unix_time: float) -> list[LockUsage]:
        """Return the age of every lease, in no particular order. Cost: O(owners).

        Args:
            log_time: The current Raft log time in microseconds. If it is unknown, the ages are
                computed from `unix_time` and are subject to clock skew.
        """
        usage = []
        for key, lock in self._locks.items():
            namespace, _ = key
            for owner in lock.owners.values():
                age = unix_time - owner.since if log_time is None else (log_time - owner.time) / 1e6
                warn_after = math.inf if namespace == LEADERS else owner.warn_after
                info = _owner_info(key, lock, owner)
                usage.append(LockUsage(info, max(0.0, age), warn_after, lock.gave_up))
        return usage

    # Snapshots and invariants.

    def dump(self) -> _LockTableSnapshot:
        locks = [_snapshot_of(key, lock) for key, lock in self._locks.items()]
        revoked = tuple(map(_Revocation, self._revoked))
        return _LockTableSnapshot(self._last_token, tuple(locks), revoked, self.audit.snapshot())

    def load(self, state: _LockTableSnapshot) -> None:
        locks: dict[_Key, _LockState] = {}
        self.audit = AuditTrail(limits.FORCED_RELEASES, state.audit)
        self._revoked = OrderedSet(each.claimant for each in state.revoked)
        self._claims_by_session = {}
        self._last_token = state.last_token
        for frozen in state.locks:
            key = (frozen.namespace, frozen.name)
            lock = locks[key] = _LockState(gave_up=frozen.gave_up)
            for owner in frozen.owners:
                lock.owners[owner.session, owner.owner] = owner
            for waiter in frozen.waiters:
                lock.waiters[waiter.session, waiter.owner] = waiter
            for claim in (*frozen.owners, *frozen.waiters):
                self._index_claim(key, claim)
        self._locks = locks  # Other threads must never see a partially loaded table.

    def check(self) -> None:
        """Assert all invariants. Cost: O(owners + waiters)."""
        assert len(self._locks) <= limits.LOCKS_MAX
        assert len(self._revoked) <= limits.FORCED_RELEASES
        for lock in self._locks.values():
            _check_lock(lock)

        # No token has been granted twice, and the next one will be greater than all of them.
        tokens = [owner.token for lock in self._locks.values() for owner in lock.owners.values()]
        assert len(set(tokens)) == len(tokens)
        assert max(tokens, default=0) <= self._last_token

        # The index by session holds every claim, nothing else, and no empty entries.
        claim_count = 0
        for key, lock in self._locks.items():
            for session, owner_number in (*lock.owners, *lock.waiters):
                assert (key, owner_number) in self._claims_by_session[session]
                claim_count += 1
        assert claim_count == sum(len(claims) for claims in self._claims_by_session.values())
        assert all(self._claims_by_session.values())


def _new_claim(session: SessionId, body: AcquireLock, stamp: CommandStamp) -> _LockClaim:
    """Return the claim with which a request waits in a lock's queue."""
    return _LockClaim(
        session=session,
        owner=body.owner,
        number=stamp.index,
        limit=min(body.limit, limits.LOCK_OWNERS_MAX),
        node=body.node,
        clock=body.time - stamp.time,
        time=stamp.time,
        host=body.host,
        pid=body.pid,
        warn_after=body.warn_after,
        rank=body.rank,
    )


def _check_lock(lock: _LockState) -> None:
    """Assert the invariants of a single lock."""
    assert 0 < len(lock.owners) <= _lowest_owner_limit(lock)
    assert not lock.owners.keys() & lock.waiters.keys()
    assert len(lock.waiters) <= limits.LOCK_WAITERS_MAX

    # Waiters are queued in the order of their log entries.
    log_indexes = [waiter.number for waiter in lock.waiters.values()]
    assert log_indexes == sorted(set(log_indexes))

    # The first waiter is only kept waiting if a limit leaves no room for it.
    if lock.waiters:
        first = next(iter(lock.waiters.values()))
        assert len(lock.owners) >= min(first.limit, _lowest_owner_limit(lock))


def _snapshot_of(key: _Key, lock: _LockState) -> _LockSnapshot:
    owners = tuple(lock.owners.values())
    waiters = tuple(lock.waiters.values())
    return _LockSnapshot(*key, owners, waiters, lock.gave_up)


def _lowest_owner_limit(lock: _LockState) -> int:
    """Return the lowest limit among a lock's current owners. Cost: O(owners)."""
    return min((owner.limit for owner in lock.owners.values()), default=limits.LOCK_OWNERS_MAX)


def _owner_info(key: _Key, lock: _LockState, owner: _LockClaim) -> LockOwner:
    return LockOwner(
        *key,
        owner.node,
        owner.token,
        owner.since,
        len(lock.waiters),
        owner.session,
        owner.owner,
        owner.host,
        owner.pid,
    )
