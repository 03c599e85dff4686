"""Failing over between members, and what the final error promises."""

from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import SystemClock
from microos._base.types import NodeId
from microos._kernel.consensus.ask_member.failover import (
    BEST_EFFORT_MEMBERS,
    FAILED_MEMBER_BACKOFF,
    AnyMember,
    MemberAsker,
)
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)

MEMBERS = [NodeId(letter * 32) for letter in "abcde"]
FOLLOWED = MEMBERS[2]


class Members:
    """A client's view of members that fail with the given errors in turn, and then respond."""

    def __init__(self, *errors: MicroosError, members: list[NodeId] = MEMBERS) -> None:
        self.asked: list[NodeId] = []
        self.clock = SystemClock()
        self._errors = list(errors)
        followed = FOLLOWED if FOLLOWED in members else None
        parts: Any = SimpleNamespace(
            local=SimpleNamespace(
                node_id="", runtime=SimpleNamespace(clock=self.clock, random=Random)
            ),
            log=SimpleNamespace(member_group=None, followed=followed),
            members=SimpleNamespace(with_log=lambda: members, patience=SimpleNamespace(factor=1.0)),
            calls=SimpleNamespace(attempt=self._call),
        )
        self.any_member = AnyMember(**vars(parts), explain=lambda: "")

    async def attempt(self, member: NodeId, until: float) -> NodeId:
        self.asked.append(member)
        if self._errors:
            raise self._errors.pop(0)
        return member

    async def _call(self, member: NodeId, endpoint: str, body: bytes, until: float) -> Any:
        await self.attempt(member, until)
        return SimpleNamespace(body=body)

    async def ask(self) -> NodeId:
        asker = MemberAsker(self.any_member, "test")
        return await asker.ask(self.attempt, self.clock.now() + 1.0)


async def test_the_followed_member_is_asked_unless_it_has_failed_recently(
    autojump_clock: MockClock,
) -> None:
    members = Members(UnavailableError())
    asker = MemberAsker(members.any_member, "test")

    assert await asker.ask(members.attempt, inf) != FOLLOWED
    assert members.asked[0] == FOLLOWED
    assert await asker.ask(members.attempt, inf) != FOLLOWED
    await trio.sleep(FAILED_MEMBER_BACKOFF + 1.0)
    assert await asker.ask(members.attempt, inf) == FOLLOWED
    assert await asker.ask(members.attempt, inf, prefer=MEMBERS) == MEMBERS[0]


async def test_a_request_is_repeated_until_its_deadline(autojump_clock: MockClock) -> None:
    members = Members(UncertainError(), *[UnavailableError()] * 100)
    started = members.clock.now()

    with pytest.raises(NoQuorumError):
        await members.ask()

    assert 0.9 <= members.clock.now() - started <= 1.0


async def test_a_members_verdict_is_not_appealed_to_another(autojump_clock: MockClock) -> None:
    with pytest.raises(RejectedError):
        await Members(RejectedError()).ask()


async def test_a_slow_response_gets_more_time_with_each_attempt(autojump_clock: MockClock) -> None:
    members = Members()
    allowed = []

    async def stay_silent(member: NodeId, until: float) -> None:
        allowed.append(until - members.clock.now())
        await members.clock.sleep_until(until)
        raise UncertainError

    asker = MemberAsker(members.any_member, "test", timeouts=Backoff(1.0, inf), wait=10.0)
    with pytest.raises(NoQuorumError):
        await asker.ask(stay_silent, members.clock.now() + 40.0)

    assert allowed == pytest.approx([11.0, 12.0, 14.0, 2.85])


@pytest.mark.parametrize("count", [0, 1, len(MEMBERS)])
async def test_a_best_effort_request_tries_a_few_members_once_each(
    autojump_clock: MockClock, count: int
) -> None:
    members = Members(*[UnavailableError()] * 100, members=MEMBERS[:count])

    with pytest.raises(NoQuorumError):
        await members.any_member.ask("test", b"", 60.0)

    assert len(members.asked) == len(set(members.asked)) == min(count, BEST_EFFORT_MEMBERS)
