"""One node's life: start, join or create a cluster, serve, leave.

    open:  files, sockets ─▶ links, gossip, calls       features register with the node
    start: recovered log? ── no ▶ join or create a cluster ─┐
                  │ yes                                     ▼
                  └────────────────────────▶ Group (Raft, sessions) ─▶ ready

All tasks run in one nursery, which the caller passes to `start`. A taken port, a data
directory of another cluster and one that is in use are errors of `open`.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from math import inf

import msgspec
import trio

from microos._base.clock import next_second
from microos._base.hashing import label_hash
from microos._base.types import Address, BootId, Index, NodeId, parse_address
from microos._cluster.admission.admission import Admission, Credentials, obtain
from microos._cluster.admission.registry import NUMBER as MEMBERS
from microos._cluster.calls.driver import Calls, Incoming
from microos._cluster.consensus.disk_retry import retry_while_full
from microos._cluster.consensus.driver import Consensus, Storage
from microos._cluster.consensus.files import Files, OpenLog, replay
from microos._cluster.consensus.group import Group, Standing
from microos._cluster.consensus.majority import why_undecided
from microos._cluster.consensus.observer import Chunk, ClientGroup, Feeder
from microos._cluster.consensus.quorum_probe import Presence
from microos._cluster.consensus.role import Place
from microos._cluster.consensus.sessions import SUBMIT, Sessions
from microos._cluster.formation.epochs import CONFIRM, Epochs
from microos._cluster.formation.join import Join, announce_cluster, cluster_tag
from microos._cluster.kernel import RING_TIMEOUT, Kernel
from microos._cluster.membership.driver import Membership
from microos._cluster.membership.health import OwnHealth
from microos._cluster.membership.ring_membership import RingMembership
from microos._cluster.membership.ring_ownership import NUMBER as RING
from microos._cluster.membership.ring_ownership import REPORT, Proposer
from microos._cluster.membership.seeds import Seeds, is_literal
from microos._cluster.notes import (
    AwaitingData,
    DiskFull,
    DiskWritable,
    Founded,
    NotReady,
    Opened,
    OtherCluster,
    Ready,
    StorageFailed,
)
from microos._cluster.port import bind
from microos._cluster.runtime import Runtime
from microos._cluster.shutdown.sequence import Leaving
from microos._cluster.shutdown.vote_handover import VoteHandover
from microos._cluster.statistics import (
    NodeStatistics,
    QueueStatistics,
    link_queues,
    names_of,
    voters_may_fail,
)
from microos._net.handshake import Hello
from microos._net.links import Links
from microos._net.network import Listener, Stream, Udp
from microos._net.notes import DialFailed, Foreign, LinkLost, LinkNote, LinkUp, SameIdentity
from microos._net.sealed import Sealer
from microos._net.wire import Channel
from microos._security.access import Refused
from microos._security.keyring import Keyring, parse_keys
from microos.errors import NoQuorumError, ShutdownError, StorageError, UnavailableError
from microos.gossip.core import Gossip
from microos.gossip.members import CLIENT, OBSERVER, LocalMember, MemberFile, State, listed_members
from microos.gossip.notes import Died, Joined, LeaveDone, Refuted, Restarted
from microos.gossip.reconnect import NO_ANSWER
from microos.raft.bootstrap import Cluster
from microos.raft.composite import SYSTEM, Machines, Restored
from microos.raft.configuration import voters as all_voters
from microos.raft.entry import Configuration
from microos.raft.notes import BecameLeader, ConfigurationChanged, LeaderChanged, Note
from microos.raft.sessions import LEVEL
from microos.ring.notes import CopiesLost, OwnersGone
from microos.settings import Settings

REDIAL_TIMEOUT = 0.2
"""For the dial that finds out whether the leader's process is gone [s]."""

RECORDS_TIMEOUT = 1.0
"""Longest wait of a new node for the services of all members [s]."""

RECORDS_LOOK = 0.01
"""[s]"""

HELLO_TIME = 0.2
"""For the Hello of a process that ends as a copy, so that the older process can report it [s]."""

OTHER_CLUSTERS_MAX = 16
"""Maximum number of other clusters that are reported; a faulty member could invent any number."""

OTHER_CLUSTER_AGE = 600.0
"""The statistics name a node of another cluster until it has been silent for so long [s]."""

GONE_AFTER = 600.0
"""A node without a data directory that was away for this time must join with a new token [s]."""

MEMBERS_AT_ONCE = 50
MEMBERS_PAUSE = 0.0002
"""Shortest time from one reaction to changed members to the next, for each member above that number
[s]. A reaction costs O(members), and when a large cluster starts, thousands of changes arrive."""

READINESS_POLL_INTERVAL = 0.05
"""Seconds between two polls of the readiness conditions that haven't been met yet."""

LOG_WAITING_AFTER = 10.0
"""After this time the reason is logged even if no seed has a problem [s]."""


class Lifecycle(Kernel):
    """One node. Its features use only the methods of `Kernel` (`_cluster/kernel.py`)."""

    @property
    def cluster_id(self) -> bytes:
        """The id of the cluster, or nothing until this node knows it."""
        return self._files.identity.cluster

    @classmethod
    async def open(
        cls,
        runtime: Runtime,
        settings: Settings,
        service: str = "",
        listen_locally: Callable[[Address], Listener | None] = lambda address: None,
    ) -> "Lifecycle":
        """Load the files of a node and open its sockets; `close` frees them.

        Args:
            service: The first service of this process.
            listen_locally: Returns the listener for the commands of this user, if there is one.
                Called with the address of the node as soon as its port is open.

        Raises:
            UnavailableError: The port is taken.
            StorageError: The data directory belongs to another node or cluster, or is in use.
            UnauthorizedError: The join token was refused.
        """
        files = await Files.load(runtime, settings.cluster)
        log = await files.recover()
        remembered = await files.remembered()
        listener, udp = await bind(runtime.network, parse_address(settings.bind))
        address, node = _reached_at(listener.address, settings), files.identity.node
        try:
            credentials = await obtain(
                runtime,
                settings,
                node,
                name_of(settings, node),
                address,
                is_member=bool(files.identity.cluster),
            )
            local = listen_locally(address)
        except BaseException:
            listener.close()
            udp.close()
            raise
        keyring = None
        if settings.secret is not None:
            keyring = Keyring(parse_keys(settings.secret), settings.cluster)
        listeners = [listener] if local is None else [listener, local]
        return cls(
            runtime,
            settings,
            service,
            files,
            log,
            remembered,
            keyring,
            credentials,
            address,
            listeners,
            udp,
        )

    def __init__(
        self,
        runtime: Runtime,
        settings: Settings,
        service: str,
        files: Files,
        log: OpenLog | None,
        remembered: MemberFile | None,
        keyring: Keyring | None,
        credentials: Credentials | None,
        address: Address,
        listeners: Sequence[Listener],
        udp: Udp,
    ) -> None:
        super().__init__(
            runtime,
            settings,
            service,
            files.identity.node,
            BootId(int.from_bytes(runtime.entropy(8), "big") | 1),
            Calls(
                clock=runtime.clock,
                send=self._send_calls,
                is_backlogged=lambda node, resume: self._links.is_backlogged(node, resume),
                on_error=self.internal_error,
                name_of=lambda node: self._membership.name_of(node),
            ),
        )
        self.name = name_of(settings, self.node)
        self._only_follows = settings.client or settings.raft.observer
        """Whether this node never joins the Raft group."""
        if self._only_follows and settings.name:
            self.name += f"-{self.node[:4]}"  # Several processes have the same settings.
        self.address = address
        """Where other nodes reach this one."""
        self.has_successor = False
        """Whether a sibling worker will restart this node from its files after it has stopped."""
        self._files = files
        self._log = log
        self._began = self._clock.now()
        self._former = remembered.members if remembered is not None else ()
        self._other_clusters: dict[bytes, tuple[float, str]] = {}
        """By cluster id: when one of its nodes was heard last [s], and that node."""
        self._original: Address | None = None
        """Address of an older process with this node's identity, if there is one."""
        self._full = ""
        """Why this node cannot begin its log: the disk is full, or has failed."""
        self.keyring = self._traffic = keyring
        if credentials is not None:
            self.admission = Admission(
                runtime,
                settings.cluster,
                self.node,
                self.name,
                self.address,
                credentials,
                actor=self.access.actor,
                submit=self._submit_members,
                leads=self.leads,
                hears_leader=self._hears_leader,
                gone=self._gone,
                keeps_majority=self._keeps_majority,
                shut_out=self._shut_out,
                seal_again=self._seal_values,
                addresses=self._known_addresses,
                on_forged=self._forged,
            )
            self._traffic, self.keyring = self.admission.traffic, self.admission.secrets
            self.register(self.admission.registry, self._members_registered)
            self.on_start(self.admission.run)
        self._listeners = listeners
        self._udp = udp
        self._members_told_at = -inf
        self._tells_members_soon = False

        self._on_event |= {SYSTEM: self._session_event, RING: self._ring_event}
        self._on_control: Callable[[Stream], Awaitable[None]] | None = None

        label = label_hash(settings.cluster)
        self.calls.open(self.node, service)
        if not self._only_follows:
            self.serve(SUBMIT, self._submit_for_another, while_draining=True)
            self._feeder = Feeder(
                self._clock,
                self.calls,
                cluster=lambda: self._files.identity.cluster,
                wait_group=self._wait_member,
                members_only=self._members_only,
            )
            self.on_stop(lambda deadline: self._feeder.end())
        self._links = Links(
            self._hello,
            label=label,
            clock=self._clock,
            random=runtime.random("links"),
            network=runtime.network,
            address_of=lambda node: self._membership.address_of(node),
            on_frame=self._frame,
            on_calls=self.calls.receive,
            on_note=self._link_note,
            on_error=self.internal_error,
            on_control=self._serve_control,
            admit=self._admit,
            on_admission=self.admission.serve if self.admission is not None else None,
            sealer=self._sealer(credentials.private if credentials is not None else None),
        )
        self._membership = Membership(
            runtime=runtime,
            gossip=Gossip(
                LocalMember(
                    self.node,
                    self.boot,
                    self.name,
                    self.address,
                    {CLIENT if settings.client else OBSERVER: ""} if self._only_follows else {},
                ),
                settings=settings.gossip,
                random=runtime.random("gossip"),
                now=self._clock.now(),
                wall_ms=int(self._clock.wall() * 1000),
                remembered=remembered,
                prover=self.admission,
            ),
            boot=self.boot,
            label=label,
            udp=udp,
            links=self._links,
            keyring=self._traffic,
            on_change=self._members_changed,
            on_note=self._gossip_note,
            on_error=self.internal_error,
        )
        self.health = OwnHealth(self._membership, self._clock)
        self._ring_membership = RingMembership(
            settings.ring,
            self._membership,
            durable=settings.data_dir is not None,
            is_excluded=self._is_excluded,
        )
        self._proposer = Proposer(
            clock=self._clock,
            settings=settings.ring,
            state=lambda: self._ownership.state,
            seen=self._ring_membership.table,
            leads=self.leads,
            submit=lambda command: self.submit(RING, command, timeout=RING_TIMEOUT),
            observe=self._ring_event,
        )
        self.serve_inline(REPORT, self._proposer.reported)
        self.on_ring(self._supersede_predecessor)
        self._presence = Presence(
            self._clock,
            self.calls,
            settings.gossip,
            configuration=self._configuration,
            barrier=lambda timeout: self.barrier(timeout=timeout),
            progress=self.log_progress,
            counts_on=self._counts_on,
        )
        self.on_start(self._presence.run)
        self._leaving = Leaving(
            clock=self._clock,
            settings=settings,
            name=self.name,
            membership=self._membership,
            links=self._links,
            calls=self.calls,
            leases=self.leases,
            health=self.health,
            ring_membership=self._ring_membership,
            on_stop=self._on_stop,
            on_leave=self._on_leave,
            backlogs=self._backlogs,
            note=lambda note: self.note("node", note),
            presence=self._presence,
            vote=VoteHandover(
                self._clock,
                settings,
                self.node,
                self._membership,
                self._ring_membership,
                self._presence,
                leader=lambda: self._group.leader if self._group is not None else None,
                configuration=self._configuration,
            ),
        )
        self._seeds = Seeds(
            runtime=runtime,
            settings=settings,
            join=self._join_gossip,
            missing=lambda: bool(self._membership.seeds_missing()),
            leaving=lambda: self._leaving.has_handed_over,
        )
        self._joining = Join(
            runtime=runtime,
            settings=settings,
            seeds=self._seeds,
            node=self.node,
            address=self.address,
            members=self.members,
            group=self._ring_membership.group,
            send=self._links.send,
            on_disk=self._disk_noted,
        )

        self._ready = trio.Event()
        self._has_data = trio.Event()
        self._failed = trio.Event()
        self.epochs = Epochs(
            self,
            files,
            self._joining,
            members_only=self._members_only,
            wait_group=self._wait_group,
            wait_member=self._wait_member,
            save_files=self._save_files,
            wait_ready=self.wait_ready,
        )
        """The epochs of the cluster."""
        if not self._only_follows:
            self.serve(CONFIRM, self.epochs.confirm)
            self._place = Place(
                self, wait_member=self._wait_member, members=self._ring_membership.group
            )

    async def start(self, nursery: trio.Nursery) -> None:
        """Run the node in `nursery`. Features have registered everything by now."""
        self._nursery = nursery
        recovered = None
        if self._log is not None:
            recovered = (self._log, await replay(self._log, self._machines))
        self.note("node", Opened(self.node, self.name, str(self.address)))
        self._ring_membership.begin()
        if self.settings.raft.observer:
            self._ring_membership.set_has_log(False)
        self.health.begin()
        await self._seeds.resolve()
        nursery.start_soon(self.calls.run)
        nursery.start_soon(self._links.run, *self._listeners)
        nursery.start_soon(self._membership.run)
        if self._seeds.has_names:
            nursery.start_soon(self._seeds.keep_resolving)
        nursery.start_soon(self._live, recovered)
        nursery.start_soon(self._log_waiting)
        nursery.start_soon(self._latch_readiness)
        for task in self._on_start:
            nursery.start_soon(task)
        # Let each task take its first step. Then the node can use its store and its own services.
        for _ in range(2):
            await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Free the port and the spans, after all tasks of the node have ended."""
        self._has_ended = True
        self.recorder.close()
        for listener in self._listeners:
            listener.close()
        self._udp.close()

    def _sealer(self, private: bytes | None) -> Sealer | None:
        if self._traffic is None:
            return None
        # Imported here because OpenSSL is slow to load, and many nodes have no secret.
        from microos._net.tls import Tls

        return Tls(
            self._traffic,
            label=self.settings.cluster,
            name=self.service or self.name,
            node=self.node,
            entropy=self.runtime.entropy,
            private=private,
        )

    # The members of a cluster with join tokens.

    def _is_excluded(self, node: NodeId) -> bool:
        if self.admission is None:
            return False
        member = self.admission.members.get(node)
        return member is not None and member.revoked > 0

    def _hears_leader(self) -> bool:
        # `leader` stays set for a while, also if the leader no longer accepts this node's key.
        group = self._group
        return group.consensus.hears_leader if isinstance(group, Group) else self.has_leader

    def _gone(self) -> set[NodeId]:
        """Return the nodes without a data directory that have been dead or away for long."""
        views, limit = self._ring_membership.group(), self._clock.now() - GONE_AFTER
        return {
            member.node
            for member in self.members()
            if member.state > State.SUSPECT
            and member.since < limit
            and (member.node not in views or views[member.node].durable is False)
        }

    def _keeps_majority(self, nodes: Collection[NodeId]) -> bool:
        voters, members = self._configuration().voters, self._ring_membership.group()
        alive = [v for v in voters if v in members and members[v].state == "alive" and v in nodes]
        return 2 * len(alive) > len(voters)

    async def _submit_members(self, command: bytes, timeout: float) -> bytes:
        return await self.submit(MEMBERS, command, timeout=timeout)

    def _members_registered(self, event: object) -> None:
        assert self.admission is not None
        version = self.admission.secrets.version
        self.admission.on_event(event)
        if self.admission.secrets.version > version:
            self._secret_replaced()

    def _shut_out(self, node: NodeId) -> None:
        self._links.close(node, "revoked")
        if any(member.node == node for member in self.members()):
            self.forget(node)

    def _forged(self, name: str) -> None:
        why = "another node has announced something in the name of this one"
        self.report_refusal(Refused("cluster.announce", "", name, why, True))

    def _foreign_command(self, node: NodeId) -> None:
        name = self._membership.name_of(node)
        why = "the node has sent a command in the session of another one"
        self.report_refusal(Refused("cluster.session", "", name, why, True))

    def _known_addresses(self) -> list[Address]:
        """Return the addresses of other members, and of the seeds."""
        seeds = [parse_address(seed) for seed in self.settings.seeds if is_literal(seed)]
        known = [member.address for member in self.members()]
        former = [member.address for member in self._former]
        return [each for each in dict.fromkeys([*known, *former, *seeds]) if each != self.address]

    # The cluster and its Raft group.

    async def _live(self, recovered: tuple[OpenLog, Machines] | None) -> None:
        """Join or create a cluster, unless it is known, and take part in its group."""
        if self._only_follows:
            await self._live_as_client()
            return
        if recovered is None:
            cluster = await self._joining.run()
            log = await retry_while_full(
                self._clock, lambda: self._files.join(cluster), self._disk_noted
            )
            recovered = (log, await replay(log, self._machines))
        while recovered is not None:
            recovered = await self._take_part(*recovered)
        self.note("node", StorageFailed(self.reason()))
        self._failed.set()

    async def _take_part(self, log: OpenLog, machines: Machines) -> tuple[OpenLog, Machines] | None:
        """Take part in the Raft group of one cluster epoch.

        Return the log and the state with which this node takes part again: in the next epoch, or
        after it was an observer. Return None if the storage has failed.
        """
        identity, earlier = self._files.identity, self._group
        if earlier is None:
            self.note("node", Founded(identity.cluster.hex(), identity.epoch))
        self._membership.ask(announce_cluster(identity.cluster, identity.epoch))
        self._ring_membership.set_has_log(True)
        group = self._group = Group(
            runtime=self.runtime,
            settings=self.settings.raft,
            node=self.node,
            boot=self.boot,
            log=log,
            machines=machines,
            send=self._links.send,
            send_raft=self._send_raft,
            attempt=self.attempt,
            members=self._ring_membership.group,
            with_log=self.with_log,
            on_event=self._event,
            on_note=self._raft_note,
            on_storage=self._storage_changed,
            save_files=self._save_files,
            why_undecided=self._why_undecided,
            on_foreign=self._foreign_command if self.admission is not None else None,
            lacks_log=self._ring_membership.lacks_log,
            sessions=earlier.sessions if earlier is not None else None,
        )
        if isinstance(earlier, ClientGroup):
            earlier.end()
        for machine in self._machines:
            self._event(machine.number, Restored(machines.applied))
        self._group_exists.set()
        has_place = True

        async def leave_without_place() -> None:
            nonlocal has_place
            await self._place.wait_lost(group)
            has_place = False
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            self.epochs.begin(nursery.cancel_scope)
            nursery.start_soon(leave_without_place)
            nursery.start_soon(self._proposer.run)
            nursery.start_soon(self._become_ready, group)
            nursery.start_soon(self.epochs.follow, group)
            await group.run()
            nursery.cancel_scope.cancel()
        open_next = self.epochs.open_next
        if open_next is None:
            return None if has_place else await self._observe(group)
        self._ready.set()  # Those who wait for it now wait for the next epoch.
        self._group, self._group_exists, self._ready = None, trio.Event(), trio.Event()
        self.epochs.ended.set()
        await self._feeder.end()
        group.sessions.end()  # The log that has them is gone.
        await group.end()
        log = await retry_while_full(self._clock, open_next, self._disk_noted)
        return log, await replay(log, self._machines)

    async def _observe(self, former: Group) -> tuple[OpenLog, Machines] | None:
        """Follow the members until the Raft group takes this node.

        Return the log and the state with which it then takes part. Return None if the storage has
        failed.
        """
        log: OpenLog | None = None

        async def begin_log(last: Chunk, state: list[bytes]) -> bool:
            nonlocal log
            mark, cluster = last.mark, Cluster(last.cluster, last.epoch)
            assert mark is not None
            try:
                log = await self._files.begin_log(cluster, mark, state)
            except StorageError as error:
                if error.reason != "full":
                    self._full = str(error)
                    return True
                if not self._full:
                    self._disk_noted(DiskFull(str(error)))
                return False
            if self._full:
                self._disk_noted(DiskWritable())
            return True

        self._ring_membership.set_has_log(False)
        await self._feeder.end()
        group = self._client_group(
            # The cluster of a member never changes.
            on_cluster=lambda cluster: None,
            sessions=former.sessions,
            begin_log=begin_log,
        )
        await former.end()
        for machine in self._machines:
            if machine.number in self._members_only:
                machine.restore(b"")  # Free the memory.
                self._event(machine.number, Restored(Index(0)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._become_ready, group)
            await group.run()
            nursery.cancel_scope.cancel()
        return None if log is None else (log, await replay(log, self._machines))

    async def _live_as_client(self) -> None:
        """Follow the members of a cluster."""
        group = self._client_group(on_cluster=self._belong_to)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._become_ready, group)
            await group.run()

    def _client_group(
        self,
        on_cluster: Callable[[bytes], None],
        sessions: Sessions | None = None,
        begin_log: Callable[[Chunk, list[bytes]], Awaitable[bool]] | None = None,
    ) -> ClientGroup:
        """Begin to use the Raft group without belonging to it."""
        group = self._group = ClientGroup(
            runtime=self.runtime,
            settings=self.settings,
            node=self.node,
            boot=self.boot,
            machines=self._machines,
            members_only=self._members_only,
            calls=self.calls,
            send=self._links.send,
            members=self.members,
            with_log=self.with_log,
            on_cluster=on_cluster,
            on_replaced=self._cluster_replaced,
            on_event=self._event,
            sessions=sessions,
            begin_log=begin_log,
        )
        return group

    def _belong_to(self, cluster: bytes) -> None:
        """Let this client accept only members of one cluster; with an empty id, of any."""
        if not cluster and not self.settings.client:
            return  # An observer owns keys, which it must not carry into another cluster.
        if cluster and cluster != self._files.identity.cluster:
            self.note("node", Founded(cluster.hex()))
        self._files.identity = msgspec.structs.replace(self._files.identity, cluster=cluster)
        self._membership.ask(lambda gossip, now: gossip.set_cluster(cluster_tag(cluster), now))

    async def _become_ready(self, group: Group | ClientGroup) -> None:
        if self._ready.is_set():  # Only its role in the group has changed.
            return
        await group.wait_caught_up()
        with self._clock.timeout_at(self._clock.now() + RECORDS_TIMEOUT):
            while self._membership.misses_records:
                await self._clock.sleep_until(self._clock.now() + RECORDS_LOOK)
        self._group_exists.set()
        self._ready.set()
        self.health.enter("ready")
        self.note("node", Ready())

    def _counts_on(self, node: NodeId) -> bool:
        """Return whether this node leads, and has given `node` a vote or might still do so."""
        if not (isinstance(self._group, Group) and self.leads()):
            return False
        latest = self._group.consensus.raft.configuration
        if node not in latest.learners:
            return node in latest.members()
        view = self._ring_membership.group().get(node)
        return view is not None and view.state in ("alive", "suspect")

    def _configuration(self) -> Configuration:
        """Return the members of the Raft group, as applied here; none before there is one."""
        return self._group.machines.configuration if self._group is not None else Configuration()

    # Events of the parts.

    def _hello(self) -> Hello:
        return Hello(
            node=self.node,
            boot=self.boot,
            name=self.name,
            address=self.address,
            label=self.settings.cluster,
            cluster=self._files.identity.cluster,
            service=self.service,
            age=self._clock.now() - self._began,
        )

    def _admit(self, hello: Hello, key: bytes) -> str:
        """Return the reason to refuse a link, or an empty string.

        Args:
            key: The public key in the certificate of the node.
        """
        if self.admission is not None and (objection := self.admission.objection(hello, key)):
            self.counters[f"admission.{objection}"] += 1
            self._links.note_foreign(hello.address, objection)
            return objection
        ours, theirs = self._files.identity.cluster, hello.cluster
        if not ours or not theirs or theirs == ours:
            return ""
        is_new = theirs not in self._other_clusters
        if is_new and len(self._other_clusters) >= OTHER_CLUSTERS_MAX:
            return "other_cluster"
        address = str(hello.address)
        self._other_clusters[theirs] = self._clock.now(), f"{hello.name} ({address})"
        if is_new:
            self.note("node", OtherCluster(ours.hex(), theirs.hex(), hello.name, address))
        return "other_cluster"

    def _frame(self, channel: Channel, node: NodeId, boot: BootId, body: bytes) -> None:
        """Pass a frame to the part that its channel belongs to.

        Raises:
            RemoteProtocolError: The frame does not decode; the link is closed.
        """
        group = self._group
        match channel:
            case Channel.GOSSIP:
                known = self._membership.address_of(node) or Address("", 0)
                self._membership.receive(body, node, boot, known)
            case Channel.RAFT if isinstance(group, Group):
                group.consensus.receive(body, node)
            case Channel.SESSION if group is not None:
                group.sessions.receive(body, node)
            case Channel.SNAPSHOT if isinstance(group, Group):
                group.snapshots.receive(body, node)
            case Channel.BOOTSTRAP if self._joining.bootstrapper is not None:
                address = self._membership.address_of(node)
                if address is not None:
                    self._joining.bootstrapper.receive(body, address)
            case _:
                self.counters["frames.too_early"] += 1

    def _link_note(self, note: LinkNote) -> None:
        match note:
            case LinkUp():
                self.calls.link_up(note.node, note.boot, note.service)
            case LinkLost():
                self._membership.link_lost(note.node, note.boot, note.clean)
                self._look_for_evidence(note)
                self.calls.link_lost(note.node, note.boot)
            case DialFailed():
                self.calls.dial_failed(note.node, note.outcome)
            case SameIdentity():
                if note.is_older and self._original is None:
                    self._original = note.address
                    self.spawn(self._end_copy)
            case Foreign():
                self.counters["links.foreign"] += 1
        self.note("links", note)

    async def _end_copy(self) -> None:
        """End this process without a leave, because the node itself continues elsewhere."""
        await self._clock.sleep_until(self._clock.now() + HELLO_TIME)
        raise StorageError(
            f"the process at {self._original} has the identity of this node, and has run for "
            "longer, so this one ends; its data directory is probably a copy: use an empty one",
            reason="locked",
        )

    def _look_for_evidence(self, lost: LinkLost) -> None:
        """Find out whether the leader's process is gone, instead of waiting for the timeout."""
        group = self._group
        if not self.settings.raft.evidence or self._leaving.has_handed_over:
            return
        if isinstance(group, Group) and group.leader == lost.node and not lost.clean:
            self.spawn(lambda: self._redial(group.consensus, lost))

    async def _redial(self, consensus: Consensus, lost: LinkLost) -> None:
        address = self._membership.address_of(lost.node)
        if address is None:
            return
        result = await self._links.dial(address, lost.node, REDIAL_TIMEOUT)
        # Another node at its address proves nothing: addresses are swapped and translated.
        has_restarted = result.node == lost.node and result.boot != lost.boot
        if result.outcome == "refused" or has_restarted:
            others = [v for v in all_voters(self._configuration()) if v != lost.node]
            if self.node in others:
                consensus.evidence(lost.node, others.index(self.node))

    def _members_changed(self) -> None:
        """Tell the parts of this node, at once or after a pause that grows with the cluster."""
        more = len(self.members()) - MEMBERS_AT_ONCE
        due = self._members_told_at + MEMBERS_PAUSE * more
        if more <= 0 or self._clock.now() >= due:
            self._tell_members_changed()
        elif not self._tells_members_soon:
            self._tells_members_soon = True
            self._clock.call_at(due, self._tell_members_changed)

    def _tell_members_changed(self) -> None:
        self._members_told_at, self._tells_members_soon = self._clock.now(), False
        self._joining.members_changed()
        self._proposer.notify()
        if self._group is not None:
            self._group.members_changed()
        for callback in self._on_members:
            callback()

    def _gossip_note(self, note: object) -> None:
        match note:
            case LeaveDone():
                self._leaving.departure_spread(note.acknowledged)
            case Died():
                self.calls.died(note.node)
            case Joined() | Restarted() | Refuted():
                self._links.reset_backoff(note.node)
        self.note("gossip", note)

    def _raft_note(self, note: Note) -> None:
        if isinstance(note, BecameLeader | LeaderChanged):
            self._proposer.notify()
        if isinstance(note, BecameLeader):
            self._secret_replaced()
        # Until the node is ready, its log may contain old configurations.
        if self._ready.is_set() or not isinstance(note, ConfigurationChanged):
            self.note("raft", note)

    def _session_event(self, event: object) -> None:
        assert self._group is not None
        if isinstance(event, Restored):
            self._group.sessions.restored()
        else:
            self._group.sessions.on_event(event)

    def _supersede_predecessor(self) -> None:
        """Raise this process's incarnation above the one that the ring has for its predecessor.

        It can be lower if the member file was lost. After a restart of all nodes, gossip has
        forgotten the old one, and the ring would reject this process as outdated forever.
        """
        incarnation, boot = self._ownership.state.newest.get(self.node, (0, self.boot))
        if boot != self.boot:
            self._membership.ask(lambda gossip, now: gossip.supersede(incarnation, now))

    def _ring_event(self, event: object) -> None:
        # Each restart of a single node empties its store, which is in memory. That is no fault.
        if isinstance(event, CopiesLost) and len(self.members()) == 1 and not self._former:
            return
        if isinstance(event, CopiesLost | OwnersGone):
            has_data = self.has_application_data(event.owners)
            event = msgspec.structs.replace(event, application_data=has_data)
        # Until the node is ready, it applies old entries. Other nodes have logged their events.
        if self._ready.is_set() and not isinstance(event, Restored):
            self.runtime.observe("ring", event)

    def _storage_changed(self, storage: Storage) -> None:
        self._ring_membership.set_writable(storage == "ok")
        if storage == "full":
            self.note("node", DiskFull(self.reason()))
        elif storage == "ok":  # `_live` reports a failure once the group's tasks have ended.
            self.note("node", DiskWritable())

    def _disk_noted(self, note: DiskFull | DiskWritable) -> None:
        """Report whether the disk has room for the log, before there is a group."""
        self._full = note.why if isinstance(note, DiskFull) else ""
        self.note("node", note)

    # Sending, for the parts.

    def _join_gossip(self, added: Sequence[Address], removed: Sequence[Address]) -> None:
        """Let gossip join at new addresses of a seed, except this node's own."""
        others = [address for address in added if address != self.address]
        if others or removed:
            self._membership.ask(lambda gossip, now: gossip.join(others, now, removed))

    def meet(self, added: Sequence[Address], removed: Sequence[Address]) -> None:
        """Change the addresses of the sibling workers, which gossip treats like seeds."""
        if not self._leaving.has_handed_over:  # Joining would announce this node as alive again.
            self._join_gossip(added, removed)

    def expect_takeovers(self) -> None:
        """Keep waiting for a silent cluster, because this process will restart its only voter."""
        self._presence.restarts_voter = True

    def forget(self, node_id: NodeId) -> None:
        """Announce that another member has left. If it is still alive, it refutes that."""
        self._membership.ask(lambda gossip, now: gossip.forget(node_id, now))

    def _send_raft(self, node: NodeId, channel: Channel, body: bytes) -> bool:
        # All Raft messages are urgent, so that none overtakes another. Appends are split, so
        # none is long.
        return self._links.send(node, channel, body, urgent=True)

    def _send_calls(self, node: NodeId, frames: Sequence[bytes]) -> int:
        return self._links.send_each(node, Channel.RPC, frames, bulk=True)

    async def _submit_for_another(self, call: Incoming) -> bytes:
        """Commit a command for a node whose own disk is full or hangs."""
        group = await self._wait_member(call.deadline)
        return await group.consensus.submit_for_another(call.body, call.caller, call.deadline)

    async def _wait_member(self, deadline: float) -> Group:
        group = await self._wait_group(deadline)
        if not isinstance(group, Group):
            others = ", ".join(names_of(self.members())[node] for node in self.with_log())
            advice = f"use one of these nodes: {others}" if others else "start a node that has one"
            raise UnavailableError(f"node {self.name!r} has no copy of the log; {advice}")
        return group

    async def _serve_control(self, stream: Stream) -> None:
        assert self._on_control is not None
        await self._on_control(stream)

    def on_control(self, serve: Callable[[Stream], Awaitable[None]]) -> None:
        """Let `serve` answer the connections of the command line. Call it before `start`."""
        self._on_control = serve

    # Waiting and stopping.

    async def wait_ready(self, timeout: float = inf) -> None:
        """Wait until this node is in the group and has caught up.

        Raises:
            NoQuorumError: The node was not ready in time; the message says why.
        """
        with self._clock.timeout_at(self._clock.now() + timeout):
            while not self._ready.is_set():
                await self._ready.wait()
        if not self._ready.is_set():
            raise NoQuorumError(f"not ready after {timeout:g} s: {self.reason()}")

    async def wait_data(self) -> None:
        """Wait until every readiness condition has been met once (`add_readiness`)."""
        await self._has_data.wait()

    def missing_data(self) -> str:
        if self._has_data.is_set():
            return ""
        if not self._ready.is_set():
            return self.reason() or "not ready yet"
        unmet = [(missing, what) for missing in self._unmet if (what := missing())]
        self._unmet = [missing for missing, _ in unmet]
        if not unmet:
            self._has_data.set()
        return "; ".join(what for _, what in unmet)

    async def _latch_readiness(self) -> None:
        """Poll the readiness conditions, so that they latch even if nobody asks."""
        await self.wait_ready()
        report_at = self._clock.now() + LOG_WAITING_AFTER
        while why := self.missing_data():
            if self._clock.now() >= report_at and self.health.phase == "ready":
                report_at = self._clock.now() + LOG_WAITING_AFTER
                self.note("node", AwaitingData(why))
            await self._clock.sleep_until(self._clock.now() + READINESS_POLL_INTERVAL)

    @property
    def has_state(self) -> bool:
        return self._log is not None and not self._files.quarantined

    async def wait_failed(self) -> str:
        """Wait until the node fails because of its own files; return the reason."""
        await self._failed.wait()
        return self.reason()

    async def stop(self) -> None:
        """Hand over the node's keys and leadership, then announce that it has left.

        A voter with a data directory keeps its vote in the Raft group for its return, unless
        `leave_on_stop` is set.
        """
        settings = self.settings
        is_last_run = settings.leave_on_stop or settings.data_dir is None
        await self._leaving.run(for_good=is_last_run and not self.has_successor)

    async def leave(self) -> None:
        """Stop and give up the vote in the Raft group, because this node will not return."""
        await self._leaving.run(for_good=True)

    def abort_shutdown(self) -> None:
        """Make `stop` and `leave` give up waiting for application code and for handovers."""
        self._leaving.abort()

    def conclude_shutdown(self) -> None:
        """Set `shutdown_error` if an exception, such as Ctrl-C, has ended the node's tasks."""
        self._leaving.conclude_interrupted()

    @property
    def shutdown_error(self) -> ShutdownError | None:
        """The error to report if `stop` or `leave` gave up a handover that was possible."""
        return self._leaving.error

    # Status.

    @property
    def is_ready(self) -> bool:
        """Whether this node is in the Raft group, has caught up, and can use its files."""
        return self._ready.is_set() and self._storage() != "failed"

    @property
    def finds_nobody(self) -> bool:
        """Whether there is no other member at any seed."""
        missing = self._membership.seeds_missing()
        # A seed that has accepted the connection is about to send its member table.
        is_pending = any(each == NO_ANSWER or each.outcome == "ok" for each in missing.values())
        return bool(missing) and len(self.members()) == 1 and not is_pending

    def reason(self) -> str:
        """Return why this node cannot serve, problems with seeds first; empty if it can."""
        group, is_ready = self._group, self._ready.is_set()
        if self._full:
            return self._full
        if group is not None:
            if group.storage != "ok":
                return group.reason()
            if is_ready and group.leader:
                return ""
        problems = self._seed_problems()
        if isinstance(group, ClientGroup) and not is_ready:
            problems += group.problems()
        if group is None or (self._only_follows and not is_ready):
            waiting = self._seeds.waiting(self.address, is_well=not problems)
            return f"no cluster yet: {'; '.join([*problems, waiting])}"
        if not is_ready and self._files.quarantined:
            return f"rejoining, its log was set aside: {self._files.quarantined}"
        why = "; ".join([*problems, group.reason()])
        return why if is_ready else f"not in the group yet: {why}"

    def _seed_problems(self) -> list[str]:
        missing = self._membership.seeds_missing()
        problems = self._seeds.problems(self.address, self.name, missing)
        if self.admission is not None and self.admission.fault:
            problems.append(self.admission.fault)
        if self._group is None:
            problems += self._seeds.bootstrap_problems(self.address) + self._joining.problems()
        return problems

    def _why_undecided(self, leader: NodeId | None, configuration: Configuration) -> str:
        return why_undecided(
            leader if leader != self.node else None,
            configuration,
            self.members(),
            self._ring_membership.group(),
            self._former,
        )

    async def _log_waiting(self) -> None:
        """Log why this node is not ready or has no leader, if that lasts.

        Look every second. If a seed has a problem, a node that is not ready logs it at once.
        """
        well_at, logged = self._clock.now(), ""
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            why, now = self.reason(), self._clock.now()
            if not why:
                well_at, logged = now, ""
            elif why != logged and self._storage() == "ok":  # Otherwise it was logged at once.
                has_problem = not self._ready.is_set() and self._seed_problems()
                if has_problem or now - well_at > LOG_WAITING_AFTER:
                    self.note("node", NotReady(why))
                    logged = why

    def _storage(self) -> str:
        if self._full:
            return "full"
        return self._group.storage if self._group is not None else "ok"

    def state(self) -> tuple[int, int] | None:
        """Return (applied index, digest of the machines), or None before there are any."""
        if self._group is None or not self._group_exists.is_set():
            return None
        machines = self._group.machines
        return machines.applied, machines.digest()

    def statistics(self) -> NodeStatistics:
        members, group = self.members(), self._group
        states = Counter(member.state for member in listed_members(members))
        # After a restart without the other voters, only the file of members has their names.
        names = {former.node: former.name for former in self._former} | names_of(members)
        standing = group.standing() if group is not None else Standing("", 0, 0, 0, 0)
        leader = group.leader if group is not None else None
        configuration = self._configuration()
        return NodeStatistics(
            node=self.node,
            name=self.name,
            address=str(self.address),
            cluster=self._files.identity.cluster.hex(),
            ready=self.is_ready,
            reason=self.reason(),
            role=standing.role,
            leader=names.get(leader, leader) if leader else "",
            raft_term=standing.term,
            raft_commit_index=standing.commit_index,
            raft_applied_index=standing.applied_index,
            raft_last_index=standing.last_index,
            voters=tuple(names.get(node, node) for node in all_voters(configuration)),
            voters_may_fail=voters_may_fail(configuration, self._ring_membership.group()),
            learners=tuple(names.get(node, node) for node in configuration.learners),
            feature_level=self.level,
            level_held_by=self.older_than(LEVEL),
            members_alive=states[State.ALIVE],
            members_suspect=states[State.SUSPECT],
            members_dead=states[State.DEAD],
            members_left=states[State.LEFT],
            sessions=len(self._group.machines.sessions()) if self._group is not None else 0,
            health_score=self._membership.score,
            storage=self._storage(),
            queues=tuple(self._all_queues()),
            counters=dict(sorted((self.counters + self._links.counters).items())),
            other_clusters=tuple(
                node
                for heard, node in self._other_clusters.values()
                if self._clock.now() - heard < OTHER_CLUSTER_AGE
            ),
        )

    def _all_queues(self) -> Iterator[QueueStatistics]:
        for queues in (*self._queues, self._membership.queues):
            yield from queues()
        yield from link_queues(self._links.outboxes(), self.members())
        yield from self.calls.queues()
        if self._joining.bootstrapper is not None:
            yield from self._joining.bootstrapper.queues()
        if self._group is not None:
            yield from self._group.queues()


def name_of(settings: Settings, node: NodeId) -> str:
    """Return the readable name of a node."""
    return settings.name or f"node-{node[:4]}"


def _reached_at(bound: Address, settings: Settings) -> Address:
    """Return the address at which other nodes reach a node that listens at `bound`."""
    if not settings.advertise:
        return bound
    advertised = parse_address(settings.advertise)
    return Address(advertised.host, advertised.port or bound.port)
