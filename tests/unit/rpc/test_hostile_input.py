"""Invalid frames from a peer raise only RemoteProtocolError and break no invariant."""

from contextlib import suppress
from itertools import count
from random import Random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.errors import RejectedError, RemoteProtocolError
from microos.rpc.core import RpcConnection
from microos.rpc.effects import CallArrived
from microos.rpc.messages import (
    FOREVER_MS,
    CallFrame,
    CancelFrame,
    CancelReason,
    ChunkFrame,
    FailureFrame,
    Frame,
    LoadReport,
    ResponseFrame,
)
from tests.support.simulator.fuzzer import MessageFuzzer
from tests.unit.rpc.pair import in_flight

ids = st.integers(1, 6)
small = st.binary(max_size=9)
sizes = st.sampled_from([0, 0, 1, 9, 20, limits.RPC_BODY_MAX, limits.RPC_BODY_MAX + 1, 2**63 - 1])
loads = st.none() | st.just(LoadReport(2**63 - 1, 0, 0, 255))
budgets = st.sampled_from([0, 1, 20, 5000, FOREVER_MS])
offsets = st.integers(0, 20) | st.sampled_from([limits.RPC_CHUNK, 2**63 - 1])
frames = st.one_of(
    st.builds(
        CallFrame, ids, st.text(max_size=9), budgets, st.integers(0, 9), st.none(), sizes, small
    ),
    st.builds(ResponseFrame, ids, loads, sizes, small),
    st.builds(FailureFrame, ids, loads, st.text(max_size=9), st.text(max_size=9), st.text()),
    st.builds(ChunkFrame, ids, st.booleans(), offsets, st.binary(min_size=1, max_size=9)),
    st.builds(CancelFrame, ids, st.sampled_from(CancelReason)),
)


class Victim:
    """A connection that also makes calls, and whose handlers sometimes respond or fail."""

    def __init__(self) -> None:
        self.core = RpcConnection(count(1))
        self.now = 100.0

    def receive(self, body: bytes) -> None:
        self.now += 0.004
        with suppress(RemoteProtocolError):
            self.core.receive(body, self.now)
        self.core.check()

    def act(self, choice: int) -> None:
        if choice == 0:
            self.core.call("s.f", b"", deadline=self.now + 0.05, now=self.now)
        for event in self.core.take().events:
            if isinstance(event, CallArrived) and choice == 1:
                self.core.respond(event.id, b"x" * 9, None)
            elif isinstance(event, CallArrived) and choice == 2:
                self.core.fail(event.id, RejectedError("no"), None)
        if choice == 3:
            self.core.wake(self.now)
        self.core.check()


@pytest.mark.fuzz
@pytest.mark.seeds(20)
def test_malformed_input_raises_only_protocol_errors(seed: int) -> None:
    rng, victim = Random(seed), Victim()
    fuzzer = MessageFuzzer(rng, lambda: range(6))
    for _ in range(300):
        victim.receive(encode(fuzzer.of(Frame)))
        victim.act(rng.randrange(9))


@pytest.mark.slow
@settings(max_examples=80)
@given(st.lists(st.tuples(frames, st.integers(0, 9)), max_size=60))
def test_random_valid_frames_raise_only_protocol_errors(
    schedule: list[tuple[Frame, int]],
) -> None:
    victim = Victim()

    for frame, choice in schedule:
        victim.act(choice)
        victim.receive(encode(frame))


@settings(max_examples=80)
@given(
    frame=frames,
    noise=st.binary(max_size=60),
    places=st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 255)), max_size=3),
    end=st.integers(0, 100),
)
def test_corrupt_and_arbitrary_bytes_raise_only_protocol_errors(
    frame: Frame, noise: bytes, places: list[tuple[int, int]], end: int
) -> None:
    victim = Victim()
    victim.act(0)
    damaged = bytearray(encode(frame))
    for place, byte in places:
        damaged[place % len(damaged)] = byte

    for body in (bytes(damaged), bytes(damaged[:end]), noise, bytes(damaged) + noise):
        victim.receive(body)
        victim.act(1)


@settings(max_examples=60)
@given(frame=frames, place=st.integers(0, 7), value=st.integers() | st.text() | small | st.none())
def test_fields_of_wrong_types_raise_only_protocol_errors(
    frame: Frame, place: int, value: object
) -> None:
    victim = Victim()
    victim.act(0)
    fields = msgspec.to_builtins(frame, builtin_types=(bytes,))
    fields[place % len(fields)] = value

    with suppress(OverflowError):  # MessagePack can't represent this integer, so it can't be sent.
        victim.receive(encode(fields))
    victim.act(2)


def test_the_memory_for_incomplete_calls_is_bounded() -> None:
    victim = Victim()
    data = b"x" * limits.RPC_CHUNK

    for id in range(1, 2 * limits.RPC_CALLS_MAX):
        victim.core.receive(
            encode(CallFrame(id, "f", 9999, 1, None, limits.RPC_BODY_MAX, b"")), victim.now
        )
        victim.core.receive(encode(ChunkFrame(id, True, 0, data)), victim.now)

    victim.core.check()
    statistics = in_flight(victim.core)
    assert statistics.arriving_bytes <= limits.RPC_REASSEMBLY_MAX
    assert statistics.running <= limits.RPC_CALLS_MAX


def test_a_call_whose_arguments_never_arrive_is_dropped() -> None:
    victim = Victim()
    call = CallFrame(1, "f", FOREVER_MS, 1, None, limits.RPC_BODY_MAX, b"x")
    victim.core.receive(encode(call), victim.now)

    victim.core.wake(victim.now + limits.RPC_REASSEMBLY_TIMEOUT)

    assert in_flight(victim.core) == (0, 0, 0)
    assert len(victim.core.take().frames) == 1


def test_slow_arguments_arrive_as_long_as_the_caller_waits() -> None:
    core = RpcConnection(count(1))
    seconds, budget_ms = 10 * int(limits.RPC_REASSEMBLY_TIMEOUT), 10_000_000
    core.receive(encode(CallFrame(1, "f", budget_ms, 1, None, seconds + 1, b"x")), 0.0)
    for now in range(1, seconds + 1):
        core.wake(now)
        core.receive(encode(ChunkFrame(1, True, now, b"x")), now)
        core.check()

    (arrived,) = core.take().events

    assert isinstance(arrived, CallArrived)
    assert (len(arrived.body), arrived.deadline) == (seconds + 1, budget_ms / 1000.0)
