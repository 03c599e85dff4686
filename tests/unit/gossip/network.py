"""A simulated network of gossip cores on virtual time.

It is seeded, can lose packets, and can be partitioned and healed. Datagrams take 0.5–2 ms.
Links deliver in order or not at all. A dial is accepted, refused if no process listens, or
times out if the host is down or unreachable. A paused process reads its messages when it
resumes, and only then wakes its timers.
"""

import random
from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from itertools import count

from microos._base.encoding.codec import encode
from microos._base.limits import DATAGRAM_HEADER, DATAGRAM_TRAILER
from microos._base.types import Address, BootId, NodeId
from microos.gossip.core import Gossip
from microos.gossip.effects import DialRequest, GossipEffects
from microos.gossip.members import GossipMember, LocalMember, MemberFile, MemberState
from microos.gossip.messages import (
    DialCompleted,
    GossipSender,
    LinkClosed,
    LinkMessage,
    decode_datagram,
    decode_link,
)
from microos.settings import GossipSettings
from tests.support.seeds import current_seed

WALL_MS = 1_700_000_000_000


class Process:
    """A single process of a node."""

    def __init__(self, sim: Simulation, me: LocalMember, remembered: MemberFile | None) -> None:
        self.me = me
        self.remembered = remembered
        self.core = Gossip(
            me,
            settings=sim.settings,
            random=random.Random(f"{sim.seed}/{me.node_id}/{me.boot}"),
            now=sim.now,
            wall_ms=WALL_MS + int(sim.now * 1000),
            remembered=remembered,
        )
        self.running = True
        self.paused = False
        self.inbox: list[Callable[[], None]] = []
        self.diagnostics: list[tuple[float, object]] = []
        self.packets = 0
        self.bytes = 0


class Simulation:
    """All processes, the network between them, and the virtual clock."""

    def __init__(
        self, seed: int | None = None, *, settings: GossipSettings | None = None, loss: float = 0.0
    ) -> None:
        self.seed = current_seed() if seed is None else seed
        self.settings = settings or GossipSettings()
        self.loss = loss
        self.jitter = 0.0015
        """The maximum extra latency of a datagram, in seconds."""
        self.now = 0.0
        self.checked = True
        self.processes: dict[NodeId, Process] = {}
        self._random = random.Random(f"world/{self.seed}")
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._number = count()
        self._boots = count(1)
        self._groups: dict[NodeId, int] = {}
        self._severed: set[frozenset[NodeId]] = set()
        self._down_hosts: set[Address] = set()
        self._links: dict[tuple[BootId, BootId], None] = {}

    # Actions for tests.

    def start(
        self,
        index: int,
        *,
        seeds: Iterable[int] = (),
        node: str | None = None,
        name: str | None = None,
        labels: dict[str, str] | None = None,
        remembered: MemberFile | None = None,
    ) -> Process:
        """Start a process at address `index` that joins through the `seeds` addresses."""
        me = LocalMember(
            NodeId(node or f"node-{index:03}"),
            BootId(next(self._boots) * 1_000_003),
            name or f"n{index}",
            address(index),
            labels or {},
        )
        process = Process(self, me, remembered)
        self.processes[me.node_id] = process
        self._down_hosts.discard(me.address)
        process.core.join([address(seed) for seed in seeds], self.now)
        self._after_step(process)
        return process

    def cluster(self, size: int, *, seeds: int = 1) -> list[Process]:
        """Start `size` processes within 100 ms, using the first `seeds` of them as seeds."""
        found = []
        for index in range(size):
            self.run(0.1 / size)
            found.append(self.start(index, seeds=range(seeds)))
        return found

    def do(self, process: Process, action: Callable[[Gossip, float], None]) -> None:
        """Call a core and perform its effects."""
        action(process.core, self.now)
        self._after_step(process)

    def crash(self, process: Process, *, host_down: bool = False) -> None:
        """Kill a process. With `host_down`, its host fails too, so dials time out."""
        process.running = False
        if host_down:
            self._down_hosts.add(process.me.address)
        for other in list(self.processes.values()):
            link = _pair(process.me.boot, other.me.boot)
            if (
                self._links.pop(link, link) is None
                and not host_down
                and self._can_reach(process, other)
            ):
                lost = LinkClosed(process.me.node_id, process.me.boot, clean=False)
                self._deliver_later(0.001, other, lost, None)

    def restart(self, process: Process, *, seeds: Iterable[int] = (0,)) -> Process:
        """Kill the process, and start the same node again with its member file."""
        self.crash(process)
        index = process.me.address.port
        return self.start(
            index, seeds=seeds, node=process.me.node_id, remembered=process.remembered
        )

    def pause(self, process: Process, seconds: float) -> None:
        """Pause a process for `seconds`, like SIGSTOP and SIGCONT."""
        process.paused = True
        self._schedule(self.now + seconds, lambda: self.resume(process))

    def resume(self, process: Process) -> None:
        """Let a paused process continue, with the messages that have arrived in the meantime."""
        process.paused = False
        inbox, process.inbox = process.inbox, []
        for deliver in inbox:
            deliver()
        self._after_step(process)

    def split(self, *groups: Iterable[Process]) -> None:
        """Partition the network into groups. Processes in no group belong to the first."""
        self._groups = {p.me.node_id: k for k, group in enumerate(groups) for p in group}

    def sever(self, one: Process, other: Process) -> None:
        """Cut only the path between two processes."""
        self._severed.add(frozenset((one.me.node_id, other.me.node_id)))

    def heal(self) -> None:
        """Undo `split` and `sever`."""
        self._groups = {}
        self._severed = set()

    def run(self, seconds: float) -> None:
        """Advance the clock."""
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.now, _, event = heappop(self._heap)
            event()
        self.now = end

    def run_until(self, condition: Callable[[], bool], within: float) -> float:
        """Advance the clock until `condition` is true, and return the elapsed seconds."""
        start = self.now
        while not condition():
            assert self.now - start <= within, f"not within {within} s"
            self.run(0.01)
        return self.now - start

    # Observations for tests.

    @property
    def running(self) -> list[Process]:
        return [process for process in self.processes.values() if process.running]

    def agree(self) -> bool:
        """Return whether each running process lists exactly the running ones as alive."""
        expected = sorted(process.me.node_id for process in self.running)
        return all(alive(p) == present(p) == expected for p in self.running)

    def same(self) -> bool:
        """Return whether all running processes have equal records of the live members."""
        views = [facts(process) for process in self.running]
        return all(view == views[0] for view in views)

    def diagnostics[N](self, kind: type[N]) -> list[N]:
        """Return the diagnostic events of one type from all processes."""
        every = [
            diagnostic
            for process in self.processes.values()
            for _, diagnostic in process.diagnostics
        ]
        return [diagnostic for diagnostic in every if isinstance(diagnostic, kind)]

    def _schedule(self, when: float, event: Callable[[], None]) -> None:
        heappush(self._heap, (when, next(self._number), event))

    def _after_step(self, process: Process) -> None:
        if not process.running:
            return
        process.core.wake(self.now)
        self._perform(process, process.core.take())
        if self.checked:
            process.core.check()
        deadline = process.core.deadline

        def wake() -> None:
            if process.running and not process.paused and process.core.deadline <= self.now:
                self._after_step(process)

        self._schedule(max(deadline, self.now), wake)

    def _perform(self, process: Process, effects: GossipEffects) -> None:
        if effects.persist is not None:
            process.remembered = effects.persist
        for to, payload in effects.datagrams:
            size = len(payload) + DATAGRAM_HEADER + DATAGRAM_TRAILER
            assert size <= self.settings.datagram_size
            process.packets += 1
            process.bytes += size
            self._datagram(process, to, payload)
        for node, message in effects.streams:
            self._stream(process, node, message)
        for dial in effects.dials:
            self._dial(process, dial)
        process.diagnostics += [(self.now, diagnostic) for diagnostic in effects.diagnostics]

    def _datagram(self, source: Process, to: Address, payload: bytes) -> None:
        if self._random.random() < self.loss:
            return
        sender = GossipSender(source.me.boot, source.me.address)

        def deliver() -> None:
            target = self._listening(to)
            if target is None or not self._can_reach(source, target):
                return
            if target.paused:
                target.inbox.append(lambda: receive(target))
                return
            receive(target)
            self._after_step(target)

        def receive(target: Process) -> None:
            messages, _ = decode_datagram(payload)
            target.core.receive_batch(messages, sender, self.now)

        self._schedule(self.now + self._latency(), deliver)

    def _stream(self, source: Process, node_id: NodeId, message: LinkMessage) -> None:
        assert node_id != source.me.node_id
        decoded = decode_link(encode(message))
        target = self.processes.get(node_id)
        if target is None or not target.running or not self._can_reach(source, target):
            return
        self._link(source, target)
        sender = GossipSender(source.me.boot, source.me.address, source.me.node_id)
        # The constant delay preserves message order on a link.
        self._deliver_later(0.001, target, decoded, sender)

    def _dial(self, source: Process, dial: DialRequest) -> None:
        target = self._listening(dial.address)
        cut = dial.address in self._down_hosts or any(
            p.me.address == dial.address and not self._can_reach(source, p)
            for p in self.processes.values()
        )
        if cut or (target is not None and target.paused):
            response = DialCompleted(dial.address, None, None, "timeout")
            self._deliver_later(dial.timeout, source, response, None)
        elif target is None:
            response = DialCompleted(dial.address, None, None, "refused")
            self._deliver_later(0.001, source, response, None)
        else:
            if target is not source:
                self._link(source, target)
            me = target.me
            response = DialCompleted(dial.address, me.node_id, me.boot, "ok")
            self._deliver_later(0.002, source, response, None)

    def _deliver_later(
        self,
        delay: float,
        target: Process,
        message: DialCompleted | LinkClosed | LinkMessage,
        sender: GossipSender | None,
    ) -> None:
        def deliver() -> None:
            if not target.running:
                return
            if target.paused:
                target.inbox.append(lambda: target.core.receive(message, sender, self.now))
                return
            target.core.receive(message, sender, self.now)
            self._after_step(target)

        self._schedule(self.now + delay, deliver)

    def _link(self, one: Process, other: Process) -> None:
        self._links[_pair(one.me.boot, other.me.boot)] = None

    def _can_reach(self, one: Process, other: Process) -> bool:
        if one.me.address in self._down_hosts or other.me.address in self._down_hosts:
            return False
        if frozenset((one.me.node_id, other.me.node_id)) in self._severed:
            return False
        return self._groups.get(one.me.node_id, 0) == self._groups.get(other.me.node_id, 0)

    def _listening(self, at: Address) -> Process | None:
        for process in self.processes.values():
            if process.running and process.me.address == at:
                return process
        return None

    def _latency(self) -> float:
        return 0.0005 + self.jitter * self._random.random()


def address(index: int) -> Address:
    """Return the address of process `index`."""
    return Address("10.0.0.1", index)


def alive(process: Process) -> list[NodeId]:
    """Return the members that a process lists as alive, without suspects."""
    return [m.node_id for m in process.core.members() if m.state is MemberState.ALIVE]


def present(process: Process) -> list[NodeId]:
    """Return the members that a process lists as alive or suspect."""
    return [m.node_id for m in process.core.members() if m.state <= MemberState.SUSPECT]


def member(process: Process, other: Process) -> GossipMember:
    """Return the member `other` as `process` sees it."""
    return next(m for m in process.core.members() if m.node_id == other.me.node_id)


def facts(process: Process) -> list[object]:
    """Return a process's records of live members, without fields that may differ locally."""
    return [
        (m.node_id, m.boot, m.incarnation, m.address, m.labels, m.record, m.states)
        for m in process.core.members()
        if m.state <= MemberState.SUSPECT
    ]


def _pair(one: BootId, other: BootId) -> tuple[BootId, BootId]:
    return (min(one, other), max(one, other))
