"""Finds the cluster that a new node belongs to, or bootstraps one with the other seeds.

    bootstrap=solo, or no other seeds ─▶ create a single-node cluster, unless one turns up
    several seeds, or bootstrap_expect ─▶ bootstrap a cluster with all other seeds (bootstrap.py)
    otherwise ─▶ wait for a member to announce its cluster

Every member announces its cluster in a gossip user state. A node that receives such an announcement
abandons any bootstrap in progress. An observer has no log to offer, but is a *witness* that there
is a cluster, which holds the bootstrap up. A client is not: it stores nothing, and follows its
seeds into a new cluster.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import u64
from microos._base.telemetry.log_record import log_event
from microos._base.types import Address, NodeId, is_loopback, parse_port_range
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.membership.seeds import SeedResolver, is_literal
from microos._kernel.net.wire import Channel
from microos._kernel.observability.diagnostics import DiskFull, DiskWritable
from microos._kernel.transport.node_transport import NodeTransport
from microos.errors import RemoteProtocolError
from microos.gossip.core import Gossip
from microos.gossip.members import MemberState
from microos.raft.entry import InitialCluster

# A client resolves seeds too, but never bootstraps, so the protocol is only imported when needed.
if TYPE_CHECKING:
    from microos._kernel.formation.bootstrap import Bootstrapper
    from microos.raft.bootstrap import SeedList
    from microos.raft.seed_census import SeedSurvey

STATE_CLUSTER = 1
"""The gossip user state in which a member announces its `InitialCluster`, minus the voters."""

POLL_INTERVAL = 0.1
"""Seconds between two looks for an existing cluster, on a node that would bootstrap alone."""

QUIET_WITHOUT_SEEDS_MAX = 2.0
"""Seconds for which a node without seeds listens at most, because it is usually the only one."""

_decode_cluster: Decoder[InitialCluster] = Decoder(InitialCluster)


def cluster_tag(id: bytes) -> int:
    """Return the short hash that identifies a cluster in gossip, or 0 for no cluster."""
    if not id:
        return 0
    return max(1, u64(id) & 0xFFFF_FFFF)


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
        self._may_bootstrap = not local.never_holds_log
        self._transport = transport
        self._members = members
        self.seeds = SeedResolver(local, members)
        members.on_change(self._members_changed)
        self.bootstrapper: Bootstrapper | None = None
        """The running bootstrapper, or None if no bootstrap is in progress."""
        self.creates_alone = False
        """Whether this node needs no other to create a cluster, if it finds none."""
        self.listening_time = 0.0
        """The seconds for which this node looks for a cluster before it creates one alone."""

    def problems(self) -> list[str]:
        """Return a description of each known configuration problem that blocks the bootstrap."""
        if self.bootstrapper is None:
            return []
        census = self.bootstrapper.census
        problems = []
        for node_id, address in self._live().items():
            seeds = census.seeds_of(node_id)
            if node_id in census.seed_nodes and seeds not in (None, census.view.seeds):
                problems.append(
                    f"{address} is configured with different seeds ({seeds}); configure the same "
                    "seeds on all nodes"
                )
        if census.problem:
            problems.append(census.problem)
        return problems

    def waiting(self, *, seeds_ok: bool) -> str:
        """Describe what this node is waiting for before it can join or bootstrap a cluster.

        Args:
            seeds_ok: Whether all seeds look healthy, in which case the seed list itself may be
                wrong.
        """
        settings = self._settings
        seeds = ", ".join(settings.seeds)

        if not seeds and settings.client:
            return "waiting for the agent of the data directory to start"
        can_only_join = settings.bootstrap == "join" or self.seeds.needs_expected_count
        if can_only_join:
            return f"waiting to join an existing cluster through the seeds {seeds}"

        if self._may_bootstrap and (awaited := self._awaited()):
            return f"{awaited}; {self._how_to_force()}"
        if self._may_bootstrap and self._bootstraps_alone():
            return "listening for an existing cluster before creating one"
        if seeds_ok and not self._is_seed():
            return (
                f"waiting for the seeds {seeds} to bootstrap a cluster; this node is not a seed, "
                "so check that all nodes use the same seed list"
            )
        if self.bootstrapper is not None and self.bootstrapper.census.acceptors and seeds_ok:
            return f"waiting for the seeds {seeds}, which first listen for an existing cluster"
        return f"waiting for the seeds {seeds}"

    def _awaited(self) -> str:
        """Say who holds up the bootstrap, or return an empty string if no one in particular."""
        if witnesses := self._witnesses():
            return f"waiting for a member of the cluster that is known to {', '.join(witnesses)}"
        if self.bootstrapper is None:
            return ""
        census = self.bootstrapper.census  # What the seeds have answered so far.
        if census.unanswered:
            return (
                f"waiting for {', '.join(census.unanswered)}, which may hold a cluster's data; "
                "start or restart every seed with the same seeds and secret"
            )

        expected = self._settings.bootstrap_expect
        if len(census.seed_nodes) < expected:
            return (
                f"waiting for {expected} nodes (bootstrap_expect) at the seeds "
                f"{', '.join(self._settings.seeds)}, which reach {len(census.seed_nodes)} so far"
            )

        peers = set(census.seed_nodes) - {self._node}
        abstaining = [
            member.name
            for member in self._members.all()
            if member.node_id in peers and census.seeds_of(member.node_id) is None
        ]
        if abstaining and self._is_seed():  # Other nodes aren't told who takes part.
            return (
                f"waiting for {', '.join(abstaining)} to take part, which needs the same `seeds`, "
                "`bootstrap` and `bootstrap_expect`"
            )
        return ""

    def _how_to_force(self) -> str:
        also = " and without bootstrap_expect" if self._settings.bootstrap_expect else ""
        return (
            "only if there is no data to keep, you can create a new, empty cluster by starting "
            f"exactly one node, once, with MICROOS_BOOTSTRAP=solo (--bootstrap solo){also}"
        )

    def _is_seed(self) -> bool:
        """Return whether this node advertises a seed's address, or has been reached at one."""
        if self._address in self.seeds.addresses():
            return True
        if self.bootstrapper is None:
            return False
        return self._node in self.bootstrapper.census.seed_nodes

    async def run(self, on_disk: Callable[[DiskFull | DiskWritable], None]) -> InitialCluster:
        """Find or bootstrap a cluster, and return it.

        Args:
            on_disk: Called when the disk fills up, and when it has free space again.
        """
        if self._bootstraps_alone():
            return await self._find_or_create_alone()

        # A node that may only join runs the bootstrapper too. Its seed list is then empty, so it
        # just waits until `_members_changed` finds a cluster.
        self.bootstrapper = await self._create_bootstrapper(on_disk)
        self._transport.receivers[Channel.BOOTSTRAP] = self._receive
        self._members_changed()  # A member may have announced its cluster already.
        try:
            return await self.bootstrapper.run()
        finally:
            self.bootstrapper = None
            del self._transport.receivers[Channel.BOOTSTRAP]

    async def _find_or_create_alone(self) -> InitialCluster:
        """Create a cluster without anyone's agreement, unless an existing one turns up."""
        from microos.raft.bootstrap import single_node_cluster

        self.creates_alone = True
        # Listen first if former peers could be dialing this node, which may have lost its disk.
        settings = self._settings
        has_fixed_port = parse_port_range(settings.bind).first != 0
        may_have_peers = bool(settings.seeds) or (settings.secret is not None and has_fixed_port)
        clock = self._runtime.clock
        if settings.seeds:
            self.listening_time = settings.raft.quiet
        elif may_have_peers:
            self.listening_time = min(settings.raft.quiet, QUIET_WITHOUT_SEEDS_MAX)
        quiet_until = clock.now() + self.listening_time
        # A witness keeps us waiting beyond that time, except with `bootstrap=solo`.
        heeds_witnesses = may_have_peers and settings.bootstrap == "seeds"
        while clock.now() < quiet_until or (heeds_witnesses and self._witnesses()):
            await clock.sleep(POLL_INTERVAL)
            if existing := self._existing_cluster():
                return existing

        if self._is_only_seed():
            log_event(self._runtime.observe, "warning", "bootstrap.single_node", seed=self._address)
        return single_node_cluster(self._node, self._runtime.entropy(16))

    async def _create_bootstrapper(
        self, on_disk: Callable[[DiskFull | DiskWritable], None]
    ) -> Bootstrapper:
        """Return a bootstrapper that keeps the promises that this node made before a restart."""
        from microos._kernel.formation.bootstrap import Bootstrapper, read_state
        from microos.raft.bootstrap import Bootstrap
        from microos.raft.seed_census import SeedCensus

        seeds = self._seed_list()
        promises = await read_state(self._runtime.disk)
        core = Bootstrap(
            self._node,
            seeds,
            promises,
            settings=self._settings.raft,
            random=self._runtime.random("founding"),
            cluster_id=self._runtime.entropy(16),
            now=self._runtime.clock.now(),
        )
        return Bootstrapper(
            runtime=self._runtime,
            core=core,
            census=SeedCensus(seeds),
            survey=self._survey,
            eligible=self._eligible,
            witnesses=self._witnesses,
            send=self._send,
            on_diagnostic=partial(self._on_diagnostic, on_disk),
        )

    def _bootstraps_alone(self) -> bool:
        settings = self._settings
        return not settings.seeds or settings.bootstrap == "solo" or self._is_only_seed()

    def _is_only_seed(self) -> bool:
        """Return whether the settings ask this node to bootstrap a cluster on its own."""
        if self._settings.bootstrap != "seeds" or self._settings.bootstrap_expect > 1:
            return False
        # A single name may be a load balancer or a headless service, which would let every node
        # find itself, so the seed only counts if it is literally this node's own address.
        entries = self.seeds.entries
        is_single_literal = len(entries) == 1 and is_literal(entries[0])
        return is_single_literal and self._address in self.seeds.addresses()

    def _seed_list(self) -> SeedList:
        """Return the seeds that may bootstrap a cluster. With none, this node can only join one."""
        from microos.raft.bootstrap import SeedList

        entries = self.seeds.entries
        expected = self._settings.bootstrap_expect
        if self._settings.bootstrap == "seeds" and (len(entries) > 1 or expected):
            return SeedList(entries, expected)
        return SeedList()

    def _on_diagnostic(
        self, on_disk: Callable[[DiskFull | DiskWritable], None], diagnostic: object
    ) -> None:
        if isinstance(diagnostic, DiskFull | DiskWritable):
            on_disk(diagnostic)
        else:
            self._runtime.observe("bootstrap", diagnostic)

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
        node_at = {
            member.address: member.node_id
            for member in self._members.all()
            if member.state == MemberState.ALIVE and member.node_id in group
        }
        node_at[self._address] = self._node
        return {node_id: address for address, node_id in node_at.items()}

    def _survey(self) -> SeedSurvey:
        """Match the seeds' addresses with the nodes that advertise them or responded at them."""
        from microos.raft.seed_census import SeedSurvey

        live = self._live()
        is_on_loopback = is_loopback(str(self._address))
        node_at: dict[Address, NodeId] = {}
        silent = set()
        for address, attempt in self._members.gossip.core.seeds_missing().items():
            is_remote = not is_loopback(str(address))
            # Loopback leads to a different node on every host, so it only nominates one if this
            # node is on loopback too.
            may_nominate = is_remote or is_on_loopback
            if may_nominate and attempt.node_id is not None and attempt.node_id in live:
                node_at[address] = attempt.node_id
            if is_remote and attempt.outcome in ("timeout", "failed"):
                silent.add(address)
        node_at |= {address: node_id for node_id, address in live.items()}
        return SeedSurvey(self.seeds.found, node_at, live, silent)

    def _eligible(self, acceptors: Sequence[NodeId]) -> Sequence[NodeId]:
        """Return the nodes that may become voters."""
        group = self._members.adverts.group()
        live = self._live()
        durable = [node_id for node_id in live if node_id in group and group[node_id].durable]
        # Only the acceptors learn the initial voter set, so at least one voter must be an acceptor.
        return durable if any(node_id in durable for node_id in acceptors) else list(live)

    def _members_changed(self) -> None:
        """End the bootstrap if a member already belongs to a cluster."""
        if self.bootstrapper is None:
            return
        if existing := self._existing_cluster():
            self.bootstrapper.cluster_found(existing)
        self.bootstrapper.members_changed()

    def _existing_cluster(self) -> InitialCluster | None:
        """Return the cluster that most members announce, since a faulty one may name another."""
        announced = Counter(self._announced().values())
        return max(announced, key=announced.__getitem__, default=None)

    def _witnesses(self) -> list[str]:
        """Return the names of the running nodes that have told us that they are in a cluster."""
        return sorted(
            member.name
            for member in self._members.all()
            if member.boot in self._transport.peers_in_a_cluster
            and member.state in (MemberState.ALIVE, MemberState.SUSPECT)
            and not member.is_client
        )

    def in_later_epoch(self, cluster: InitialCluster) -> list[NodeId]:
        """Return the live members that announce a later epoch of this cluster."""
        return [
            node_id
            for node_id, theirs in self._announced().items()
            if theirs.id == cluster.id and theirs.epoch > cluster.epoch
        ]

    def _announced(self) -> dict[NodeId, InitialCluster]:
        """Return the cluster that each live member announces."""
        announced = {}
        for member in self._members.all():
            body = dict(member.states).get(STATE_CLUSTER)
            if body is not None and member.state is MemberState.ALIVE:
                try:
                    cluster = _decode_cluster(body)
                    announced[member.node_id] = InitialCluster(cluster.id, cluster.epoch)
                except RemoteProtocolError:
                    self._runtime.counters["gossip.malformed_state"] += 1
        return announced
