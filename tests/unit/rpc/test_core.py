from itertools import count
from math import inf
from typing import Any

import pytest

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.errors import (
    LimitError,
    OverloadedError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.core import RpcConnection
from microos.rpc.effects import NO_EFFECTS, CallArrived, CallCancelled, CallFailed, Event
from microos.rpc.messages import (
    DEPTH_SHIFT,
    FOREVER_MS,
    LONG_POLL,
    CallFrame,
    CancelFrame,
    CancelReason,
    ChunkFrame,
    FailureFrame,
    Frame,
    LoadReport,
    ResponseFrame,
    decode_frame,
)
from tests.unit.rpc.pair import Pair, drain, in_flight

LOAD = LoadReport(3, 250)
LONG = bytes(range(256)) * 700  # 175 KiB: three chunks.


def incoming(events: list[Event]) -> CallArrived:
    [event] = events
    assert isinstance(event, CallArrived)
    return event


def failed(events: list[Event]) -> CallFailed:
    [event] = events
    assert isinstance(event, CallFailed)
    return event


def sent(core: RpcConnection) -> list[Frame]:
    return [decode_frame(frame) for frame in drain(core).frames]


# Calls and responses.


def test_a_call_gets_a_response() -> None:
    pair = Pair()
    id = pair.a.core.call(
        "s.f", b"question", deadline=101.0, now=100.0, attempt=2, metadata={"k": "v"}
    )

    call = incoming(pair.deliver_to_b())
    pair.b.core.respond(call.id, b"answer", LOAD)

    assert call == CallArrived(id, "s.f", b"question", 101.0, 2, {"k": "v"})
    assert pair.deliver_to_a() == [ResponseFrame(id, LOAD, 0, b"answer")]
    assert pair.a.core.take() == NO_EFFECTS


def test_a_large_call_is_not_sent_at_its_last_moment() -> None:
    pair = Pair()
    late = pair.call(LONG, timeout=4.0)
    patient = pair.call(LONG, timeout=5.0)
    small = pair.call(timeout=4.0)

    effects = drain(pair.a.core, now=pair.now + 3.5)

    failure = failed(list(effects.events))
    assert (failure.id, type(failure.error)) == (late, OverloadedError)
    frames = map(decode_frame, effects.frames)
    assert {frame.id for frame in frames if isinstance(frame, CallFrame)} == {patient, small}


def test_a_call_fails_with_the_error_of_the_callee() -> None:
    pair = Pair()
    id = pair.call()

    pair.b.core.fail(
        incoming(pair.deliver_to_b()).id, RejectedError("no", reason="bad_request"), LOAD
    )

    failure = failed(pair.deliver_to_a())
    assert (failure.id, failure.load) == (id, LOAD)
    assert type(failure.error) is RejectedError
    assert failure.error.reason == "bad_request"


def test_both_sides_may_use_the_same_ids() -> None:
    pair = Pair()
    pair.call(b"from a")
    pair.b.core.call("s.g", b"from b", deadline=101.0, now=100.0)
    pair.a.core.receive(pair.b.core.take().frames[0], 100.0)
    pair.b.core.receive(pair.a.core.take().frames[0], 100.0)

    pair.a.core.respond(1, b"from b, answered", None)
    pair.b.core.receive(pair.a.core.take().frames[0], 100.0)

    assert pair.b.core.take().events[1:] == [ResponseFrame(1, None, 0, b"from b, answered")]
    assert in_flight(pair.a.core).pending == 1


def test_responses_may_arrive_in_any_order() -> None:
    pair = Pair()
    ids = [pair.call(), pair.call(), pair.call()]
    pair.deliver_to_b()

    for id in reversed(ids):
        pair.b.core.respond(id, b"%d" % id, None)

    assert pair.deliver_to_a() == [ResponseFrame(id, None, 0, b"%d" % id) for id in reversed(ids)]


def test_only_the_first_response_is_sent() -> None:
    pair = Pair()
    pair.call()
    id = incoming(pair.deliver_to_b()).id

    pair.b.core.respond(id, b"first", None)
    pair.b.core.respond(id, b"second", None)
    pair.b.core.fail(id, RejectedError("third"), None)

    assert pair.deliver_to_a() == [ResponseFrame(id, None, 0, b"first")]


# Limits.


def test_an_invalid_call_raises_and_sends_nothing() -> None:
    core = RpcConnection(count(1))
    ok: dict[str, Any] = {"deadline": 101.0, "now": 100.0}

    with pytest.raises(UnavailableError, match="the request was not sent") as late:
        core.call("s.f", b"", deadline=100.0, now=100.0)
    with pytest.raises(UnavailableError):
        core.call("s.f", b"", deadline=100.0005, now=100.0)
    with pytest.raises(LimitError, match="arguments") as large:
        core.call("s.f", b"x" * (limits.RPC_BODY_MAX + 1), deadline=101.0, now=100.0)
    with pytest.raises(LimitError, match="endpoint"):
        core.call("s" * (limits.ENDPOINT_LENGTH + 1), b"", **ok)
    with pytest.raises(LimitError, match="metadata"):
        core.call("s.f", b"", **ok, metadata={str(n): "" for n in range(65)})
    with pytest.raises(LimitError, match="metadata"):
        core.call("s.f", b"", **ok, metadata={"k": "é" * 4096})
    with pytest.raises(LimitError, match="keys"):
        core.call("s.f", b"", **ok, metadata={"k" * 129: ""})

    assert (late.value.reason, large.value.reason) == ("deadline", "size")
    assert core.take() is NO_EFFECTS
    assert core.deadline == inf
    core.check()


@pytest.mark.guarantee("backpressure", "Callers wait")
def test_calls_above_the_limit_wait_for_a_permit_until_their_deadline() -> None:
    pair = Pair()
    ids = [pair.call(timeout=9.0) for _ in range(limits.RPC_CALLS_MAX)]
    impatient, cancelled, patient = pair.call(), pair.call(timeout=5.0), pair.call(timeout=5.0)
    assert len(pair.deliver_to_b()) == limits.RPC_CALLS_MAX

    failure = failed(pair.wake(pair.a, 102.0))
    pair.a.core.cancel(cancelled)
    assert pair.deliver_to_b() == []
    pair.b.core.respond(ids[0], b"", None)
    pair.deliver_to_a()

    assert (failure.id, type(failure.error)) == (impatient, OverloadedError)
    call = incoming(pair.deliver_to_b())
    assert (call.id, call.deadline) == (patient, 105.0)


@pytest.mark.guarantee("backpressure", "Reserved capacity")
def test_a_full_lane_delays_no_other_lane() -> None:
    pair = Pair()
    for _ in range(limits.RPC_CALLS_MAX + 1):
        pair.call()
    pair.deliver_to_b()
    ok: dict[str, Any] = {"deadline": 101.0, "now": 100.0}

    pair.a.core.call("microos.commit", b"", **ok)
    pair.a.core.call("s.f", b"", **ok, flags=1 << DEPTH_SHIFT)
    pair.a.core.call("s.f", b"", **ok, flags=LONG_POLL)

    assert [type(event) for event in pair.deliver_to_b()] == [CallArrived] * 3


@pytest.mark.guarantee("backpressure", "Reserved capacity")
def test_a_backlog_leaves_in_windows_and_shares_them_with_other_lanes() -> None:
    pair = Pair()
    for body in [LONG, LONG[:30_000]] * 100:
        pair.call(body)
    pair.a.core.take()
    own = pair.a.core.call("microos.commit", b"", deadline=101.0, now=100.0)

    pair.a.core.resume(100.0)

    frames = pair.a.core.take().frames
    assert own in [getattr(decode_frame(frame), "id", None) for frame in frames]
    assert sum(map(len, frames)) < limits.RPC_WINDOW + 2 * limits.RPC_FRAME_MAX


def test_a_peer_that_calls_without_reading_its_responses_is_cut_off() -> None:
    core = RpcConnection(count(1))

    def flood() -> None:
        for id in range(1, 3 * limits.RPC_CALLS_MAX):
            core.receive(encode(CallFrame(id, "s.f", 1000, 1, None, 0, b"")), 100.0)
            core.respond(id, LONG, None)

    with pytest.raises(RemoteProtocolError, match="unread responses"):
        flood()


def test_the_callee_limits_the_number_of_running_calls() -> None:
    core = RpcConnection(count(1))
    for id in range(1, limits.RPC_CALLS_MAX + 2):
        core.receive(encode(CallFrame(id, "s.f", 1000, 1, None, 0, b"")), 100.0)

    [frame] = sent(core)

    assert isinstance(frame, FailureFrame)
    assert (frame.id, frame.error) == (limits.RPC_CALLS_MAX + 1, "OverloadedError")
    core.check()


# Deadlines.


def test_the_time_left_is_sent_in_milliseconds_rounded_down() -> None:
    core = RpcConnection(count(1))

    core.call("s.f", b"", deadline=100.2509, now=100.0)
    core.call("s.f", b"", deadline=inf, now=100.0)

    assert [frame.budget_ms for frame in sent(core) if isinstance(frame, CallFrame)] == [
        250,
        FOREVER_MS,
    ]


def test_a_call_without_a_deadline_has_none_at_the_callee() -> None:
    pair = Pair()
    pair.call(timeout=inf)

    assert incoming(pair.deliver_to_b()).deadline == inf
    assert pair.a.core.deadline == pair.b.core.deadline == inf


def test_a_call_fails_at_its_deadline_and_is_cancelled_at_the_callee() -> None:
    pair = Pair()
    id = pair.call(timeout=1.0)
    pair.a.take()

    assert pair.wake(pair.a, 100.99) == []
    assert 101.0 <= pair.a.core.deadline <= 101.01
    pair.a.core.wake(101.01)

    effects = pair.a.core.take()
    error = failed(list(effects.events)).error
    assert isinstance(error, UncertainError)
    assert error.reason == "deadline"
    assert list(map(decode_frame, effects.frames)) == [CancelFrame(id, CancelReason.DEADLINE)]


def test_a_call_that_expires_before_it_was_sent_is_not_sent() -> None:
    pair = Pair()
    pair.call(b"stays", timeout=9.0)
    pair.call(LONG, timeout=1.0)
    pair.a.core.resume(100.0)

    pair.a.core.wake(102.0)

    effects = pair.a.core.take()
    error = failed(list(effects.events)).error
    assert isinstance(error, UnavailableError)
    assert error.reason == "deadline"
    frame, cancellation = map(decode_frame, effects.frames)
    assert isinstance(frame, CallFrame)
    assert frame.body == b"stays"
    assert isinstance(cancellation, CancelFrame)


def test_a_callee_forgets_a_call_whose_last_chunks_expire_before_they_are_sent() -> None:
    pair = Pair()
    pair.call(bytes(limits.RPC_WINDOW + 2 * limits.RPC_CHUNK), timeout=1.0)
    pair.a.core.resume(pair.now)
    for frame in pair.a.core.take().frames:
        pair.b.core.receive(frame, pair.now)
    pair.a.core.resume(pair.now)
    assert in_flight(pair.b.core).running == 1

    assert failed(pair.wake(pair.a, 102.0)).error.reason == "deadline"
    pair.deliver_to_b()

    assert in_flight(pair.b.core).running == 0


@pytest.mark.guarantee("calls", "Deadline propagation")
def test_a_callee_stops_the_handler_at_the_deadline_and_sends_nothing() -> None:
    pair = Pair()
    pair.call(timeout=1.0)
    id = incoming(pair.deliver_to_b()).id

    assert pair.wake(pair.b, 101.02) == [CallCancelled(id, CancelReason.DEADLINE)]
    pair.b.core.respond(id, b"too late", None)
    pair.b.core.fail(id, RejectedError("too late"), None)

    assert pair.b.core.take() is NO_EFFECTS


def test_a_call_that_arrives_without_time_left_is_rejected() -> None:
    core = RpcConnection(count(1))

    core.receive(encode(CallFrame(1, "s.f", 0, 1, None, 0, b"")), 100.0)

    [frame] = sent(core)
    assert isinstance(frame, FailureFrame)
    assert (frame.error, frame.reason) == ("UnavailableError", "deadline")
    assert core.deadline == inf


def test_a_response_after_the_deadline_but_before_wake_counts() -> None:
    pair = Pair()
    id = pair.call(timeout=1.0)
    pair.deliver_to_b()
    pair.b.core.respond(id, b"just", None)

    pair.now = 101.005

    assert pair.deliver_to_a() == [ResponseFrame(id, None, 0, b"just")]
    assert pair.wake(pair.a, 102.0) == []


# Cancel.


def test_a_cancelled_call_stops_its_handler() -> None:
    pair = Pair()
    id = pair.call()
    pair.deliver_to_b()

    pair.a.core.cancel(id, CancelReason.HEDGE)
    pair.a.core.cancel(id)

    assert pair.deliver_to_b() == [CallCancelled(id, CancelReason.HEDGE)]
    assert in_flight(pair.a.core).pending == in_flight(pair.b.core).running == 0
    assert pair.a.core.take() is NO_EFFECTS


def test_a_response_to_a_cancelled_call_is_dropped() -> None:
    pair = Pair()
    id = pair.call()
    pair.deliver_to_b()

    pair.a.core.cancel(id)
    pair.b.core.respond(id, b"late", LOAD)

    assert pair.deliver_to_a() == pair.deliver_to_b() == []


def test_frames_of_an_unknown_call_are_dropped() -> None:
    core = RpcConnection(count(1))

    core.receive(encode(FailureFrame(7, LOAD, "RejectedError", "", "")), 100.0)
    core.receive(encode(ResponseFrame(7, None, 0, b"")), 100.0)
    core.receive(encode(CancelFrame(7, CancelReason.CALLER)), 100.0)

    assert core.take() is NO_EFFECTS


# Long bodies.


@pytest.mark.parametrize(
    "size",
    [0, limits.RPC_CHUNK, limits.RPC_CHUNK + 1, 2 * limits.RPC_CHUNK, limits.RPC_BODY_MAX],
)
def test_bodies_of_all_sizes_arrive_complete(size: int) -> None:
    pair = Pair()
    body = (LONG * 7)[:size]
    id = pair.call(body)

    call = incoming(pair.deliver_to_b())
    pair.b.core.respond(id, body[::-1], LOAD)

    assert call.body == body
    assert pair.deliver_to_a() == [ResponseFrame(id, LOAD, 0, body[::-1])]
    assert in_flight(pair.a.core).arriving_bytes == 0
    assert in_flight(pair.b.core).arriving_bytes == 0


def test_a_long_body_is_sent_as_one_frame_and_chunks() -> None:
    pair = Pair()
    pair.call(LONG)

    frames = drain(pair.a.core).frames

    assert [type(decode_frame(frame)) for frame in frames] == [CallFrame, ChunkFrame, ChunkFrame]
    assert max(map(len, frames)) <= limits.RPC_FRAME_MAX


def test_a_call_that_is_too_large_is_rejected_and_the_connection_continues() -> None:
    pair = Pair()
    size = limits.RPC_BODY_MAX + 1

    pair.b.core.receive(encode(CallFrame(1, "s.f", 1000, 1, None, size, b"x")), 100.0)
    pair.b.core.receive(encode(ChunkFrame(1, True, 1, b"x")), 100.0)

    [frame] = sent(pair.b.core)
    assert isinstance(frame, FailureFrame)
    assert (frame.error, frame.reason) == ("LimitError", "size")
    pair.call()
    assert incoming(pair.deliver_to_b()).id == 1


@pytest.mark.guarantee("calls", "Payload limits")
def test_a_result_that_is_too_large_fails_its_call() -> None:
    pair = Pair()
    pair.call()
    id = incoming(pair.deliver_to_b()).id

    pair.b.core.respond(id, b"x" * (limits.RPC_BODY_MAX + 1), LOAD)

    failure = failed(pair.deliver_to_a())
    assert type(failure.error) is RemoteError
    assert "was executed, but its result" in str(failure.error)
    assert failure.load == LOAD


def test_a_response_that_announces_too_many_bytes_fails_its_call() -> None:
    pair = Pair()
    id = pair.call()
    pair.a.take()

    pair.a.core.receive(encode(ResponseFrame(id, LOAD, limits.RPC_BODY_MAX + 1, b"x")), 100.0)
    pair.a.core.receive(encode(ChunkFrame(id, False, 1, b"x")), 100.0)

    assert type(failed(pair.a.take()).error) is RemoteError
    assert in_flight(pair.a.core).pending == 0


def test_a_call_cancelled_before_its_body_is_complete_does_not_start() -> None:
    pair = Pair()
    id = pair.call(LONG)
    pair.b.core.receive(drain(pair.a.core).frames[0], 100.0)

    pair.a.core.cancel(id)

    assert pair.deliver_to_b() == []
    assert in_flight(pair.b.core).running == 0
    assert in_flight(pair.b.core).arriving_bytes == 0


def test_a_call_that_expires_before_its_body_is_complete_does_not_start() -> None:
    pair = Pair()
    pair.call(LONG, timeout=1.0)
    effects = drain(pair.a.core)
    pair.b.core.receive(effects.frames[0], 100.0)

    assert pair.wake(pair.b, 102.0) == []
    for chunk in effects.frames[1:]:
        pair.b.core.receive(chunk, 102.0)

    assert pair.b.core.take() is NO_EFFECTS


def test_a_call_whose_body_is_complete_after_the_deadline_is_rejected() -> None:
    pair = Pair()
    id = pair.call(LONG, timeout=1.0)
    effects = drain(pair.a.core)

    for frame in effects.frames:
        pair.b.core.receive(frame, 100.0 if frame is effects.frames[0] else 101.005)

    [failure] = sent(pair.b.core)
    assert isinstance(failure, FailureFrame)
    assert (failure.id, failure.error, failure.reason) == (id, "UnavailableError", "deadline")
    pair.b.core.check()


def test_a_call_that_lost_a_chunk_fails_as_not_executed() -> None:
    pair = Pair()
    id = pair.call(LONG)
    effects = drain(pair.a.core)

    pair.b.core.receive(effects.frames[0], 100.0)
    pair.b.core.receive(effects.frames[2], 100.0)
    pair.b.core.receive(effects.frames[1], 100.0)

    failure = failed(pair.deliver_to_a())
    assert failure.id == id
    assert type(failure.error) is UnavailableError
    assert failure.error.reason == "connection_lost"


def test_a_call_whose_response_lost_a_chunk_is_uncertain() -> None:
    pair = Pair()
    id = pair.call()
    pair.deliver_to_b()
    pair.b.core.respond(id, LONG, LOAD)
    effects = drain(pair.b.core)

    pair.a.core.receive(effects.frames[0], 100.0)
    pair.a.core.receive(effects.frames[2], 100.0)

    failure = failed(pair.a.take())
    assert type(failure.error) is UncertainError
    assert failure.load == LOAD
    pair.a.core.check()


@pytest.mark.guarantee("backpressure", "Immediate rejection")
def test_incomplete_calls_beyond_the_memory_limit_are_rejected() -> None:
    core, piece = RpcConnection(count(1)), b"x" * limits.RPC_CHUNK
    size = 256 * len(piece) + 1

    for id in range(1, 6):
        core.receive(encode(CallFrame(id, "s.f", 1000, 1, None, size, piece)), 100.0)
        for offset in range(len(piece), size - 1, len(piece)):
            core.receive(encode(ChunkFrame(id, True, offset, piece)), 100.0)
    core.check()

    [failure] = sent(core)
    assert isinstance(failure, FailureFrame)
    assert (failure.id, failure.error) == (5, "OverloadedError")


# Frames that could not be sent.


def test_a_call_that_could_not_be_sent_fails_with_the_error_of_the_driver() -> None:
    pair = Pair()
    id = pair.call()
    [frame] = drain(pair.a.core).frames
    error = OverloadedError("the link is full")

    pair.a.core.unsent(frame, error)

    assert pair.a.take() == [CallFailed(id, error)]
    assert in_flight(pair.a.core).pending == 0


def test_a_call_of_which_a_chunk_could_not_be_sent_is_cancelled() -> None:
    pair = Pair()
    id = pair.call(LONG)
    effects = drain(pair.a.core)
    pair.b.core.receive(effects.frames[0], 100.0)

    for chunk in effects.frames[1:]:
        pair.a.core.unsent(chunk, OverloadedError("the link is full"))

    [failure] = pair.a.take()
    assert isinstance(failure, CallFailed)
    assert isinstance(failure.error, OverloadedError)
    pair.b.core.receive(pair.a.frames[-1], 100.0)
    assert decode_frame(pair.a.frames[-1]) == CancelFrame(id, CancelReason.CALLER)
    assert pair.b.core.take() is NO_EFFECTS
    assert in_flight(pair.b.core).running == 0


def test_a_response_that_could_not_be_sent_is_dropped() -> None:
    pair = Pair()
    pair.call()
    pair.deliver_to_b()
    pair.b.core.respond(1, LONG, None)
    effects = drain(pair.b.core)

    for frame in effects.frames:
        pair.b.core.unsent(frame, OverloadedError("the link is full"))

    assert pair.b.core.take() is NO_EFFECTS


# Losing the link.


@pytest.mark.guarantee("calls", "Deadline propagation")
def test_a_lost_link_ends_the_calls_of_both_directions() -> None:
    pair = Pair()
    ours = pair.call()
    theirs = pair.b.core.call("s.g", b"", deadline=101.0, now=100.0)
    half = pair.b.core.call("s.g", LONG, deadline=101.0, now=100.0)
    frames = drain(pair.b.core).frames[:2]
    pair.a.take()
    for frame in frames:
        pair.a.core.receive(frame, 100.0)
    pair.a.take()
    unsent = pair.call()
    assert in_flight(pair.a.core).running == 2
    assert half != theirs

    pair.a.core.end()
    pair.a.core.end()

    effects = pair.a.core.take()
    first, second, third = effects.events
    assert isinstance(first, CallFailed)
    assert isinstance(second, CallFailed)
    assert (first.id, type(first.error)) == (ours, UncertainError)
    assert (second.id, type(second.error)) == (unsent, UnavailableError)
    assert first.error.reason == second.error.reason == "connection_lost"
    assert third == CallCancelled(theirs, CancelReason.CONNECTION_LOST)
    assert effects.frames == []
    assert pair.a.core.deadline == inf
    pair.a.core.check()


# Protocol violations.


@pytest.mark.parametrize(
    "frames",
    [
        [CallFrame(1, "s.f", 9000, 1, None, 0, b""), CallFrame(1, "s.f", 9000, 1, None, 0, b"")],
        [CallFrame(1, "s.f", 9000, 1, None, 9, b"x"), CallFrame(1, "s.f", 9000, 1, None, 0, b"")],
        [CallFrame(1, "s.f", 9000, 1, None, 3, b"xyz")],
        [CallFrame(1, "s.f", 9000, 1, None, 9, b"x"), ChunkFrame(1, True, 0, b"x")],
        [CallFrame(1, "s.f", 9000, 1, None, 3, b"x"), ChunkFrame(1, True, 1, b"xyz")],
        [ResponseFrame(1, None, 9, b"x"), ResponseFrame(1, None, 0, b"y")],
        [ResponseFrame(1, None, 9, b"x"), FailureFrame(1, None, "RejectedError", "", "")],
        [ResponseFrame(1, None, 1, b"xyz")],
        [ResponseFrame(1, None, 9, b"x"), ChunkFrame(1, False, 0, b"x")],
    ],
)
def test_impossible_sequences_of_frames_violate_the_protocol(frames: list[Frame]) -> None:
    core = RpcConnection(count(1))
    core.call("s.f", b"", deadline=109.0, now=100.0)
    *before, last = map(encode, frames)
    for frame in before:
        core.receive(frame, 100.0)
    known = in_flight(core)

    with pytest.raises(RemoteProtocolError, match=r"expected|duplicate"):
        core.receive(last, 100.0)

    assert in_flight(core) == known
    core.check()


def test_an_id_may_be_reused_after_its_call() -> None:
    core = RpcConnection(count(1))
    call = encode(CallFrame(1, "s.f", 9000, 1, None, 0, b""))
    core.receive(call, 100.0)
    core.respond(1, b"", None)

    core.receive(call, 100.0)

    assert in_flight(core).running == 1


def test_errors_name_the_endpoint_and_a_remedy() -> None:
    pair = Pair()
    for _ in range(limits.RPC_CALLS_MAX):
        pair.call()
    pair.deliver_to_b()
    pair.b.core.receive(encode(CallFrame(1 << 40, "s.f", 9000, 1, None, 0, b"")), 100.0)

    frames = map(decode_frame, pair.b.core.take().frames)
    (failure,) = [frame for frame in frames if isinstance(frame, FailureFrame)]
    assert "s.f" in failure.message
    assert "reduce concurrency" in failure.message


# Tokens.


def test_a_token_is_sent_once_per_link() -> None:
    pair, token = Pair(), "x" * 500

    def call() -> tuple[str, int]:
        """Return the token that arrives, and the length of the frame."""
        pair.a.core.call("s.f", b"", deadline=101.0, now=100.0, token=token)
        pair.a.take()
        size = len(pair.a.frames[-1])
        return incoming(pair.deliver_to_b()).token, size

    first, second = call(), call()
    pair.a.lose_link()
    pair.a.take()
    third = call()

    assert [found for found, _ in (first, second, third)] == [token] * 3
    assert second[1] < 40 < 500 < first[1] == third[1]


def test_a_callee_that_has_lost_a_token_gets_it_with_the_next_call() -> None:
    pair = Pair()

    def call() -> list[Event]:
        pair.a.core.call("s.f", b"", deadline=101.0, now=100.0, token="token")
        return pair.deliver_to_b()

    call()
    # Only the callee has noticed that the link was lost.
    pair.b.core = RpcConnection(count(1), same_clock=True)

    assert call() == []
    error = failed(pair.deliver_to_a()).error
    assert (type(error), error.reason) == (UnavailableError, "unknown_token")
    assert incoming(call()).token == "token"


def test_a_token_outlives_the_call_that_expired_before_it_was_sent() -> None:
    pair = Pair()
    expired = pair.a.core.call("s.f", b"", deadline=100.01, now=100.0, token="token")
    patient = pair.a.core.call("s.f", b"", deadline=101.0, now=100.0, token="token")

    failure = failed(pair.wake(pair.a, 100.02))
    call = incoming(pair.deliver_to_b())

    assert (failure.id, type(failure.error)) == (expired, UnavailableError)
    assert (call.id, call.token) == (patient, "token")
    assert pair.deliver_to_a() == []


def test_a_chunked_call_that_expired_before_it_was_sent_is_not_announced() -> None:
    pair = Pair()
    body = bytes(limits.RPC_CHUNK + 1)
    pair.a.core.call("s.f", body, deadline=100.01, now=100.0, token="token")
    pair.a.core.resume(100.0)

    pair.a.core.wake(100.02)

    frames = map(decode_frame, pair.a.core.take().frames)
    assert not any(isinstance(frame, CallFrame) for frame in frames)


def test_a_token_is_sent_again_if_its_frame_could_not_be_sent() -> None:
    pair = Pair()
    pair.a.core.call("s.f", b"", deadline=101.0, now=100.0, token="token")
    [frame] = drain(pair.a.core).frames
    pair.a.core.unsent(frame, OverloadedError("the link is full"))
    pair.a.take()

    pair.a.core.call("s.f", b"", deadline=101.0, now=100.0, token="token")

    assert incoming(pair.deliver_to_b()).token == "token"
