"""`node.kv.force_remove`: the nodes that it accepts, and the command that it submits."""

from typing import Any, cast
from unittest.mock import MagicMock

import pytest

from microos._base.encoding.codec import encode
from microos._base.security.authorizer import Authorizer
from microos._base.types import Address, BootId, Incarnation, NodeId, Revision
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.ownership.state_machine import NUMBER
from microos.errors import ConflictError, RejectedError
from microos.gossip.members import GossipMember, MemberState
from microos.kv._buckets import Buckets
from microos.kv._kv import Kv
from microos.raft.state_machine import CommandRejected
from microos.ring.epochs import (
    DecommissionOwners,
    ProposeRingEpoch,
    RingCommandResult,
    RingState,
    apply,
    decode_command,
)
from microos.ring.placement import digest
from microos.ring.ring import ReplicaOwner, Ring, RingMember

A, B, C = (NodeId(letter * 32) for letter in "abc")


class FakeKernel:
    """A ring of three nodes. `c` is dead and was started twice. Records submitted commands."""

    def __init__(self) -> None:
        # This object stands in for every part of the kernel.
        self.members = self.ring = self.log = self.runtime = self.clock = self
        self.access = Authorizer("", lambda denial: None)
        self.state = RingState()
        for number, boot in enumerate((1, 2), 1):
            members = (member(A, 1), member(B, 1), member(C, boot))
            command = ProposeRingEpoch(number, members, digest=digest(members, 3))
            self.state = apply(self.state, command, Revision(number)).state
        self.states = {A: MemberState.ALIVE, B: MemberState.SUSPECT, C: MemberState.DEAD}
        self.submitted: list[tuple[int, object, float]] = []
        self.result: object = RingCommandResult(Revision(3), 2, 1)

    def all(self) -> tuple[GossipMember, ...]:
        return tuple(
            GossipMember(
                node_id=node,
                boot=BootId(1),
                name=node[0],
                address=Address("127.0.0.1", 1),
                state=state,
                incarnation=Incarnation(1),
                labels={},
                record=b"",
                record_hash=0,
                states=(),
                since=0.0,
                score=0,
            )
            for node, state in self.states.items()
        )

    def current(self) -> tuple[Ring, RingState]:
        return self.state.ring(), self.state

    execute = ReplicatedLog.execute

    async def submit(
        self, state_machine: int, command: bytes, *, timeout: float, **options: Any
    ) -> bytes:
        self.submitted.append((state_machine, decode_command(command), timeout))
        return encode(self.result)


def member(node_id: NodeId, boot: int) -> RingMember:
    return RingMember(node_id, BootId(boot), incarnation=Incarnation(boot))


def kv_on(kernel: FakeKernel) -> Kv:
    unused = cast(Any, None)
    buckets = Buckets(cast(Any, kernel), MagicMock(), MagicMock(), MagicMock(), 5.0)
    return Kv(cast(Any, kernel), buckets, unused, unused)


@pytest.mark.parametrize("name", ["c", C])
async def test_all_processes_of_a_dead_node_are_force_removed(name: str) -> None:
    kernel = FakeKernel()

    count = await kv_on(kernel).force_remove(name, timeout=2.0)

    [(state_machine, command, timeout)] = kernel.submitted
    assert (state_machine, count, timeout) == (NUMBER, 1, 2.0)
    assert isinstance(command, DecommissionOwners)
    assert sorted(command.owners) == [ReplicaOwner(C, BootId(1)), ReplicaOwner(C, BootId(2))]


@pytest.mark.parametrize("name", ["a", A, "b", B])
async def test_an_alive_or_suspect_node_is_rejected(name: str) -> None:
    kernel = FakeKernel()

    with pytest.raises(RejectedError, match=f"node '{name}' is alive and cannot be force-removed"):
        await kv_on(kernel).force_remove(name)

    assert kernel.submitted == []


async def test_the_rejection_lists_former_nodes_whose_names_have_been_reused() -> None:
    kernel = FakeKernel()
    del kernel.states[C]

    with pytest.raises(
        RejectedError, match=f"stop the node first, or specify the ID of a former node: {C}$"
    ):
        await kv_on(kernel).force_remove("a")
    await kv_on(kernel).force_remove(C)


async def test_a_node_without_slots_is_rejected() -> None:
    kernel = FakeKernel()

    with pytest.raises(RejectedError, match="node 'x' owns no slots"):
        await kv_on(kernel).force_remove("x")

    assert kernel.submitted == []


async def test_a_rejection_by_the_ring_is_raised() -> None:
    kernel = FakeKernel()
    kernel.result = CommandRejected("ConflictError", "version", "look again")

    with pytest.raises(ConflictError, match="look again"):
        await kv_on(kernel).force_remove("c")
