"""Invariants of the KV store, checked against the operation history and the state of the cores.

| invariant | meaning |
|---|---|
| kv.hidden | when an operation is acknowledged, every read quorum includes its version |
| kv.stale_read | a read returns no version older than one acknowledged before it began |
| kv.order | a write gets a higher version than all acknowledged before it began |
| kv.written_twice | at most one conditional write replaces a version |
| kv.absent_once | between two writes that require an absent key, the key was deleted |
| kv.linearizable | some sequential order of the operations on a key explains every result |
| kv.no_effect | a value is never read if its write failed without effect |
| kv.provenance | every value read was written to this key; a version has one value |
| kv.version | readers see a value under the version that its writer got |
| kv.all_clear | no node reports full replication while a replica is missing |
| kv.settled_early | new owners take over a slot only after a quorum of them is in sync |
| kv.settled | at the end every slot has settled on running owners |
| kv.replicas, kv.lost | at the end all replicas agree, and no acknowledged write is lost |
| kv.service, kv.deadline | operations succeed in the quiet tail; each ends by its deadline |

The rules apply to operations at `quorum` only. `kv.hidden` implies most of the others and detects a
violation immediately, before any client reads. It requires the version to be in every read quorum
under every node's view of the ring, which rules out disjoint quorums.

The store is in memory, so a slot may lose data if a write quorum of its owners crashes before being
replaced, or if one of two owners has exited and the other is fenced. Operations that started before
the slot recovered are exempt from the checks. An owner that has saved its replicas only counts as
crashed once a slot settles without its successor, so a history continues across a graceful restart.
"""

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from math import inf

from microos.ring.core import StoreCore
from microos.ring.entry import is_tombstone, version_of, version_to_int
from microos.ring.epochs import RingState
from microos.ring.quorum import quorum_size
from microos.ring.ring import ReplicaOwner, ReplicaSet
from microos.testing._sim.simulation import MILLISECOND, SECOND, Simulation
from tests.support.simulator.checkers.counters import CounterChecker
from tests.support.simulator.checkers.linearizability import ANY, Step, first_impossible
from tests.support.simulator.workloads.store_history import KvOperation, place_of

REPORTED = 12
"""How many preceding operations a linearizability failure lists."""

TTL_FRACTION = 0.9
"""Fraction of its TTL after which a value may expire, allowing for clock drift."""

CHECK_EVERY = SECOND // 4
"""Nanoseconds between checks of the replication status that nodes report."""

Known = tuple[int, KvOperation]
"""A version and the operation that wrote or read it."""


class KvChecker:
    """Checks the KV store of one run.

    Args:
        keys: All keys that the workload uses.
        cores: Returns the store cores of all running processes.
    """

    def __init__(
        self,
        sim: Simulation,
        keys: Sequence[bytes],
        cores: Callable[[], Mapping[ReplicaOwner, StoreCore]],
    ) -> None:
        self._sim = sim
        self._keys = keys
        self._store_cores = cores
        self._slots = dict.fromkeys(place_of(key)[0] for key in keys)
        self.history: list[KvOperation] = []
        self._operations: dict[bytes, list[KvOperation]] = {key: [] for key in keys}
        self.state = RingState()
        """The committed state of the ring."""
        self._departed: dict[ReplicaOwner, int] = {}
        """Owners whose process has exited, with the exit time in nanoseconds."""
        self._saved: set[ReplicaOwner] = set()
        """Owners that have saved their replicas as they stopped."""
        self._epochs: dict[int, int] = {}
        """The commit time of each ring epoch, in nanoseconds."""
        self.has_faulty_member = False
        """Whether a member may have lied that an owner has exited, which costs a replica too."""
        self._lost_until: dict[int, float] = {}
        """When each slot's latest data loss ended, in nanoseconds, or inf if it is ongoing."""
        self._ends: dict[bytes, list[int]] = {key: [] for key in keys}
        """For each key, the end times of its checked operations in ascending order."""
        self._newest: dict[bytes, list[Known]] = {key: [] for key in keys}
        """For each key, the highest version known at each of those times."""
        self._value_of: dict[tuple[bytes, int], int] = {}
        """Maps a key and version to its value, the number of the operation that wrote it."""
        self._visible_version_of: dict[tuple[bytes, int], int] = {}
        """Maps a key and version to the version that users see, which differs after a renewal."""
        self._absences: set[tuple[bytes, int]] = set()
        """The keys and versions of the tombstones that were read."""
        self._replaced_by: dict[tuple[bytes, int], KvOperation] = {}
        """Maps a key and version to the conditional write that replaced it."""
        self._seen: dict[int, KvOperation] = {}
        """Maps each value to the first operation that read it."""
        self.counters = CounterChecker(sim, self.is_intact)
        sim.after(CHECK_EVERY, self._check_reported_replication)

    def _fail(self, invariant: str, detail: str, kind: str = "safety") -> None:
        self._sim.fail(kind, f"kv.{invariant}", detail)

    # The ring and its owners.

    def moved(self, state: RingState) -> None:
        """Handle a committed ring change."""
        if state is not self.state:
            if state.number != self.state.number:
                self._sim.sometimes("ring.epoch")
                self._epochs[state.number] = self._sim.now
            before, self.state = self.state, state
            for slot in self._slots:
                # A restored slot is joint although its replica set stays the same.
                has_settled = before.next[slot] and not state.next[slot]
                has_settled = has_settled and state.current[slot] == before.next[slot]
                # A slot that has really lost its quorum may be reset, and has nothing to copy.
                is_reset = state.resets[slot] != before.resets[slot]
                row = before.current[slot]
                remaining = set(row) - self._gone(before) - self._saved
                is_given_up = len(row) - len(remaining) >= quorum_size(len(row))
                if has_settled and is_given_up:
                    self._mark_lost(slot)
                # After a graceful stop, an owner that the ring has removed as dead is given up too.
                if not self._saved.isdisjoint(row):
                    remaining &= {member.owner for member in self.state.members}
                if has_settled and is_reset and len(remaining) < quorum_size(len(row)):
                    self._mark_lost(slot)
                elif has_settled:
                    self._check_new_owners(slot)
            self._find_losses()

    def _check_new_owners(self, slot: int) -> None:
        """Check `kv.settled_early`. Owners whose process has exited count as in sync."""
        row, cores = self.state.current[slot], self._store_cores()
        partial = [
            owner for owner in row if owner in cores and not cores[owner].replica.is_in_sync(slot)
        ]
        if len(row) - len(partial) < quorum_size(len(row)):
            self._fail("settled_early", f"slot {slot}: the replicas on {partial} are not in sync")

    def saved(self, owner: ReplicaOwner) -> None:
        self._saved.add(owner)

    def crashed(self, owner: ReplicaOwner) -> None:
        self._departed[owner] = self._sim.now
        self._find_losses()

    def _check_reported_replication(self) -> None:
        """Compare the replication status that each node reports with the actual one.

        A node may not have detected a recent failure yet, but it must account for every owner that
        died before its ring epoch began.
        """
        self._sim.after(CHECK_EVERY, self._check_reported_replication)
        cores = self._store_cores()
        for core in cores.values():
            if core.under_replicated:
                continue
            self._sim.sometimes("kv.all_clear")
            epoch = core.ring.number
            for owner in core.ring.holdings:
                other = cores.get(owner)
                if other is None:
                    missing = self._departed.get(owner, 0) < self._epochs[epoch]
                else:
                    missing = other.ring.number <= epoch and other.in_sync_epoch < epoch
                if missing:
                    self._fail(
                        "all_clear", f"{core.me} in ring epoch {epoch}: {owner} lacks replicas"
                    )

    def _gone(self, state: RingState) -> set[ReplicaOwner]:
        crashed = self._departed.keys() - self._saved
        return {*crashed, *(state.decommissioned if self.has_faulty_member else ())}

    def _mark_lost(self, slot: int) -> None:
        self._lost_until[slot] = inf
        for key in self._keys:
            if place_of(key)[0] == slot:
                self._ends[key].clear()
                self._newest[key].clear()

    def _find_losses(self) -> None:
        gone = self._gone(self.state)
        for slot in self._slots:
            row = self.state.current[slot]
            lost = bool(row) and sum(o in gone for o in row) >= quorum_size(len(row))
            if lost:
                self._mark_lost(slot)
            elif self._lost_until.get(slot) == inf:
                self._lost_until[slot] = self._sim.now
                self._sim.sometimes("kv.replicas_lost")

    def _is_checked(self, operation: KvOperation) -> bool:
        """Return whether the operation began after the latest data loss of its slot."""
        return self.is_intact(operation.slot, operation.begun_ns)

    def is_intact(self, slot: int, since_ns: int) -> bool:
        """Return whether the slot of one of the keys has lost no data since a time."""
        return since_ns > self._lost_until.get(slot, -1)

    # Operations.

    def began(self, operation: KvOperation) -> None:
        """Assign a number to an operation and add it to the history."""
        operation.number = len(self.history)
        self.history.append(operation)
        self._operations[operation.key].append(operation)

    def ended(self, operation: KvOperation) -> None:
        """Check a completed operation."""
        operation.ended_ns = self._sim.now
        what = f"{operation.kind} {operation.outcome}"
        self._sim.sometimes(f"kv.{what}")
        self._sim.trace("kv", operation.client, what, operation.version.to_bytes(16, "big"))
        if operation.outcome in ("unavailable", "conflict") and operation.number in self._seen:
            reader = self._seen[operation.number]
            self._fail("no_effect", f"{operation} failed, but its value was read: {reader}")
        if operation.outcome != "ok":
            return
        if operation.kind == "get":
            self._visible_version_of[operation.key, operation.version] = operation.visible_version
            if operation.is_absent:
                self._absences.add((operation.key, operation.version))
            self._read(operation)
        elif operation.kind == "put":
            self._name(operation, operation.number)
        if operation.one or not self._is_checked(operation):
            return
        self._compare(operation)
        if operation.version and not (operation.kind == "get" and operation.is_absent):
            self._check_visible(operation)
        if operation.condition is not None:
            self._conditional(operation)
        self._remember(operation)

    def _read(self, read: KvOperation) -> None:
        """Check that the value was written to this key, by a write that may have succeeded."""
        if read.found is None:
            return
        if not 0 <= read.found < len(self.history):
            self._fail("provenance", f"{read} found a value that was never written")
            return
        writer = self.history[read.found]
        if writer.key != read.key or writer.kind != "put":
            self._fail("provenance", f"{read} found the value of {writer}")
        if writer.outcome in ("unavailable", "conflict"):
            self._fail("no_effect", f"{read} found the value of a failed write: {writer}")
        if (
            writer.outcome == "ok"
            and writer.ended_ns is not None
            and writer.ended_ns < read.begun_ns
            and not (read.one or writer.one)
            and self._is_checked(writer)
            and writer.visible_version != read.visible_version
        ):
            self._fail("version", f"{read} found the value of {writer} under another version")
        self._seen.setdefault(read.found, read)
        self._name(read, read.found)

    def _name(self, operation: KvOperation, value: int) -> None:
        """Check that a version has only one value."""
        known = self._value_of.setdefault((operation.key, operation.visible_version), value)
        if known != value:
            self._fail(
                "provenance", f"{operation}: value {value}, but the same version had value {known}"
            )

    def _compare(self, operation: KvOperation) -> None:
        """Check the version against the highest one known before the operation began."""
        known = self._known(operation)
        if known is None:
            return
        version, before = known
        if operation.kind == "get":
            assert operation.ended_ns is not None
            # Once a tombstone has been purged, a delayed delete can leave an older one in its
            # place. The key is absent either way, and users never see a tombstone's version.
            is_absent = operation.version == 0 or (operation.is_absent and before.kind == "delete")
            if operation.version < version and not (
                is_absent and self._may_be_removed(operation.key, version, operation.ended_ns)
            ):
                self._fail("stale_read", f"{operation}, but known before it began: {before}")
        elif operation.version <= version:
            self._fail("order", f"{operation}, but known before it began: {before}")

    def _may_be_removed(self, key: bytes, version: int, by_ns: int) -> bool:
        """Return whether a delete or an expiry may have removed the version by this time."""
        if version and (key, version) in self._absences:
            return True
        version = self._visible_version_of.get((key, version), version)
        return any(
            (other.kind == "delete" or (other.kind == "put" and other.ttl_ms))
            and other.outcome not in ("unavailable", "conflict")
            and other.begun_ns <= by_ns
            and (other.version == 0 or other.version >= version)
            for other in self._operations[key]
        )

    def missed_write(
        self, read: KvOperation, acknowledged_by_ns: int, process: str = ""
    ) -> KvOperation | None:
        """Return a quorum write that a read which isn't in the history should have reflected.

        Args:
            acknowledged_by_ns: Consider only the writes that were acknowledged before this time.
            process: If given, consider only the writes of this node and boot.
        """
        for write in reversed(self._operations[read.key]):
            if (
                write.kind == "get"
                or write.outcome != "ok"
                or write.one
                or (write.ended_ns or 0) >= acknowledged_by_ns
                or (process and write.client.rpartition(".")[0] != process)
                or not self._is_checked(write)
            ):
                continue
            if read.found is None:
                is_missed = not self._may_be_removed(read.key, write.version, self._sim.now)
            else:  # A write without a result has an unknown version.
                source = self.history[read.found]
                is_missed = not source.one and 0 < source.version < write.version
            return write if is_missed else None
        return None

    def _known(self, operation: KvOperation) -> Known | None:
        """Return the highest version that was acknowledged before the operation began."""
        count = bisect_left(self._ends[operation.key], operation.begun_ns)
        return self._newest[operation.key][count - 1] if count else None

    def _remember(self, operation: KvOperation) -> None:
        ends, newest = self._ends[operation.key], self._newest[operation.key]
        assert operation.ended_ns is not None
        best = newest[-1] if newest else (0, operation)
        if operation.version > best[0]:
            writer = operation
            if operation.found is not None and not operation.is_absent:
                writer = self.history[operation.found]  # Only the write records the TTL.
            best = (operation.version, writer)
        ends.append(operation.ended_ns)
        newest.append(best)

    def _conditional(self, write: KvOperation) -> None:
        """Check `kv.written_twice` and `kv.absent_once`."""
        if write.condition:
            other = self._replaced_by.get((write.key, write.condition))
            if other is not None and self._is_checked(other):
                self._fail("written_twice", f"{other}, then {write}")
            self._replaced_by[write.key, write.condition] = write
            return
        for other in self._operations[write.key]:
            created = other.outcome == "ok" and other.condition == 0 and other.kind == "put"
            if other is not write and created and self._is_checked(other):
                first, second = sorted((other, write), key=lambda o: o.version)
                if not self._may_be_deleted(first, second):
                    self._fail(
                        "absent_once", f"{first}, then {second}, without a delete between them"
                    )

    def _may_be_deleted(self, first: KvOperation, second: KvOperation) -> bool:
        """Return whether a delete or an expiry may have taken effect between two writes."""
        assert second.ended_ns is not None
        return any(
            (delete.kind == "delete" or delete.ttl_ms)
            and delete.outcome not in ("unavailable", "conflict")
            and delete.begun_ns <= second.ended_ns
            and (
                delete.outcome != "ok"  # It may still take effect.
                or (delete.ended_ns or inf) >= first.begun_ns
            )
            for delete in self._operations[first.key]
        )

    def _check_visible(self, operation: KvOperation) -> None:
        """Check `kv.hidden`: on any node's view of the ring, no quorum lacks the version."""
        slot, name = place_of(operation.key)
        cores = self._store_cores()
        checked: dict[int, None] = {}
        for reader in cores.values():
            ring = reader.ring
            chain = ring.replica_sets[slot]
            if not chain or ring.revision in checked:
                continue
            checked[ring.revision] = None

            def lacks(owner: ReplicaOwner, votes: bool, revision: int = ring.revision) -> bool:
                core = cores.get(owner)
                if core is None:
                    return False
                replica = core.replica
                if replica.ring.positions[slot] > revision:
                    # It rejects the request, and the reader retries on the newer ring.
                    return False
                if votes and (slot not in replica.synced or replica.ring.revision < revision):
                    return False
                kept = replica.store.get(slot, name, 0)
                if (
                    kept is None
                    and version_to_int(replica.store.gc_watermark(slot)) >= operation.version
                ):
                    # The value was deleted before its write was acknowledged, and the tombstone
                    # has been purged.
                    return not self._may_be_removed(operation.key, operation.version, self._sim.now)
                return version_to_int(version_of(kept)) < operation.version

            def quorum_lacks(row: ReplicaSet, votes: bool) -> bool:
                return sum(lacks(owner, votes) for owner in row) >= quorum_size(len(row))

            if quorum_lacks(chain[0], True) and (len(chain) == 1 or quorum_lacks(chain[1], False)):
                detail = f"{operation} is missing in a quorum of {reader.me}'s ring: {chain}"
                self._fail("hidden", detail)
                return

    # Final checks.

    def _linearizable(self, key: bytes) -> None:
        """Check that the history of a key is linearizable, independently of versions."""
        since = self._lost_until.get(place_of(key)[0], -1)
        if since == inf:
            return
        operations = self._operations[key]
        impossible = first_impossible(steps_of(operations, since))
        if impossible is not None:
            before = [str(o) for o in operations if o.begun_ns <= impossible.ended]
            recent = "\n  ".join(before[-REPORTED:])
            self._fail("linearizable", f"{impossible.label}, after\n  {recent}", "linearizability")

    def overdue(self, running: Mapping[str, float]) -> None:
        """Check that every operation of a running process has finished by its deadline.

        Args:
            running: Maps each running process (node and boot) to the end of its last fault, in
                nanoseconds.
        """
        for operation in self.history:
            since = running.get(operation.client.rpartition(".")[0])
            if operation.ended_ns is None and since is not None:
                begun = max(float(operation.begun_ns), since)
                if begun + (operation.timeout * 1.2 + 0.5) * SECOND < self._sim.now:
                    self._fail("deadline", f"{operation} has not ended", "liveness")

    def final(self, since_ns: int, nodes: Sequence[str]) -> None:
        """Check the history and all replicas at the end of the quiet tail.

        Args:
            since_ns: Operations that started after this time must have succeeded.
            nodes: Names of the nodes that have not left.
        """
        cores = self._store_cores()
        for core in cores.values():
            core.check()
        for operation in self.history:
            failed = operation.outcome not in ("ok", "conflict")
            node = operation.client.partition(".")[0]
            if operation.begun_ns >= since_ns and failed and node in nodes:
                self._fail("service", f"{operation}; ring {self.state.number}", "liveness")
        self.counters.final(since_ns, nodes)
        if not self.state.number:
            self._fail("settled", "the cluster has no ring", "liveness")
            return
        for key in self._keys:
            self._final(key, cores)
            if not any(operation.one for operation in self._operations[key]):
                self._linearizable(key)

    def _final(self, key: bytes, cores: Mapping[ReplicaOwner, StoreCore]) -> None:
        slot, name = place_of(key)
        row = self.state.current[slot]
        if self.state.next[slot] or any(owner not in cores for owner in row):
            detail = f"{key!r}: {row}, next {self.state.next[slot]}, ring {self.state.number}"
            self._fail("settled", detail, "liveness")
            return
        entries = [cores[owner].replica.store.get(slot, name, 0) for owner in row]
        found = [version_to_int(version_of(entry)) for entry in entries]
        # Some owners may have purged a tombstone that others still have.
        is_absent = all(entry is None or is_tombstone(entry) for entry in entries)
        if len({*found}) != 1 and not is_absent:
            self._fail("replicas", f"{key!r}: {dict(zip(row, found, strict=True))}", "liveness")
        newest = self._newest[key][-1] if self._newest[key] else None
        if newest is None or max(found) >= newest[0]:
            return
        if any(found) or not self._may_be_removed(key, newest[0], self._sim.now):
            self._fail(
                "lost", f"{key!r}: the owners have versions {found}, acknowledged was {newest}"
            )


def steps_of(operations: Sequence[KvOperation], since_ns: float = -1) -> Iterator[Step]:
    """Convert the operations on one key into steps for the linearizability checker.

    Args:
        operations: All operations on the key, none of which may use consistency level `one`.
        since_ns: When the latest data loss ended. Earlier reads are ignored, and earlier writes may
            take effect at any time.
    """
    value_of: dict[int, Hashable] = {0: None}
    for o in operations:
        if o.outcome == "ok" and not o.is_absent and o.kind != "delete":
            value_of[o.visible_version] = o.number if o.kind == "put" else o.found
    for o in operations:
        complete = o.begun_ns > since_ns
        begun, ended = float(o.begun_ns) if complete else -inf, inf
        if complete and o.outcome in ("ok", "conflict"):
            assert o.ended_ns is not None
            ended = float(o.ended_ns)
        if o.kind == "get" or o.outcome == "conflict":
            if ended < inf:
                found = o.found if o.kind == "get" else value_of.get(o.visible_version, ANY)
                yield Step(begun=begun, ended=ended, requires=found, label=str(o))
        elif o.outcome != "unavailable":
            requires: Hashable = ANY
            if complete and o.condition is not None:
                requires = value_of.get(o.condition, ANY)
            leaves = o.number if o.kind == "put" else None
            yield Step(begun=begun, ended=ended, requires=requires, leaves=leaves, label=str(o))
            if o.ttl_ms:
                # Owners measure the TTL on clocks that drift.
                end = begun + o.ttl_ms * TTL_FRACTION * MILLISECOND
                yield Step(begun=end, requires=o.number, leaves=None, repeats=True)
