"""Choosing the next member to try after a failure."""

from random import Random

import trio
from trio.testing import MockClock

from microos._base.timing.clock import SystemClock
from microos._base.types import NodeId
from microos._kernel.consensus.ask_member.chooser import MemberChooser

MEMBERS = [NodeId(letter * 32) for letter in "abc"]


async def test_failing_members_are_tried_in_turn_until_their_failures_are_forgotten(
    autojump_clock: MockClock,
) -> None:
    chooser = MemberChooser(SystemClock(), Random(1), avoid_for=10.0)
    tried = []
    for _ in range(6):
        member = chooser.choose(MEMBERS)
        assert member is not None
        tried.append(member)
        chooser.report_failure(member)
        await trio.sleep(1.0)

    assert sorted(tried[:3]) == MEMBERS
    assert tried[3:] == tried[:3]
    assert all(map(chooser.is_avoided, MEMBERS))
    await trio.sleep(10.0)
    assert not any(map(chooser.is_avoided, MEMBERS))
    assert chooser.choose([]) is None
