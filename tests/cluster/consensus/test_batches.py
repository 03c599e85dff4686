"""Sharing a command doesn't change the outcome of a request."""

from collections.abc import Sequence
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import trio
from trio.testing import MockClock

from microos._base import limits
from microos._base.clock import SystemClock
from microos._cluster.consensus.batches import BatchWriter
from microos._security.access import Actor, Identity, actor, on_behalf_of
from microos.errors import MicroosError, RejectedError, UncertainError


class Request(NamedTuple):
    items: list[str]
    token: str = ""
    session: Any = None


class Command(NamedTuple):
    items: list[str]
    token: str
    session: Any


def current_token() -> str:
    who = actor.get()
    return "" if who is None or who.identity is None else who.identity.token


async def submit_all(
    requests: list[Request], *, is_untrusted: bool = False
) -> tuple[list[object], list[Command]]:
    """Submit requests concurrently, and return their outcomes and the commands that were sent."""
    outcomes: list[object] = [None] * len(requests)
    commands = []

    async def commit(parts: list[Sequence[str]], timeout: float, session: Any) -> list[str]:
        items = [item for part in parts for item in part]
        commands.append(Command(sorted(items), current_token(), session))
        await trio.sleep(0.01)
        if "invalid" in items:
            raise RejectedError
        if "lost" in items:
            raise UncertainError
        return ["".join(part) for part in parts]

    async def submit(number: int, request: Request) -> None:
        encoded = [item.encode() for item in request.items]
        with on_behalf_of(Actor(Identity("ann", frozenset(), token=request.token))):
            try:
                outcomes[number] = await writer.submit(request.items, encoded, 5.0, request.session)
            except MicroosError as error:
                outcomes[number] = type(error)

    async def serve(task: Any) -> None:
        await trio.sleep(0.001)  # Let all the requests arrive.
        await task()

    async with trio.open_nursery() as nursery:
        kernel: Any = SimpleNamespace(
            runtime=SimpleNamespace(clock=SystemClock(), random=Random),
            local=SimpleNamespace(is_untrusted=is_untrusted),
            access=SimpleNamespace(request_token=current_token),
            tasks=SimpleNamespace(spawn=lambda task: nursery.start_soon(serve, task)),
            telemetry=SimpleNamespace(add_queues=lambda queues: None),
        )
        writer = BatchWriter(kernel, "test", commit)
        for number, request in enumerate(requests):
            nursery.start_soon(submit, number, request)
    return outcomes, commands


async def test_concurrent_requests_share_a_command_and_get_their_own_results(
    autojump_clock: MockClock,
) -> None:
    outcomes, commands = await submit_all([Request(["a", "b"], "one"), Request(["c"], "two")])

    assert outcomes == ["ab", "c"]
    assert [command.items for command in commands] == [["a", "b", "c"]]


async def test_a_full_command_is_split_between_requests(autojump_clock: MockClock) -> None:
    size = limits.EVENT_BATCH_SIZE // 2 - 1

    _, commands = await submit_all([Request(["a"] * size)] * 3)

    assert [len(command.items) for command in commands] == [2 * size, size]


async def test_a_rejected_request_does_not_fail_the_others(autojump_clock: MockClock) -> None:
    outcomes, _ = await submit_all([Request(["a"]), Request(["invalid"]), Request(["b"])])

    assert outcomes == ["a", RejectedError, "b"]


async def test_a_command_with_an_unknown_outcome_is_not_repeated(autojump_clock: MockClock) -> None:
    outcomes, commands = await submit_all([Request(["a"]), Request(["lost"])])

    assert outcomes == [UncertainError, UncertainError]
    assert len(commands) == 1


@pytest.mark.parametrize(
    "other", [{"token": "two", "session": None}, {"token": "one", "session": SimpleNamespace(id=7)}]
)
async def test_each_request_is_sent_with_its_own_token_and_session(
    autojump_clock: MockClock, other: dict[str, Any]
) -> None:
    requests = [Request(["a"], "one"), Request(["b"], **other), Request(["c"], "one")]

    _, commands = await submit_all(requests, is_untrusted=True)

    assert sorted(commands) == [Command(["a", "c"], "one", None), Command(["b"], **other)]
