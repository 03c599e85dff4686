"""Time in transit is deducted from TTLs, and nothing else is."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from microos._base.types import NodeId
from microos.ring.entry import expiry_of, pack_entry, version_bytes
from microos.ring.messages import (
    CoordinateResponse,
    FetchKeysResponse,
    GuessedWriteRequest,
    KeyWriteRequest,
    ListSlotResponse,
    MultiReadResponse,
    MultiWriteRequest,
    PaxosAccept,
    ReplicaCode,
    ReplicaResponse,
)
from microos.ring.transit import TransitClock
from microos.ring.version_clock import VersionClock
from tests.unit.ring.harness import Harness
from tests.unit.ring.log import owner

Build = Callable[[int, bytes], Any]

MESSAGES: dict[str, Build] = {
    "write": lambda stamp, entry: KeyWriteRequest(1, 1, stamp, 0, b"b\0k", entry),
    "guess": lambda stamp, entry: GuessedWriteRequest(1, 1, stamp, 0, b"b\0k", entry),
    "batch": lambda stamp, entry: MultiWriteRequest(1, 1, stamp, ((0, b"b\0k", entry),)),
    "conditional": lambda stamp, entry: PaxosAccept(1, 1, stamp, 0, b"b\0k", entry),
    "read": lambda stamp, entry: ReplicaResponse(0, 1, stamp, entry),
    "forwarded_read": lambda stamp, entry: CoordinateResponse(0, 1, stamp, entry=entry),
    "batch_read": lambda stamp, entry: MultiReadResponse(0, 1, stamp, (), (None, entry)),
    "transfer": lambda stamp, entry: FetchKeysResponse(0, 1, stamp, ((b"b\0k", entry),)),
}
WRITE = MESSAGES["write"]
DAY = 86_400.0


def value(ttl: int) -> bytes:
    return pack_entry(version_bytes(1, 1), expiry=ttl * 1000, flags=0, value=b"")


class Peer:
    """A node whose monotonic clock is `behind` seconds behind the true time."""

    def __init__(self, name: str, wall: float = 1000.0) -> None:
        self.id, self.behind = NodeId(name), 0.0
        self.stamps = VersionClock(wall, 0.0)
        self.transit = TransitClock(self.stamps, 0.0)

    def send(self, to: Peer, build: Build, at: float, delay: float = 0.0) -> int | None:
        """Send a TTL of 60 s. Return the seconds that arrive, or None for a rejection."""
        now, arrival = at - self.behind, at + delay - to.behind
        stamp = self.stamps.peek(now)
        by_ttl = [self.transit.sending(build(stamp, value(ttl)), now) for ttl in range(61)]
        to.stamps.observe(stamp, arrival)
        received = to.transit.received(by_ttl[60], self.id, arrival)
        return None if received is None else by_ttl.index(received)


@pytest.mark.parametrize("build", MESSAGES.values(), ids=list(MESSAGES))
def test_the_delay_is_deducted_from_every_message_with_entries(build: Build) -> None:
    a, b = Peer("a"), Peer("b")
    assert a.send(b, build, 1.0, delay=0.5) is None  # Without a baseline, the delay is unknown.
    assert a.send(b, build, 2.0) == 60
    assert a.send(b, build, 3.0, delay=30.0) == 30


def test_a_third_node_with_a_fast_clock_shortens_nothing() -> None:
    a, b, fast = Peer("a"), Peer("b"), Peer("c", wall=DAY)
    assert a.send(b, WRITE, 1.0) == fast.send(b, WRITE, 2.0) == 60
    assert a.send(b, WRITE, 3.0) is None
    assert b.send(a, MESSAGES["read"], 3.0) == a.send(b, WRITE, 3.0) == 60


def test_the_writes_of_a_node_that_slept_do_not_arrive_expired() -> None:
    a, b = Peer("a"), Peer("b")
    assert a.send(b, WRITE, 1.0) == 60
    a.behind = DAY
    assert a.send(b, WRITE, DAY + 2.0) is None
    assert b.send(a, MESSAGES["read"], DAY + 2.0) == a.send(b, WRITE, DAY + 2.0) == 60
    assert a.send(b, WRITE, DAY + 3.0, delay=30.0) == 30


def test_a_value_that_expires_on_its_way_to_a_reader_is_not_reported_as_absent() -> None:
    """The key may have been written again before it expired."""
    a, b = Peer("a"), Peer("b")
    assert b.send(a, MESSAGES["read"], 1.0) == 60
    late = b.transit.sending(MESSAGES["read"](b.stamps.peek(2.0), value(60)), 2.0)

    received = a.transit.received(late, b.id, 72.0)

    assert received is not None
    assert expiry_of(received.entry) == 1


def test_a_repair_or_transfer_stores_the_ttl_that_remains_on_arrival() -> None:
    harness = Harness()
    core, ends = harness.core, []
    for name, delay in ((b"b\0prompt", 0.0), (b"b\0late", 30.0)):
        core.anti_entropy.pull_different(owner("b"), [harness.slot])
        harness.perform()
        head = (0, core.ring.revision, core.stamp())
        sent = int(harness.now * 1000.0)
        harness.respond_to(
            harness.asks.pop(), ListSlotResponse(*head, False, ((name, value(60)[:16]),), sent=sent)
        )
        harness.now += delay
        harness.respond_to(
            harness.asks.pop(), FetchKeysResponse(*head, ((name, value(60)),), sent=sent)
        )
        entry = core.replica.store.get(harness.slot, name, 0)
        assert entry is not None
        ends.append(expiry_of(entry) / 1000.0 - harness.now)

    assert ends == pytest.approx([60.0, 30.0], abs=0.002)


@pytest.mark.parametrize(
    ("kind", "code"), [("write", ReplicaCode.LATE), ("guess", ReplicaCode.REJECTED)]
)
def test_a_late_request_for_another_process_is_told_so(kind: str, code: int) -> None:
    core = Harness().core
    late = replace(MESSAGES[kind](1, value(60)), sent=1)

    responses = [
        core.serve(replace(late, boot=boot), NodeId("b"), core.now, handle=1)
        for boot in (core.me.boot, core.me.boot + 1)
    ]

    codes = [response.code for response in responses if response is not None]
    assert codes == [code, ReplicaCode.WRONG_BOOT]


def test_a_third_clock_that_is_slightly_ahead_is_not_mistaken_for_a_delay() -> None:
    a, b, fast = Peer("a"), Peer("b"), Peer("c", wall=1000.5)
    assert a.send(b, WRITE, 1.0) == fast.send(b, WRITE, 2.0) == 60

    assert a.send(b, WRITE, 3.0) == 60
