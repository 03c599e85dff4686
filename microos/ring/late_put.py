"""Completes a put or a delete that a conditional write has overtaken.

    PutOperation ─ refused ─▶ OvertakenPut ─▶ coordinator ─▶ LatePut ─▶ version
                                   └─── no answer ─▶ the writer's own LatePut

Owners refuse a put whose version is below a ballot that they have promised (`promises.py`). Its
writer can't just try again with a higher version. Another owner may have stored the put, and the
conditional write may have read it there and built on it, so the put would take effect twice.

An entry's *base* settles the question. It is the version of the latest put in the entry's history,
and so it never decreases. A Paxos round finds the key's newest entry, and compares:

| the base is | so the put | and the round |
|---|---|---|
| the put's version | has taken effect | renews that entry |
| higher | is ordered just before that later put, unless it took effect earlier | does the same |
| lower | hasn't taken effect | writes the put, with the ballot as its version |

Invariants:

- A round always ends with an entry that a quorum has accepted under its ballot, and whose base is
  at least the put's version. Stray copies of the put are older, and can't take effect any more.
- Rounds are therefore idempotent, and any node may run one. Asking the coordinator only keeps them
  from preempting the key's conditional writes, whose outcomes would then be unknown.
- A round has no condition, so a put never fails with a conflict.
- Purging a tombstone loses its base. A put that is older than a purged tombstone stays uncertain.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from typing import ClassVar

from microos._base.types import Version
from microos.ring.conditional_write import ConditionalWrite
from microos.ring.entry import (
    NO_VERSION,
    base_of,
    first_version_of,
    late_entry,
    version_of,
    version_to_int,
    visible_version_of,
)
from microos.ring.messages import (
    AnyRingResponse,
    CoordinateRequest,
    CoordinateResponse,
    KeyWriteRequest,
    ReplicaCode,
    ReplicaResponse,
    RingRequest,
)
from microos.ring.operation import OWNERS_FULL, RingOperation
from microos.ring.put import unconfirmed_put_error
from microos.ring.ring import ReplicaOwner

COORDINATOR_WAIT = 1.0
"""Seconds that a writer gives the coordinator, which may first have to wait for an update."""


def is_late_put(entry: bytes | None) -> bool:
    """Return whether a coordinator has been sent a put, the only entry that has a version."""
    return version_of(entry) != NO_VERSION


class OvertakenPut(RingOperation, eq=False, kw_only=True):
    """The writer's part: ask the coordinator once, and take over unless it reports success."""

    entry: bytes
    """The put's entry, with its version, and with its expiry on the local clock."""

    response_type: ClassVar[type[AnyRingResponse]] = CoordinateResponse

    def _begin(self, now: float) -> None:
        context = self.context
        coordinator = next(filter(context.is_up, context.ring.current(self.slot)), context.me)
        if coordinator == context.me:
            self._take_over()
        else:
            self._wake_by(now + min(COORDINATOR_WAIT, (self.deadline - now) / 2))
            self._send_to(coordinator)

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        return CoordinateRequest(
            owner.boot,
            self.revision,
            stamp,
            self.slot,
            self.name,
            self._to_wire(self.entry),
            condition=NO_VERSION,
            budget_ms=int(max(0.0, self.wake_at - self.context.now) * 1000.0),
        )

    def on_response(self, owner: ReplicaOwner, response: AnyRingResponse, now: float) -> None:
        assert isinstance(response, CoordinateResponse)
        if response.code == ReplicaCode.OK and not response.error:
            self.context.finish(self, version_to_int(response.version))
        else:
            self._take_over()

    def on_no_response(self, owner: ReplicaOwner, sent: bool, now: float) -> None:
        self._take_over()

    def _on_wake(self, now: float) -> None:
        self._take_over()

    def _take_over(self) -> None:
        self.context.coordinate(self, self._to_wire(self.entry), Version(0), is_update=False)

    def _fail(self, now: float) -> None:
        self.context.finish(self, unconfirmed_put_error(self.entry, acks=0))


class LatePut(ConditionalWrite, eq=False, kw_only=True):
    """The Paxos round for an overtaken put, whose `entry` has the put's first version."""

    always_renews: bool = True
    _is_repairing: bool = False
    """Whether the accept phase resends the local entry under its own ballot, like a read repair."""

    @property
    def accepted(self) -> bytes:
        """The entry with which the round has succeeded."""
        assert self._accepting is not None
        return self._accepting

    def is_settled_by(self, entry: bytes | None) -> bool:
        """Return whether the put is complete once a quorum has voted for `entry`."""
        return base_of(entry) >= version_of(self.entry)

    def version_given(self, entry: bytes | None) -> Version:
        """Return the version to report, once the put has been settled by `entry`."""
        version = version_of(self.entry)
        if first_version_of(entry) == version:  # An earlier round has written this very put.
            version = visible_version_of(entry)
        return version_to_int(version)

    def _begin(self, now: float) -> None:
        # This branch is only an optimization. On a key with many writers, each round's promise
        # would overtake further puts, whose rounds would overtake the next ones, and so on forever.
        # Usually a later put has arrived by now, and collecting votes for it takes no promise.
        is_first_attempt = self._accepting is None and self._ballot == NO_VERSION
        local = self.context.local_entry(self.slot, self.name) if is_first_attempt else None
        self._is_repairing = local is not None and self.is_settled_by(local)
        if local is not None and self._is_repairing:
            self._accept(local, self.version_given(local))
            self._retry_if_lost(now)  # Too few owners may be up.
        else:
            super()._begin(now)

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        if not self._is_repairing:
            return super()._request(owner, stamp)
        entry = self._to_wire(self.accepted)
        return KeyWriteRequest(owner.boot, self.revision, stamp, self.slot, self.name, entry)

    def _on_response(self, owner: ReplicaOwner, response: ReplicaResponse, now: float) -> None:
        if response.code & ReplicaCode.TOO_OLD:
            self._on_rejected(owner, now)
        else:
            super()._on_response(owner, response, now)

    def _decide(self) -> None:
        assert self.entry is not None
        if self.is_settled_by(self._newest):
            self._finish_at_quorum(self.version_given(self._newest))
        elif version_of(self.entry) <= self._gc_watermark:
            # The put may have taken effect and been deleted, and its base purged since.
            error = unconfirmed_put_error(self.entry, acks=0, is_version_unusable=True)
            self.context.finish(self, error)
        else:
            self._accept(late_entry(self.entry, self._ballot), version_to_int(self._ballot))

    def _on_deadline(self, now: float) -> None:
        self._fail(now)  # Even if this round never began, an owner may have the put itself.

    def _fail(self, now: float) -> None:
        assert self.entry is not None
        cause = OWNERS_FULL if self._full_owners else ""
        self.context.finish(self, unconfirmed_put_error(self.entry, self._acks, cause))
