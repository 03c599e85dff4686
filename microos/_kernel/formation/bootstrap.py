"""Drives the bootstrap core (`raft/bootstrap.py`), through which the seeds agree on one cluster.

An acceptor persists its promise before it responds. The protocol's safety depends on this ordering
and on overlapping sets of acceptors (`raft/seed_census.py`).
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder, encode
from microos._base.types import NodeId
from microos._kernel.consensus.disk.disk_retry import retry_while_full
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.wire import Channel
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import read_small, write_small
from microos.raft.bootstrap import (
    Bootstrap,
    BootstrapMessage,
    BootstrapState,
    SeedView,
    decode_bootstrap_message,
)
from microos.raft.entry import InitialCluster
from microos.raft.seed_census import SeedCensus, SeedSurvey

FILE = "founding"

INBOX = 256
"""The inbox capacity. On overflow the oldest messages are dropped, and their senders retry."""

SURVEY_INTERVAL = 0.5
"""Seconds between surveys of the seeds, each of which is sent to the seed nodes."""

_decode_state: Decoder[BootstrapState] = Decoder(BootstrapState)


async def read_state(disk: Disk) -> BootstrapState | None:
    """Return the promises that this node has made as an acceptor, or None if there are none."""
    data = await read_small(disk, FILE)
    return None if data is None else _decode_state(data)


class Bootstrapper:
    """Runs one node's bootstrap core until there is a cluster.

    Args:
        survey: Returns which nodes are currently at the seeds' addresses.
        eligible: Given the acceptors, returns the nodes that may become voters.
        witnesses: Returns the names of the live nodes that know of an existing cluster.
    """

    def __init__(
        self,
        *,
        runtime: Runtime,
        core: Bootstrap,
        census: SeedCensus,
        survey: Callable[[], SeedSurvey],
        eligible: Callable[[Sequence[NodeId]], Sequence[NodeId]],
        witnesses: Callable[[], Sequence[str]],
        send: Callable[[NodeId, Channel, bytes], object],
        on_diagnostic: Callable[[object], None],
    ) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self._core = core
        self.census = census
        self._survey = survey
        self._eligible = eligible
        self._witnesses = witnesses
        self._send = send
        self._on_diagnostic = on_diagnostic

        self._inbox: deque[tuple[BootstrapMessage, NodeId]] = deque(maxlen=INBOX)
        self._drops = 0
        """The number of messages that a full inbox has dropped."""
        self._awake = ResettableEvent()
        self._found: InitialCluster | None = None
        """The existing cluster that another member has announced, if any."""

    def receive(self, body: bytes, sender: NodeId) -> None:
        """Process a frame from the bootstrap channel.

        Raises:
            RemoteProtocolError: If the frame violates the protocol.
        """
        message = decode_bootstrap_message(body)
        if isinstance(message, SeedView):
            self.census.receive(message, sender)
            return
        if len(self._inbox) == INBOX:
            self._drops += 1
        self._inbox.append((message, sender))
        self._awake.set()

    def queues(self) -> tuple[QueueStatistics, ...]:
        size = len(self._inbox)
        return (QueueStatistics("bootstrap.inbox", size, INBOX, "drop_oldest", self._drops),)

    def cluster_found(self, cluster: InitialCluster) -> None:
        """End the bootstrap, because another member already belongs to a cluster."""
        self._found = cluster
        self._awake.set()

    def members_changed(self) -> None:
        """Wake the bootstrap loop, because more acceptors may now be reachable."""
        self._awake.set()

    async def run(self) -> InitialCluster:
        """Participate until this node belongs to a cluster, and return that cluster."""
        share_at = self._clock.now()
        while True:
            now = self._clock.now()
            self.census.update(self._survey())
            if now >= share_at:
                share_at = now + SURVEY_INTERVAL
                for node_id in self.census.audience:
                    self._send(node_id, Channel.BOOTSTRAP, encode(self.census.view))

            self._feed_core(now)
            cluster = await self._carry_out_effects()
            if cluster is not None:
                return cluster

            if not self._inbox:  # More messages may have arrived during a write.
                self._awake.clear()
                with self._clock.timeout_at(min(self._core.deadline, share_at)):
                    await self._awake.wait()

    def _feed_core(self, now: float) -> None:
        acceptors = () if self._witnesses() else self.census.acceptors
        self._core.update_reachable(acceptors, self._eligible(acceptors), now)
        if self._found is not None:
            self._core.cluster_discovered(self._found, now)
        while self._inbox:
            message, sender = self._inbox.popleft()
            self._core.receive(message, sender, now)
        self._core.wake(now)

    async def _carry_out_effects(self) -> InitialCluster | None:
        """Do what the core asks for, and return the cluster once there is one."""
        effects = self._core.take()
        # Persist before responding. An acceptor that forgot a promise in a crash could help two
        # proposers to succeed, and they would create two clusters.
        if effects.persist is not None:
            write = partial(write_small, self._runtime.disk, FILE, encode(effects.persist))
            await retry_while_full(self._clock, write, self._on_diagnostic)
        for node_id, response in effects.messages:
            self._send(node_id, Channel.BOOTSTRAP, encode(response))
        for diagnostic in effects.diagnostics:
            self._on_diagnostic(diagnostic)
        return effects.bootstrapped
