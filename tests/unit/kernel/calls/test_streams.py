"""Both ends of a stream, with responses lost and delayed in between."""

from collections.abc import Callable
from random import Random

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.timing.clock import SystemClock
from microos._kernel.calls.streams import ItemReceiver, ItemSender
from microos._kernel.execution.scheduler import TrioScheduler
from microos.errors import MicroosError, RemoteError, UncertainError
from microos.rpc.messages import ResponseFrame


class Wire:
    """Carries a receiver's requests to a sender, dropping and delaying some responses."""

    def __init__(self, nursery: trio.Nursery, sender: ItemSender, chance: Random) -> None:
        self._nursery = nursery
        self._sender = sender
        self._chance = chance
        self.requests = 0

    def ask(
        self, position: int, timeout: float, done: Callable[[ResponseFrame | MicroosError], None], /
    ) -> Callable[[], None]:
        self.requests += 1
        scope = trio.CancelScope()

        async def travel(body: bytes) -> None:
            with scope:
                await trio.sleep(self._chance.random() / 100)
                if self._chance.random() < 0.2:
                    done(UncertainError("no answer arrived", reason="deadline"))
                else:
                    done(ResponseFrame(1, None, 0, body))

        def respond(body: bytes) -> None:
            self._nursery.start_soon(travel, body)

        found = self._sender.pull(position, respond)
        if found is not None:
            respond(found)
        return scope.cancel


@pytest.mark.seeds(10)
async def test_items_arrive_once_and_in_order_although_responses_are_lost(
    autojump_clock: MockClock, seed: int
) -> None:
    chance = Random(seed)
    last = chance.choice((0, 1, 5, 3000, 9000))
    sender = ItemSender("test.stream", TrioScheduler(SystemClock()))
    error = RemoteError("it has failed") if chance.random() < 0.5 else None
    receiver = ItemReceiver[int](
        "test.stream", int, scheduler=TrioScheduler(SystemClock()), idle=1000.0, at_caller=False
    )

    async def produce() -> None:
        for number in range(last):
            await sender.send(encode(number))
            if chance.random() < 0.01:
                await trio.sleep(chance.random())
        sender.end(error)
        await sender.wait_arrived()

    found = []
    async with trio.open_nursery() as nursery:
        wire = Wire(nursery, sender, chance)
        nursery.start_soon(produce)
        receiver.connect(wire.ask, lambda error: None)
        try:
            async for number in receiver:
                found.append(number)
                if chance.random() < 0.001:
                    await trio.sleep(chance.random())
        except RemoteError:
            assert error is not None
        else:
            assert error is None
        # The end of a handler's stream is acknowledged by its next request, or not at all.
        nursery.cancel_scope.cancel()

    assert found == list(range(last))


async def test_producer_waits_while_nothing_is_read(autojump_clock: MockClock) -> None:
    sender = ItemSender("test.stream", TrioScheduler(SystemClock()))
    sent = 0

    async def produce() -> None:
        nonlocal sent
        while True:
            await sender.send(bytes(1000))
            sent += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(produce)
        await trio.testing.wait_all_tasks_blocked()
        assert sent == limits.STREAM_WINDOW_BYTES // 1000 + 1
        sender.pull(0, lambda body: None)
        await trio.testing.wait_all_tasks_blocked()
        assert sent <= (limits.STREAM_WINDOW_BYTES + limits.STREAM_BATCH_BYTES) // 1000 + 1
        nursery.cancel_scope.cancel()


async def test_several_tasks_share_the_items_of_a_stream(autojump_clock: MockClock) -> None:
    sender = ItemSender("test.stream", TrioScheduler(SystemClock()))
    receiver = ItemReceiver[int](
        "test.stream", int, scheduler=TrioScheduler(SystemClock()), idle=1000.0, at_caller=False
    )
    found: list[int] = []

    failed = 0

    async def read() -> None:
        nonlocal failed
        with pytest.raises(RemoteError):
            async for number in receiver:
                found.append(number)
                await trio.sleep(0.01)
        failed += 1

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(read)
        wire = Wire(nursery, sender, Random(1))
        receiver.connect(wire.ask, lambda error: None)
        for number in range(3000):
            await sender.send(encode(number))
            if number % 100 == 0:
                await trio.sleep(0.1)
        sender.end(RemoteError("it has failed"))

    assert sorted(found) == list(range(3000))
    assert failed == 5
