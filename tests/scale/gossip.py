"""Runs the gossip core of thousands of nodes on virtual time, and counts what they send.

All nodes begin with the same table, because it would take hours to let 5,000 of them join. Members
that do not change are one object for all nodes. Otherwise the tables would take 25 GB.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from copy import copy
from functools import lru_cache
from heapq import heappop, heappush
from math import ceil, log2

import msgspec

from microos._base.codec import encode
from microos._base.limits import DATAGRAM_HEADER, DATAGRAM_TRAILER
from microos._base.types import Address, BootId, NodeId
from microos.gossip.core import Gossip
from microos.gossip.members import GossipTable, LocalMember, MemberEntry, MemberState
from microos.gossip.messages import DialCompleted, GossipSender, LinkMessage, decode_datagram
from microos.gossip.reconnect import full_sync_stretch
from microos.settings import GossipSettings

SETTINGS = GossipSettings()
"""The preset `lan`."""

LATENCY = 0.0005
JITTER = 0.0015
"""Of a message [s]."""

SETTLE = 2.0
IDLE = 5.0
"""How long the nodes only probe each other, before and while they are measured [s]."""

RECORD = bytes(60)
"""The services of a node, in about this size."""

STATES = {1: 24, 2: 40, 3: 16}
"""Bytes of the user states of a node, by kind."""

WAKE = GossipSender(BootId(0), Address("", 0))
"""Marks the timer of a node among the messages."""

_decode = lru_cache(4096)(lambda payload: decode_datagram(payload)[0])
"""Several nodes get the same datagram."""


class Figures(msgspec.Struct, frozen=True):
    """The traffic and the delays in a cluster of one size."""

    nodes: int
    rate: float
    """Bytes that one node sends per second while nothing changes."""
    slowest: float
    """Time until the last node knew a change, at worst [s]."""
    bound: float
    """Time in which every change must be known everywhere [s]."""
    per_change: float
    """Bytes that one node sends for one change."""
    death: float
    """Time until all nodes know that a process has crashed [s]."""


class Nodes:
    """Gossip cores, and the network between them.

    Args:
        subjects: Number of members that may change. They are the first ones.
    """

    def __init__(self, count: int, *, subjects: int, seed: int = 0) -> None:
        self.now = 0.0
        self.bytes = 0
        """Sent by all nodes."""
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
            entry.digest_hash = 0  # In this digest.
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
        """Advance the clock by `seconds`, or until a condition holds after a message."""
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
            else:
                source = None if isinstance(message, DialCompleted) else sender
                core.receive(message, source, self.now)  # type: ignore[arg-type]
            self._perform(number)
            if until():
                return
        self.now = end

    def change(self, number: int, action: Callable[[Gossip], None]) -> None:
        """Let a node change something."""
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
        """Return how long it takes until all other nodes know something about a member [s]."""
        node, began = self._me[subject].node_id, self.now
        missing = {
            number: core._state.table.entries[node]
            for number, core in enumerate(self.cores)
            if number != subject and number not in self.crashed
        }

        def is_known() -> bool:
            # Most messages change nothing, so look at one node at a time.
            while missing:
                number, entry = next(iter(missing.items()))
                if not knows(entry):
                    return False
                del missing[number]
            return True

        self.run(60.0, is_known)
        assert not missing, f"{len(missing)} nodes do not know a change after a minute"
        return self.now - began

    def full_exchange(self) -> float:
        """Return the bytes per second that the rare exchanges of whole tables add at one node."""
        core, other = self.cores[0], self._me[-1].node_id
        core._exchange.push_pull(other, needs_reply=True)
        size = sum(len(encode(message)) for _, message in core.take().streams)
        interval = SETTINGS.full_sync_interval * full_sync_stretch(len(self.cores))
        return 2 * size / interval


def _replace(table: GossipTable, entry: MemberEntry) -> None:
    """Put an object of its own for one member into the table of a node."""
    entry.states = dict(entry.states)
    table.entries[entry.node_id] = table.boots[entry.boot] = entry
    table._index[entry.name] = {entry.node_id: entry}
    table._index[entry.address] = {entry.node_id: entry}


def measure(count: int, *, seed: int = 0) -> Figures:
    """Return the figures of a cluster of `count` nodes."""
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
    nodes.run(5.0)  # The change is repeated for a while.
    nodes.change(1, lambda core: core.set_state(2, b"changed", nodes.now))
    times.append(nodes.spread(1, lambda entry: entry.states[2][1] == b"changed"))
    nodes.run(5.0)
    changed = (nodes.bytes - before) / count - rate * (nodes.now - began)

    nodes.crashed.add(2)
    death = nodes.spread(2, lambda entry: entry.state is MemberState.DEAD)
    return Figures(
        nodes=count,
        rate=rate + nodes.full_exchange(),
        slowest=max(times),
        bound=ceil(log2(count) + 2) * SETTINGS.gossip_interval,
        per_change=changed / len(times),
        death=death,
    )
