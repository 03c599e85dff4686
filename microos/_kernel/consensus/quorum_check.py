"""Detects a lost quorum quickly, so that best-effort cleanup doesn't wait for it.

    a long wait ──▶ ping the voters ──────── a majority responds ─┬▶ keep waiting
                    run a read barrier ───── it succeeds ─────────┘
                                             neither ──────────────▶ cancel the wait

Gossip needs several seconds to declare a silent member dead, which is too long for a process that
is trying to exit. Two checks are needed: pings still succeed during an election, when read barriers
fail, and a read barrier can still succeed when broken links prevent pings from arriving.

The verdict can be wrong, because a stalled cluster looks like a dead one. The check must therefore
be used only for waits that are safe to abandon. For example, an unreleased lease eventually
expires, and an unannounced departure is detected in the same way as a crash. The check never
interrupts application code or decides whether data is safe.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

import msgspec
import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.execution.scopes import CancelScopes
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos.errors import MicroosError
from microos.raft.configuration import voters
from microos.raft.quorum import failure_tolerance

PING = "microos.ping"
"""The endpoint that returns a `QuorumPong`."""

CHECK_INTERVAL = 0.05
"""Seconds to wait before each check. Most operations finish sooner and never trigger one."""

CHECK_TIMEOUT = 0.7
"""Seconds to wait for a ping response. Gossip's maximum probe timeout is used if it's longer."""

SEND_TIME = 0.01
"""Seconds that an operation may run after quorum is lost, so that it can still send its request."""

BARRIER_TIMEOUT = 0.15
"""The minimum number of seconds allowed for the barrier, even if every ping fails immediately."""


class QuorumPong(msgspec.Struct, frozen=True, array_like=True):
    """A node's response to a ping."""

    is_stopping: bool
    is_departing: bool
    """Whether the node has reached the shutdown stage in which it leaves the Raft group."""
    progress: tuple[int, int]
    """See `ReplicatedLog.progress`."""
    counts_on_sender: bool
    """Whether the responder is the leader and the sender is a voter or may still be promoted."""


_decode_pong: Decoder[QuorumPong] = Decoder(QuorumPong)


class QuorumCheck:
    """Pings the voters while tasks wait for the cluster."""

    def __init__(
        self, local: LocalNode, calls: CallDriver, members: MemberDirectory, log: ReplicatedLog
    ) -> None:
        self._clock = local.runtime.clock
        self._calls = calls
        self._members = members
        self._log = log
        self._timeout = max(CHECK_TIMEOUT, local.settings.gossip.probe_timeout_max)
        self._waits = CancelScopes()
        self._needed = trio.lowlevel.ParkingLot()
        self.is_cluster_gone = False
        """Whether the latest check found no quorum. Checking continues while this is true."""
        self.is_departing = False
        self.restarts_voter = False
        """Whether the agent of this process is being replaced, so that an outage is temporary."""
        calls.serve_inline(PING, lambda body, sender, responder: self._pong(sender))

    def _pong(self, sender: NodeId) -> bytes:
        pong = QuorumPong(
            is_stopping=self._calls.handlers.draining,
            is_departing=self.is_departing,
            progress=self._log.progress(),
            counts_on_sender=self._counts_on(sender),
        )
        return encode(pong)

    def _counts_on(self, node_id: NodeId) -> bool:
        group = self._log.member_group
        if group is None or not group.leads():
            return False
        latest = group.consensus.raft.configuration
        if node_id not in latest.learners:
            return node_id in latest.members()
        view = self._members.adverts.group().get(node_id)
        return view is not None and view.state in ("alive", "suspect")

    @contextmanager
    def until_cluster_gone(self) -> Iterator[trio.CancelScope]:
        """Cancel the `with` block once a majority of the voters stops responding.

        On a LAN, detection takes less than a second. Use this for best-effort cleanup, such as
        waiting for a lease to be released, but never for application code or a data handover.
        """
        with self._waits.open() as scope:
            if self.is_cluster_gone:
                self._clock.call_at(self._clock.now() + SEND_TIME, scope.cancel)
            self._needed.unpark()
            yield scope

    async def run(self) -> None:
        """Check whenever a task has been waiting for `CHECK_INTERVAL`, until cancelled."""
        while True:
            while not (self._waits or self.is_cluster_gone):
                await self._needed.park()
            oldest = next(iter(self._waits), None)
            await self._clock.sleep(CHECK_INTERVAL)
            # Check only if the same wait is still open, so that a series of short ones costs
            # nothing.
            if oldest in self._waits or self.is_cluster_gone:
                self.is_cluster_gone = not (self.restarts_voter or await self._may_have_quorum())
                if self.is_cluster_gone:
                    self._waits.cancel()

    async def _may_have_quorum(self) -> bool:
        """Race a round of pings against a read barrier, and return False only if both fail."""
        configuration = self._log.configuration
        started = self._clock.now()
        is_confirmed = False

        async def confirm_by_barrier() -> None:
            nonlocal is_confirmed
            try:
                await self._log.barrier(timeout=self._timeout)
            except MicroosError:
                return  # The pings may still succeed.
            is_confirmed = True
            nursery.cancel_scope.cancel()  # There is no need to wait for the pings.

        async with trio.open_nursery() as nursery:
            nursery.start_soon(confirm_by_barrier)
            pongs = await self.ping(voters(configuration))
            # A node that hasn't joined yet knows no voters. A tolerance of 0 is a bare majority.
            if configuration.voters and failure_tolerance(configuration, pongs) >= 0:
                is_confirmed = True
            else:
                # Pings can fail instantly, so give the barrier a chance.
                await self._clock.sleep_until(started + BARRIER_TIMEOUT)
            nursery.cancel_scope.cancel()

        # If the check took longer than its timeouts allow, this process was stalled. Its failure
        # then proves nothing, because unread responses may still be in the socket buffers.
        was_stalled = self._clock.now() > started + self._timeout + BARRIER_TIMEOUT
        return is_confirmed or was_stalled

    async def ping(self, nodes: Collection[NodeId]) -> dict[NodeId, QuorumPong]:
        """Ping nodes concurrently, and return the responses that arrive in time."""
        deadline = self._clock.now() + self._timeout
        pongs: dict[NodeId, QuorumPong] = {}

        async def ping(node_id: NodeId) -> None:
            with suppress(MicroosError):
                response = await self._calls.attempt(node_id, PING, b"", deadline)
                pongs[node_id] = _decode_pong(response.body)

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(ping, node)
        return pongs
