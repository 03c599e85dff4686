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
import importlib.util
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import _etcd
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


# etcd.


async def etcd_round(addresses: list[str], name: str, in_flight: int, seconds: float) -> Round:
    text = value().encode()
    async with _etcd.connect(addresses) as client:
        leases = [await client.grant_lease(60) for _ in range(in_flight)]  # One for each caller.

        async def put(number: int) -> None:
            await client.put(b"k%d" % (number % KEYS), text)

        async def lock(number: int) -> None:
            async with client.lock("bench", leases[number % in_flight]):
                pass

        work = {"put": put, "lock": lock}[name]
        latencies: list[float] = []
        started = time.perf_counter()
        until = started + seconds
        await asyncio.gather(
            *(repeat_work(work, n, in_flight, until, latencies) for n in range(in_flight))
        )
        return summarize(latencies, time.perf_counter() - started)


# The main process.


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    try:
        with ExitStack() as stack:
            ours = MicroosCluster(folder, free_ports(3), stack)
            ours.wait()
            addresses = _etcd.start(stack, folder)

            def etcd(work: str, in_flight: int, seconds: float) -> Round:
                return asyncio.run(etcd_round(addresses, work, in_flight, seconds))

            sides = {
                "ours": Workload("ours", partial(ours.round, "put")),
                "ours-lock": Workload("ours-lock", partial(ours.round, "lock")),
                "etcd": Workload("etcd", partial(etcd, "put")),
                "etcd-lock": Workload("etcd-lock", partial(etcd, "lock")),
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
    about = machine(_etcd.version())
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
