"""Given a mutated message, every decoder either returns a value or raises a protocol error."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from inspect import getclosurevars
from pkgutil import walk_packages
from typing import Any

import pytest

import microos
from microos._base.codec import BatchDecoder, Decoder, encode_in_order
from microos._base.types import BootId
from microos._net import wire
from microos.errors import RemoteProtocolError
from tests.sim.fuzzer import MessageFuzzer, mutate

LABEL = 7


@cache
def decoders() -> list[tuple[Callable[[bytes], Any], Any]]:
    """Return every decoder in the package, along with the type that it decodes."""
    found: list[tuple[Callable[[bytes], Any], Any]] = []
    for info in walk_packages(microos.__path__, "microos."):
        if not info.name.endswith("__main__"):
            module = import_module(info.name)
            for name, value in vars(module).items():
                if not type(value).__module__.startswith("django."):  # Its proxies need settings.
                    found += [(value, kind) for kind in _expected(name, value)]
    return found


def _expected(name: str, value: Any) -> Iterator[Any]:
    match value:
        case Decoder():
            yield value._type
        case BatchDecoder():
            yield value._all.type
        case Callable() if name.startswith("decode_") and hasattr(value, "__closure__"):
            for inner in getclosurevars(value).nonlocals.values():
                yield from _expected("", inner)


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
