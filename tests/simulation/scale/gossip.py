"""Runs the gossip cores of thousands of nodes in virtual time and measures their traffic.

All nodes start with the same member table, because joining 5,000 of them would take hours. Entries
that never change are shared between the tables, which would otherwise take 25 GB.
"""

import random
from collections.abc import Callable
from copy import copy
from functools import lru_cache
from heapq import heappop, heappush
from math import ceil, log2

import msgspec

from microos._base.encoding.codec import encode
from microos._base.limits import DATAGRAM_HEADER, DATAGRAM_TRAILER
from microos._base.types import Address, BootId, NodeId
from microos.gossip.core import Gossip
from microos.gossip.members import GossipTable, LocalMember, MemberEntry, MemberState
from microos.gossip.messages import (
    DialCompleted,
    GossipSender,
    LinkMessage,
    LinkPacket,
    decode_datagram,
)
from microos.gossip.reconnect import full_sync_stretch
from microos.settings import GossipSettings

SETTINGS = GossipSettings()
"""The `lan` preset."""

LATENCY = 0.0005
JITTER = 0.0015
"""Minimum message latency and maximum jitter, in seconds."""

SETTLE = 2.0
IDLE = 5.0
"""Seconds of probe-only traffic before and during the idle measurement."""

RECORD = bytes(60)
"""A stand-in for a node's service record, of typical size."""

STATES = {1: 24, 2: 40, 3: 16}
"""Size in bytes of each kind of user state."""

WAKE = GossipSender(BootId(0), Address("", 0))
"""Sentinel sender that marks a timer in the message queue."""

_decode = lru_cache(4096)(lambda payload: decode_datagram(payload)[0])
"""Cached because several nodes receive the same datagram."""


class GossipResults(msgspec.Struct, frozen=True):
    """Gossip traffic and propagation delays for one cluster size."""

    nodes: int
    rate: float
    """Bytes per second that each node sends while the cluster is idle."""
    slowest: float
    """Worst-case seconds for a change to reach every node."""
    bound: float
    """Guaranteed upper bound on the propagation time, in seconds."""
    per_change: float
    """Bytes that each node sends per change."""
    death: float
    """Seconds until every node has detected a crash."""


class Nodes:
    """A set of gossip cores and the network between them.

    Args:
        subjects: How many members may change, starting from the first.
    """

    def __init__(self, count: int, *, subjects: int, seed: int) -> None:
        self.now = 0.0
        self.bytes = 0
        """Total bytes sent by all nodes."""
        self.crashed: set[int] = set()
        self._random = random.Random(f"{seed}/network")
        self._heap: list[tuple[float, int, int, object, GossipSender]] = []
        self._number = 0
        self._wakes = [float("inf")] * count
        self.cores = [self._core(number, seed) for number in range(count)]
        self._me = [core._state.me for core in self.cores]
        self._index = {me.address: number for number, me in enumerate(self._me)}
        self._by_node = {me.node_id: number for number, me in enumerate(self._me)}
        self._senders = [GossipSender(me.boot, me.address, me.node_id) for me in self._me]
        self._meet(subjects)
        for number in range(count):
            self._perform(number)

    def _core(self, number: int, seed: int) -> Gossip:
        node = NodeId(random.Random(f"{seed}/{number}").randbytes(16).hex())
        address = Address(f"10.0.{number >> 8}.{number & 255}", 7946)
        core = Gossip(
            LocalMember(node, BootId(number + 1), f"node-{number}", address, {}),
            settings=SETTINGS,
            random=random.Random(f"{seed}/{node}"),
            now=0.0,
            wall_ms=1_700_000_000_000,
        )
        core.announce(RECORD, 0.0)
        for kind, size in STATES.items():
            core.set_state(kind, bytes(size), 0.0)
        core._state.queue.clear()
        core.take()
        return core

    def _meet(self, subjects: int) -> None:
        """Give all nodes the same table."""
        common = GossipTable()
        for me in self._me:
            entry = copy(me)
            entry.digest_hash = 0  # Not yet part of this table's digest.
            common.add(entry)
            common.record_bytes += len(me.body)
        changing = [common.entries[me.node_id] for me in self._me[:subjects]]
        for core, me in zip(self.cores, self._me, strict=True):
            table = core._state.table
            table.entries, table.boots = common.entries.copy(), common.boots.copy()
            table._index, table.ring = common._index.copy(), common.ring.copy()
            table.record_bytes = common.record_bytes
            table.digest = copy(common.digest)
            table.digest.buckets = common.digest.buckets.copy()
            table._members = None
            for entry in changing:
                _replace(table, copy(entry))
            _replace(table, me)

    # Running.

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Advance the clock by `seconds`, stopping early once `until` returns True."""
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.now, _, number, message, sender = heappop(self._heap)
            if number in self.crashed:
                continue
            core = self.cores[number]
            if sender is WAKE:
                self._wakes[number] = float("inf")
            elif isinstance(message, bytes):
                core.receive_batch(_decode(message), sender, self.now)
            elif isinstance(message, LinkPacket):  # Its messages are still encoded.
                packet = LinkPacket(list(_decode(bytes(message.messages))))  # type: ignore[arg-type]
                core.receive(packet, sender, self.now)
            else:
                source = None if isinstance(message, DialCompleted) else sender
                core.receive(message, source, self.now)  # type: ignore[arg-type]
            self._perform(number)
            if until():
                return
        self.now = end

    def change(self, number: int, action: Callable[[Gossip], None]) -> None:
        """Apply `action` to a node's core and carry out the effects."""
        action(self.cores[number])
        self._perform(number)

    def _perform(self, number: int) -> None:
        core = self.cores[number]
        if core.deadline <= self.now:
            core.wake(self.now)
        effects, sender = core.take(), self._senders[number]
        for address, payload in effects.datagrams:
            self.bytes += DATAGRAM_HEADER + len(payload) + DATAGRAM_TRAILER
            delay = LATENCY + JITTER * self._random.random()
            self._send(self._index[address], payload, sender, delay)
        for node, message in effects.streams:
            self.bytes += len(encode(message))
            self._send(self._by_node[node], message, sender, LATENCY)
        for dial in effects.dials:
            target = self._index[dial.address]
            me = self._me[target]
            result = DialCompleted(dial.address, me.node_id, me.boot, "ok")
            if target in self.crashed:
                result = DialCompleted(dial.address, None, None, "refused")
            self._send(number, result, sender, 2 * LATENCY)
        if core.deadline < self._wakes[number]:
            self._wakes[number] = core.deadline
            self._send(number, None, WAKE, core.deadline - self.now)

    def _send(
        self,
        to: int,
        message: bytes | LinkMessage | DialCompleted | None,
        sender: GossipSender,
        delay: float,
    ) -> None:
        self._number += 1
        heappush(self._heap, (self.now + delay, self._number, to, message, sender))

    # Measuring.

    def spread(self, subject: int, knows: Callable[[MemberEntry], bool]) -> float:
        """Return the seconds until `knows` holds for a member's entry on every other node."""
        node, began = self._me[subject].node_id, self.now
        missing = {
            number: core._state.table.entries[node]
            for number, core in enumerate(self.cores)
            if number != subject and number not in self.crashed
        }

        def is_known() -> bool:
            # Most messages change nothing, so check only one node at a time.
            while missing:
                number, entry = next(iter(missing.items()))
                if not knows(entry):
                    return False
                del missing[number]
            return True

        self.run(60.0, is_known)
        assert not missing, f"{len(missing)} nodes have not seen the change after a minute"
        return self.now - began

    def full_exchange(self) -> float:
        """Return the bytes per second per node that the occasional full syncs add."""
        core, other = self.cores[0], self._me[-1].node_id
        core._exchange.push_pull(other, needs_reply=True)
        size = sum(len(encode(message)) for _, message in core.take().streams)
        interval = SETTINGS.full_sync_interval * full_sync_stretch(len(self.cores))
        return 2 * size / interval


def _replace(table: GossipTable, entry: MemberEntry) -> None:
    """Install a private entry for one member in a node's table."""
    entry.states = dict(entry.states)
    table.entries[entry.node_id] = table.boots[entry.boot] = entry
    table._index[entry.name] = {entry.node_id: entry}
    table._index[entry.address] = {entry.node_id: entry}


def measure(count: int, *, seed: int) -> GossipResults:
    """Measure a cluster of `count` nodes."""
    nodes = Nodes(count, subjects=3, seed=seed)
    nodes.run(SETTLE)
    before = nodes.bytes
    nodes.run(IDLE)
    rate = (nodes.bytes - before) / count / IDLE

    times, before, began = [], nodes.bytes, nodes.now
    core = nodes.cores[0]
    nodes.change(0, lambda core: core.announce(b"changed" + RECORD, nodes.now))
    incarnation = core._state.me.incarnation
    times.append(nodes.spread(0, lambda entry: entry.content_incarnation >= incarnation))
    nodes.run(5.0)  # The update is retransmitted for a while.
    nodes.change(1, lambda core: core.set_state(2, b"changed", nodes.now))
    times.append(nodes.spread(1, lambda entry: entry.states[2][1] == b"changed"))
    nodes.run(5.0)
    changed = (nodes.bytes - before) / count - rate * (nodes.now - began)

    nodes.crashed.add(2)
    death = nodes.spread(2, lambda entry: entry.state is MemberState.DEAD)
    return GossipResults(
        nodes=count,
        rate=rate + nodes.full_exchange(),
        slowest=max(times),
        bound=ceil(log2(count) + 2) * SETTINGS.gossip_interval,
        per_change=changed / len(times),
        death=death,
    )
