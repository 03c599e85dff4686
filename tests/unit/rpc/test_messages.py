from typing import Any

import msgpack  # type: ignore[import-untyped]
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base import limits
from microos._base.encoding.codec import encode
from microos.errors import RemoteProtocolError
from microos.rpc.messages import (
    FACT_BYTES,
    FACTS_BYTES,
    FACTS_MAX,
    FOREVER_MS,
    MESSAGE_BYTES,
    METADATA_KEY_CHARS,
    CallFrame,
    CancelFrame,
    CancelReason,
    ChunkFrame,
    ClockRequest,
    ClockResponse,
    FailureFrame,
    LoadReport,
    ResponseFrame,
    decode_frame,
)

FRAMES = [
    CallFrame(2**63 - 1, "payments.charge", FOREVER_MS, 1, {"zone": "eu"}, 70_000, b"body"),
    CallFrame(1, "s.f", 0, 2, None, 0, b""),
    ResponseFrame(1, LoadReport(3, 250, 1, 0), 0, b"result"),
    ResponseFrame(1, None, 70_000, b""),
    FailureFrame(1, None, "LimitError", "size", "too big", 0.5, {"a": 1, "b": None, "c": True}),
    FailureFrame(
        1, LoadReport(0, 0), "RemoteError", "handler", "oops", -1.0, None, {"id": b"\xff"}
    ),
    ChunkFrame(1, True, 65_536, b"more"),
    CancelFrame(1, CancelReason.HEDGE),
    ClockRequest(5),
    ClockResponse(5, 2**40),
]


def test_every_frame_is_decoded_as_it_was_encoded() -> None:
    assert [decode_frame(encode(frame)) for frame in FRAMES] == FRAMES


@pytest.mark.parametrize("frame", FRAMES, ids=lambda frame: type(frame).__name__)
def test_another_msgpack_library_reads_and_writes_the_same_frames(frame: msgspec.Struct) -> None:
    array = msgpack.unpackb(encode(frame))

    assert array == msgspec.to_builtins(frame, builtin_types=(bytes,))
    assert decode_frame(msgpack.packb(array)) == frame


@settings(max_examples=50)
@given(
    frame=st.one_of(
        st.builds(
            CallFrame,
            id=st.integers(1, 2**63 - 1),
            endpoint=st.text(max_size=limits.ENDPOINT_LENGTH),
            budget_ms=st.integers(0, FOREVER_MS),
            attempt=st.integers(0, 9),
            metadata=st.none()
            | st.dictionaries(
                st.text(max_size=9), st.text(max_size=9), max_size=limits.RPC_METADATA_PAIRS
            ),
            size=st.integers(0, 2**63 - 1),
            body=st.binary(),
        ),
        st.builds(
            FailureFrame,
            id=st.integers(1, 2**63 - 1),
            load=st.none(),
            error=st.text(max_size=9),
            reason=st.text(max_size=9),
            message=st.text(max_size=99),
            retry_after=st.floats(-1.0, 1e9),
            facts=st.dictionaries(
                st.text(max_size=9),
                st.text() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False),
                max_size=FACTS_MAX,
            ),
            blobs=st.dictionaries(st.text(max_size=9), st.binary(), max_size=FACTS_MAX),
        ),
    )
)
def test_another_msgpack_library_preserves_random_frames(frame: CallFrame | FailureFrame) -> None:
    assert decode_frame(msgpack.packb(msgpack.unpackb(encode(frame)))) == frame


@pytest.mark.parametrize(
    "wrong",
    [
        [1, 0, "f", 1, 1, None, 0, b""],
        [1, 2**63, "f", 1, 1, None, 0, b""],
        [1, 1, "f" * (limits.ENDPOINT_LENGTH + 1), 1, 1, None, 0, b""],
        [1, 1, "f", -1, 1, None, 0, b""],
        [1, 1, "f", FOREVER_MS + 1, 1, None, 0, b""],
        [1, 1, "f", 1, 1, {"k" * (METADATA_KEY_CHARS + 1): ""}, 0, b""],
        [1, 1, "f", 1, 1, {str(n): "" for n in range(65)}, 0, b""],
        [1, 1, "f", 1, 1, None, -1, b""],
        [1, 1, "f", 1, 1, None, 0, b"x" * (limits.RPC_CHUNK + 1)],
        [2, 1, [-1, 0, 1, 0], 0, b""],
        [3, 1, None, "E" * 65, "", "", -1.0, None],
        [3, 1, None, "E", "", "m" * (MESSAGE_BYTES + 1), -1.0, None],
        [3, 1, None, "E", "", "", float("nan"), None],
        [3, 1, None, "E", "", "", -1.0, {"f": [1]}],
        [3, 1, None, "E", "", "", -1.0, {"f": "x" * (FACT_BYTES + 1)}],
        [4, 1, True, 0, b""],
        [4, 1, True, -1, b"x"],
        [6, -1],
        [7, 1],
        [8, 1],
    ],
)
def test_values_out_of_range_violate_the_protocol(wrong: list[Any]) -> None:
    with pytest.raises(RemoteProtocolError, match="cannot decode"):
        decode_frame(encode(wrong))


def test_fields_and_reasons_of_later_versions_are_ignored() -> None:
    assert decode_frame(
        encode([2, 1, [3, 250, 1, 0, "new"], 0, b"", None, "new"])
    ) == ResponseFrame(1, LoadReport(3, 250), 0, b"")
    assert decode_frame(encode([5, 1, 99])) == CancelFrame(1, CancelReason.UNKNOWN)
    assert decode_frame(encode([3, 1, None, "E", "r", "m"])) == FailureFrame(1, None, "E", "r", "m")


def test_the_largest_frames_are_within_the_frame_limit() -> None:
    widest = "\U0001f600"
    pairs = {f"{n:02}": "x" * (limits.RPC_METADATA_MAX // 64 - 2) for n in range(64)}
    call = CallFrame(
        2**62, widest * limits.ENDPOINT_LENGTH, 1, 1, pairs, 2**62, b"x" * limits.RPC_CHUNK
    )
    chunk = ChunkFrame(2**62, True, 2**62, b"x" * limits.RPC_CHUNK)
    facts = {str(n): "x" * FACT_BYTES for n in range(FACTS_BYTES // FACT_BYTES)}
    failure = FailureFrame(2**62, None, "E" * 64, "r" * 64, "m" * MESSAGE_BYTES, 1.5, dict(facts))

    for frame in (call, chunk, failure):
        assert len(encode(frame)) <= limits.RPC_FRAME_MAX


def test_a_frame_has_at_most_20_bytes_of_overhead_besides_its_send_time() -> None:
    call = CallFrame(100_000, "", 5000, 1, None, 0, b"x" * 100, sent_ms=10**9)
    response = ResponseFrame(100_000, LoadReport(3, 250, 1, 0), 0, b"x" * 100)

    assert len(encode(call)) <= 100 + 20 + len(encode(call.sent_ms))
    assert len(encode(response)) <= 100 + 20
