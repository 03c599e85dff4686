"""Finds the cluster that a new node belongs to, or bootstraps one with the other seeds.

    bootstrap=solo, no seeds, or this node is the only seed ─▶ create a single-node cluster
    all seeds resolved ─▶ bootstrap a cluster with the other seeds (bootstrap.py)
    until then, or if no seed may vote ─▶ wait for a member to announce its cluster

Every member announces its cluster in a gossip user state. A node that receives such an announcement
abandons any bootstrap in progress.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec
import trio

from microos._base.codec import Decoder, encode
from microos._base.hashing import u64
from microos._base.types import Address, NodeId
from microos._cluster.diagnostics import DiskFull, DiskWritable
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.directory import MemberDirectory
from microos._cluster.membership.seeds import SeedResolver
from microos._cluster.transport import NodeTransport
from microos._net.wire import Channel
from microos.errors import RemoteProtocolError
from microos.gossip.core import Gossip
from microos.gossip.members import MemberState
from microos.raft.entry import InitialCluster

if TYPE_CHECKING:
    from microos._cluster.formation.bootstrap import Bootstrapper
    from microos.raft.bootstrap import BootstrapState

STATE_CLUSTER = 1
"""The gossip user state in which a member announces its `InitialCluster`, minus the voters."""


class BootstrappedAlone(msgspec.Struct, frozen=True):
    """This node is its own only seed, so it bootstrapped a single-node cluster."""

    _logged_as = ("warning", "single_node")

    seed: Address


_decode_cluster: Decoder[InitialCluster] = Decoder(InitialCluster)


def cluster_tag(id: bytes) -> int:
    """Return the short hash that identifies a cluster in gossip, or 0 for no cluster."""
    return (u64(id) & 0xFFFF_FFFF or 1) if id else 0


def announce_cluster(id: bytes, epoch: int) -> Callable[[Gossip, float], None]:
    """Return a gossip request that announces this node's cluster."""
    advert = encode(InitialCluster(id, epoch))

    def request(gossip: Gossip, now: float) -> None:
        gossip.set_cluster(cluster_tag(id), now)
        gossip.set_state(STATE_CLUSTER, advert, now)

    return request


class ClusterFinder:
    """Finds or bootstraps one node's cluster."""

    def __init__(
        self, local: LocalNode, transport: NodeTransport, members: MemberDirectory
    ) -> None:
        self._runtime = local.runtime
        self._settings = local.settings
        self._node = local.node_id
        self._address = local.address
        self._transport = transport
        self._members = members
        self.seeds = SeedResolver(local.runtime, local.settings, members)
        members.on_change(self._members_changed)
        self.bootstrapper: Bootstrapper | None = None
        """The running bootstrapper, or None if no bootstrap is in progress."""
        self._differing: dict[Address, tuple[Address, ...]] = {}
        """Maps each seed whose seed list differs from ours to its list."""

    def problems(self) -> list[str]:
        """Return a description of each known configuration problem that blocks the bootstrap."""
        return [
            f"{sender} is configured with different seeds ({', '.join(map(str, acceptors))}); "
            "configure the same seeds on all nodes"
            for sender, acceptors in self._differing.items()
        ]

    async def run(self, on_disk: Callable[[DiskFull | DiskWritable], None]) -> InitialCluster:
        """Find or bootstrap a cluster, and return it.

        Args:
            on_disk: Called when the disk fills up, and when it has free space again.
        """
        from microos._cluster.formation.bootstrap import read_state
        from microos.raft.bootstrap import AcceptorsDiffer, single_node_cluster

        def on_diagnostic(diagnostic: object) -> None:
            if isinstance(diagnostic, DiskFull | DiskWritable):
                on_disk(diagnostic)
                return
            if isinstance(diagnostic, AcceptorsDiffer):
                self._differing[diagnostic.sender] = diagnostic.theirs
            self._runtime.observe("bootstrap", diagnostic)

        if self._settings.bootstrap == "solo" or not self._settings.seeds:
            return single_node_cluster(self._node, self._runtime.entropy(16))
        found: list[InitialCluster] = []
        if not self.seeds.resolved.is_set():
            # All nodes must use the same acceptor list, so wait until every seed hostname has been
            # resolved.
            async with trio.open_nursery() as nursery:

                async def listen() -> None:
                    found.append(await self._bootstrap((), None, on_diagnostic))
                    nursery.cancel_scope.cancel()

                nursery.start_soon(listen)
                await self.seeds.resolved.wait()
                nursery.cancel_scope.cancel()
        if found:
            return found[0]
        acceptors = self.seeds.acceptors()
        if acceptors == (self._address,):
            self._runtime.observe("bootstrap", BootstrappedAlone(self._address))
            return single_node_cluster(self._node, self._runtime.entropy(16))
        return await self._bootstrap(acceptors, await read_state(self._runtime.disk), on_diagnostic)

    async def _bootstrap(
        self,
        acceptors: tuple[Address, ...],
        state: BootstrapState | None,
        on_diagnostic: Callable[[object], None],
    ) -> InitialCluster:
        from microos._cluster.formation.bootstrap import Bootstrapper
        from microos.raft.bootstrap import Bootstrap

        self.bootstrapper = Bootstrapper(
            runtime=self._runtime,
            core=Bootstrap(
                self._node,
                self._address if self._address in acceptors else None,
                acceptors,
                state,
                settings=self._settings.raft,
                random=self._runtime.random("founding"),
                cluster_id=self._runtime.entropy(16),
                now=self._runtime.clock.now(),
            ),
            seen=lambda: self._seen(acceptors),
            send=self._transport.links.send,
            on_diagnostic=on_diagnostic,
        )
        self._transport.receivers[Channel.BOOTSTRAP] = self._receive
        self._members_changed()
        try:
            return await self.bootstrapper.run()
        finally:
            self.bootstrapper = None
            del self._transport.receivers[Channel.BOOTSTRAP]

    def _receive(self, body: bytes, sender: NodeId) -> None:
        address = self._members.gossip.address_of(sender)
        if self.bootstrapper is not None and address is not None:
            self.bootstrapper.receive(body, address)

    def _seen(
        self, acceptors: Sequence[Address]
    ) -> tuple[Mapping[Address, NodeId], Sequence[NodeId]]:
        """Return the live node at each acceptor's address, and the nodes that may become voters."""
        group = self._members.adverts.group()
        live = {
            m.address: m.node_id
            for m in self._members.all()
            if m.state == MemberState.ALIVE and m.node_id in group
        }
        by_acceptor = {acceptor: live[acceptor] for acceptor in acceptors if acceptor in live}
        durable = [node_id for node_id in live.values() if group[node_id].durable]
        # Only the acceptors learn the initial voter set, so at least one voter must be an acceptor.
        has_durable_acceptor = any(node_id in durable for node_id in by_acceptor.values())
        return by_acceptor, durable if has_durable_acceptor else list(live.values())

    def _members_changed(self) -> None:
        """End the bootstrap if a member already belongs to a cluster."""
        if self.bootstrapper is None:
            return
        if announced := Counter(self._announced().values()):
            # Choose the most frequently advertised cluster ID, because a faulty member may
            # advertise an incorrect one.
            [(found, _)] = announced.most_common(1)
            self.bootstrapper.cluster_found(found)
        self.bootstrapper.members_changed()

    def in_later_epoch(self, cluster: InitialCluster) -> list[NodeId]:
        """Return the live members that announce a later epoch of this cluster."""
        announced = self._announced().items()
        return [n for n, its in announced if its.id == cluster.id and its.epoch > cluster.epoch]

    def _announced(self) -> dict[NodeId, InitialCluster]:
        """Return the cluster that each live member announces."""
        announced = {}
        for member in self._members.all():
            body = dict(member.states).get(STATE_CLUSTER)
            if body is not None and member.state is MemberState.ALIVE:
                try:
                    found = _decode_cluster(body)
                    announced[member.node_id] = InitialCluster(found.id, found.epoch)
                except RemoteProtocolError:
                    self._runtime.counters["gossip.malformed_state"] += 1
        return announced
