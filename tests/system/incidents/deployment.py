"""Runs `shop.py` as real processes in either topology, and starts and ends incidents in it.

    dedicated   daemons a, b and c; clients shop-1, shop-2, shop-3 and shipping-1
    embedded    peers a, b and c, which run the shop (c with two workers), and shipping-1

In both, a, b and c serve HTTP. All monitoring thresholds have their default values.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, Literal

from microos._base.limits import KEY_SIZE
from microos._base.security.keyring import format_key
from microos._hosting.workers.siblings import live_processes
from microos.errors import UnavailableError
from microos.testing._daemons import EXECUTABLE
from tests.support.processes import CLUSTER, Process, Processes, eventually, free_port, persistently

Topology = Literal["dedicated", "embedded"]

ROOT = Path(__file__).parents[3]

PATIENCE = 120.0
"""Seconds to wait for a condition. It is generous, because the machine may be slow."""


class ShopProcess(Process):
    """A process that runs `shop.py` if it has services, and otherwise `microos-node`."""

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        if "--service" not in options:
            return super().spawn(options, log)
        return subprocess.Popen(
            [sys.executable, "-m", "tests.system.incidents.shop", *options],
            cwd=ROOT,
            env={**os.environ, **self._environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


def node_name(process: Process) -> str:
    """Wait until a process is ready, and return its node's name, which may have a suffix."""

    def name_if_ready() -> str:
        if "--service" not in process._arguments:
            return process.name if process.status()["ready"] else ""
        marker = process.log.with_name(f"ready-{process.pid}")
        return marker.read_text() if marker.exists() else ""

    return eventually(name_if_ready, f"{process} is ready", timeout=PATIENCE)


def _kill_agent(directory: Path) -> bool:
    """Kill the agent that a restart of a worker has left, and return whether it was gone."""
    agents = [each.pid for each in live_processes(directory) if each.is_companion]
    for pid in agents:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return not agents


class Deployment(Processes):
    """The shop's processes. Each incident is a context manager, and lasts for its block."""

    _kind = ShopProcess

    def __init__(self, folder: Path, topology: Topology) -> None:
        self._faults = folder / "faults"
        self._faults.mkdir()
        super().__init__(
            folder,
            FAULTS=str(self._faults),
            MICROOS_SECRET=format_key(b"k" * KEY_SIZE),
            # On loopback, the default preset would mistake a busy machine for dead nodes.
            MICROOS_PRESET="lan",
        )
        ports = {name: free_port() for name in "abc"}
        join = ",".join(f"127.0.0.1:{port}" for port in ports.values())
        self.http = {name: f"127.0.0.1:{free_port()}" for name in ports}
        """The HTTP addresses of a, b and c."""
        shop, role = ("--service", "shop"), ("--client",) * (topology == "dedicated")
        for name, port in ports.items():
            self.add(name, port, join, "--http", self.http[name], *(() if role else shop))
        if role:
            self.shops = [self.add(f"shop-{n}", free_port(), join, *shop, *role) for n in (1, 2, 3)]
        else:
            self.shops = list(self.all)
            # Workers have identical options. This one adds a suffix to the name by itself.
            worker = self.add("c-worker", ports["c"], join, "--http", self.http["c"], *shop)
            worker.name, worker.data = "c", self._nodes["c"].data
        self.shipping = self.add("shipping-1", free_port(), join, "--service", "shipping", *role)
        self.entry = self._nodes["a"]
        """The node that the on-call engineer uses. It survives every incident."""
        self.slow, self.holder = self.shops[1], self.shops[0]
        """The process that becomes slow, and the one that keeps the lock."""

    def start(self, *processes: Process) -> None:
        """Start processes concurrently, and wait until they are ready."""
        for process in processes:
            process.start()
        for process in processes:
            node_name(process)

    def cli(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the `microos` command against the entry node."""
        target = {"MICROOS_NODE": self.entry.address, "MICROOS_CLUSTER": CLUSTER}
        return subprocess.run(
            [EXECUTABLE.with_name("microos"), *arguments],
            env={**os.environ, **self._environment, **target},
            text=True,
            capture_output=True,
            timeout=PATIENCE,
            check=False,
        )

    def doctor(self) -> list[dict[str, Any]]:
        """Return the findings of `microos doctor`, or raise `UnavailableError` if it fails."""
        result = self.cli("doctor", "--json")
        if not result.stdout:  # It may time out on a busy machine.
            raise UnavailableError(result.stderr)
        findings: list[dict[str, Any]] = json.loads(result.stdout)
        assert result.returncode == any(each["level"] != "info" for each in findings), result
        return findings

    def restart_one_by_one(self) -> None:
        """Restart a voter and the shop's processes with SIGTERM, as a rolling deployment does."""
        workers = [process for process in self.all if process.name == "c"]
        for process in dict.fromkeys([*workers, *self.shops[1:]]):
            assert process.terminate(PATIENCE) == 0
            self.start(process)

    # Incidents.

    @contextmanager
    def service_down(self) -> Iterator[None]:
        """Kill the only instance of shipping."""
        with self._killed(self.shipping):
            yield

    @contextmanager
    def failing_handler(self) -> Iterator[None]:
        """Make every call to payments raise an exception."""
        with self._fault("failing-handler"):
            yield

    @contextmanager
    def slow_instance(self) -> Iterator[None]:
        """Make one instance of stock over a hundred times as slow as the others."""
        with self._fault(f"slow-{self.slow.pid}"):
            yield

    @contextmanager
    def poison_event(self) -> Iterator[None]:
        """Publish an event that mailer retries again and again."""
        with self._fault("poison-event"):
            self._publish("order.placed", email="bob.example.com")
            yield
        persistently(self._retry_failing_events, "it is retried without further backoff")

    @contextmanager
    def dead_letter(self) -> Iterator[None]:
        """Publish an event that becomes the cluster's first dead letter, and finally retry it."""
        with self._fault("dead-letter"):
            self._publish("order.paid", country="Atlantis")
            yield
        persistently(
            lambda: self.entry.ask("event.retry_topic", topic="order.paid"), "it is retried"
        )

    @contextmanager
    def stuck_lock(self) -> Iterator[None]:
        """Make one instance hang while it holds the lock that the others need."""
        with self._fault(f"stuck-{self.holder.pid}"):
            yield

    @contextmanager
    def lost_quorum(self) -> Iterator[None]:
        """Kill every voter except for the entry node, including all of its workers."""
        voters = set(self.entry.status()["voters"]) - {self.entry.name}
        with self._killed(*(process for process in self.all if process.name in voters)):
            yield

    @contextmanager
    def _fault(self, name: str) -> Iterator[None]:
        (self._faults / name).touch()
        try:
            yield
        finally:
            (self._faults / name).unlink()

    @contextmanager
    def _killed(self, *processes: Process) -> Iterator[None]:
        for process in processes:
            process.kill()
        for process in processes:
            eventually(partial(_kill_agent, process.data), "its agent has died")
        yield
        self.start(*processes)

    def _retry_failing_events(self) -> None:
        for failure in self.entry.ask("event.failing", group="mailer"):
            self.entry.ask("event.retry", group="mailer", id=failure["id"])

    def _publish(self, topic: str, **fields: str) -> None:
        value = {"number": 0, **fields}
        event: dict[str, Any] = {"topic": topic, "value": value, "key": "o-0", "id": "o-0"}
        persistently(lambda: self.entry.ask("event.publish", **event), "the event is published")


@contextmanager
def deployed(folder: Path, topology: Topology) -> Iterator[Deployment]:
    """Run the shop for the duration of the block."""
    with Deployment(folder, topology) as deployment:
        # Whichever worker starts first gets the unsuffixed name, so the second one has to wait.
        late = [process for process in deployment.all if process.log.stem == "c-worker"]
        deployment.start(*(process for process in deployment.all if process not in late))
        deployment.start(*late)
        yield deployment
