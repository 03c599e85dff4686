"""Minimal nodes, each just a `LinkManager`, on an in-memory network with virtual time."""

import random
from collections.abc import Awaitable, Callable, Sequence

import trio

from microos._base.encoding.hashing import label_hash
from microos._base.security.keyring import Keyring
from microos._base.timing.clock import SystemClock
from microos._base.types import Address, BootId, NodeId
from microos._kernel.net.diagnostics import ForeignTraffic, LinkDiagnostic, LinkLost, LinkUp
from microos._kernel.net.handshake import Hello
from microos._kernel.net.link import PeerLink
from microos._kernel.net.links import LinkManager
from microos._kernel.net.network import ByteStream, Network
from microos._kernel.net.tls import TlsContext
from microos._kernel.net.wire import Channel
from microos.testing._sim.memory_network import MemoryNetwork
from tests.unit.kernel.net.rules import PlainRules

LATENCY = 0.001


class Node:
    """A process with its links and everything that they have reported."""

    def __init__(
        self,
        sim: Simulation,
        name: str,
        boot: int,
        network: Network,
        label: str,
        keyring: Keyring | None = None,
    ) -> None:
        self.sim = sim
        self.node = NodeId(name)
        self.boot = BootId(boot)
        self.network = network
        self.label = label
        self.address = Address("127.0.0.1", 0)
        self.frames: list[tuple[Channel, NodeId, BootId, bytes]] = []
        self.diagnostics: list[LinkDiagnostic] = []
        self.rejection_reason = ""
        self.on_frame: Callable[[bytes], None] = lambda body: None
        self.on_control: Callable[[ByteStream], Awaitable[None]] | None = None
        self.errors: list[str] = []
        self.controls = 0
        """The number of control connections."""
        self.scope = trio.CancelScope()
        self.links = LinkManager(
            self.hello,
            label=label_hash(label),
            clock=SystemClock(),
            random=random.Random(boot),
            network=network,
            address_of=sim.addresses.get,
            on_frame=self._frame,
            on_batch=self._batch,
            on_diagnostic=self.diagnostics.append,
            on_error=self._on_error,
            admit=lambda hello: self.rejection_reason,
            tls_factory=None if keyring is None else self.tls(keyring),
        )
        self.links.serve_control(self._control)

    def tls(self, keyring: Keyring) -> TlsContext:
        """Return the TLS sessions of this node."""
        return TlsContext(
            keyring,
            label=self.label,
            name="",
            node=self.node,
            entropy=random.Random(self.boot).randbytes,
        )

    def hello(self) -> Hello:
        return Hello(self.node, self.boot, str(self.node), self.address, self.label)

    def _frame(self, channel: Channel, node_id: NodeId, boot: BootId, body: bytes) -> None:
        self.frames.append((channel, node_id, boot, body))
        self.on_frame(body)

    def _batch(self, channel: Channel, node_id: NodeId, boot: BootId, bodies: list[bytes]) -> None:
        for body in bodies:
            self._frame(channel, node_id, boot, body)

    def _on_error(self, source: str, error: Exception) -> None:
        self.errors.append(f"{type(error).__name__}: {error}")
        if isinstance(error, AssertionError):
            raise error

    async def _control(self, stream: ByteStream) -> None:
        assert self.on_control is not None
        self.controls += 1
        await self.on_control(stream)

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        listener = await self.network.listen(self.address)
        self.address = listener.address
        self.sim.addresses[self.node] = self.address
        try:
            with self.scope:
                task_status.started()
                await self.links.run(listener)
        finally:
            listener.close()

    def send(self, to: Node, body: bytes = b"x", *, urgent: bool = False) -> bool:
        return self.links.send(to.node, Channel.GOSSIP, body, urgent=urgent)

    def count(self, name: str) -> int:
        """Return one of the link counters."""
        return self.links.counters[f"links.{name}"]

    @property
    def connections(self) -> int:
        """The number of open connections of all kinds."""
        return len(self.links._open)

    @property
    def open_links(self) -> list[PeerLink]:
        """The links in use, by node."""
        peers = sorted(self.links._peers.items())
        return [peer.link for _, peer in peers if peer.link is not None]

    @property
    def bodies(self) -> list[bytes]:
        return [body for *_, body in self.frames]

    @property
    def ups(self) -> list[LinkUp]:
        return [diagnostic for diagnostic in self.diagnostics if isinstance(diagnostic, LinkUp)]

    @property
    def losses(self) -> list[LinkLost]:
        return [diagnostic for diagnostic in self.diagnostics if isinstance(diagnostic, LinkLost)]

    @property
    def foreign(self) -> list[str]:
        return [
            diagnostic.what
            for diagnostic in self.diagnostics
            if isinstance(diagnostic, ForeignTraffic)
        ]


class Simulation:
    """Fully connected nodes, each on a host of the same name.

    Args:
        keys: The default keys for new nodes. Without keys, links are unencrypted.
    """

    def __init__(self, nursery: trio.Nursery, keys: Sequence[bytes] = ()) -> None:
        self.keys = keys
        self.rules = PlainRules(SystemClock(), latency=LATENCY)
        self.network = MemoryNetwork(self.rules)
        self.addresses: dict[NodeId, Address] = {}
        self.nodes: list[Node] = []
        self._nursery = nursery

    async def node(
        self,
        name: str,
        boot: int,
        *,
        label: str = "test",
        network: Network | None = None,
        keys: Sequence[bytes] | None = None,
    ) -> Node:
        """Start a node. A second node with the same name replaces the first one on its host."""
        host = network or self.network.host(name)
        chosen = self.keys if keys is None else keys
        node = Node(self, name, boot, host, label, Keyring(chosen, label) if chosen else None)
        await self._nursery.start(node.run)
        self.nodes.append(node)
        return node

    def cut(self, a: Node, b: Node) -> None:
        """Block all traffic between two nodes."""
        self.rules.cut[(str(a.node), str(b.node))] = True
        self.rules.cut[(str(b.node), str(a.node))] = True

    def heal(self) -> None:
        self.rules.cut.clear()

    def check(self) -> None:
        for node in self.nodes:
            node.links.check()
            assert node.errors == []


async def until(condition: Callable[[], bool], *, timeout: float = 5.0) -> None:
    """Wait until a condition holds, failing after `timeout` seconds."""
    with trio.fail_after(timeout):
        while not condition():  # noqa: ASYNC110 - on virtual time polling is exact and free
            await trio.sleep(LATENCY)
