"""Sharing a command doesn't change the outcome of a request."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, NamedTuple

import trio
from trio.testing import MockClock

from microos._base import limits
from microos._base.timing.clock import SystemClock
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.writes.batches import BatchWriter, CommitBatch
from microos.errors import MicroosError, RejectedError, UnavailableError, UncertainError


class Request(NamedTuple):
    items: list[str]
    session: Any = None


class Command(NamedTuple):
    items: list[str]
    session: Any


@asynccontextmanager
async def open_writer(
    commit: CommitBatch[str, str], *, linger: float = 0.0
) -> AsyncIterator[BatchWriter[str, str]]:
    scheduler = TrioScheduler(SystemClock())
    transport: Any = SimpleNamespace(
        paths=SimpleNamespace(run=lambda submit, *arguments, needs_loop: submit(None, *arguments)),
        calls=SimpleNamespace(scheduler=scheduler),
    )
    telemetry: Any = SimpleNamespace(add_queues=lambda queues: None)
    async with trio.open_nursery() as scheduler.nursery:
        yield BatchWriter(SystemClock(), transport, telemetry, "test", commit, linger=linger)


async def submit_all(requests: list[Request]) -> tuple[list[object], list[Command]]:
    """Submit requests behind earlier ones, and return their outcomes and commands."""
    outcomes: list[object] = [None] * (len(requests) + 1)
    commands = []

    async def commit(parts: list[Sequence[str]], timeout: float, session: Any) -> list[str]:
        items = [item for part in parts for item in part]
        if items:
            commands.append(Command(sorted(items), session))
        await trio.sleep(0.01)
        if "invalid" in items:
            raise RejectedError
        if "lost" in items:
            raise UncertainError
        return ["".join(part) for part in parts]

    async def submit(number: int, request: Request) -> None:
        encoded = [item.encode() for item in request.items]
        try:
            outcomes[number] = await writer.submit(request.items, encoded, 5.0, request.session)
        except MicroosError as error:
            outcomes[number] = type(error)

    async with open_writer(commit) as writer, trio.open_nursery() as nursery:
        for request in requests:  # A request that has no company would be sent immediately.
            nursery.start_soon(submit, len(requests), request._replace(items=[]))
        await trio.sleep(0.001)
        for number, request in enumerate(requests):
            nursery.start_soon(submit, number, request)
    return outcomes[:-1], commands


async def test_concurrent_requests_share_a_command_and_get_their_own_results(
    autojump_clock: MockClock,
) -> None:
    outcomes, commands = await submit_all([Request(["a", "b"]), Request(["c"])])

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


async def test_each_request_is_sent_in_its_own_session(autojump_clock: MockClock) -> None:
    session = object()

    _, commands = await submit_all([Request(["a"]), Request(["b"], session), Request(["c"])])

    assert sorted(commands) == [Command(["a", "c"], None), Command(["b"], session)]


async def test_a_request_that_times_out_is_uncertain_only_if_it_was_sent(
    autojump_clock: MockClock,
) -> None:
    committed: list[str] = []
    outcomes: dict[str, object] = {}

    async def commit(parts: list[Sequence[str]], timeout: float, session: Any) -> list[str]:
        committed.extend(part[0] for part in parts)
        await trio.sleep(1.0)
        return [part[0] for part in parts]

    async def submit(item: str, timeout: float) -> None:
        try:
            outcomes[item] = await writer.submit([item], [b""], timeout)
        except MicroosError as error:
            outcomes[item] = type(error)

    async with open_writer(commit) as writer, trio.open_nursery() as nursery:
        for item, timeout in {"first": 5.0, "queued": 0.5, "sent": 1.5, "patient": 5.0}.items():
            nursery.start_soon(submit, item, timeout)
            await trio.sleep(0.01)

    assert committed == ["first", "sent", "patient"]
    assert (outcomes["queued"], outcomes["sent"]) == (UnavailableError, UncertainError)
    assert outcomes["patient"] == "patient"


async def test_lingering_batches_isolated_requests_without_delaying_back_to_back_callers(
    autojump_clock: MockClock,
) -> None:
    sizes: list[int] = []

    async def commit(parts: list[Sequence[str]], timeout: float, session: Any) -> list[str]:
        sizes.append(len(parts))
        await trio.sleep(0.0253)
        return ["done"] * len(parts)

    async def submit(times: int) -> None:
        for _ in range(times):
            await writer.submit(["item"], [b""], 5.0)

    async with open_writer(commit, linger=0.1) as writer:
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(submit, 1)
                await trio.sleep(0.01)
        assert len(sizes) <= 12

        started_at = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(submit, 20)
        assert trio.current_time() - started_at < 1.0
    assert sum(sizes) == 260
