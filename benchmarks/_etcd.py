"""Runs a three-member etcd cluster, and talks to its leader over gRPC without generated stubs."""

import subprocess
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from _harness import free_ports, running

STARTUP_TIMEOUT = 60.0
"""Seconds to wait for a leader after startup."""


def version() -> str:
    """Return the name and version of the server; raise `FileNotFoundError` if it is missing."""
    return "etcd " + subprocess.check_output(["etcd", "--version"], text=True).split()[2]


def start(stack: ExitStack, folder: Path) -> list[str]:
    """Start the members with default settings, and return their client addresses."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
    peers = {f"e{number}": f"http://{address}" for number, address in enumerate(addresses[3:])}
    cluster = ",".join(f"{name}={url}" for name, url in peers.items())
    for address, (name, peer_url) in zip(addresses, peers.items(), strict=False):
        url = f"http://{address}"
        command = ["etcd", "--name", name, "--data-dir", str(folder / name / "data")]
        command += ["--listen-client-urls", url, "--advertise-client-urls", url]
        command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]
        command += ["--initial-cluster", cluster, "--initial-cluster-state", "new"]
        stack.enter_context(running([*command, "--log-level", "error"], folder / name))
    return addresses[:3]


class EtcdClient:
    """The etcd operations that the benchmarks use."""

    def __init__(self, channel: Any) -> None:
        self._put = channel.unary_unary("/etcdserverpb.KV/Put")
        self._grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        self._lock = channel.unary_unary("/v3lockpb.Lock/Lock")
        self._unlock = channel.unary_unary("/v3lockpb.Lock/Unlock")

    async def put(self, key: bytes, value: bytes) -> None:
        await self._put(field(1, key) + field(2, value))

    async def grant_lease(self, ttl: int) -> int:
        """Return the ID of a new lease that expires after `ttl` seconds."""
        lease_id = dict(fields(await self._grant(integer(1, ttl))))[2]
        assert isinstance(lease_id, int)
        return lease_id

    @asynccontextmanager
    async def lock(self, name: str, lease_id: int) -> AsyncIterator[None]:
        key = dict(fields(await self._lock(field(1, name.encode()) + integer(2, lease_id))))[2]
        assert isinstance(key, bytes)
        yield
        await self._unlock(field(1, key))


@asynccontextmanager
async def connect(addresses: Sequence[str]) -> AsyncIterator[EtcdClient]:
    """Connect to the member that reports itself as the leader, which is the fastest route."""
    aio = import_module("grpc").aio  # By name, because type checking doesn't install it.
    until = time.monotonic() + STARTUP_TIMEOUT
    while time.monotonic() < until:
        for address in addresses:
            async with aio.insecure_channel(address) as channel:
                status = channel.unary_unary("/etcdserverpb.Maintenance/Status")
                try:
                    response = dict(fields(await status(b"", timeout=1.0)))
                except aio.AioRpcError:
                    continue
                header = response.get(1, b"")
                assert isinstance(header, bytes)
                if response.get(4) and response.get(4) == dict(fields(header)).get(2):
                    yield EtcdClient(channel)
                    return
    raise TimeoutError(f"etcd elected no leader within {STARTUP_TIMEOUT:g} s")


# A minimal protobuf codec.


def field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field. Only small field numbers and lengths work."""
    assert len(content) < 1 << 14
    low, high = len(content) & 0x7F, len(content) >> 7
    size = bytes([low | 0x80, high]) if high else bytes([low])
    return bytes([number << 3 | 2]) + size + content


def integer(number: int, value: int) -> bytes:
    """Encode a varint protobuf field."""
    encoded = bytearray([number << 3])
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*encoded, value])


def fields(message: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield the fields of a protobuf message as integers, or bytes for nested messages."""
    position = 0

    def varint() -> int:
        nonlocal position
        found = shift = 0
        while True:
            byte = message[position]
            position += 1
            found |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return found

    while position < len(message):
        tag = varint()
        if tag & 7 == 0:
            yield tag >> 3, varint()
        else:
            assert tag & 7 == 2, f"expected an integer or bytes, got wire type {tag & 7}"
            size = varint()
            yield tag >> 3, message[position : position + size]
            position += size
