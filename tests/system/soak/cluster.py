"""The shop's processes: three uvicorn servers, whose agents form the cluster, and a canary."""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from microos._hosting.workers.siblings import live_processes
from microos._kernel.net.local import NAME, listener_pid
from microos.auth import generate_secret
from microos.errors import MicroosError
from tests.support import resource_usage as system
from tests.support.processes import Process, eventually
from tests.support.tuning import tuned_environment
from tests.system.soak import probe
from tests.system.soak.records import STEADY, Role, Usage

CLUSTER = "soak"
ROOT = Path(__file__).parents[3]

SERVICES = ("orders", "stock", "payment", "mail", "office")

PORTS = 20
"""The ports of one server: one for HTTP, and the rest for its nodes."""

WORKER_REQUESTS = 200
"""A worker of a restartable server is recycled after one to two times this many requests."""

RECOVERY_TIMEOUT = 120.0

POLL_INTERVAL = 1.0
"""Seconds between checks for a recovery. Each costs an agent several TLS handshakes."""

SHORTENED = {
    "raft.snapshot_after_bytes": 512 * 1024,
    "raft.trailing_bytes": 512 * 1024,
    "task.result_ttl": 180,
    "trace.ttl": 60,  # A rest has to outlast the spans.
    "kv.tombstone_window": 300,
    "gossip.reconnect_timeout": 600,
    "limits.INSTANCE_CHANGES_MAX": 500,
    "limits.KV_DURABLE_CHANGES": 4096,
    "limits.LOG_RECENT_MAX": 200,
}
"""The settings and limits whose defaults would keep memory growing after half an hour."""


class ShopProcess(Process):
    """A process that runs on the shop's cores, as does everything that it starts."""

    cores: Sequence[int]

    def start(self, *arguments: str) -> None:
        with system.confined_to(self.cores):
            super().start(*arguments)


class Server(ShopProcess):
    """A uvicorn server with a data directory, which stands for one machine.

    Its `address`, and therefore every admin operation, leads to the directory's member.

    Args:
        port: The first of its `PORTS`.
        options: Further options for uvicorn.
    """

    def __init__(
        self,
        name: str,
        port: int,
        folder: Path,
        environment: Mapping[str, str],
        *,
        workers: int,
        options: Sequence[str] = (),
    ) -> None:
        own = {
            "MICROOS_BIND": f"127.0.0.1:{port + 1}-{port + PORTS - 1}",
            "MICROOS_DATA_DIR": str(folder / name),
            # The servers share an IP address, so one of them could otherwise hold a key's majority.
            "MICROOS_RING__ZONE": name,
            "SHOP_DIRECTORY": str(folder / name),
            "SHOP_LOG_FILE": str(folder / "logs" / f"{name}.json"),
        }
        self.probes = folder / "probes"
        if name == STEADY:
            startup = Path(__file__).with_name("startup")
            own["PYTHONPATH"] = f"{startup}{os.pathsep}{environment['PYTHONPATH']}"
            own["SOAK_PROBES"] = str(self.probes)
        super().__init__(name, port + 1, folder, options, {**environment, **own}, CLUSTER)
        self.http_port = port
        self.worker_count = workers
        self.is_draining = False
        """Whether the customers must stay away, as a load balancer has them do for a restart."""

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        # A killed server's workers may hold its socket for a moment after their supervisor is gone.
        eventually(self._is_port_free, "the server's port is free")
        return subprocess.Popen(
            [
                sys.executable,
                "-P",  # The modules next to the script would hide those with the same name.
                Path(__file__).with_name("server.py"),
                "tests.system.soak.app:app",
                f"--app-dir={ROOT}",
                f"--port={self.http_port}",
                f"--workers={self.worker_count}",
                # By default, uvicorn kills a worker that takes five seconds to start or to respond.
                f"--timeout-worker-healthcheck={RECOVERY_TIMEOUT:.0f}",
                *self._arguments,
            ],
            env={**os.environ, **self._environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )

    def _is_port_free(self) -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", self.http_port)) != 0

    def _signal(self, number: signal.Signals) -> None:
        """Send a signal to the workers too, unless the supervisor passes it on."""
        if number == signal.SIGTERM:
            os.kill(self.pid, number)
        else:
            os.killpg(self.pid, number)

    def end(self) -> None:
        """Kill the workers even if their supervisor has exited, because they outlive it."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self.kill()

    def agent_pid(self) -> int | None:
        """Return the agent, or None while it is being replaced."""
        return listener_pid(self.data / NAME)

    def runners(self) -> list[int]:
        return [each.pid for each in live_processes(self.data) if each.role == "runner"]

    def workers(self) -> list[int]:
        """Return the process IDs of uvicorn's workers."""
        return [pid for pid in system.descendants(self.pid) if _is_worker(pid)]

    def usage(self) -> list[Usage]:
        """Measure each of the server's processes."""
        roles: dict[int, Role] = {self.pid: "supervisor"}
        for pid in system.descendants(self.pid):
            roles[pid] = "worker" if _is_worker(pid) else "helper"
        # The agent and the task runner lose their parent when it is recycled.
        for process in live_processes(self.data):
            if process.role == "agent":
                roles[process.pid] = "agent"
            elif process.role == "runner":
                roles[process.pid] = "runner"
                for pid in system.descendants(process.pid):
                    # The fork server and the keepers have no threads, and therefore no probe.
                    roles[pid] = "task child" if probe.read(self.probes, pid) else "helper"

        measured = []
        for pid, role in roles.items():
            with suppress(ProcessLookupError):
                memory, rss = system.memory(pid)
                descriptors = system.descriptors(pid)
                cpu = system.cpu_time(pid)
                heap = probe.read(self.probes, pid)
                measured.append(Usage(pid, self.name, role, memory, rss, descriptors, heap, cpu))
        return measured


class Canary(ShopProcess):
    """A client that runs `canary.py`."""

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        own = {"MICROOS_CLIENT": "true", "MICROOS_BIND": self.address}
        return subprocess.Popen(
            [Path(sys.executable).with_name("microos"), "run", "tests.system.soak.canary:service"],
            env={**os.environ, **self._environment, **own},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


def _is_worker(pid: int) -> bool:
    return b"spawn_main" in system.command_line(pid)


class Shop:
    """The three servers and the canary, which use `3 * PORTS + 1` ports, beginning with `port`."""

    def __init__(self, folder: Path, port: int, cores: Sequence[int]) -> None:
        self.logs = folder / "logs"
        self.sent_mails = folder / "sent-mails.txt"
        self.exports = folder / "exports.jsonl"
        ports = [port, port + PORTS, port + 2 * PORTS]
        environment = tuned_environment(SHORTENED)
        environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}{os.pathsep}{ROOT / 'examples' / 'shop'}"
        environment |= {
            "MICROOS_CLUSTER": CLUSTER,
            "MICROOS_SEEDS": ",".join(f"127.0.0.1:{first + 1}" for first in ports),
            "MICROOS_SECRET": generate_secret(),
            # With one child for each CPU, a long task could hold up all of a server's mail.
            "MICROOS_TASK__PROCESSES": "3",
            # Replacing the children would hide a leak.
            "MICROOS_TASK__MAX_TASKS_PER_CHILD": "1000000",
            "SHOP_EXPORTS": str(self.exports),
            "SHOP_DATABASE": f"sqlite:///{folder / 'shop.db'}",
            "SHOP_SENT_MAILS": str(self.sent_mails),
        }
        recycling = [
            f"--limit-max-requests={WORKER_REQUESTS}",
            f"--limit-max-requests-jitter={WORKER_REQUESTS}",
        ]
        self.steady = Server(STEADY, ports[0], folder, environment, workers=3)
        self.restartable = [
            Server("second", ports[1], folder, environment, workers=2, options=recycling),
            Server("third", ports[2], folder, environment, workers=2, options=recycling),
        ]
        self.all = [self.steady, *self.restartable]
        self.canary = Canary("canary", port + 3 * PORTS, folder, (), environment, CLUSTER)
        for process in (*self.all, self.canary):
            process.cores = cores

    def end(self) -> None:
        self.canary.end()
        for server in self.all:
            server.end()

    def leader(self) -> Server:
        """Return the leader's server once all members are ready voters that agree on it."""

        def agreed() -> Server | None:
            time.sleep(POLL_INTERVAL)
            statuses = {server: server.status() for server in self.all}
            if not all(s["ready"] and len(s["voters"]) == len(statuses) for s in statuses.values()):
                return None
            named = {status["leader"] for status in statuses.values()}
            return next((s for s, status in statuses.items() if named == {status["name"]}), None)

        leader = eventually(agreed, "all members agree on a leader", timeout=RECOVERY_TIMEOUT)
        assert leader is not None
        return leader

    def wait_until_healthy(self) -> None:
        """Wait until another server can fail without an outage or a loss of data."""
        workers = sum(server.worker_count for server in self.all)

        def is_healthy() -> bool:
            time.sleep(POLL_INTERVAL)
            ring = self.steady.ring()
            instances = {each["service"]: each["instances"] for each in self.steady.ask("services")}
            is_replicated = len(ring["members"]) == len(self.all) and not ring["under_replicated"]
            return is_replicated and {instances.get(name) for name in SERVICES} == {workers}

        self.leader()
        eventually(is_healthy, "all keys and services are replicated", timeout=RECOVERY_TIMEOUT)

    def depose_steady(self) -> None:
        """Suspend the steady server until another one's member has taken over as leader."""

        def has_successor() -> bool:
            with suppress(MicroosError):
                return any(server.status()["role"] == "leader" for server in self.restartable)
            return False

        with self.steady.suspended():
            eventually(has_successor, "another member becomes the leader")
