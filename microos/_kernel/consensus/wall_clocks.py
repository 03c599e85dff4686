"""Asks the voters for the time, so that one wrong wall clock can't pass for downtime."""

from collections.abc import Callable
from contextlib import suppress
from typing import Annotated

import msgspec
import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import NodeId
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.parts import GroupParts
from microos.errors import MicroosError, NoQuorumError
from microos.raft.quorum import majority

WALL_CLOCK = "microos.wall_clock"
"""The endpoint that returns a member's Unix time."""

TIMEOUT = 0.5
"""Seconds to wait for the other voters, on a local network."""

_decode_time: Decoder[float] = Decoder(Annotated[float, msgspec.Meta(ge=-1e12, le=1e12)])


class VoterWallClocks:
    """Tells other members this node's time, and compares it with theirs."""

    def __init__(self, parts: GroupParts, log: ReplicatedLog) -> None:
        self._clock = parts.local.runtime.clock
        self._node_id = parts.local.node_id
        self._transport = parts.transport
        self._log = log
        if not parts.local.never_holds_log:
            parts.transport.calls.serve(WALL_CLOCK, self._tell_time, while_draining=True)

    async def _tell_time(self, call: IncomingCall) -> bytes:
        return encode(self._clock.wall())

    async def compare(
        self, patience: int = 1, offset_of: Callable[[NodeId], float] = lambda voter_id: 0.0
    ) -> tuple[float, float]:
        """Return how far a majority is at least ahead of us, and by how much more it may be.

        Both are in seconds. If all of three voters respond, they are the median and 0. If only two
        do, either may be the one that is wrong.

        Args:
            patience: A factor for the timeout.
            offset_of: Returns the seconds to subtract from a voter's wall clock.

        Raises:
            NoQuorumError: If no majority of the voters responds in time.
        """
        voters = self._log.configuration.voters
        timeout = patience * TIMEOUT * self._transport.links.timeouts.latency_factor
        deadline = self._clock.now() + timeout
        skews = [-offset_of(self._node_id)] if self._node_id in voters else []

        async def ask(voter_id: NodeId) -> None:
            with suppress(MicroosError):
                reply = await self._transport.calls.attempt(voter_id, WALL_CLOCK, b"", deadline)
                if self._clock.now() <= deadline:  # If we were suspended, the response is old.
                    time = _decode_time(reply.body) - offset_of(voter_id)
                    skews.append(time - self._clock.wall())

        async with trio.open_nursery() as nursery:
            for voter_id in voters:
                if voter_id != self._node_id:
                    nursery.start_soon(ask, voter_id)
        quorum = majority(len(voters))
        if len(skews) < quorum:
            raise NoQuorumError("too few voters have told us the time")

        skews.sort()
        earliest, latest = skews[-quorum], skews[quorum - 1]
        return earliest, latest - earliest
