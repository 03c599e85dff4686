"""An election starts early only if the leader's process has provably exited."""

from types import SimpleNamespace
from typing import Any

import pytest

from microos._base.types import NodeId
from microos._kernel.consensus.member.leader_watch import LeaderWatch
from microos.raft.entry import Configuration


@pytest.mark.parametrize(
    ("outcome", "responder", "boot", "has_exited"),
    [
        ("refused", None, None, True),
        ("connected", "leader", 2, True),
        ("connected", "leader", 1, False),
        ("connected", "stranger", 2, False),
        ("timeout", None, None, False),
    ],
)
async def test_a_lost_link_needs_proof(
    outcome: str, responder: str | None, boot: int | None, has_exited: bool
) -> None:
    async def dial(*arguments: object) -> object:
        return SimpleNamespace(outcome=outcome, node_id=responder, boot=boot)

    exits: list[str] = []
    node: Any = SimpleNamespace(
        node_id="voter",
        dial=dial,
        address_book=SimpleNamespace(address_of=lambda node_id: "address"),
        configuration=Configuration((NodeId("leader"), NodeId("voter"))),
        process_exited=lambda node_id, rank: exits.append(node_id),
    )
    lost: Any = SimpleNamespace(node_id="leader", boot=1)

    await LeaderWatch(node, node, node, node, node)._redial(node, lost)

    assert exits == (["leader"] if has_exited else [])
