"""Connects a node's links to the protocols that use them.

    UDP ──────────────▶ gossip
    links ─▶ frames ──▶ gossip, calls, the store, and `receivers` (Raft, sessions, bootstrap)
          └▶ up, lost ▶ gossip, calls, telemetry

The transport also decides which peers are allowed to connect.
"""

from collections.abc import Callable, Sequence
from functools import partial

import trio

from microos._base.encoding.hashing import label_hash
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.log_record import log_event
from microos._base.timing.duration import DerivedTimeouts
from microos._base.types import (
    Address,
    BootId,
    NodeId,
    is_loopback_host,
    is_remote_ip,
)
from microos._kernel.calls.data_path import DataPath, DataPathFactory, run_simulated_path
from microos._kernel.calls.driver import CallDriver
from microos._kernel.execution.data_paths import DataPaths
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.membership.address_book import AddressBook
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.membership.driver import GossipDriver
from microos._kernel.membership.health import health_of
from microos._kernel.net.diagnostics import (
    DialFailed,
    DialResult,
    DuplicateNodeId,
    ForeignTraffic,
    LinkDiagnostic,
    LinkLost,
    LinkUp,
)
from microos._kernel.net.handshake import Hello
from microos._kernel.net.links import LinkManager
from microos._kernel.net.network import TlsSessionFactory
from microos._kernel.net.wire import Channel
from microos._kernel.observability.telemetry import NodeTelemetry
from microos._kernel.transport.nat_traversal import Rendezvous
from microos.errors import StorageError
from microos.gossip.core import Gossip
from microos.gossip.diagnostics import MemberDied, MemberJoined, MemberRefuted, MemberRestarted
from microos.gossip.members import CLIENT, LEAF, OBSERVER, LocalMember
from microos.gossip.state import put_bounded

DRAIN_POLL_INTERVAL = 0.01
"""Seconds between checks of the application's handlers, whose loop may be too busy to report."""

DUPLICATE_EXIT_DELAY = 0.2
"""Seconds that a duplicate process delays its exit, so that the original receives its `Hello`."""

OTHER_CLUSTERS_MAX = 16
"""The maximum number of foreign clusters to track, since a faulty peer could invent any number."""

OTHER_CLUSTER_AGE = 600.0
"""Seconds without contact after which a foreign cluster is dropped from the statistics."""


class NodeTransport:
    """A node's links, with the RPC drivers, gossip and the member table on top of them."""

    def __init__(self, local: LocalNode, tasks: NodeTasks, telemetry: NodeTelemetry) -> None:
        self._local = local
        self._clock = local.runtime.clock
        self._counters = local.runtime.counters
        self._tasks = tasks
        self._telemetry = telemetry

        self._started_at = self._clock.now()
        self.peers_in_a_cluster: OrderedSet[BootId] = OrderedSet()
        """The processes that named a cluster when they connected, while this node had none."""
        self._other_clusters: dict[bytes, tuple[float, str]] = {}
        """The time and source of each foreign cluster's last connection attempt."""
        self._is_duplicate = False
        """Whether an older process has this node's ID, so that this one is about to exit."""
        self.receivers: dict[Channel, Callable[[bytes, NodeId], None]] = {}
        """Handlers for the role-dependent channels. Frames without a handler are dropped."""

        # Each part sends through the ones before it. Whatever arrives travels the other way, so it
        # passes through the methods of this class, none of which is called until the node starts.
        self._address_book = AddressBook()
        self.links = self._create_links()
        self.calls = self._create_calls()
        self.paths = self._create_paths()
        self.gossip = self._create_gossip()
        self.members = MemberDirectory(local, self.gossip)
        self._rendezvous = Rendezvous(local, tasks, self.links)

    def _create_links(self) -> LinkManager:
        """Return the link manager, with its callbacks leading to the methods of this class."""
        local = self._local
        return LinkManager(
            self._hello,
            label=label_hash(local.settings.cluster),
            clock=self._clock,
            random=local.runtime.random("links"),
            network=local.runtime.network,
            address_of=self._address_book.address_of,
            dial_leaf=self._dial_leaf,
            on_frame=self._frame,
            on_batch=self._receive_batch,
            on_diagnostic=self._on_link_diagnostic,
            on_error=self._telemetry.internal_error,
            admit=self._admit,
            tls_factory=self._create_tls(),
            user_credential=local.user_credential,
            timeouts=DerivedTimeouts(local.settings.raft.election_timeout_max),
        )

    def _create_tls(self) -> TlsSessionFactory | None:
        """Return the TLS context for links, or None without a secret."""
        local = self._local
        if local.keyring is None:
            return None
        # Import lazily, because OpenSSL is slow to load and is only needed if a cluster secret is
        # configured.
        from microos._kernel.net.tls import TlsContext

        return TlsContext(
            local.keyring,
            label=local.settings.cluster,
            name=local.service or local.name,
            node=local.node_id,
            entropy=local.runtime.entropy,
        )

    def _create_calls(self) -> CallDriver:
        local = self._local
        calls = CallDriver(
            scheduler=TrioScheduler(self._clock),
            send=self._send_calls,
            is_backlogged=self.links.is_backlogged,
            on_error=self._telemetry.internal_error,
            name_of=self._address_book.name_of,
        )
        calls.open(local.node_id, local.service)
        self.links.data.serve_in_node(calls)
        return calls

    def _create_paths(self) -> DataPaths[DataPath]:
        factory = DataPathFactory(self._local, self._tasks, self.calls, self.links)
        paths = DataPaths(factory, self._tasks.portal, self._clock, self._telemetry.internal_error)
        if self._local.runtime.simulates_data_path:
            scheduler = TrioScheduler(self._clock)
            path = paths.open_in_node_loop(scheduler)
            self._tasks.on_start(partial(run_simulated_path, path, scheduler))
        return paths

    def _create_gossip(self) -> GossipDriver:
        """Return the gossip driver, with a core that knows this node and its saved members."""
        local = self._local
        settings = local.settings

        # The labels tell peers that this node never joins the Raft group. A client starts as a
        # leaf, which accepts no calls, until it announces a service.
        labels = {}
        if settings.client:
            labels[CLIENT] = LEAF
        elif settings.raft.observer:
            labels[OBSERVER] = ""

        me = LocalMember(
            node_id=local.node_id,
            boot=local.boot,
            name=local.name,
            address=local.address,
            labels=labels,
        )
        core = Gossip(
            me,
            settings=settings.gossip,
            random=local.runtime.random("gossip"),
            now=self._clock.now(),
            wall_ms=int(self._clock.wall() * 1000),
            remembered=local.remembered,
            received_at=self.links.watchdogs.received_at,
        )
        return GossipDriver(
            runtime=local.runtime,
            core=core,
            boot=local.boot,
            label=label_hash(settings.cluster),
            udp=local.udp,
            links=self.links,
            address_book=self._address_book,
            keyring=local.keyring,
            user_credential=local.user_credential,
            on_diagnostic=self._on_gossip_diagnostic,
            on_error=self._telemetry.internal_error,
        )

    async def _dial_leaf(self, address: Address, node_id: NodeId) -> DialResult | None:
        """Connect to a node with the help of others, or return None if it isn't a leaf."""
        local = self._local
        if not self._address_book.is_leaf(node_id):
            return None
        uplinks = self.gossip.core.uplinks(node_id)
        mediators = [uplink_id for uplink_id in uplinks if uplink_id != local.node_id]
        own_address = None if self._address_book.is_leaf(local.node_id) else local.address
        return await self._rendezvous.dial(address, node_id, mediators, own_address)

    def send_raft(self, node_id: NodeId, channel: Channel, body: bytes) -> bool:
        # Send all Raft messages at urgent priority to preserve their order. They can't starve other
        # traffic, because large append requests are split.
        return self.links.send(node_id, channel, body, urgent=True)

    async def drain_calls(self, until: float) -> None:
        """Apply `CallDriver.drain` to the node's driver and to the application's event loop."""
        if self.paths.loop is None:
            await self.calls.drain(until)
            return
        in_loop = self.paths.loop.calls
        in_loop.handlers.draining = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.calls.drain, until)
            while in_loop.is_serving and self._clock.now() < until:
                await self._clock.sleep_until(min(until, self._clock.now() + DRAIN_POLL_INTERVAL))
            in_loop.scheduler.call_threadsafe(in_loop.cancel_handlers)

    def other_clusters(self) -> tuple[str, ...]:
        """Return the name and address of a node from each foreign cluster seen recently."""
        since = self._clock.now() - OTHER_CLUSTER_AGE
        return tuple(node for heard, node in self._other_clusters.values() if heard > since)

    def _send_calls(self, node_id: NodeId, channel: Channel, frames: Sequence[bytes]) -> int:
        return self.links.send_each(node_id, channel, frames, bulk=True)

    def _receive_batch(
        self, channel: Channel, node_id: NodeId, boot: BootId, bodies: list[bytes]
    ) -> None:
        if channel is Channel.RPC:
            self.calls.receive(node_id, boot, bodies)
        else:
            self.calls.receive_store_frames(node_id, boot, bodies)

    def _hello(self) -> Hello:
        local = self._local
        return Hello(
            node_id=local.node_id,
            boot=local.boot,
            name=local.name,
            address=local.address,
            label=local.settings.cluster,
            cluster=local.cluster_id,
            service=local.service,
            age=self._clock.now() - self._started_at,
        )

    def _admit(self, hello: Hello) -> str:
        """Return the reason to reject a link, or an empty string."""
        if self._is_unreachable_from(hello.address):
            return "loopback"

        # A node that has no cluster yet may connect to any, because that is how it joins.
        our_cluster = self._local.cluster_id
        if our_cluster and hello.cluster and hello.cluster != our_cluster:
            self._record_other_cluster(hello)
            return "other_cluster"
        if hello.cluster and not our_cluster:
            put_bounded(self.peers_in_a_cluster, hello.boot, None)
        return ""

    def _record_other_cluster(self, hello: Hello) -> None:
        """Remember a foreign cluster for the statistics, and log its first appearance."""
        is_new = hello.cluster not in self._other_clusters
        if is_new and len(self._other_clusters) >= OTHER_CLUSTERS_MAX:
            return
        address = str(hello.address)
        self._other_clusters[hello.cluster] = self._clock.now(), f"{hello.name} ({address})"
        if is_new:
            log_event(
                self._telemetry.emit,
                "warning",
                "node.other_cluster",
                ours=self._local.cluster_id.hex(),
                theirs=hello.cluster.hex(),
                name=hello.name,
                address=address,
            )

    def _is_unreachable_from(self, peer: Address) -> bool:
        """Return whether joining `peer` would announce a loopback address to other machines."""
        local = self._local
        if not (local.needs_port and is_loopback_host(local.address.host)):
            return False
        # A cluster that lives on loopback may still admit processes with a network address.
        return is_remote_ip(peer.host) and (local.was_on_network or not local.cluster_id)

    def _frame(self, channel: Channel, node_id: NodeId, boot: BootId, body: bytes) -> None:
        """Pass a frame to the receiver of its channel.

        Raises:
            RemoteProtocolError: If the frame is malformed. The link is then closed.
        """
        if channel == Channel.GOSSIP:
            address = self._address_book.address_of(node_id) or Address("", 0)
            self.gossip.receive(body, node_id, boot, address)
        elif channel == Channel.RENDEZVOUS:
            self._rendezvous.receive(body, node_id)
        elif (receive := self.receivers.get(channel)) is not None:
            receive(body, node_id)
        else:
            self._counters["frames.too_early"] += 1

    def _on_link_diagnostic(self, diagnostic: LinkDiagnostic) -> None:
        """Tell the protocols about a change of a link, and then report it."""
        if isinstance(diagnostic, LinkUp | LinkLost | DialFailed):
            self._rendezvous.link_changed(diagnostic.node_id)

        match diagnostic:
            case LinkUp():
                self.calls.link_up(diagnostic.node_id, diagnostic.boot, diagnostic.service)
            case LinkLost():
                self.gossip.link_lost(diagnostic.node_id, diagnostic.boot, diagnostic.clean)
                self.calls.link_lost(diagnostic.node_id, diagnostic.boot)
            case DialFailed():
                self.calls.dial_failed(diagnostic.node_id, diagnostic.outcome)
            case DuplicateNodeId(address=other_address, is_older=is_other_older):
                # Of two processes with the same node ID, the younger one exits.
                if is_other_older and not self._is_duplicate:
                    self._is_duplicate = True
                    self._tasks.spawn(lambda: self._exit_as_duplicate(other_address))
            case ForeignTraffic():
                self._counters["links.foreign"] += 1

        self._telemetry.emit("links", diagnostic)

    def _on_gossip_diagnostic(self, diagnostic: object) -> None:
        match diagnostic:
            case MemberDied():
                self.calls.died(diagnostic.node_id)
                # Each data path has calls of its own in flight, in its own thread.
                for path in list(self.paths.open):
                    path.scheduler.call_threadsafe(partial(path.calls.died, diagnostic.node_id))
            case MemberJoined() | MemberRestarted() | MemberRefuted():
                self.links.reset_backoff(diagnostic.node_id)
                if self._local.user_credential is not None:
                    # A new process may have replaced deleted keys, and our datagrams need those.
                    self._local.user_credential.refresh()
        if isinstance(diagnostic, MemberDied) and self._may_be_graceful(diagnostic):
            self._telemetry.publish(diagnostic)
        else:
            self._telemetry.emit("gossip", diagnostic)

    def _may_be_graceful(self, death: MemberDied) -> bool:
        """Return whether a death may be a clean exit that we missed, and so shouldn't be logged."""
        # Nodes that stop together can miss each other's announcements. Any member that stays
        # reports a real death. `refused` means that the port was closed, rather than silent.
        if self.members.health.phase == "draining" and death.refused:
            return True
        # A deployment replaces the agent just as the old task processes exit, so they have nobody
        # to tell. If one crashes during a task, its parent reports the failed attempt.
        return any(
            each.node_id == death.node_id and health_of(each).process == "task"
            for each in self.members.all()
        )

    async def _exit_as_duplicate(self, original: Address) -> None:
        """Exit without announcing a departure, because the original process is still running."""
        await self._clock.sleep(DUPLICATE_EXIT_DELAY)
        raise StorageError(
            f"duplicate node ID: an older process at {original} uses the same ID, so this process "
            "is exiting; either data directory may be the copy, so stop both nodes, compare them "
            "with `microos-node recover --dry-run`, and move the outdated one aside",
            reason="locked",
        )
