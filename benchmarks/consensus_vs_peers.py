"""Durable 256-byte writes and a contended lock through Raft, compared with etcd in the same run.

    python benchmarks/consensus_vs_peers.py [--quick] [--json] [--save]

    ours   3 processes, each a node with a data directory; the leader's own process is the caller
    peer   3 etcd processes with data directories on the same disk; a gRPC client of the leader

Each system is deployed as it would be in production: microos embedded, and etcd as a server. Both
keep running and are measured in turn, so that background load affects them alike. A put
(`node.config.set` in microos, `KV/Put` in etcd) is acknowledged once a majority has it on disk.

| claim | measured |
|---|---|
| `raft.put.sequential` | sequential puts |
| `raft.put.64` | 64 concurrent puts |
| `lock.handover.16` | 16 callers contending for one lock |

Requires `etcd` (Debian: etcd-server) and grpcio (`pip install --group bench`).
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from _harness import (
    SEED,
    Claim,
    Comparison,
    Round,
    free_ports,
    machine,
    measure,
    repeat_work,
    run,
    running,
    summarize,
)

from microos.settings import Settings

VALUE_SIZE = 256
KEYS = 1000
"""Writes cycle through this many keys, so that the state stays small."""

CLAIMS = (
    Claim("raft.put.sequential", "ours", "etcd", 1),
    Claim("raft.put.64", "ours", "etcd", 64),
    Claim("lock.handover.16", "ours-lock", "etcd-lock", 16),
)

STARTUP_TIMEOUT = 60.0
"""Seconds to wait for a leader after startup."""


def value() -> str:
    return random.Random(SEED).randbytes(VALUE_SIZE // 2).hex()


class Workload:
    """A side that runs one workload against one of the systems."""

    def __init__(self, name: str, run: Callable[[int, float], Round]) -> None:
        self.name = name
        self._run = run

    def round(self, in_flight: int, seconds: float) -> Round:
        return self._run(in_flight, seconds)


# microos. Each member is another instance of this script, controlled through stdin.


async def member(settings: Settings) -> None:
    """Run a node. For each `WORK IN_FLIGHT SECONDS` line, run a round and print its result.

    For the line `leader`, print whether this node is the leader.
    """
    import trio  # Deferred, because the process that measures etcd doesn't need it.

    import microos

    text = value()
    async with microos.open(settings=settings) as node:
        await node.wait_ready(STARTUP_TIMEOUT)

        async def put(number: int) -> object:
            return await node.config.set(f"k{number % KEYS}", text)

        async def lock(_: int) -> None:
            async with node.sync.lock("bench"):
                pass

        works = {"put": put, "lock": lock}
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            if line.strip() == "leader":
                print(json.dumps(node.statistics().leader == node.name), flush=True)
                continue
            work, in_flight, seconds = line.split()
            latencies: list[float] = []
            started = time.perf_counter()
            async with trio.open_nursery() as nursery:
                for first in range(int(in_flight)):
                    nursery.start_soon(
                        repeat_work,
                        works[work],
                        first,
                        int(in_flight),
                        started + float(seconds),
                        latencies,
                    )
            done = summarize(latencies, time.perf_counter() - started)
            print(msgspec.json.encode(done).decode(), flush=True)


class MicroosCluster:
    """Three members. The load is generated in the current leader's process."""

    def __init__(self, folder: Path, ports: list[int], stack: ExitStack) -> None:
        seeds = ",".join(f"127.0.0.1:{port}" for port in ports)
        self._members = [
            stack.enter_context(
                running(
                    [sys.executable, __file__, "--member", f"m{number}", str(port), seeds],
                    folder / f"m{number}",
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
            )
            for number, port in enumerate(ports)
        ]

    def wait(self) -> None:
        """Wait for a leader."""
        self._leader()

    def round(self, work: str, in_flight: int, seconds: float) -> Round:
        reply = self._request(self._leader(), f"{work} {in_flight} {seconds}")
        return msgspec.json.decode(reply, type=Round)

    def _leader(self) -> subprocess.Popen[bytes]:
        until = time.monotonic() + STARTUP_TIMEOUT
        while time.monotonic() < until:
            for process in self._members:
                if json.loads(self._request(process, "leader")):
                    return process
        raise TimeoutError(f"microos elected no leader within {STARTUP_TIMEOUT:g} s")

    @staticmethod
    def _request(process: subprocess.Popen[bytes], order: str) -> bytes:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(order.encode() + b"\n")
        process.stdin.flush()
        return process.stdout.readline() or b"false"


# etcd, with a minimal protobuf codec.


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


class EtcdCluster:
    """Three etcd processes and a client of their leader."""

    def __init__(self, folder: Path, ports: list[int], stack: ExitStack) -> None:
        self._grpc: Any = importlib.import_module("grpc")
        self._clients = ports[:3]
        peers = [f"e{n}=http://127.0.0.1:{port}" for n, port in enumerate(ports[3:])]
        for number, (client, peer) in enumerate(zip(ports, peers, strict=False)):
            name, peer_url = peer.split("=")
            url = f"http://127.0.0.1:{client}"
            command = ["etcd", "--name", name, "--data-dir", str(folder / name / "data")]
            command += ["--listen-client-urls", url, "--advertise-client-urls", url]
            command += ["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]
            command += ["--initial-cluster", ",".join(peers), "--initial-cluster-state", "new"]
            stack.enter_context(running([*command, "--log-level", "error"], folder / f"e{number}"))
        self._text = value().encode()

    def wait(self) -> None:
        """Wait for a leader."""
        asyncio.run(self._leader())

    def round(self, work: str, in_flight: int, seconds: float) -> Round:
        return asyncio.run(self._round(work, in_flight, seconds))

    async def _round(self, name: str, in_flight: int, seconds: float) -> Round:
        leader = await self._leader()
        async with self._grpc.aio.insecure_channel(f"127.0.0.1:{leader}") as channel:
            call = channel.unary_unary("/etcdserverpb.KV/Put")
            grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
            acquire = channel.unary_unary("/v3lockpb.Lock/Lock")
            release = channel.unary_unary("/v3lockpb.Lock/Unlock")
            # The first call also connects. Each caller needs its own lease.
            granted = [dict(fields(await grant(integer(1, 60)))) for _ in range(in_flight)]

            async def put(number: int) -> object:
                return await call(field(1, b"k%d" % (number % KEYS)) + field(2, self._text))

            async def lock(number: int) -> None:
                lease = granted[number % in_flight][2]
                assert isinstance(lease, int)
                key = dict(fields(await acquire(field(1, b"bench") + integer(2, lease))))[2]
                assert isinstance(key, bytes)
                await release(field(1, key))

            work = {"put": put, "lock": lock}[name]
            latencies: list[float] = []
            started = time.perf_counter()
            until = started + seconds
            await asyncio.gather(
                *(repeat_work(work, n, in_flight, until, latencies) for n in range(in_flight))
            )
            return summarize(latencies, time.perf_counter() - started)

    async def _leader(self) -> int:
        """Return the client port of the member that reports itself as the leader."""
        until = time.monotonic() + STARTUP_TIMEOUT
        while time.monotonic() < until:
            for port in self._clients:
                async with self._grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                    status = channel.unary_unary("/etcdserverpb.Maintenance/Status")
                    try:
                        response = dict(fields(await status(b"", timeout=1.0)))
                    except self._grpc.aio.AioRpcError:
                        continue
                header = response.get(1, b"")
                assert isinstance(header, bytes)
                if response.get(4) and response.get(4) == dict(fields(header)).get(2):
                    return port
        raise TimeoutError(f"etcd elected no leader within {STARTUP_TIMEOUT:g} s")


# The main process.


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    try:
        with ExitStack() as stack:
            ports = free_ports(9)
            ours, etcd = (
                MicroosCluster(folder, ports[:3], stack),
                EtcdCluster(folder, ports[3:], stack),
            )
            ours.wait()
            etcd.wait()
            sides = {
                "ours": Workload("ours", partial(ours.round, "put")),
                "ours-lock": Workload("ours-lock", partial(ours.round, "lock")),
                "etcd": Workload("etcd", partial(etcd.round, "put")),
                "etcd-lock": Workload("etcd-lock", partial(etcd.round, "lock")),
            }
            return measure(CLAIMS, sides, rounds, seconds, report)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def main() -> int:
    if sys.argv[1:2] == ["--member"]:
        return run_member(*sys.argv[2:])
    if shutil.which("etcd") is None or importlib.util.find_spec("grpc") is None:
        print("needs etcd (Debian: etcd-server) and pip install --group bench", file=sys.stderr)
        return 1
    etcd = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True).stdout
    about = machine(etcd.splitlines()[0])
    return run(
        "Compare durable writes in microos and etcd.", "consensus_vs_peers.txt", about, benchmark
    )


def run_member(name: str, port: str, seeds: str) -> int:
    import trio

    settings = Settings.load(
        name=name,
        bind=f"127.0.0.1:{port}",
        seeds=tuple(seeds.split(",")),
        data_dir=Path("data"),
        cluster="bench",
        preset="lan",
    )
    trio.run(member, settings)
    return 0


if __name__ == "__main__":
    sys.exit(main())
