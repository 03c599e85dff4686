"""Invariants of full nodes: a single log, a linearizable history, and mutual exclusion.

On each `CommitAdvanced` event, the checker reads the newly committed entries from the node. The
first node to commit an index defines its entry, and an oracle (a separate set of state machines)
applies it immediately. All other nodes must agree with the oracle.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from microos._base.types import FencingToken, Index, unpack_position
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.ownership.state_machine import OwnershipStateMachine
from microos._kernel.storage.recovery import PREFIX, SUFFIX, recover
from microos._node.node import Node
from microos._peering.state_machine import PeeringStateMachine
from microos.auth._state_machine import AuthStateMachine
from microos.config._messages import DocumentChanged
from microos.config._state_machine import NUMBER as CONFIG
from microos.config._state_machine import ConfigStateMachine
from microos.discovery._state_machine import RegistryStateMachine
from microos.errors import StorageError
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine
from microos.kv._durable.state_machine import DurableNames, DurableStateMachine
from microos.kv._engines.primaries import TimelineStateMachine
from microos.kv._memory.losses import DataLossStateMachine
from microos.monitor._inventory.state_machine import InventoryStateMachine
from microos.raft.composite import CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.diagnostics import BecameLeader, CommitAdvanced
from microos.raft.entry import RaftEntry
from microos.raft.restore import UploadStateMachine
from microos.ring.core import StoreCore
from microos.settings import GossipSettings
from microos.sync._messages import LockGranted, LockLost
from microos.sync._state_machine import NUMBER as SYNC
from microos.sync._state_machine import LockStateMachine
from microos.task._queue.audit import TaskAuditStateMachine
from microos.task._queue.state_machine import TaskStateMachine
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import Simulation
from tests.support.simulator.checkers.auth import AuthChecker
from tests.support.simulator.checkers.events import EventChecker
from tests.support.simulator.checkers.kv import KvChecker
from tests.support.simulator.checkers.linearizability import LoggedOperation, real_time_violation
from tests.support.simulator.checkers.membership import MembershipChecker
from tests.support.simulator.checkers.platform_events import PlatformEventChecker
from tests.support.simulator.checkers.raft import LogChecker
from tests.support.simulator.checkers.sagas import SagaChecker
from tests.support.simulator.checkers.tasks import TaskChecker
from tests.support.simulator.checkers.workers import WorkerChecker
from tests.support.simulator.member import EPOCH
from tests.support.simulator.workloads.node_config import HeldLock, Operation
from tests.support.simulator.workloads.node_feature import PLAN, FeatureChecker
from tests.support.simulator.workloads.node_update import UPDATED


def raft_of(node: Node) -> Raft | None:
    """Return the Raft core of a node, or None if the node has not joined the group yet."""
    group = node._kernel.log.group
    return group.consensus.raft if isinstance(group, MemberGroup) else None


def core_of(node: Node) -> StoreCore | None:
    """Return a node's store core, or None if it has not started yet."""
    return node.kv._driver._core


class NodesChecker(LogChecker):
    """Checks one run of the `node` layer."""

    def __init__(
        self,
        sim: Simulation,
        holdings: Callable[[], list[HeldLock]],
        gossip: GossipSettings,
        features: FeatureChecker,
        platform: PlatformEventChecker,
        workers: WorkerChecker,
        latest_time: Callable[[], float],
    ) -> None:
        self.ring = OwnershipStateMachine()
        self._locks = LockStateMachine()
        groups, tasks = GroupStateMachine(), TaskStateMachine()
        state_machines = (
            self._locks,
            ConfigStateMachine(),
            EventStateMachine(),
            groups,
            self.ring,
            AuthStateMachine(),
            DurableStateMachine(),
            DurableNames(),
            TimelineStateMachine(),
            DataLossStateMachine(),
            InventoryStateMachine(),
            RegistryStateMachine(),
            PeeringStateMachine(),
            tasks,
            TaskAuditStateMachine(),
            UploadStateMachine(),
        )
        super().__init__(sim, CompositeStateMachine(EPOCH, state_machines))
        self.platform = platform
        self.workers = workers
        self.events = EventChecker(sim, groups, platform.stored)
        self.tasks = TaskChecker(sim, self.oracle, tasks, self.events, latest_time)
        self.sagas = SagaChecker(sim, self.oracle, tasks)
        self.auth = AuthChecker(sim)
        self.features = features
        self._gossip = MembershipChecker(sim, gossip.reconnect_timeout)
        self._holdings = holdings
        self.kv: KvChecker | None = None
        self._seen: dict[tuple[str, int], Index] = {}
        self._clusters: dict[str, None] = {}
        self._digest = 0, 0
        """The last index at which nodes were compared with the oracle, and its digest there."""
        self._written: dict[str, tuple[Index, int]] = {}
        """Maps each value to the log index and document version of its write."""
        self._documents: dict[tuple[str, int], tuple[str, int]] = {}
        """Maps a document name and version to its value and revision."""
        self._last_token = 0
        self._evicted: set[int] = set()
        """The tokens that were force-released."""
        self._grants: dict[tuple[str, int], None] = {}

    def _fail(self, kind: str, invariant: str, detail: str) -> None:
        self._sim.fail(kind, invariant, detail)

    # During the run.

    def on_diagnostic(
        self, process: SimulatedProcess, node: Node, source: str, note: object
    ) -> None:
        self.platform.watch(node)
        if source == "node" and type(note).__name__ == "ClusterEstablished":
            self._clusters[getattr(note, "cluster", "")] = None
            if len(self._clusters) > 1:
                self._fail("safety", "bootstrap.two_clusters", ", ".join(self._clusters))
        if source == "gossip":
            self._gossip.on_diagnostic(process.name, process.boot, note)
        raft = raft_of(node)
        if raft is None or source != "raft":
            return
        if isinstance(note, BecameLeader):
            self._elected(process.name, raft, note.term)
            self.platform.elected(node, note.term)
        elif isinstance(note, CommitAdvanced):
            self._follow(process, node, raft, note.index)

    def _follow(self, process: SimulatedProcess, node: Node, raft: Raft, commit: Index) -> None:
        key = (process.name, process.boot)
        first = max(raft.log.first_index, self._seen.get(key, 0) + 1)
        if not self.last_index:
            self._begin(raft)
        for entry in raft.log.slice(Index(first), commit) if first <= commit else ():
            known = self.committed.get(entry.index)
            if known is None:
                self._first_committed(process.name, entry)
            elif known != entry:
                detail = f"{process.name}: {entry}, others: {known}"
                self._fail("safety", "raft.state_machine_safety", detail)
        self._seen[key] = commit

    def _begin(self, raft: Raft) -> None:
        """Start the oracle from the snapshot that bootstrapped the cluster."""
        mark = raft.log.mark
        assert mark is not None and mark.index == 1, (
            "the first commit comes from a bootstrapping node"
        )
        self.oracle.begin(mark)
        self.last_index = mark.index

    def _first_committed(self, name: str, entry: RaftEntry) -> None:
        queues = {key: [*lock.waiters] for key, lock in self._locks._locks.items()}
        self.workers.committing(entry, self.oracle.sessions())
        done = self._commit(name, entry)
        if done is None:
            return
        self.platform.committed(done)
        self.events.committed(entry, done)
        self.tasks.committed(done)
        self.sagas.committed(done)
        if self.kv is not None:
            self.kv.moved(self.ring.state)
        for state_machine, event in done.events:
            if state_machine == CONFIG and isinstance(event, DocumentChanged):
                self._changed(entry.index, event)
            elif state_machine == SYNC and isinstance(event, LockLost):
                if self._locks.is_revoked(event.session, event.owner):
                    self._evicted.add(event.token)
                    self._sim.sometimes("sync.forced_release")
            elif state_machine == SYNC and isinstance(event, LockGranted):
                self._granted(event)
                self._in_order(event, queues.get((event.namespace, event.name), []))

    def _changed(self, index: Index, event: DocumentChanged) -> None:
        if event.name == PLAN:
            self.features.changed(event)
            return
        if event.name == "routes":
            return  # `Release` covers it.
        if event.name == "route-secret":
            return  # If two nodes create it at once, the second writes the first one's value again.
        if event.name == UPDATED:
            return  # `UpdateChecker` covers it.
        value = "" if event.document is None else str(msgspec.msgpack.decode(event.document))
        if value in self._written:
            self._fail("safety", "exactly_once", f"{value} written again at {index}")
        self._written[value] = (index, event.version)
        self._documents[event.name, event.version] = (value, event.revision)

    def _granted(self, grant: LockGranted) -> None:
        """Check that tokens increase over all locks, and that no lock has too many owners."""
        if grant.token <= self._last_token:
            self._fail("safety", "sync.token", f"{grant} after {self._last_token}")
        self._last_token = grant.token
        self._grants[grant.name, grant.token] = None
        earlier = []
        for holding in self._holdings():
            session = holding.lease._session
            sure = session.deadline > holding.process.clock.now() and not session._ended
            running = not holding.process.gate.dead and not holding.process.gate.paused
            is_earlier = holding.name == grant.name and holding.lease.token < grant.token
            is_evicted = holding.lease._revoked or holding.lease.token in self._evicted
            if is_earlier and sure and running and not is_evicted:
                earlier.append(holding)
        if len(earlier) >= min([grant.limit, *(holding.limit for holding in earlier)]):
            self._fail(
                "safety", "sync.lost_after_grant", f"{earlier} are still in use after {grant}"
            )

    def _in_order(self, grant: LockGranted, queue: Sequence[tuple[int, int]]) -> None:
        """Check that a new owner has not jumped the lock's queue."""
        me, lock = (grant.session, grant.owner), self._locks._locks[grant.namespace, grant.name]
        earlier = queue[: queue.index(me)] if me in queue else queue
        overtaken = [waiter for waiter in earlier if waiter in lock.waiters]
        if overtaken:
            self._fail("safety", "sync.fifo", f"{grant} was made before {overtaken}")

    def abandoned(self, nodes: Iterable[Node]) -> dict[FencingToken, str]:
        """Return the locks whose owner is running but has left its `async with` block.

        The result maps fencing tokens to names. Every lock appears in it briefly just before it is
        released.
        """
        running = {node._kernel.local.boot: node for node in nodes}
        found = {}
        for lock in self._locks.owners():
            session = self.oracle.sessions().get(lock.session)
            owner = running.get(session.boot) if session is not None else None
            if owner is not None and (lock.session, lock.owner) not in owner.sync._locks:
                found[lock.token] = f"{lock.name} of {owner.name}"
        return found

    def crashed(self, name: str, node: Node, files: Mapping[str, bytes]) -> None:
        """Check that the disk of a crashed node has everything that was reported durable.

        Args:
            files: The files that a restart will read.
        """
        raft = raft_of(node)
        if raft is None or raft.log.pending is not None:
            return
        segments = {f: b for f, b in files.items() if f.startswith(PREFIX) and f.endswith(SUFFIX)}
        try:
            found = recover(segments, node._kernel.local.files.identity)
        except StorageError as error:
            self._fail("safety", "storage.damaged", f"{name}: {error}")
            return
        covered = 0 if found.mark is None else found.mark.index
        terms = {entry.index: entry.term for entry in found.entries}
        for index in range(max(covered + 1, raft.log.first_index), raft.log.stable + 1):
            expected = raft.log.term(Index(index))
            if terms.get(Index(index)) != expected:
                detail = f"{name} has {terms.get(Index(index))} at {index}, expected {expected}"
                self._fail("safety", "storage.entry_lost", detail)
                return
        if covered < raft.log.first_index - 1:
            detail = f"{name} has {covered}, expected {raft.log.first_index - 1}"
            self._fail("safety", "storage.snapshot_lost", detail)
        hard, submitted = found.hard_state, raft._writes.submitted
        if not raft._writes.batches and (hard.term, hard.vote) != (submitted.term, submitted.vote):
            self._fail("safety", "storage.vote_lost", f"{name} has {hard}, expected {submitted}")

    # Final checks.

    def agrees(self, name: str, node: Node) -> None:
        """Check that a node's state equals the oracle's, if both have applied the same entries.

        Computing the oracle's digest after every commit would dominate the run time. Divergence
        persists, so checking periodically is enough.
        """
        group, applied = node._kernel.log.group, self.oracle.applied
        if applied not in self.committed:
            return  # The first snapshot contains data that the oracle lacks.
        if not isinstance(group, MemberGroup) or group.state_machines.applied != applied:
            return  # The node is lagging, or is a client and lacks the event state machine.
        if self._digest[0] != applied:
            self._digest = applied, self.oracle.digest()
        if self._digest[1] != group.state_machines.digest():
            self._fail("safety", "digest", f"{name} differs at {applied}")

    def final(self, history: list[Operation]) -> None:
        """Check the users' history against the log."""
        self.events.final()
        placed: list[LoggedOperation] = []
        for operation in history:
            if operation.kind == "set":
                self._set(operation, placed)
            elif operation.outcome == "ok" and operation.kind == "read":
                self._read(operation, placed)
            elif operation.token:
                if (operation.name, operation.token) not in self._grants:
                    self._fail("linearizability", "lock.token", f"{operation} is not in the log")
                placed.append(LoggedOperation(operation, operation.token, operation.name))
        detail = real_time_violation(placed)
        if detail:
            self._fail("linearizability", "real_time", detail)

    def _set(self, operation: Operation, placed: list[LoggedOperation]) -> None:
        written = self._written.get(operation.value)
        if operation.outcome == "ok":
            if written is None or written[1] != operation.version:
                self._fail("linearizability", "set.result", f"{operation}, the log: {written}")
                return
            placed.append(LoggedOperation(operation, written[0], operation.name))
        elif operation.outcome in ("rejected", "unavailable") and written is not None:
            self._fail("linearizability", "set.no_effect", f"{operation}, the log: {written}")

    def _read(self, operation: Operation, placed: list[LoggedOperation]) -> None:
        found = self._documents.get((operation.name, operation.version), ("", 0))
        if found != (operation.value, operation.revision):
            self._fail("linearizability", "read.value", f"{operation}, the log: {found}")
        placed.append(
            LoggedOperation(operation, unpack_position(operation.revision)[1], operation.name)
        )
