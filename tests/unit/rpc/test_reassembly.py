import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base import limits
from microos.errors import RemoteProtocolError
from microos.rpc.messages import ChunkFrame, ResponseFrame
from microos.rpc.reassembly import BodyReassembler, ReassemblyStatus, ReassemblyTotal


def started(size: int = 6, body: bytes = b"ab") -> BodyReassembler[ResponseFrame]:
    arrivals: BodyReassembler[ResponseFrame] = BodyReassembler(ReassemblyTotal())
    arrivals.begin(ResponseFrame(1, None, size, body))
    return arrivals


def chunk(offset: int, data: bytes, id: int = 1) -> ChunkFrame:
    return ChunkFrame(id, False, offset, data)


@given(body=st.binary(min_size=2, max_size=60), cuts=st.sets(st.integers(1, 59)))
def test_chunks_in_order_complete_the_body(body: bytes, cuts: set[int]) -> None:
    ends = [*sorted(cut for cut in cuts if cut < len(body)), len(body)]
    first = min(ends[0], len(body) - 1)
    arrivals = started(len(body), body[:first])

    progress = [
        arrivals.add(chunk(offset, body[offset:end]))
        for offset, end in zip([first, *ends], ends, strict=False)
        if offset < end
    ]

    assert progress == [ReassemblyStatus.MORE] * (len(progress) - 1) + [ReassemblyStatus.COMPLETE]
    assert arrivals.pop(1) == (ResponseFrame(1, None, len(body), body[:first]), body)
    assert arrivals.size_bytes == 0


def test_a_gap_between_chunks_is_detected() -> None:
    arrivals = started()

    assert arrivals.add(chunk(4, b"ef")) is ReassemblyStatus.MISSING


@pytest.mark.parametrize(("offset", "data"), [(0, b"ab"), (1, b"bc"), (2, b"cdefg"), (5, b"xx")])
def test_a_duplicate_or_excess_chunk_violates_the_protocol(offset: int, data: bytes) -> None:
    arrivals = started()

    with pytest.raises(RemoteProtocolError, match=r"expected bytes 2\.\.6"):
        arrivals.add(chunk(offset, data))

    arrivals.check()


@pytest.mark.parametrize("size", [1, 2])
def test_a_first_frame_with_the_whole_body_is_rejected(size: int) -> None:
    with pytest.raises(RemoteProtocolError, match="first chunk"):
        started(size)


def test_the_bytes_of_incomplete_bodies_are_bounded() -> None:
    arrivals: BodyReassembler[ResponseFrame] = BodyReassembler(ReassemblyTotal())
    data = b"x" * limits.RPC_CHUNK
    chunks = limits.RPC_BODY_MAX // limits.RPC_CHUNK - 1  # The last one is missing.
    found = []

    for id in range(1, 10):
        arrivals.begin(ResponseFrame(id, None, limits.RPC_BODY_MAX, b""))
        found += [arrivals.add(chunk(n * limits.RPC_CHUNK, data, id)) for n in range(chunks)]
        arrivals.check()

    room = limits.RPC_REASSEMBLY_MAX // limits.RPC_CHUNK
    assert found == [ReassemblyStatus.MORE] * room + found[room:]
    assert ReassemblyStatus.FULL in found
    assert arrivals.size_bytes <= limits.RPC_REASSEMBLY_MAX


@pytest.mark.slow
def test_the_bytes_of_incomplete_bodies_on_all_links_are_bounded() -> None:
    total, data = ReassemblyTotal(), b"x" * limits.RPC_CHUNK
    links = [BodyReassembler[ResponseFrame](total) for _ in range(10)]
    for arrivals in links:
        for id in range(1, 4):
            arrivals.begin(ResponseFrame(id, None, limits.RPC_BODY_MAX, b""))
            for offset in range(0, limits.RPC_BODY_MAX - limits.RPC_CHUNK, limits.RPC_CHUNK):
                arrivals.add(chunk(offset, data, id))

    assert total.size_bytes <= limits.RPC_REASSEMBLY_TOTAL
    for arrivals in links:
        arrivals.clear()
    assert total.size_bytes == 0
