"""Random schedules on two connections: each call ends once, with its response or an accurate
error.
"""

import random
from collections import Counter
from collections.abc import Callable
from math import inf
from zlib import crc32

import pytest

from microos._base import limits
from microos.errors import RemoteError, UnavailableError, UncertainError
from microos.rpc.effects import CallArrived, CallCancelled, CallFailed, Event
from microos.rpc.messages import DEPTH_SHIFT, LoadReport, ResponseFrame
from tests.support.seeds import current_seed
from tests.unit.rpc.pair import Side, in_flight

pytestmark = pytest.mark.prop

SIZES = [0] * 6 + [100, limits.RPC_CHUNK + 1, 3 * limits.RPC_CHUNK, limits.RPC_BODY_MAX - 99]
TOKENS = ["", *(f"token {number}" for number in range(8))]
TIMEOUTS = [0.0004, 0.02, 0.05, 0.3, 5.0, inf]


def padded(tag: bytes, size: int) -> bytes:
    return tag + b"/" + b"x" * size


def token_of(tag: bytes) -> str:
    return TOKENS[crc32(tag) % len(TOKENS)]


class End:
    """One side, with the state that the test expects."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        # Both sides use the same IDs, because the protocol must not need distinct ones.
        self.side = Side(1)
        self.open: dict[int, bytes] = {}
        """The tags of pending outgoing calls, by ID."""
        self.endless: set[int] = set()
        """Outgoing calls without a deadline."""
        self.not_executed: list[bytes] = []
        """Tags of outgoing calls that failed with `UnavailableError`."""
        self.handlers: dict[int, bytes] = {}
        """The tags of incoming calls whose handler is running, by ID."""
        self.started: set[bytes] = set()
        """Tags of all incoming calls whose handler was started."""


class Walk:
    """One random schedule. The seed determines the steps and their frequencies."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.ends = (End(b"a"), End(b"b"))
        self.now = self.random.choice([0.0, 100.0, 1e6 / 3])
        self.calls = 0
        self.rejected = 0
        """The number of frames that couldn't be sent."""
        self.seen: Counter[str] = Counter()
        """The number of events of each kind."""
        steps: dict[Callable[[End, End], None], float] = {
            self.call: 10,
            self.take: self.random.choice([3, 10]),
            self.link_drains: self.random.choice([3, 20]),
            self.deliver: self.random.choice([5, 20]),
            self.respond: self.random.choice([3, 10]),
            self.fail: 1,
            self.cancel: self.random.choice([0, 1, 3]),
            self.time_passes: self.random.choice([1, 3, 9]),
            self.link_rejects: self.random.choice([0, 0.5]),
            self.lose_the_link: self.random.choice([0, 0.1]),
        }
        self.steps = list(steps)
        self.weights = list(steps.values())

    def step(self) -> None:
        [act] = self.random.choices(self.steps, self.weights)
        act(*self.random.sample(self.ends, 2))
        self.check()

    # Steps, each at one end.

    def call(self, end: End, other: End) -> None:
        self.calls += 1
        tag = b"%b%d" % (end.name, self.calls)
        body = padded(tag, self.random.choice(SIZES))
        timeout, depth = self.random.choice(TIMEOUTS), self.random.randrange(2)
        try:
            id = end.side.core.call(
                "s.f",
                body,
                deadline=self.now + timeout,
                now=self.now,
                token=token_of(tag),
                flags=depth << DEPTH_SHIFT,
            )
        except UnavailableError:
            end.not_executed.append(tag)
            assert timeout < 0.001
        else:
            assert id not in end.open
            end.open[id] = tag
            if timeout == inf:
                end.endless.add(id)

    def take(self, end: End, other: End) -> None:
        for event in end.side.take():
            self.check_event(end, other, event)

    def deliver(self, end: End, other: End) -> None:
        """Deliver some of the frames that this end has sent."""
        for _ in range(self.random.choice([1, 3, 30])):
            if end.side.frames:
                other.side.core.receive(end.side.frames.popleft(), self.now)

    def link_drains(self, end: End, other: End) -> None:
        for _ in range(self.random.choice([1, 1, 70])):
            end.side.core.resume(self.now)

    def respond(self, end: End, other: End) -> None:
        self.take(end, other)
        if end.handlers:
            id = self.random.choice(list(end.handlers))
            body = padded(b"re:" + end.handlers.pop(id), self.random.choice(SIZES))
            end.side.core.respond(id, body, LoadReport(len(end.handlers), 1))

    def fail(self, end: End, other: End) -> None:
        self.take(end, other)
        if end.handlers:
            id = self.random.choice(list(end.handlers))
            end.side.core.fail(id, RemoteError(end.handlers.pop(id).decode()), None)

    def cancel(self, end: End, other: End) -> None:
        self.take(end, other)
        if end.open:
            id = self.random.choice(list(end.open))
            del end.open[id]
            end.side.core.cancel(id)

    def time_passes(self, end: End, other: End) -> None:
        """Advance the clock, and wake only this end."""
        self.now += self.random.choice([0.0, 0.001, 0.011, 0.06])
        end.side.core.wake(self.now)

    def link_rejects(self, end: End, other: End) -> None:
        """Reject the last frame, because there is no link."""
        self.take(end, other)
        self.rejected += 1
        if end.side.frames:
            end.side.core.unsent(end.side.frames.pop(), UnavailableError("", reason="no_link"))

    def lose_the_link(self, end: End, other: End) -> None:
        for this, peer in ((end, other), (other, end)):
            this.side.lose_link()
            self.take(this, peer)
            assert this.open == this.handlers == {}

    # Checks.

    def check_event(self, end: End, other: End, event: Event) -> None:
        kind = type(event).__name__
        match event:
            case ResponseFrame(id=id, body=body):
                assert body.partition(b"/")[0] == b"re:" + end.open.pop(id)
                kind += " long" * (len(body) > limits.RPC_CHUNK)
            case CallFailed(id=id, error=error):
                tag = end.open.pop(id)
                kind = f"{type(error).__name__} {error.reason}"
                if isinstance(error, UnavailableError):
                    end.not_executed.append(tag)
                elif isinstance(error, RemoteError):
                    assert str(error) == tag.decode()
                else:
                    assert isinstance(error, UncertainError)
            case CallArrived(id=id, body=body, token=token):
                tag = body.partition(b"/")[0]
                assert tag not in end.started
                assert token == token_of(tag)
                end.started.add(tag)
                end.handlers[id] = tag
            case CallCancelled(id=id, reason=reason):
                del end.handlers[id]
                kind += f" {reason.name}"
        self.seen[kind] += 1

    def check(self) -> None:
        for end, other in (self.ends, self.ends[::-1]):
            end.side.core.check()
            assert not other.started & set(end.not_executed)
            statistics = in_flight(end.side.core)
            assert statistics.pending <= len(end.open)

    def finish(self) -> None:
        """Deliver all frames, respond to all running calls, and let the rest expire."""
        a, b = self.ends
        for _ in range(self.calls):
            for end, other in ((a, b), (b, a)):
                while end.side.core.is_blocked:
                    end.side.core.resume(self.now)
                self.take(end, other)
                while end.side.frames:
                    other.side.core.receive(end.side.frames.popleft(), self.now)
                self.take(other, end)
                while other.handlers:
                    self.respond(other, end)
        self.now += 10.0
        for end, other in ((a, b), (b, a)):
            end.side.core.wake(self.now)
            self.take(end, other)
        self.check()


ENDS = """
CallArrived
CallCancelled CALLER
CallCancelled CONNECTION_LOST
CallCancelled DEADLINE
OverloadedError pending
OverloadedError queue_full
RemoteError handler
ResponseFrame
ResponseFrame long
UnavailableError connection_lost
UnavailableError deadline
UnavailableError no_link
UncertainError connection_lost
UncertainError deadline
"""


@pytest.mark.guarantee("errors", "Exception classes")
@pytest.mark.slow
def test_each_call_ends_once_with_its_response_or_an_accurate_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "RPC_TOKENS", 5)
    monkeypatch.setattr(limits, "RPC_CALLS_MAX", 4)
    seen: Counter[str] = Counter()

    endings = ENDS.split("\n")[1:-1]

    for number in range(200):
        # Some endings are rare, so go on until the walks have reached all of them.
        if number >= 10 and seen.keys() >= set(endings):
            break
        walk = Walk(current_seed() + number)
        for _ in range(400):
            walk.step()
        walk.finish()
        # If the link rejected the response, a call without a deadline never ends.
        for end in walk.ends:
            assert end.open.keys() <= (end.endless if walk.rejected else set())
        # Only a lost Cancel lets the callee count more calls than the caller does.
        assert walk.rejected or not walk.seen["OverloadedError queue_full"]
        walk.lose_the_link(*walk.ends)
        for end in walk.ends:
            statistics = in_flight(end.side.core)
            assert statistics.pending == statistics.running == statistics.arriving_bytes == 0
            assert end.side.core.deadline == inf
        seen += walk.seen

    assert sorted(seen) == endings
