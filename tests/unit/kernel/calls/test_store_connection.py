"""The store's connection gives every request one truthful outcome, in bounded memory."""

import random
import sys
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from microos._base import limits
from microos._base.types import NodeId
from microos._kernel.calls.store_connection import RequestOutcome, RingServer, StoreConnection
from microos._kernel.net.wire import BODY_MAX, Channel
from microos.ring.effects import RingRequestFailed, RingResponseReceived, SendRingRequest
from microos.ring.entry import NO_VERSION, pack_entry
from microos.ring.messages import KeyWriteRequest, ReplicaResponse, RingRequest
from tests.unit.ring.log import owner

SIZES = (0, 100, 30_000, 65_000, 66_000, 300_000)


def entry_of(size: int) -> bytes:
    return pack_entry(NO_VERSION, expiry=0, flags=0, value=bytes(size))


class Side:
    """One end of a connection. It numbers its requests, and the other end echoes the numbers."""

    def __init__(self) -> None:
        self.server: RingServer | None = self._serve
        self.due: dict[StoreConnection, None] = {}
        self.on_error: Callable[[str, Exception], None] = _reraise
        self.dropped_count = 0
        self.connection = StoreConnection(self, NodeId("b"), count(1))
        self.response_size = 0
        self.in_transit: deque[bytes] = deque()
        self.requests = 0
        self.outcomes: dict[int, RequestOutcome] = {}
        self.served: list[int] = []

    def request(self, size: int, deadline: float, now: float) -> int:
        self.requests += 1
        request = KeyWriteRequest(1, self.requests, 1, 0, b"b\0k", entry_of(size))
        send = SendRingRequest(self.requests, owner("b"), request, deadline)
        self.connection.request(send, self._done, now)
        return self.requests

    def write(self, now: float) -> None:
        frames = self.connection.take(lambda: now)
        assert all(len(frame) <= BODY_MAX[Channel.STORE] for frame in frames)
        assert sum(map(len, frames)) <= limits.RPC_WINDOW + 2 * BODY_MAX[Channel.STORE]
        self.in_transit += frames
        self.connection.resume()

    def read(self, other: Side, response_size: int, now: float) -> None:
        self.response_size = response_size
        while other.in_transit:
            self.connection.receive(other.in_transit.popleft(), now)

    def _serve(self, request: RingRequest, *_: object) -> ReplicaResponse:
        self.served.append(request.revision)
        return ReplicaResponse(0, request.revision, 1, entry_of(self.response_size))

    def _done(self, outcome: RequestOutcome) -> None:
        assert outcome.token not in self.outcomes
        self.outcomes[outcome.token] = outcome


def _reraise(source: str, error: Exception) -> None:
    raise error


@pytest.mark.seeds(20)
def test_every_request_has_one_outcome_and_an_unsent_one_is_never_served(seed: int) -> None:
    rng = random.Random(seed)
    sides = [Side(), Side()]
    now = 0.0
    for _ in range(400):
        side, other = rng.sample(sides, 2)
        now += rng.choice([0.0, 0.0, 0.1])
        match rng.choice(["request", "request", "write", "read", "lose", "refuse", "wake"]):
            case "request":
                side.request(rng.choice(SIZES), now + rng.choice([0.0, 0.2, 1.0, 9.0]), now)
            case "write":
                side.write(now)
            case "read":
                side.read(other, rng.choice(SIZES), now)
            case "lose" if side.in_transit and rng.random() < 0.3:
                del side.in_transit[rng.randrange(len(side.in_transit))]
            case "refuse" if side.in_transit and rng.random() < 0.3:
                side.connection.unsent(side.in_transit.pop())
            case "wake":
                side.connection.wake(now)
        side.connection.check()

    for side, other in (sides, sides[::-1]):
        side.connection.fail_requests()
        for _ in range(100):
            side.write(now)
            other.read(side, 0, now)
        side.connection.check()
        assert sorted(side.outcomes) == list(range(1, side.requests + 1))
        assert len(set(other.served)) == len(other.served) > 0
        for number, outcome in side.outcomes.items():
            if isinstance(outcome, RingResponseReceived):
                assert outcome.response.revision == number
            elif not outcome.sent:
                assert number not in other.served


def test_a_small_request_overtakes_large_ones() -> None:
    a = Side()
    b = Side()
    for _ in range(10):
        a.request(limits.KV_VALUE_MAX, 9.0, 0.0)
    a.write(0.0)
    small = a.request(0, 9.0, 0.0)
    a.write(0.0)
    b.read(a, 0, 0.0)
    assert b.served == [small]


def test_requests_wait_while_their_sender_does_not_read_the_responses() -> None:
    a = Side()
    b = Side()
    for _ in range(40):
        a.request(0, 9.0, 0.0)
    a.write(0.0)
    b.read(a, limits.KV_VALUE_MAX, 0.0)
    assert len(b.served) == limits.RPC_BACKLOG // limits.KV_VALUE_MAX

    for _ in range(200):
        b.write(0.0)
        a.read(b, 0, 0.0)
        b.read(a, limits.KV_VALUE_MAX, 0.0)
    assert [type(each) for each in a.outcomes.values()] == [RingResponseReceived] * 40


def test_requests_to_an_unresponsive_peer_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KV_BACKLOG_BYTES", 100_000)
    a = Side()
    numbers = [a.request(60_000, 9.0, 0.0) for _ in range(3)]
    assert a.outcomes == {numbers[2]: RingRequestFailed(numbers[2], sent=False)}
    assert a.dropped_count == 1


def test_expiring_a_few_requests_does_not_visit_the_thousands_behind_them() -> None:
    a = Side()
    for number in range(5000):
        a.request(0, 5.0 + number / 1000, 0.0)
    a.connection.wake(5.5)
    lines = 0

    def count_lines(*_: object) -> Any:
        nonlocal lines
        lines += 1
        return count_lines

    tracer = sys.gettrace()
    sys.settrace(count_lines)
    try:
        a.connection.wake(5.5105)
    finally:
        sys.settrace(tracer)
    assert list(a.outcomes) == list(range(1, 512))
    assert lines < 1000

    a.connection.wake(10.0)
    a.connection.check()
    assert len(a.outcomes) == 5000
    assert not a.connection._small


def test_a_request_outlives_its_deadline_only_while_its_response_keeps_arriving() -> None:
    a = Side()
    b = Side()
    arriving, queued = (a.request(0, 1.0, 0.0) for _ in range(2))
    a.write(0.0)
    b.read(a, limits.KV_VALUE_MAX, 0.0)
    for now in range(0, 60, 5):
        b.write(now)
        a.read(b, 0, now)
        a.connection.wake(now)
    assert isinstance(a.outcomes[arriving], RingResponseReceived)
    assert a.outcomes[queued] == RingRequestFailed(queued, sent=True)
    assert b.connection.response_bytes == 0
