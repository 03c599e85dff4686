"""Finds the cluster that a new node belongs to, or bootstraps one with the other seeds.

    bootstrap=solo, no seeds, or this node is the only seed ─▶ create a single-node cluster
    several seeds, or bootstrap_expect ─▶ bootstrap a cluster with the other seeds (bootstrap.py)
    otherwise ─▶ wait for a member to announce its cluster

Every member announces its cluster in a gossip user state. A node that receives such an announcement
abandons any bootstrap in progress.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from microos._base.codec import Decoder, encode
from microos._base.hashing import u64
from microos._base.types import Address, NodeId, is_loopback
from microos._cluster.diagnostics import DiskFull, DiskWritable
from microos._cluster.local_node import LocalNode
from microos._cluster.membership.directory import MemberDirectory
from microos._cluster.membership.seeds import SeedResolver, is_literal
from microos._cluster.transport import NodeTransport
from microos._net.wire import Channel
from microos._telemetry.log_record import log_event
from microos.errors import RemoteProtocolError
from microos.gossip.core import Gossip
from microos.gossip.members import MemberState
from microos.raft.entry import InitialCluster

if TYPE_CHECKING:
    from microos._cluster.formation.bootstrap import Bootstrapper
    from microos.raft.bootstrap import SeedList
    from microos.raft.seed_census import SeedSurvey

STATE_CLUSTER = 1
"""The gossip user state in which a member announces its `InitialCluster`, minus the voters."""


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
        self.seeds = SeedResolver(local, members)
        members.on_change(self._members_changed)
        self.bootstrapper: Bootstrapper | None = None
        """The running bootstrapper, or None if no bootstrap is in progress."""
        self._differing: dict[Address, SeedList] = {}
        """Maps each seed whose seed list differs from ours to its list."""

    def problems(self) -> list[str]:
        """Return a description of each known configuration problem that blocks the bootstrap."""
        problems = [
            f"{sender} is configured with different seeds ({seeds}); configure the same seeds on "
            "all nodes"
            for sender, seeds in self._differing.items()
        ]
        if self.bootstrapper is not None and self.bootstrapper.census.problem:
            problems.append(self.bootstrapper.census.problem)
        return problems

    def waiting(self, *, seeds_ok: bool) -> str:
        """Describe what this node is waiting for before it can join or bootstrap a cluster.

        Args:
            seeds_ok: Whether all seeds look healthy, in which case the seed list itself may be
                wrong.
        """
        settings, seeds = self._settings, ", ".join(self._settings.seeds)
        if not seeds and settings.raft.observer:
            return "waiting for the worker that owns the shared data directory"
        if settings.bootstrap == "join" or self.seeds.needs_expected_count:
            return f"waiting to join an existing cluster through the seeds {seeds}"
        is_seed = self._address in self.seeds.addresses()
        if self.bootstrapper is not None:
            acceptors = self.bootstrapper.census.acceptors
            is_seed |= self._node in acceptors.nodes
            if settings.bootstrap_expect:
                return (
                    f"waiting for {acceptors.quorum} nodes with bootstrap_expect="
                    f"{settings.bootstrap_expect} at the seeds {seeds}, which reach "
                    f"{len(acceptors.nodes)} so far"
                )
        if seeds_ok and not is_seed:
            return (
                f"waiting for the seeds {seeds} to bootstrap a cluster; this node is not a seed, "
                "so check that all nodes use the same seed list"
            )
        return f"waiting for a majority of the seeds {seeds}"

    async def run(self, on_disk: Callable[[DiskFull | DiskWritable], None]) -> InitialCluster:
        """Find or bootstrap a cluster, and return it.

        Args:
            on_disk: Called when the disk fills up, and when it has free space again.
        """
        # A client resolves seeds too, but never bootstraps and needn't load the protocol.
        from microos._cluster.formation.bootstrap import Bootstrapper, read_state
        from microos.raft.bootstrap import AcceptorsDiffer, Bootstrap, SeedList, single_node_cluster
        from microos.raft.seed_census import SeedCensus

        def on_diagnostic(diagnostic: object) -> None:
            if isinstance(diagnostic, DiskFull | DiskWritable):
                on_disk(diagnostic)
                return
            if isinstance(diagnostic, AcceptorsDiffer) and (
                sender := self._members.address_book.address_of(diagnostic.sender)
            ):
                self._differing[sender] = diagnostic.theirs
            self._runtime.observe("bootstrap", diagnostic)

        if self._settings.bootstrap == "solo" or not self._settings.seeds:
            return single_node_cluster(self._node, self._runtime.entropy(16))
        entries, expected = self.seeds.entries, self._settings.bootstrap_expect
        seeds = SeedList()
        # A single seed may be a load balancer or a headless service, which would let every node
        # find itself, so it only counts if it is this node's own address.
        if self._settings.bootstrap == "seeds":
            is_only_seed = len(entries) == 1 and self._address in self.seeds.addresses()
            if is_only_seed and expected <= 1 and is_literal(entries[0]):
                log_event(
                    self._runtime.observe, "warning", "bootstrap.single_node", seed=self._address
                )
                return single_node_cluster(self._node, self._runtime.entropy(16))
            if len(entries) > 1 or expected:
                seeds = SeedList(entries, expected)
        self.bootstrapper = Bootstrapper(
            runtime=self._runtime,
            core=Bootstrap(
                self._node,
                seeds,
                await read_state(self._runtime.disk),
                settings=self._settings.raft,
                random=self._runtime.random("founding"),
                cluster_id=self._runtime.entropy(16),
                now=self._runtime.clock.now(),
            ),
            census=SeedCensus(seeds),
            survey=self._survey,
            eligible=self._eligible,
            send=self._send,
            on_diagnostic=on_diagnostic,
        )
        self._transport.receivers[Channel.BOOTSTRAP] = self._receive
        self._members_changed()
        try:
            return await self.bootstrapper.run()
        finally:
            self.bootstrapper = None
            del self._transport.receivers[Channel.BOOTSTRAP]

    def _send(self, node_id: NodeId, channel: Channel, body: bytes) -> None:
        if node_id != self._node:
            self._transport.links.send(node_id, channel, body)

    def _receive(self, body: bytes, sender: NodeId) -> None:
        if (
            self.bootstrapper is not None
            and self._members.address_book.address_of(sender) is not None
        ):
            self.bootstrapper.receive(body, sender)

    def _live(self) -> dict[NodeId, Address]:
        """Return the address of each live node that may hold the Raft log."""
        group = self._members.adverts.group()
        # If a node was replaced by a new one at its address, only one of them is really alive.
        at = {
            m.address: m.node_id
            for m in self._members.all()
            if m.state == MemberState.ALIVE and m.node_id in group
        }
        return {node_id: address for address, node_id in (at | {self._address: self._node}).items()}

    def _survey(self) -> SeedSurvey:
        """Match the seeds' addresses with the nodes that advertise them or responded at them."""
        from microos.raft.seed_census import SeedSurvey  # See `run`.

        live, is_local = self._live(), is_loopback(str(self._address))
        missing = self._members.gossip.core.seeds_missing()
        node_at = {
            address: attempt.node_id
            for address, attempt in missing.items()
            if attempt.node_id is not None and attempt.node_id in live
            # Loopback leads to a different node on every host, so it nominates none.
            if is_local or not is_loopback(str(address))
        }
        node_at |= {address: node_id for node_id, address in live.items()}
        silent = {
            address
            for address, attempt in missing.items()
            if attempt.outcome in ("timeout", "failed") and not is_loopback(str(address))
        }
        return SeedSurvey(self.seeds.found, node_at, live, silent)

    def _eligible(self, acceptors: Sequence[NodeId]) -> Sequence[NodeId]:
        """Return the nodes that may become voters."""
        group, live = self._members.adverts.group(), self._live()
        durable = [node_id for node_id in live if node_id in group and group[node_id].durable]
        # Only the acceptors learn the initial voter set, so at least one voter must be an acceptor.
        return durable if any(node_id in durable for node_id in acceptors) else list(live)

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
