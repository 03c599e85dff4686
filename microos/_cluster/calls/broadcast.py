"""Scatter-gather: sends the same request to every node and collects the responses."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import trio

from microos._base.codec import Decoder
from microos._cluster.kernel import Kernel
from microos.errors import MicroosError
from microos.gossip.members import GossipMember, MemberState, listed_members


async def call_all(
    kernel: Kernel,
    endpoint: str,
    body: bytes,
    of: Any,
    timeout: float,
    *,
    nodes: Collection[str] | None = None,
) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Call an endpoint on every node concurrently.

    Args:
        of: The response type.
        timeout: Seconds to wait for the responses.
        nodes: The IDs of the nodes to call, or None to call them all.

    Returns:
        The responses keyed by node name, and the names of the nodes that failed to respond.
    """
    decode: Decoder[Any] = Decoder(of)
    deadline = kernel.runtime.clock.now() + timeout
    responses: dict[str, Any] = {}

    async def call_one(member: GossipMember) -> None:
        try:
            reply = await kernel.calls.attempt(member.node_id, endpoint, body, deadline)
            responses[member.name] = decode(reply.body)
        except MicroosError:
            pass  # The node is reported as missing in the result.

    members = [
        member
        for member in listed_members(kernel.members.all())
        if member.state is not MemberState.LEFT and (nodes is None or member.node_id in nodes)
    ]
    async with trio.open_nursery() as nursery:
        for member in members:
            if member.state is not MemberState.DEAD:
                nursery.start_soon(call_one, member)
    return responses, tuple(sorted({member.name for member in members} - responses.keys()))
