"""A small simulated cluster of store cores with message loss, crashes, partitions and ring changes.

The ring's log is a single list, which each node applies in order and with a delay, unless it is
partitioned from the majority. The planner is the real one. `history` records client operations, and
`find_violations` checks them.
"""

import heapq
import random
from collections.abc import Callable, Mapping, Sequence
from math import inf

import msgspec

from microos._base.encoding.codec import encode
from microos._base.types import BootId, Incarnation, NodeId, Revision, Version
from microos.errors import ConflictError, MicroosError, UnavailableError
from microos.ring.core import StoreCore
from microos.ring.effects import (
    LiveMembersChanged,
    RingChanged,
    RingRequestFailed,
    RingResponseReceived,
    SendRingRequest,
)
from microos.ring.entry import is_tombstone, name_of, value_of, version_to_int, visible_version_of
from microos.ring.epochs import RingCommandResult, RingState, apply
from microos.ring.messages import Increment
from microos.ring.placement import PlacementCache
from microos.ring.planner import RingCommandFinished, RingPlanner
from microos.ring.quorum import quorum_size
from microos.ring.reports import InSyncReport, RingMemberTable, RingMemberView
from microos.ring.ring import ReplicaOwner, seed_of, slot_of, slot_set
from microos.settings import KvSettings, RingSettings
from microos.testing._sim.simulation import SECOND
from tests.support.simulator.checkers.kv import steps_of
from tests.support.simulator.checkers.linearizability import first_impossible
from tests.support.simulator.workloads.store_history import KvOperation
from tests.unit.ring.harness import decode_request, decode_response

BUCKET = "b"
LATE_MAX = 0.06
"""Seconds after its expiry that a value may still be read, since transit time extends its life."""

EARLY_MAX = 0.05
"""Seconds before its expiry that a read may miss a value."""

SETTINGS = KvSettings(
    memory=1 << 24,
    compare_interval=3.0,
    drop_grace=1.0,
    tombstone_window=3600.0,
    transfer_rate=1 << 25,
)


class Operation(msgspec.Struct):
    """A client operation and its outcome."""

    kind: str
    key: bytes
    value: int
    condition: int | None
    started_at: float
    left: int = 0
    """The TTL in milliseconds, or 0 for no expiry."""
    deadline: float = inf
    one: bool = False
    ended: float = inf
    result: object = None
    """A version, an entry, None or an error. If `ended` is `inf`, the result is unknown."""
    cancel: Callable[[], None] = lambda: None
    """Cancels the operation, as if its task were cancelled, leaving it without a result."""


class Node:
    """One machine. Each boot has a new core."""

    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim = sim
        self.id = NodeId(f"{number + 1:032x}")
        self.boots = 0
        self.core: StoreCore | None = None
        self.applied = 0
        self.since = 0.0
        self.offset = 100.0 * number
        self.participates = True

    @property
    def owner(self) -> ReplicaOwner:
        return ReplicaOwner(self.id, BootId(self.boots))

    def now(self) -> float:
        return self.sim.now + self.offset


class Simulation:
    """The nodes, the log, the network and the time."""

    def __init__(
        self,
        seed: int,
        nodes: int = 5,
        *,
        fault_free: bool = False,
        settings: KvSettings = SETTINGS,
    ) -> None:
        """Create the cluster. If `fault_free`, no message is lost or late, and no link breaks."""
        self.fault_free = fault_free
        self._store_settings = settings
        self.random = random.Random(seed)
        self.now = 0.0
        self.loss = 0.0 if fault_free else 0.02
        self.late = 0.02
        """The fraction of messages that arrive up to 2 s late."""
        self.history: list[Operation] = []
        self.nodes = [Node(self, n) for n in range(nodes)]
        self.states: list[RingState] = []
        """The log, as the state after each command that changed it."""
        self._moved: list[RingChanged] = []
        self._log(RingState())
        self.losses: dict[int, list[tuple[float, float]]] = {}
        """For each slot, the periods in which enough owners were down to lose writes."""
        self._losing: dict[int, float] = {}
        self.side = dict.fromkeys(range(nodes), 0)
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0
        self._scores = PlacementCache()
        self._settings = RingSettings(batch_window=0.2, batch_window_max=0.5, replace_after=3.0)
        self._planner = RingPlanner(self._settings)
        self._index = 0
        self._armed = dict.fromkeys(range(nodes), inf)
        self._pending: dict[tuple[int, int, int], Callable[[object], None]] = {}
        self._backs: dict[int, Callable[[bytes], None]] = {}
        for number in range(nodes):
            self.start(number)
        self.at(0.05, self._lead)

    def _log(self, state: RingState) -> None:
        before = self._moved[-1].ring if self._moved else None
        self.states.append(state)
        self._moved.append(RingChanged(state.ring(before)))
        self._record_losses()

    def _record_losses(self) -> None:
        """Record which slots in use have lost a write quorum of their owners."""
        for slot in {slot_of(seed_of(BUCKET), o.key): None for o in self.history}:
            row = self.states[-1].current[slot]
            live = [o for o in row if self._lives(int(o.node_id, 16) - 1, o.boot)]
            if len(row) - len(live) >= quorum_size(len(row)):
                self._losing.setdefault(slot, self.now)
            elif slot in self._losing:
                self.losses.setdefault(slot, []).append((self._losing.pop(slot), self.now))

    # Time.

    def at(self, time: float, do: Callable[[], None]) -> None:
        self._sequence += 1
        heapq.heappush(self._heap, (time, self._sequence, do))

    def run(self, until: float) -> None:
        while self._heap and self._heap[0][0] <= until:
            self.now, _, do = heapq.heappop(self._heap)
            do()
        self.now = until

    # Nodes.

    def start(self, number: int) -> None:
        node = self.nodes[number]
        assert node.core is None
        node.boots += 1
        node.applied = 0
        node.since = self.now
        core = StoreCore(
            node.owner,
            self._store_settings,
            random=random.Random(self.random.random()),
            now=node.now(),
            wall=1e9 + self.now,
        )
        node.core = core
        self._gossip_members()
        self._armed[number] = inf
        boot = node.boots
        self.at(self.now, lambda: self._apply(number, boot))
        self._with(number, lambda core, now: None)

    def crash(self, number: int) -> None:
        node = self.nodes[number]
        node.core = None
        node.since = self.now
        self._record_losses()
        for key in [k for k in self._pending if k[0] == number]:
            del self._pending[key]
        self.at(self.now + self.random.random(), self._gossip_members)

    def split(self, minority: list[int]) -> None:
        self.side = {n: int(n in minority) for n in range(len(self.nodes))}
        self.at(self.now + 2.0 * self.random.random(), self._gossip_members)

    def heal(self) -> None:
        self.side = dict.fromkeys(self.side, 0)
        self.at(self.now + self.random.random(), self._gossip_members)

    def _gossip_members(self) -> None:
        """Simulate gossip: every node learns the live boots on its side of a partition."""
        for number, node in enumerate(self.nodes):
            if node.core is not None:
                boots = {
                    other.id: BootId(other.boots)
                    for n, other in enumerate(self.nodes)
                    if other.core is not None and self.side[n] == self.side[number]
                }
                event = LiveMembersChanged(boots)
                self._with(number, lambda core, now, event=event: core.receive(event, now))  # type: ignore[misc]

    def _with(self, number: int, do: Callable[[StoreCore, float], object]) -> object:
        """Call a core, then execute its effects."""
        node = self.nodes[number]
        core = node.core
        if core is None:
            return None
        result = do(core, node.now())
        self._perform(number, node.boots, core)
        self._arm(number, node.boots, core)
        return result

    def _perform(self, number: int, boot: int, core: StoreCore) -> None:
        effects = core.take()
        for ask in effects.requests:
            self._send(number, boot, ask)
        for operation, outcome in effects.done:
            finish = self._pending.pop((number, boot, operation), None)
            if finish is not None:
                finish(outcome)
        for handle, response in effects.responses:
            self._respond_later(handle, encode(response))

    def _arm(self, number: int, boot: int, core: StoreCore) -> None:
        """Wake a core at its deadline."""
        at = max(core.deadline - self.nodes[number].offset, self.now + 0.001)
        if at < self._armed[number]:
            self._armed[number] = at
            self.at(at, lambda: self._wake(number, boot, at))

    def _wake(self, number: int, boot: int, at: float) -> None:
        if self._armed[number] == at:
            self._armed[number] = inf
        if self._lives(number, boot):
            self._with(number, lambda core, now: core.wake(now))

    # Messages.

    def _send(self, number: int, boot: int, ask: SendRingRequest) -> None:
        to = int(ask.owner.node_id, 16) - 1
        body = encode(ask.request)
        node = self.nodes[to]
        responded = [False]

        def failed(sent: bool) -> None:
            if not responded[0] and self._lives(number, boot):
                responded[0] = True
                self._with(
                    number, lambda k, now: k.receive(RingRequestFailed(ask.token, sent), now)
                )

        def received(data: bytes) -> None:
            if not responded[0] and self._lives(number, boot):
                responded[0] = True
                response = decode_response(data)
                self._with(
                    number, lambda k, now: k.receive(RingResponseReceived(ask.token, response), now)
                )

        def back(data: bytes) -> None:
            if self._arrives(to, number):
                self.at(self.now + self._delay(), lambda: received(data))

        def arrive() -> None:
            if node.core is None or not self._arrives(number, to):
                return
            handle, request = self._handle(back), decode_request(body)
            response = self._with(
                to,
                lambda k, now: k.serve(request, self.nodes[number].id, now, handle),
            )
            if response is not None:
                back(encode(response))

        if node.core is None and self.random.random() < 0.5:
            self.at(self.now + 0.001, lambda: failed(False))
            return
        self.at(self.now + self._delay(), arrive)
        left = ask.deadline - self.nodes[number].now()
        self.at(self.now + max(0.0, left), lambda: failed(True))
        if not self.fault_free and self.random.random() < 0.3:
            self.at(self.now + min(left, 0.5), lambda: failed(True))

    def _handle(self, back: Callable[[bytes], None]) -> int:
        self._sequence += 1
        self._backs[self._sequence] = back
        return self._sequence

    def _respond_later(self, handle: int, data: bytes) -> None:
        self._backs.pop(handle)(data)

    def _lives(self, number: int, boot: int) -> bool:
        return self.nodes[number].core is not None and self.nodes[number].boots == boot

    def _arrives(self, a: int, b: int) -> bool:
        return self.side[a] == self.side[b] and self.random.random() >= self.loss

    def _delay(self) -> float:
        if not self.fault_free and self.late and self.random.random() < self.late:
            return self.random.random() * 2.0
        return 0.0005 + self.random.random() * 0.01

    # The ring's log and its leader.

    def _apply(self, number: int, boot: int) -> None:
        """Apply a node's next command, or all remaining ones as if from a snapshot."""
        node = self.nodes[number]
        if not self._lives(number, boot):
            return
        if self.side[number] == 0 and node.applied < len(self.states) - 1:
            in_sync = self.random.random() < 0.05
            node.applied = len(self.states) - 1 if in_sync else node.applied + 1
            moved = self._moved[node.applied]
            self._with(number, lambda core, now: core.receive(moved, now))
        pause = 0.01 if self.random.random() < 0.9 else 0.5
        self.at(self.now + pause, lambda: self._apply(number, boot))

    def _lead(self) -> None:
        """Run the planner on the current members, and apply its command."""
        self.at(self.now + 0.1, self._lead)
        planner = self._planner
        planner.receive(self.states[-1], self.now)
        planner.receive(
            RingMemberTable(tuple(self._view(n) for n in range(len(self.nodes))), 0), self.now
        )
        for number, node in enumerate(self.nodes):
            if node.core is not None and self.side[number] == 0 and self.random.random() < 0.7:
                revision, ready = node.core.report()
                planner.receive(InSyncReport(node.owner, revision, slot_set(ready)), self.now)
        planner.wake(self.now)
        command = planner.take().command
        if command is None:
            return
        self._index += 1
        applied = apply(self.states[-1], command, Revision(1 << 38 | self._index), self._scores)
        if applied.state is not self.states[-1]:
            self._log(applied.state)
        planner.receive(self.states[-1], self.now)
        planner.receive(
            RingCommandFinished(isinstance(applied.result, RingCommandResult)), self.now
        )

    def _view(self, number: int) -> RingMemberView:
        node = self.nodes[number]
        alive = node.core is not None and self.side[number] == 0
        return RingMemberView(
            node.id,
            BootId(node.boots),
            Incarnation(node.boots),
            "alive" if alive else "dead",
            node.since,
            node.participates,
        )

    # Clients.

    def do(
        self,
        number: int,
        kind: str,
        key: bytes,
        value: int = 0,
        *,
        condition: Version | None = None,
        one: bool = False,
        left: int = 0,
        timeout: float = 2.0,
    ) -> Operation | None:
        """Start an operation on a node, or return None if the node is down."""
        node = self.nodes[number]
        core = node.core
        if core is None:
            return None
        operation = Operation(kind, key, value, condition, self.now, left, self.now + timeout, one)
        self.history.append(operation)
        slot, name = slot_of(seed_of(BUCKET), key), name_of(BUCKET, key)
        now = node.now()
        deadline = now + timeout
        data = None if kind == "delete" else encode(value)
        if kind == "get":
            token = core.get(slot, name, consistency_one=one, deadline=deadline, now=now)
        elif kind == "incr":
            token = core.increment(slot, name, Increment(value), deadline=deadline, now=now)
        elif condition is None:
            token = core.put(
                slot,
                name,
                data,
                ttl_ms=left,
                consistency_one=one,
                version=None,
                deadline=deadline,
                now=now,
            )
        else:
            token = core.write_if(
                slot,
                name,
                data,
                ttl_ms=left,
                condition=condition,
                deadline=deadline,
                now=now,
            )

        def finish(result: object) -> None:
            operation.ended = self.now
            operation.result = result

        boot = node.boots

        def cancel() -> None:
            if self._pending.pop((number, boot, token), None) and self._lives(number, boot):
                self._with(number, lambda core, now: core.cancel(token, now))

        operation.cancel = cancel
        self._pending[number, boot, token] = finish
        self._perform(number, node.boots, core)
        self._arm(number, node.boots, core)
        return operation

    def leftovers(self) -> list[str]:
        """Return the names of collections that still hold work. All should drain once operations
        stop.
        """
        core_names = ("_operations", "_outstanding", "_queues", "_handles", "_handovers")
        anti_entropy_names = (
            "_comparing",
            "_busy_slots",
            "_running_count",
            "_purging",
            "_throttled",
            "_fills",
        )
        return [
            f"{node.id[-1]} {name}"
            for node in self.nodes
            if node.core is not None
            for part, names in (
                (node.core, core_names),
                (node.core.reads, ("_waiting", "unsent")),
                (node.core.writes, ("_waiting", "unsent")),
                (node.core.anti_entropy, anti_entropy_names),
            )
            for name in names
            if getattr(part, name)
        ]

    def check(self) -> None:
        for node in self.nodes:
            if node.core is not None:
                node.core.check()

    def entries(self, key: bytes) -> list[bytes | None]:
        """Return the entry of a key at each current owner that is running."""
        slot, name = slot_of(seed_of(BUCKET), key), name_of(BUCKET, key)
        found = []
        for owner in self.states[-1].current[slot]:
            node = self.nodes[int(owner.node_id, 16) - 1]
            if node.core is not None and node.boots == owner.boot:
                found.append(node.core.replica.store.get(slot, name, int(node.now() * 1000)))
        return found


def version(entry: object) -> int:
    """Return the version of a read's result."""
    assert entry is None or isinstance(entry, bytes)
    return version_to_int(visible_version_of(entry))


def value(entry: object) -> int | None:
    """Return the value of a read's result, or None if there is none."""
    assert entry is None or isinstance(entry, bytes)
    if entry is None or is_tombstone(entry):
        return None
    return int(msgspec.msgpack.decode(value_of(entry)))


Losses = Mapping[int, Sequence[tuple[float, float]]]


def find_violations(history: list[Operation], losses: Losses | None = None) -> list[str]:
    """Return the first operation on each key that violates linearizability.

    Args:
        history: Operations with unique values.
        losses: See `Simulation.losses`. Operations before a loss don't constrain later ones.
    """
    wrong: list[str] = []
    for key in sorted({o.key for o in history}):
        lost = (losses or {}).get(slot_of(seed_of(BUCKET), key), ())
        since = max((end for _, end in lost), default=-1.0)
        mine = [_line(o) for o in history if o.key == key]
        impossible = first_impossible(steps_of(mine, since * SECOND))
        if impossible is not None:
            wrong.append(impossible.label)
    return wrong


def _line(o: Operation) -> KvOperation:
    """Return an operation in the format of the simulator's checkers."""
    started_at, ended = (
        int(o.started_at * SECOND),
        None if o.ended == inf else int(o.ended * SECOND),
    )
    line = KvOperation(o.value, o.kind, o.key, "", started_at, 0.0, condition=o.condition)
    line.ttl_ms, line.ended_ns = o.left, ended
    match o.result:
        case ConflictError():
            line.outcome, line.visible_version = (
                "conflict",
                int(str(o.result.facts.get("version", 0))),
            )
        case UnavailableError():
            line.outcome = "unavailable"
        case MicroosError():
            line.outcome = "uncertain"
        case int():
            line.outcome, line.visible_version = "ok", o.result
        case _ if ended is not None:
            line.outcome, line.visible_version, line.found = (
                "ok",
                version(o.result),
                value(o.result),
            )
            line.is_absent = line.found is None
    return line


def find_expiry_violations(history: list[Operation]) -> list[str]:
    """Return the reads that returned a value after its expiry, or missed it before."""
    wrong: list[str] = []
    puts = {o.result: o for o in history if o.kind == "put" and isinstance(o.result, int)}
    for o in history:
        if o.kind != "get" or not isinstance(o.result, bytes):
            continue
        put = puts.get(version(o.result))
        if put is None or not put.left:
            continue
        end = put.started_at + put.left / 1000.0
        if value(o.result) is not None and o.started_at > end + LATE_MAX:
            wrong.append(
                f"{o.key!r}: a value at {o.started_at:.3f}, its time was over at {end:.3f}"
            )
        if value(o.result) is None and o.ended < end - EARLY_MAX:
            wrong.append(f"{o.key!r}: no value at {o.ended:.3f}, its time is over at {end:.3f}")
    return wrong


def inject_faults(sim: Simulation, chance: random.Random, times: int = 2) -> None:
    """Inject random faults. At most one process dies between two fault-free periods."""
    count = len(sim.nodes)
    for _ in range(times):
        victim = chance.randrange(count)
        match chance.randrange(4):
            case 0:
                sim.crash(victim)
                sim.run(sim.now + 8.0 * chance.random())
                sim.start(victim)
            case 1:
                sim.split(sorted({victim, chance.randrange(count)}))
                sim.run(sim.now + 10.0 * chance.random())
                sim.heal()
            case 2:
                sim.nodes[victim].participates = False
                sim.run(sim.now + 3.0)
                sim.nodes[victim].participates = True
            case _:
                # A process restarts quickly while the ring is changing.
                sim.nodes[(victim + 1) % count].participates = False
                sim.run(sim.now + chance.random())
                sim.crash(victim)
                sim.run(sim.now + 0.2 * chance.random())
                sim.start(victim)
                sim.nodes[(victim + 1) % count].participates = True
        sim.run(sim.now + 8.0)
        sim.check()
