"""An unexpected exception in the RPC driver affects only the message that caused it."""

import random
from collections.abc import Sequence
from functools import partial
from math import inf

import pytest
import trio
from trio.testing import MockClock

from microos._base import limits
from microos._base.timing.clock import SystemClock
from microos._base.types import BootId, NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.calls.outgoing import Outcome
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.net.wire import Channel
from microos.errors import MicroosError, UnavailableError, UncertainError
from microos.rpc.messages import ResponseFrame

LATENCY = 0.001
TIMEOUT = 0.5
TICK = 0.01
"""The resolution of deadlines, in seconds."""


class Bug(Exception):
    """An unexpected exception."""


class Side:
    """A process whose callbacks sometimes raise while `buggy` is set.

    Args:
        ratio: The probability that a callback raises.
    """

    def __init__(self, name: str, chance: random.Random, ratio: float) -> None:
        self.node = NodeId(name)
        self.clock = SystemClock()
        self.other: Side
        self.buggy = True
        self.raised = 0
        self.faults = 0
        self._chance = chance
        self._ratio = ratio
        self.calls = CallDriver(
            scheduler=TrioScheduler(self.clock), send=self._send, on_error=self._fault
        )
        self.calls.open(self.node)
        self.calls.serve_inline("inline", self._inline)
        self.calls.serve_inline("later", self._later)
        self.calls.serve("task", self._task)

    def trip(self) -> None:
        if self.buggy and self._chance.random() < self._ratio:
            self.raised += 1
            raise Bug

    def _send(self, node_id: NodeId, channel: Channel, frames: Sequence[bytes]) -> int:
        self.trip()
        bodies = list(frames)
        receive = self.other.calls.receive
        at = self.clock.now() + LATENCY
        self.clock.call_at(at, lambda: receive(self.node, BootId(1), bodies))
        return len(bodies)

    def _fault(self, source: str, error: Exception) -> None:
        assert isinstance(error, Bug)
        self.faults += 1

    def _inline(self, body: bytes, sender: NodeId, later: DeferredResponder) -> bytes:
        self.trip()
        return body

    def _later(self, body: bytes, sender: NodeId, later: DeferredResponder) -> None:
        self.trip()
        self.clock.call_at(self.clock.now() + LATENCY, lambda: later(body))

    async def _task(self, call: IncomingCall) -> bytes:
        await trio.sleep(LATENCY)
        self.trip()
        return call.body


@pytest.mark.seeds(3)
async def test_an_exception_affects_one_message_and_no_task_hangs(
    seed: int, autojump_clock: MockClock
) -> None:
    chance = random.Random(seed)
    a, b = (Side(name, chance, 0.05) for name in ("a", "b"))
    a.other, b.other = b, a
    outcomes: list[Outcome] = []

    async def call(side: Side, to: Side) -> None:
        endpoint, began = chance.choice(("inline", "later", "task")), trio.current_time()
        try:
            outcome: Outcome = await side.calls.attempt(to.node, endpoint, b"x", began + TIMEOUT)
        except MicroosError as error:
            outcome = error
        assert trio.current_time() <= began + TIMEOUT + TICK + 1e-9
        outcomes.append(outcome)

    def done(side: Side, outcome: Outcome) -> None:
        outcomes.append(outcome)
        side.trip()

    async with trio.open_nursery() as nursery:
        for side in (a, b):
            nursery.start_soon(side.calls.run)
            side.calls.link_up(side.other.node, BootId(1))
        await trio.sleep(LATENCY)
        async with trio.open_nursery() as callers:
            for number in range(300):
                side, to = chance.choice(((a, b), (b, a), (a, a), (b, b)))
                if number % 3:
                    callers.start_soon(call, side, to)
                else:
                    deadline = trio.current_time() + TIMEOUT
                    side.calls.post(to.node, "inline", b"x", deadline, partial(done, side))
                await trio.sleep(chance.expovariate(1.0 / LATENCY))
        await trio.sleep(TIMEOUT + TICK)

        assert len(outcomes) == 300
        assert sum(isinstance(outcome, ResponseFrame) for outcome in outcomes) > 150
        assert a.faults + b.faults == a.raised + b.raised > 20
        a.buggy = b.buggy = False
        for side in (a, b):
            assert [queue.size for queue in side.calls.queues()] == [0, 0]
            side.calls.check()
            for endpoint in ("inline", "later", "task"):
                deadline = trio.current_time() + TIMEOUT
                assert (await side.calls.attempt(side.other.node, endpoint, b"y", deadline)).body
        nursery.cancel_scope.cancel()


async def test_a_call_that_cannot_be_sent_fails_immediately(autojump_clock: MockClock) -> None:
    a, b = (Side(name, random.Random(0), 1.0) for name in ("a", "b"))
    a.other, b.other = b, a
    a.calls.link_up(b.node, BootId(1))

    with trio.fail_after(TIMEOUT), pytest.raises(MicroosError):
        await a.calls.attempt(b.node, "inline", b"x", inf)

    assert trio.current_time() == 0.0
    assert (a.faults, a.calls.queues()[0].size) == (1, 0)


async def test_arguments_that_stop_arriving_are_dropped_in_time(autojump_clock: MockClock) -> None:
    a, b = (Side(name, random.Random(0), 0.0) for name in ("a", "b"))
    a.other, b.other = b, a
    send = a.calls._send
    a.calls._send = lambda node, channel, frames: send(node, channel, frames[:1]) and len(frames)

    async with trio.open_nursery() as nursery:
        for side in (a, b):
            nursery.start_soon(side.calls.run)
            side.calls.link_up(side.other.node, BootId(1))
        with (
            trio.fail_after(limits.RPC_REASSEMBLY_TIMEOUT + 1.0),
            pytest.raises(UnavailableError, match="the transfer stalled for"),
        ):
            await a.calls.attempt(b.node, "inline", b"x" * 2 * limits.RPC_CHUNK, inf)
        nursery.cancel_scope.cancel()


async def test_a_call_made_from_a_callback_does_not_delay_later_calls(
    autojump_clock: MockClock,
) -> None:
    a, b = (Side(name, random.Random(0), 0.0) for name in ("a", "b"))
    a.other, b.other = b, a

    async def wait(call: IncomingCall) -> bytes:
        await trio.sleep_forever()

    b.calls.serve("endless", wait)

    def post_endless(outcome: object = None) -> None:
        a.calls.post(b.node, "endless", b"", inf, lambda outcome: None, gather=True)

    async with trio.open_nursery() as nursery:
        for side in (a, b):
            nursery.start_soon(side.calls.run)
            side.calls.link_up(side.other.node, BootId(1))
        await trio.sleep(LATENCY)
        post_endless()
        a.calls.post(b.node, "inline", b"", inf, post_endless, gather=True)
        await trio.sleep(TICK)
        with trio.fail_after(TICK):
            await a.calls.attempt(b.node, "inline", b"", inf)
        nursery.cancel_scope.cancel()


async def test_a_leaving_node_responds_to_calls_that_have_just_arrived(
    autojump_clock: MockClock,
) -> None:
    a, b = (Side(name, random.Random(0), 0.0) for name in ("a", "b"))
    a.other, b.other = b, a

    def deliver(node_id: NodeId, channel: Channel, frames: Sequence[bytes]) -> int:
        b.calls.receive(a.node, BootId(1), list(frames))
        return len(frames)

    a.calls._send = deliver
    async with trio.open_nursery() as nursery:
        for side in (a, b):
            nursery.start_soon(side.calls.run)
            side.calls.link_up(side.other.node, BootId(1))
        await trio.sleep(LATENCY)
        response = a.calls.attempt(b.node, "task", b"", inf)
        await b.calls.drain(b.clock.now())
        with trio.fail_after(TICK), pytest.raises(UnavailableError, match="node is shutting down"):
            await response
        nursery.cancel_scope.cancel()


async def test_a_call_made_while_a_restart_fails_earlier_ones_is_not_orphaned(
    autojump_clock: MockClock,
) -> None:
    clock, other = SystemClock(), NodeId("b")
    calls = CallDriver(
        scheduler=TrioScheduler(clock),
        send=lambda node, channel, frames: len(frames),
        on_error=print,
    )
    outcomes: list[Outcome] = []

    def call_again(outcome: Outcome) -> None:
        calls.post(other, "inline", b"", clock.now() + TIMEOUT, outcomes.append)

    calls.open(NodeId("a"))
    calls.link_up(other, BootId(1))
    calls.post(other, "inline", b"", inf, call_again)
    calls.link_up(other, BootId(2))
    calls.link_lost(other, BootId(2))

    assert [type(outcome) for outcome in outcomes] == [UncertainError]
