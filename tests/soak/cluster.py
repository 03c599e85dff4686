"""The shop's processes: three members that serve its services, and the gateway in client mode."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from microos.auth import generate_secret
from microos.errors import MicroosError
from tests.proc.processes import Process, eventually
from tests.soak.records import STEADY, Usage
from tests.tuning import tuned_environment

CLUSTER = "soak"
SHOP = Path(__file__).parents[2] / "examples" / "shop"
PROC = Path("/proc")

SERVICES = ("orders", "stock", "mail")
WORKERS = 3

WORKER_REQUESTS = 400
"""A worker is recycled after one to two times this many requests."""

RECOVERY_TIMEOUT = 120.0

SHORTENED = {
    "raft.snapshot_after_bytes": 512 * 1024,
    "raft.trailing_bytes": 512 * 1024,
    "task.result_ttl": 180,
    "trace.ttl": 300,
    "kv.tombstone_window": 300,
}
"""The fields whose defaults would keep memory growing beyond the first third of an hour."""


class ShopProcess(Process):
    """A command that runs in a process group of its own, together with any workers."""

    def __init__(
        self, name: str, port: int, folder: Path, command: Sequence[str], env: Mapping[str, str]
    ) -> None:
        super().__init__(name, port, folder, (), env, CLUSTER)
        self._command = command

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        program, *arguments = self._command
        return subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            cwd=SHOP,
            env={**os.environ, **self._environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )

    def end(self) -> None:
        """Kill the whole process group, because workers outlive their supervisor."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
            self.wait()

    def _group(self) -> Iterator[Path]:
        """Yield the /proc directory of each process in the group."""
        for directory in PROC.glob("[0-9]*"):
            with suppress(OSError):
                if os.getpgid(int(directory.name)) == self.pid:
                    yield directory

    def workers(self) -> list[int]:
        """Return the process IDs of uvicorn's workers."""
        found = []
        for directory in self._group():
            with suppress(OSError):
                if b"spawn_main" in (directory / "cmdline").read_bytes():
                    found.append(int(directory.name))
        return found

    def usage(self) -> Usage:
        """Measure the group, skipping the processes and files that disappear meanwhile."""
        pages = descriptors = disk = 0
        for directory in self._group():
            with suppress(OSError):
                pages += int((directory / "statm").read_bytes().split()[1])
                descriptors += len(os.listdir(directory / "fd"))
        for parent, _, names in os.walk(self.data):
            for name in names:
                with suppress(OSError):
                    disk += Path(parent, name).stat().st_size
        return Usage(pages * os.sysconf("SC_PAGESIZE"), descriptors, disk)


class Shop:
    """The gateway listens on `port`, and the members on the next three ports."""

    def __init__(self, folder: Path, port: int) -> None:
        ports = {STEADY: port + 1, "second": port + 2, "third": port + 3}
        shared = {
            "MICROOS_CLUSTER": CLUSTER,
            "MICROOS_SEEDS": ",".join(f"127.0.0.1:{each}" for each in ports.values()),
            "MICROOS_SECRET": generate_secret(),
            "SHOP_DATABASE": f"sqlite:///{folder / 'shop.db'}",
        }
        shared |= tuned_environment(SHORTENED)
        run = ["microos", "run", "--log-file=none", *(f"shop.{name}:service" for name in SERVICES)]
        self.members = []
        for name, own_port in ports.items():
            own = {
                "MICROOS_NAME": name,
                "MICROOS_BIND": f"127.0.0.1:{own_port}",
                "MICROOS_DATA_DIR": str(folder / name),
            }
            self.members.append(ShopProcess(name, own_port, folder, run, shared | own))
        self.steady, *self.restartable = self.members
        uvicorn = [
            *("uvicorn", "shop.gateway:app", f"--port={port}", f"--workers={WORKERS}"),
            f"--limit-max-requests={WORKER_REQUESTS}",
            f"--limit-max-requests-jitter={WORKER_REQUESTS}",
            "--no-access-log",
        ]
        client = {"MICROOS_CLIENT": "true"}
        self.gateway = ShopProcess("gateway", port, folder, uvicorn, shared | client)
        self.all = [*self.members, self.gateway]

    def end(self) -> None:
        for process in self.all:
            process.end()

    def leader(self) -> ShopProcess:
        """Return the leader once all members are ready voters that agree on it."""

        def agreed() -> ShopProcess | None:
            statuses = [member.status() for member in self.members]
            if not all(s["ready"] and len(s["voters"]) == len(statuses) for s in statuses):
                return None
            named = {status["leader"] for status in statuses}
            return next((member for member in self.members if named == {member.name}), None)

        leader = eventually(agreed, "all members agree on a leader", timeout=RECOVERY_TIMEOUT)
        assert leader is not None
        return leader

    def wait_until_healthy(self) -> None:
        """Wait until another member can fail without an outage or a loss of data."""

        def is_healthy() -> bool:
            ring = self.steady.ring()
            instances = {each["service"]: each["instances"] for each in self.steady.ask("services")}
            counts = {len(ring["members"]), *(instances.get(name) for name in SERVICES)}
            return counts == {len(self.members)} and not ring["under_replicated"]

        self.leader()
        eventually(is_healthy, "all keys and services are replicated", timeout=RECOVERY_TIMEOUT)

    def depose_steady(self) -> None:
        """Suspend the steady member until another one has taken over as leader."""

        def has_successor() -> bool:
            with suppress(MicroosError):
                return any(member.status()["role"] == "leader" for member in self.restartable)
            return False

        with self.steady.suspended():
            eventually(has_successor, "another member becomes the leader")
