"""A kernel that only has a member table, to test discovery without a node."""

from collections import Counter
from types import SimpleNamespace
from typing import Any, cast

from microos._base.types import Address, BootId, Incarnation, NodeId
from microos._kernel.kernel import Kernel
from microos.discovery._catalog import ServiceCatalog
from microos.discovery._discovery import Discovery
from microos.gossip.members import GossipMember, MemberState
from microos.settings import Settings


def member(
    node: str,
    state: MemberState = MemberState.ALIVE,
    *,
    record: bytes = b"",
    since: float = 0.0,
    is_refused: bool = False,
) -> GossipMember:
    return GossipMember(
        node_id=NodeId(node),
        boot=BootId(1),
        name=node,
        address=Address("127.0.0.1", 1),
        state=state,
        incarnation=Incarnation(1),
        labels={},
        record=record,
        record_hash=0,
        states=(),
        since=since,
        score=0,
        is_refused=is_refused,
    )


class Members:
    """A fake kernel, which cannot make calls. `announce` sets the record of node `a`."""

    def __init__(self) -> None:
        self.time = 5000.0
        self.node_id = "a"
        self.runtime = SimpleNamespace(
            clock=SimpleNamespace(now=lambda: self.time, wall=lambda: self.time),
            counters=Counter(),
        )
        self.settings = Settings()
        self.recorder = SimpleNamespace(service="")
        self._members: dict[str, GossipMember] = {}
        # This object stands in for every part of the kernel.
        self.members = self.telemetry = self
        kernel = cast(Kernel, self)
        self.discovery = Discovery(kernel, ServiceCatalog(kernel))

    def on_change(self, on_change: Any) -> None:
        self._on_change = on_change

    def add_queues(self, queues: Any) -> None: ...

    def all(self) -> list[GossipMember]:
        return [*self._members.values()]

    def announce(self, record: bytes, *, is_serving: bool) -> None:
        self.set_record("a", record)

    def set_record(self, node: str, record: bytes, state: MemberState = MemberState.ALIVE) -> None:
        self._members[node] = member(node, state, record=record)
        self._on_change()
