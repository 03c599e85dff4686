import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base import limits
from microos._base.types import BootId
from microos._kernel.net import wire
from microos._kernel.net.wire import Channel, FrameReader, WrongClusterError
from microos.errors import RemoteProtocolError

LABEL = 0xDEADBEEF
boots = st.integers(1, 2**64 - 1).map(BootId)
channels = st.sampled_from(list(Channel))


@pytest.mark.prop
@given(boots, st.integers(0, 2**64 - 1), st.binary())
def test_datagram_round_trips(boot: BootId, counter: int, payload: bytes) -> None:
    data = wire.pack_datagram(LABEL, boot, counter, payload)

    assert wire.unpack_datagram(data, LABEL) == wire.Datagram(boot, counter, payload)
    assert len(data) == limits.DATAGRAM_HEADER + len(payload) + limits.DATAGRAM_TRAILER


def test_datagram_header_has_the_documented_offsets() -> None:
    data = wire.pack_datagram(LABEL, BootId(0x0102030405060708), 9, b"payload")

    assert data[:9] == b"MO\x10\x00\xde\xad\xbe\xef\x00"
    assert data[9:17] == bytes(range(1, 9))
    assert data[17:25] == b"\x00" * 7 + b"\x09"
    assert data[25:-4] == b"payload"


@pytest.mark.prop
@given(st.binary(min_size=1, max_size=60), st.data())
def test_datagram_with_a_flipped_bit_is_rejected(payload: bytes, data: st.DataObject) -> None:
    packet = bytearray(wire.pack_datagram(LABEL, BootId(7), 1, payload))
    bit = data.draw(st.integers(0, 8 * len(packet) - 1))
    packet[bit // 8] ^= 1 << bit % 8

    with pytest.raises(RemoteProtocolError):
        wire.unpack_datagram(bytes(packet), LABEL)


@pytest.mark.prop
@given(st.binary(max_size=100) | st.binary(max_size=100).map(lambda tail: b"MO\x10" + tail))
def test_invalid_datagrams_raise_only_remote_protocol_error(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        wire.unpack_datagram(data, LABEL)


def test_another_label_raises_wrong_cluster_error() -> None:
    packet = wire.pack_datagram(LABEL + 1, BootId(7), 1, b"x")

    with pytest.raises(WrongClusterError):
        wire.unpack_datagram(packet, LABEL)
    with pytest.raises(WrongClusterError):
        wire.unpack_preface(wire.pack_preface(LABEL + 1), LABEL)


@given(st.integers(0, 255))
def test_preface_round_trips_its_flags(flags: int) -> None:
    assert wire.unpack_preface(wire.pack_preface(LABEL, flags), LABEL) == flags


@pytest.mark.slow
@pytest.mark.prop
@given(
    frames=st.lists(st.tuples(channels, st.binary(min_size=1, max_size=300)), max_size=8),
    cuts=st.lists(st.integers(1, 100), min_size=1),
)
def test_frames_are_decoded_from_chunks_of_any_size(
    frames: list[tuple[Channel, bytes]], cuts: list[int]
) -> None:
    data = b"".join(wire.pack_frame(channel, body) for channel, body in frames)

    reader, found, start, turn = FrameReader(), [], 0, 0
    while start < len(data):
        size = cuts[turn % len(cuts)]
        found += reader.feed(data[start : start + size])
        start, turn = start + size, turn + 1

    assert found == frames


@pytest.mark.prop
@given(st.binary(min_size=1, max_size=60), st.data())
def test_frame_with_a_flipped_bit_is_rejected(body: bytes, data: st.DataObject) -> None:
    frame = bytearray(wire.pack_frame(Channel.RAFT, body))
    bit = data.draw(st.integers(0, 8 * len(frame) - 1))
    frame[bit // 8] ^= 1 << bit % 8

    try:
        assert FrameReader().feed(bytes(frame)) == []
    except RemoteProtocolError:
        pass


@pytest.mark.parametrize("channel", list(Channel))
def test_channel_accepts_bodies_up_to_its_limit(channel: Channel) -> None:
    limit = wire.BODY_MAX[channel]
    body = b"x" * limit
    too_long = (limit + 1).to_bytes(4) + bytes([channel]) + bytes(limits.FRAME_HEADER - 5)

    assert FrameReader().feed(wire.pack_frame(channel, body)) == [(channel, body)]
    with pytest.raises(RemoteProtocolError, match=f"between 1 and {limit}"):
        FrameReader().feed(too_long)


def test_empty_frame_is_rejected() -> None:
    with pytest.raises(RemoteProtocolError):
        FrameReader().feed(bytes(limits.FRAME_HEADER))


def test_unknown_channels_are_skipped_only_if_skippable() -> None:
    reader = FrameReader()

    known = wire.pack_frame(Channel.GOSSIP, b"known")
    found = reader.feed(wire.pack_frame(200, b"new", wire.FLAG_SKIPPABLE) + known)

    assert found == [(Channel.GOSSIP, b"known")]
    with pytest.raises(RemoteProtocolError, match="known channel"):
        reader.feed(wire.pack_frame(200, b"new"))


def test_http_methods_are_recognized_by_four_bytes() -> None:
    assert {len(method) for method in wire.HTTP_METHODS} == {4}
    assert not any(method.startswith(wire.MAGIC) for method in wire.HTTP_METHODS)
