"""Drives the bootstrap core (`raft/bootstrap.py`), through which the seeds agree on one cluster.

An acceptor persists its promise before it responds. The protocol's safety depends on this ordering
and on a fixed list of acceptors.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import trio

from microos._base.codec import Decoder, encode
from microos._base.types import Address, NodeId
from microos._cluster.consensus.disk_retry import retry_while_full
from microos._cluster.runtime import Runtime
from microos._cluster.statistics import QueueStatistics
from microos._net.wire import Channel
from microos._storage.disk import Disk
from microos._storage.files import read_small, write_small
from microos.raft.bootstrap import (
    Bootstrap,
    BootstrapMessage,
    BootstrapState,
    decode_bootstrap_message,
)
from microos.raft.entry import InitialCluster

FILE = "founding"

INBOX = 256
"""The inbox capacity. On overflow the oldest messages are dropped, and their senders retry."""

_decode_state: Decoder[BootstrapState] = Decoder(BootstrapState)


async def read_state(disk: Disk) -> BootstrapState | None:
    """Return the promises that this node has made as an acceptor, or None if there are none."""
    data = await read_small(disk, FILE)
    return None if data is None else _decode_state(data)


class Bootstrapper:
    """Runs one node's bootstrap core until there is a cluster."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        core: Bootstrap,
        seen: Callable[[], tuple[Mapping[Address, NodeId], Sequence[NodeId]]],
        send: Callable[[NodeId, Channel, bytes], bool],
        on_diagnostic: Callable[[object], None],
    ) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self._core = core
        self._seen = seen
        self._send = send
        self._on_diagnostic = on_diagnostic
        self._inbox: deque[tuple[BootstrapMessage, Address]] = deque(maxlen=INBOX)
        self._drops = 0
        self._awake = trio.Event()
        self._found: InitialCluster | None = None

    def receive(self, body: bytes, sender: Address) -> None:
        """Process a frame from the bootstrap channel.

        Raises:
            RemoteProtocolError: If the frame violates the protocol.
        """
        message = decode_bootstrap_message(body)
        self._drops += len(self._inbox) == INBOX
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
        while True:
            now = self._clock.now()
            acceptors, eligible = self._seen()
            self._core.update_reachable(acceptors, eligible, now)
            if self._found is not None:
                self._core.cluster_discovered(self._found, now)
            while self._inbox:
                message, sender = self._inbox.popleft()
                self._core.receive(message, sender, now)
            self._core.wake(now)
            effects = self._core.take()
            if effects.persist is not None:
                state = encode(effects.persist)
                write = partial(write_small, self._runtime.disk, FILE, state)
                await retry_while_full(self._clock, write, self._on_diagnostic)
            for address, response in effects.messages:
                if address in acceptors:
                    self._send(acceptors[address], Channel.BOOTSTRAP, encode(response))
            for diagnostic in effects.diagnostics:
                self._on_diagnostic(diagnostic)
            if effects.bootstrapped is not None:
                return effects.bootstrapped
            if self._inbox:
                continue
            self._awake = trio.Event()
            with self._clock.timeout_at(self._core.deadline):
                await self._awake.wait()
