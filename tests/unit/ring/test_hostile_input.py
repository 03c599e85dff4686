"""Well-formed but bogus messages neither crash a store core nor make keys unusable."""

import random
from contextlib import suppress

import pytest

from microos._base.encoding.codec import encode
from microos._base.types import NodeId
from microos.errors import MicroosError, RemoteProtocolError
from microos.ring.core import StoreCore
from microos.ring.effects import RingRequestFailed, RingResponseReceived
from microos.ring.entry import pack_entry, version_bytes
from microos.ring.messages import (
    AnyRingRequest,
    AnyRingResponse,
    FetchKeysResponse,
    KeyWriteRequest,
    ListSlotRequest,
    ListSlotResponse,
    MultiWriteRequest,
    MultiWriteResponse,
    ReplicaResponse,
)
from microos.ring.version_clock import LIMIT_STEP, STAMP_MAX, VersionClock
from tests.support.simulator.fuzzer import MessageFuzzer, store_fields
from tests.unit.ring.harness import NAME, Harness, decode_request, decode_response, entry
from tests.unit.ring.log import owner


@pytest.mark.fuzz
@pytest.mark.seeds(12)
def test_no_request_or_response_crashes_the_core(seed: int) -> None:
    """Afterwards, honest owners can still write and read each key."""
    rng = random.Random(seed)
    harness = Harness(fast_path=rng.random() < 0.5)
    core = harness.core
    fields = store_fields(rng, core, harness.slot, [NAME, b"b\0l", b"b\0m"])
    fuzzer = MessageFuzzer(rng, lambda: [core.ring.revision, core.me.boot, harness.slot], fields)
    core.check = lambda: None  # type: ignore[method-assign]  # It is slow.
    for _ in range(60):
        _use(rng, harness)
        try:
            request = decode_request(encode(fuzzer.of(AnyRingRequest)))
            core.serve(request, NodeId(rng.choice("bcz")), harness.now, 1)
        except RemoteProtocolError:
            pass
        harness.perform()
        for ask in harness.asks:
            try:
                response = decode_response(encode(fuzzer.of(AnyRingResponse)))
            except RemoteProtocolError:
                core.receive(RingRequestFailed(ask.token, True), harness.now)
            else:
                core.receive(RingResponseReceived(ask.token, response), harness.now)
        harness.asks.clear()
        harness.perform()
        harness.wait(rng.choice([0.0, 0.1, 6.0]))
        if rng.random() < 0.1:
            StoreCore.check(core)

    harness.wait(10.0)
    harness.asks.clear()
    number = harness.put(b"honest")
    for ask in harness.asks:
        if isinstance(ask.request, KeyWriteRequest | MultiWriteRequest):
            stamp, revision = core.stamp(), core.ring.revision
            is_single = isinstance(ask.request, KeyWriteRequest)
            response = (
                ReplicaResponse(0, revision, stamp)
                if is_single
                else MultiWriteResponse(0, revision, stamp, b"\0")
            )
            core.receive(RingResponseReceived(ask.token, response), harness.now)
    harness.perform()
    assert isinstance(harness.done[number], int)
    StoreCore.check(core)


def _use(rng: random.Random, harness: Harness) -> None:
    """Start a client operation."""
    try:
        match rng.randrange(5):
            case 0:
                harness.put(clocks=False)
            case 1:
                harness.get()
            case 2:
                harness.write_if(rng.choice([0, 5]))
            case 3:
                harness.begin_update()
            case _:
                harness.core.scan(b"b\0", b"", deadline=harness.now + 2.0, now=harness.now)
    except MicroosError:
        pass


def test_a_version_above_the_clock_of_its_sender_is_rejected() -> None:
    harness = Harness()
    invented = pack_entry(b"\xff" * 16, expiry=0, flags=0, value=b"v")
    request = MultiWriteRequest(
        harness.core.me.boot, 1, harness.core.stamp(), ((harness.slot, NAME, invented),)
    )
    with pytest.raises(RemoteProtocolError, match="clock"):
        decode_request(encode(request))


def test_clocks_that_one_message_has_advanced_to_the_maximum_still_follow_each_other() -> None:
    one, two = VersionClock(1e9, 0.0), VersionClock(1e9, 0.0)
    with pytest.raises(RemoteProtocolError):
        one.observe((1 << 63) - 1, 0.0)
    with pytest.raises(RemoteProtocolError):
        two.observe(one.next(0.0), 0.0)
    for now in range(1, 5):
        two.observe(one.next(now), now)
        one.observe(two.next(now), now)
    assert one.peek(5.0) < (1 << 63) - (1 << 60)


def test_a_flood_of_rising_stamps_does_not_make_the_clocks_diverge() -> None:
    one, two = VersionClock(2e9, 0.0), VersionClock(2e9, 0.1)
    for number in range(10_000):
        with suppress(RemoteProtocolError):
            one.observe(max(STAMP_MAX, one.peek(0.0)) + LIMIT_STEP, number / 10_000)
    with suppress(RemoteProtocolError):
        two.observe(one.next(1.0), 1.0)
    two.observe(one.next(2.0), 2.0)
    restarted = VersionClock(2e9, 2.0)
    restarted.observe(one.next(3.0), 3.0)


@pytest.mark.parametrize("kind", ["entries", "empty", "repeated"])
def test_a_repair_ends_after_a_response_that_violates_the_protocol(kind: str) -> None:
    harness = Harness()
    core, slot = harness.core, harness.slot
    core.anti_entropy.pull_different(owner("b"), [slot])
    for _ in range(4):
        harness.perform()
        listing = next(
            (ask for ask in harness.asks if isinstance(ask.request, ListSlotRequest)), None
        )
        if listing is None:
            break
        harness.asks.remove(listing)
        stamp, revision = core.stamp(), core.ring.revision
        names = ((NAME, version_bytes(0, 0)),) if kind == "repeated" else ()
        harness.respond_to(
            listing,
            FetchKeysResponse(0, revision, stamp, ((NAME, entry(1)),))
            if kind == "entries"
            else ListSlotResponse(0, revision, stamp, False, names, False),
        )
    assert not core.anti_entropy._busy_slots
