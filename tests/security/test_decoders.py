"""Given a mutated message, every decoder either returns a value or raises a protocol error."""

import random
from contextlib import suppress

import pytest

from microos._base.encoding.codec import BatchDecoder, encode_in_order
from microos._base.types import BootId
from microos._kernel.net import wire
from microos.errors import RemoteProtocolError
from tests.support.decoders import decoders
from tests.support.simulator.fuzzer import MessageFuzzer, mutate

LABEL = 7


@pytest.mark.fuzz
@pytest.mark.seeds(20)
def test_mutated_messages_raise_only_protocol_errors(seed: int) -> None:
    rng = random.Random(seed)
    fuzzer = MessageFuzzer(rng)
    for decode, kind in decoders():
        data = encode_in_order(fuzzer.of(kind))
        for _ in range(5):
            try:
                value = decode(data)
            except RemoteProtocolError:
                pass
            else:
                # Any message that a node accepts must also be encodable.
                decode(encode_in_order(value[0] if isinstance(decode, BatchDecoder) else value))
            data = mutate(rng, data)


@pytest.mark.fuzz
@pytest.mark.seeds(20)
def test_mutated_packets_raise_only_protocol_errors(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(50):
        packet = wire.pack_datagram(LABEL, BootId(7), 1, rng.randbytes(30))
        with suppress(RemoteProtocolError):
            wire.unpack_datagram(mutate(rng, packet), LABEL)
        frames = b"".join(wire.pack_frame(channel, rng.randbytes(9)) for channel in wire.Channel)
        reader, data = wire.FrameReader(), mutate(rng, wire.pack_preface(LABEL) + frames)
        with suppress(RemoteProtocolError):
            wire.unpack_preface(data[: wire.PREFACE_SIZE], LABEL)
        with suppress(RemoteProtocolError):
            while data:
                size = rng.randrange(1, 20)
                reader.feed(data[:size])
                data = data[size:]
