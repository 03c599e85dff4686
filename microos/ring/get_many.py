"""Multi-key reads, in which two replicas of each key must agree on its version.

    the local entry, or another owner's ─┬─ confirmed by a further owner ─▶ entry
                                         └─ any doubt ─▶ `UNDECIDED`

The caller rereads undecided keys individually. This module is the counterpart of `fast_path.py` for
keys that are requested together. Its per-key cost is about a third of the fast path's, because it
doesn't allocate a state object for each key.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from typing import Any, NamedTuple

from msgspec import field

from microos.ring.entry import from_wire, head_of, to_read_result
from microos.ring.fast_path import SlotRouteCache
from microos.ring.get import UNDECIDED
from microos.ring.messages import MultiReadRequest, MultiReadResponse, RingRequest
from microos.ring.operation import RingOperation
from microos.ring.replica import ABSTENTION_HEAD, Replica
from microos.ring.ring import ReplicaOwner

ANY_VERSION = b""
"""A wildcard that matches any version, used when a single owner's response is sufficient."""


class _KeyAssignment(NamedTuple):
    """The keys that one owner is asked about, as indexes into the operation's `names`."""

    full: list[int]
    """The keys whose entries it is to return."""
    head_only: list[int]
    """The keys for which it only has to confirm the version."""


class GetManyOperation(RingOperation, eq=False, kw_only=True):
    """A read of up to `limits.KV_BATCH_MAX` keys.

    The result is a list with an entry, None or `UNDECIDED` for each key.
    """

    replica: Replica
    routes: SlotRouteCache
    names: list[tuple[int, bytes]]
    _results: list[Any] = field(default_factory=list)
    _assignments: dict[ReplicaOwner, _KeyAssignment] = field(default_factory=dict)
    _first_heads: dict[int, bytes] = field(default_factory=dict)
    """The first version reported for each key that has no local replica, by index."""
    _entries: dict[int, bytes | None] = field(default_factory=dict)
    """The entry received for each key that has no local replica, by index."""

    response_type = MultiReadResponse

    def _begin(self, now: float) -> None:
        self._results = [UNDECIDED] * len(self.names)
        self._assignments = {}
        self._first_heads = {}
        self._entries = {}
        self._assign_keys(int(now * 1000.0))
        self._wake_by(now + self.context.hedge_delay)
        self._send_to_all(tuple(self._assignments))
        self._end_if_complete()

    def _assign_keys(self, now_ms: int) -> None:
        """Decide which owners to ask about each key.

        A key that nobody is asked about stays undecided, unless the local replica alone suffices.
        """
        store = self.replica.store
        synced = self.replica.synced
        promises = self.replica.promises
        for index, (slot, name) in enumerate(self.names):
            route = self.routes.for_slot(slot)
            if route is None or (route.is_owner and slot not in synced):
                continue  # The slot isn't settled, or our own replica can't vote yet.

            if route.is_owner and (self.consistency_one or route.needed == 0):
                # The local replica suffices.
                entry = store.use(slot, name, now_ms)
                if not promises.is_in_doubt(slot, name, entry):
                    self._results[index] = None if entry is None else to_read_result(entry, now_ms)
                continue

            needed = 1 if self.consistency_one else route.needed  # Not counting this node.
            others = route.readable(needed)
            if needed > len(others):
                continue  # Too few owners are up.
            quorum = needed + 1 if route.is_owner else needed
            if quorum > 2:
                continue  # `_compare` can only match an entry against one other replica.

            if route.is_owner:
                # We have the entry, and another owner confirms its version.
                confirmer = self._choose(others)
                self._assignments[confirmer].head_only.append(index)
            elif quorum == 1:
                # One owner sends the entry. Nobody has to confirm it, so any version will do.
                source = self._choose(others)
                self._assignments[source].full.append(index)
                self._first_heads[index] = ANY_VERSION
            else:
                # One owner sends the entry, and another one confirms its version.
                source = self._choose(others)
                self._assignments[source].full.append(index)
                confirmer = self._choose(others, exclude=source)
                self._assignments[confirmer].head_only.append(index)

    def _choose(
        self, owners: tuple[ReplicaOwner, ...], exclude: ReplicaOwner | None = None
    ) -> ReplicaOwner:
        """Pick an owner other than `exclude`, and give it an assignment unless it has one.

        Owners that are already being queried are preferred, because that saves requests.
        """
        assignments = self._assignments
        for owner in owners:
            if owner in assignments and owner is not exclude:
                return owner
        # Rotate the starting replica to balance the read load.
        start = self.number % len(owners)
        owner = owners[start] if owners[start] is not exclude else owners[start - 1]
        assignments[owner] = _KeyAssignment(full=[], head_only=[])
        return owner

    def _request(self, owner: ReplicaOwner, stamp: int) -> RingRequest:
        full, head_only = self._assignments[owner]
        names = tuple([self.names[index] for index in full + head_only])
        return MultiReadRequest(owner.boot, self.revision, stamp, names, entries=len(full))

    def _on_response(self, owner: ReplicaOwner, response: MultiReadResponse, now: float) -> None:
        full, head_only = self._assignments[owner]
        now_ms = int(now * 1000.0)
        # The response only has as many of the entries as fit in a page.
        for index, entry in zip(full, response.entries, strict=False):
            self._entries[index] = None if entry is None else from_wire(entry, now_ms)
        if len(response.heads) == len(full) + len(head_only):
            self._compare(full + head_only, response.heads, now_ms)
        self._end_if_complete()

    def _compare(self, indexes: list[int], heads: tuple[bytes, ...], now_ms: int) -> None:
        """Record the results for the keys whose replicas agree.

        Args:
            indexes: The positions in `names` of the keys that one owner was asked about.
            heads: The *head* (version and flags) that it reported for each of them.
        """
        slot_revisions = self.context.ring.positions  # When each slot last changed.
        store = self.replica.store
        synced = self.replica.synced
        promises = self.replica.promises
        has_lasting_doubts = promises.has_lasting_doubts

        for index, head in zip(indexes, heads, strict=True):
            slot, name = self.names[index]
            if head == ABSTENTION_HEAD or slot_revisions[slot] > self.revision:
                continue  # The owner has abstained, or the slot has changed since we asked.

            # Find the entry that this owner's head has to confirm.
            if slot in synced:
                entry = store.use(slot, name, now_ms)  # We have a replica of our own.
                may_be_in_doubt = slot in promises.open or has_lasting_doubts
                if may_be_in_doubt and promises.is_in_doubt(slot, name, entry):
                    continue
            elif index not in self._first_heads:
                self._first_heads[index] = head
                continue  # This is the first of two responses, so wait for the other.
            elif self._first_heads[index] not in (ANY_VERSION, head):
                continue  # The two owners disagree.
            elif index not in self._entries:
                continue  # The entry didn't fit in its response.
            else:
                entry = self._entries[index]

            if head == head_of(entry):
                self._results[index] = None if entry is None else to_read_result(entry, now_ms)

    def on_no_response(self, owner: ReplicaOwner, sent: bool, now: float) -> None:
        self._outstanding.discard(owner)
        self._end_if_complete()

    def _owner_failed(self, owner: ReplicaOwner, now: float) -> None:
        self._end_if_complete()

    def _on_wake(self, now: float) -> None:
        """Stop waiting for a slow owner. The caller rereads the undecided keys individually."""
        self.context.finish(self, self._results)

    def _end_if_complete(self) -> None:
        if not self._outstanding:
            self.context.finish(self, self._results)
