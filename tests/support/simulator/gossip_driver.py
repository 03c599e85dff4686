"""Runs `_kernel/membership/driver.py` on the event heap, for one member of the `cores` layer.

Datagrams travel through the simulated network. A link delivers frames in order or not at all, and
both sides are notified when it is lost. Dials behave as they would with a real kernel: they are
refused if the process has exited, and time out if the machine is down, the network is partitioned
or the process is paused.
"""

from types import SimpleNamespace
from typing import Protocol

from microos._base.types import Address, NodeId
from microos._kernel.membership.address_book import AddressBook
from microos._kernel.membership.driver import GossipDriver
from microos._kernel.net.diagnostics import DialResult
from microos._kernel.net.wire import Channel
from microos.gossip.core import Gossip
from microos.gossip.members import LocalMember, MemberFile
from microos.settings import GossipSettings
from microos.testing._sim.simulation import MILLISECOND, SECOND
from tests.support.simulator.heap_clock import HeapAlarm
from tests.support.simulator.heap_coroutine import HeapNursery
from tests.support.simulator.host import Host

GOSSIP = b"G"
LINK = b"L"
PORT = 7946
SEEDS = 3
CLUSTER = 1
"""A stand-in for the hash of the cluster ID."""


def address_of(number: int) -> Address:
    """Return the address that the given host listens on."""
    return Address(f"10.0.{number // 250}.{number % 250 + 1}", PORT)


class Group(Protocol):
    """How a member looks up its peers."""

    def gossip_at(self, address: Address) -> SimGossipDriver | None: ...
    def gossip_of(self, node_id: NodeId) -> SimGossipDriver | None: ...
    def is_silent(self, address: Address) -> bool: ...


class SimGossipDriver(GossipDriver):
    """The gossip driver of one process."""

    def __init__(self, host: Host, group: Group, settings: GossipSettings) -> None:
        self.host = host
        self.boot = host.boot_id
        self.address = address_of(host.number)
        self.gossip = Gossip(
            LocalMember(host.id, self.boot, host.name, self.address, {}),
            settings=settings,
            random=host.random("gossip"),
            now=host.machine_clock.now(),
            wall_ms=int(host.machine_clock.wall() * 1000),
            remembered=host.remembered if isinstance(host.remembered, MemberFile) else None,
        )
        super().__init__(
            runtime=host.runtime,
            core=self.gossip,
            boot=self.boot,
            label=0,
            udp=SimpleNamespace(send=self._send_datagram),
            links=SimpleNamespace(send=self._send_frame, dial=self._dial_at),  # type: ignore[arg-type]
            address_book=AddressBook(),
            on_diagnostic=lambda note: host.note("gossip", note),
            on_error=_fail,
        )
        self._boot_number = host.boot
        self._group = group
        self._sim = host.sim
        self._linked: dict[NodeId, SimGossipDriver] = {}
        """Processes to which a link is open."""
        self._arrivals: dict[NodeId, int] = {}
        """Arrival time in nanoseconds of the last frame sent to each node."""
        self._gate = host.gate
        self._nursery = HeapNursery(  # type: ignore[assignment]
            host.sim, alive=self.is_alive, gate=host.gate, failed=host.failed
        )
        self._alarm = HeapAlarm(host.clock, lambda: self.gossip.deadline, self.turn)
        now = host.machine_clock.now()
        self.gossip.set_cluster(CLUSTER, now)
        self.gossip.join([address_of(n) for n in range(SEEDS) if n != host.number], now)
        self.gossip.announce(f"record of {host.name} boot {host.boot}".encode(), now)
        self.turn()

    def is_alive(self) -> bool:
        return self.host.is_running(self._boot_number)

    def turn(self) -> None:
        super().turn()
        if self._unsaved_file is not None:
            self.host.remembered = self._unsaved_file
        if self._sim.executed & 15 == 0:
            self.gossip.check()
        self._alarm.moved()

    def take(self, kind: bytes, body: bytes, sender: NodeId) -> None:
        """Handle one datagram or one frame of a link."""
        other = self._group.gossip_of(sender)
        if other is None:
            return
        if kind == LINK:
            self.receive(body, sender, other.boot, other.address)
        else:
            self._receive_datagram(body, other.address)
            self.turn()

    def end(self, *, silent: bool) -> None:
        """Reset the links of an exited process as its kernel would, unless the machine is down."""
        for other in list(self._linked.values()):
            delays = None if silent else self.host.distance(other.host.id)
            if delays is not None:
                other.lose_link(self, delays[0])

    def lose_link(self, other: SimGossipDriver, delay: int) -> None:
        """Report the link to `other` as lost after `delay` nanoseconds."""
        node = other.host.id

        def lost() -> None:
            if self._linked.get(node) is other:
                del self._linked[node]
                self.link_lost(node, other.boot, clean=False)

        self._sim.after(delay, lambda: self._gate(lost))

    # Sockets and links.

    def _send_datagram(self, data: bytes, to: Address) -> None:
        there = self._group.gossip_at(to)
        if there is not None:
            self.host.send(there.host.id, GOSSIP + data)

    def _send_frame(self, node_id: NodeId, channel: Channel, body: bytes) -> None:
        """Send a frame, opening a link on demand. The frame is lost if the link is."""
        other = self._group.gossip_of(node_id)
        delays = self.host.distance(node_id)
        if other is None or delays is None:
            if node_id in self._linked:
                self.lose_link(self._linked[node_id], SECOND)
            return
        self._link(other)
        arrival = max(self._sim.now + delays[0], self._arrivals.get(node_id, 0) + 1)
        self._arrivals[node_id] = arrival
        cluster, sender = self.host.cluster, self.host.id
        self._sim.call_at(arrival, lambda: cluster.deliver(node_id, LINK + body, sender))

    def _link(self, other: SimGossipDriver) -> None:
        self._linked[other.host.id] = other
        other._linked[self.host.id] = self

    async def _dial_at(
        self, address: Address, node_id: NodeId | None, timeout: float
    ) -> DialResult:
        there = self._group.gossip_at(address)
        limit = int(timeout * SECOND)
        if there is None and not self._group.is_silent(address):
            await self.host.wait(MILLISECOND)
            return DialResult("refused")
        delays = None if there is None else self.host.distance(there.host.id)
        if there is None or delays is None or sum(delays) > limit or there.host.gate.paused:
            await self.host.wait(limit)
            return DialResult("timeout")
        is_expected = there is not self and node_id in (None, there.host.id)
        if is_expected:
            self._link(there)
        await self.host.wait(sum(delays))
        outcome = "ok" if is_expected else "rejected:node"
        return DialResult(outcome, there.host.id, there.boot)


def _fail(source: str, error: Exception) -> None:
    """Fail the run on an error that a real node would only log."""
    raise error
