"""What 500 registered HTTP instances cost three daemons, and how soon a failed one is noticed.

    python benchmarks/registered_instances.py [--interval SECONDS] [--save]

Each instance has a port of its own in this process. An instance is out of rotation once all three
daemons list it as critical, which must take less than two check intervals. There is no peer.
"""

import argparse
import asyncio
import resource
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

import _goals
from import_and_idle import cpu_time, machine, private_memory

from microos.testing import Process
from tests.support.processes import Processes

RESULT = Path(__file__).parent / "results" / "registered_instances.txt"
SERVICES = 10
INSTANCES_PER_SERVICE = 50
SECONDS = 20.0
"""How long each phase's CPU time is measured."""

FAULTS = ("refuses connections", "responds with 503", "hangs")


class Target:
    """One instance's server."""

    server: asyncio.Server
    fault = ""

    async def start(self) -> str:
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    def fail(self, fault: str) -> None:
        self.fault = fault
        if fault == "refuses connections":
            self.server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            await reader.readuntil(b"\r\n\r\n")
            if self.fault == "hangs":
                await reader.read()
                return
            status = 503 if self.fault else 200
            writer.write(
                b"HTTP/1.1 %d X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status
            )


async def usage(phase: str, daemons: Sequence[Process]) -> str:
    before = [cpu_time(each.pid) for each in daemons]
    await asyncio.sleep(SECONDS)
    used = [cpu_time(each.pid) - start for each, start in zip(daemons, before, strict=True)]
    cpu = " ".join(f"{100 * each / SECONDS:4.1f}" for each in used)
    memory = " ".join(f"{private_memory(each.pid):3.0f}" for each in daemons)
    return f"{phase:<20} {cpu} % of a core, {memory} MB"


async def wait_until(daemons: Sequence[Process], service: str, health: str) -> float:
    """Return the seconds until every daemon lists all of a service's instances in one state."""
    started = time.monotonic()
    for daemon in daemons:
        while True:
            instances = await asyncio.to_thread(daemon.ask, "instances", service=service)
            if [each["health"] for each in instances] == [health] * INSTANCES_PER_SERVICE:
                break
            assert time.monotonic() < started + 120, f"{service} never became {health}"
            await asyncio.sleep(0.1)
    return time.monotonic() - started


async def measure(daemons: Sequence[Process], interval: float) -> list[str]:
    await asyncio.sleep(10)  # Let the new cluster settle.
    lines = [await usage("no instances", daemons)]

    services = {f"s{n}": [Target() for _ in range(INSTANCES_PER_SERVICE)] for n in range(SERVICES)}
    for service, targets in services.items():
        for number, target in enumerate(targets):
            await asyncio.to_thread(
                daemons[number % len(daemons)].ask,
                "register",
                service=service,
                id=f"i{number}",
                url=await target.start(),
                health="/healthz",
                interval=interval,
            )
    for service in services:
        await wait_until(daemons, service, "passing")
    lines += [await usage(f"{SERVICES * INSTANCES_PER_SERVICE} instances", daemons), ""]

    broken = dict(zip(services, FAULTS, strict=False))
    for service, fault in broken.items():
        for target in services[service]:
            target.fail(fault)
    delays = await asyncio.gather(*(wait_until(daemons, each, "critical") for each in broken))
    for fault, delay in zip(FAULTS, delays, strict=True):
        lines.append(
            f"{fault:<20} the last of {INSTANCES_PER_SERVICE} was out of rotation after "
            f"{delay:.1f} s, or {delay / interval:.2f} intervals"
        )
        if delay >= 2 * interval:
            lines[-1] += f"  goal: fewer than 2{_goals.MARK}"
    return lines


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure the cost of registered instances.")
    parser.add_argument("--interval", type=float, default=10.0, help="seconds between checks")
    parser.add_argument("--save", action="store_true", help=f"save it in results/{RESULT.name}")
    options = parser.parse_args()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(4096, most_files), most_files))
    heading = f"{machine()}, a check every {options.interval:g} s"

    with tempfile.TemporaryDirectory() as folder, Processes(Path(folder)) as nodes:
        daemons = nodes.form(3, "--preset", "lan")
        lines = asyncio.run(measure(daemons, options.interval))

    text = "\n".join([heading, "", *lines, ""])
    print(text)
    _goals.report(RESULT.stem, text)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
