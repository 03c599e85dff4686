"""Starts, queries and ends real `microos-node` processes on loopback.

    with processes(3) as nodes:
        a, b, c = nodes.all
        a.kill()
        eventually(lambda: b.states()["a"] == "dead", "b sees a dead")

Do not wait for a fixed time in a test. Poll a condition, with a generous timeout.
"""

from __future__ import annotations

import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from string import ascii_lowercase
from tempfile import TemporaryDirectory
from typing import IO, Any, ClassVar, Self, TypeVar

from microos._admin.client import ControlClient
from microos.errors import MicroosError

PROGRAM = Path(sys.executable).with_name("microos-node")

TIMEOUT = 30.0
"""Timeout of a condition: about ten times what it takes on an idle machine [s]."""

POLL = 0.02
"""Time between two checks of a condition [s]."""

QUICK = {"MICROOS_RAFT__QUIET": "0.5"}
"""Settings of all nodes: the seeds wait only briefly for an existing cluster."""

TAIL = 40
"""Number of log lines shown when a test fails."""

T = TypeVar("T")


def eventually(condition: Callable[[], T], what: str, *, timeout: float = TIMEOUT) -> T:
    """Wait until `condition()` is true and return its value. A `MicroosError` counts as false.

    Raises:
        AssertionError: The condition did not hold within `timeout` [s].
    """
    until = time.monotonic() + timeout
    while True:
        seen: object
        try:
            found = seen = condition()
            if found:
                return found
        except MicroosError as error:
            seen = error
        assert time.monotonic() < until, (
            f"timeout after {timeout:g} s: {what}; last result: {seen!r}"
        )
        time.sleep(POLL)


_PORTS = random.SystemRandom().sample(range(15_000, 30_000), 15_000)
"""Ports in random order. Each is used at most once per test process."""


def free_port() -> int:
    """Return a port free for UDP and TCP, outside the range that the system gives to clients."""
    while True:
        port = _PORTS.pop()
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


class Process:
    """A `microos-node` that can be killed and started again."""

    def __init__(
        self,
        name: str,
        port: int,
        folder: Path,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        cluster: str,
    ) -> None:
        self.name = name
        """The name of the node."""
        self._cluster = cluster
        self.address = f"127.0.0.1:{port}"
        """`HOST:PORT` on which the node listens."""
        self.data = folder / name
        """The data directory."""
        self.log = folder / f"{name}.log"
        """The file that receives standard output and standard error."""
        self._arguments = arguments
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return f"<Process {self.name} {self.address} {'running' if self.is_running else 'ended'}>"

    # Start and end.

    def start(self, *arguments: str) -> None:
        """Start the node, with its existing data directory if it ran before."""
        assert not self.is_running, f"{self.name} runs already"
        options = ["--name", self.name, "--bind", self.address, *self._arguments]
        with self.log.open("ab") as log:
            self._process = self.spawn([*options, "--data-dir", self.data, *arguments], log)

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        """Create the process for `start`. Override it to run your own application instead."""
        return subprocess.Popen(
            [PROGRAM, *options],
            env={**os.environ, **self._environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )

    @property
    def is_running(self) -> bool:
        """Whether the process has started and not yet exited."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The process id of the latest start."""
        assert self._process is not None
        return self._process.pid

    def kill(self) -> None:
        """Send SIGKILL and wait for the end of the process."""
        self._signal(signal.SIGKILL)
        self.wait()

    def terminate(self, timeout: float = TIMEOUT) -> int:
        """Send SIGTERM and return the exit status, as `wait` does."""
        self._signal(signal.SIGTERM)
        return self.wait(timeout)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend the process (SIGSTOP) while the block runs."""
        self._signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal(signal.SIGCONT)

    def wait(self, timeout: float = TIMEOUT) -> int:
        """Wait up to `timeout` seconds for the process to exit, and return its exit status."""
        assert self._process is not None
        return self._process.wait(timeout)

    def end(self) -> None:
        """Kill the process if it is running."""
        if self.is_running:
            self.kill()

    def _signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    # Requests.

    def _client(self, timeout: float = 5.0) -> ControlClient:
        """Return a control connection, which is a context manager."""
        return ControlClient(self.address, cluster=self._cluster, timeout=timeout)

    def ask(self, operation: str, /, *, timeout: float = 5.0, **arguments: Any) -> Any:
        """Send one request over a new connection and return the answer."""
        with self._client(timeout) as client:
            return client.call(operation, **arguments)

    @contextmanager
    def stream(self, operation: str, /, **arguments: Any) -> Iterator[Iterator[Any]]:
        """Run a streaming admin operation, such as `kv.scan`, until the block ends."""
        with self._client() as client, client.stream(operation, **arguments) as items:
            yield items

    def status(self) -> dict[str, Any]:
        """Return what `microos status --json` prints."""
        found: dict[str, Any] = self.ask("status")
        return found

    def states(self) -> dict[str, str]:
        """Return the state of every member, by name, as this node sees it."""
        return {member["name"]: member["state"] for member in self.ask("members")}

    def services(self) -> list[str]:
        """Return the names of the services that this node knows."""
        return [found["service"] for found in self.ask("services")]

    def ring(self) -> dict[str, Any]:
        """Return what `microos ring --json` prints."""
        found: dict[str, Any] = self.ask("ring")
        return found

    def set(
        self, path: str, value: object, *, if_version: int | None = None, timeout: float = 5.0
    ) -> int:
        """Set a config value; return the document's version."""
        answer = self.ask(
            "config.set", path=path, value=value, if_version=if_version, timeout=timeout
        )
        return int(answer["version"])

    def read(self, path: str, *, latest: bool = True, timeout: float = 5.0) -> dict[str, Any]:
        """Return a config value with its version; `latest` makes the read linearizable."""
        found: dict[str, Any] = self.ask("config.get", path=path, latest=latest, timeout=timeout)
        return found

    def log_text(self) -> str:
        """Return everything that the process has logged so far."""
        return self.log.read_text(encoding="utf-8") if self.log.exists() else ""


class Processes:
    """The nodes of one cluster. Leaving the `with` block kills them."""

    _kind: ClassVar[type[Process]] = Process
    cluster: ClassVar[str] = "local"
    """The label of the cluster."""

    def __init__(self, folder: Path, **environment: str) -> None:
        self.folder = folder
        """Holds the data directories and log files."""
        self._environment = {**QUICK, **environment}
        self._nodes: dict[str, Process] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if kind is not None:
            print(self.tails())  # pytest shows the output of a failed test.
        for node in self._nodes.values():
            node.end()

    @property
    def all(self) -> tuple[Process, ...]:
        """All nodes, in order of creation."""
        return tuple(self._nodes.values())

    @property
    def running(self) -> tuple[Process, ...]:
        """The nodes whose processes are running."""
        return tuple(node for node in self.all if node.is_running)

    @property
    def seeds(self) -> tuple[str, ...]:
        """Addresses by which other nodes and clients join."""
        return tuple(node.address for node in self.all)

    def make(
        self, count: int, *more: str, seeds: int = 5, services: bool = False
    ) -> tuple[Process, ...]:
        """Create `count` nodes `a`, `b`, ... without starting them.

        Args:
            more: Command-line options of all nodes.
            seeds: The first nodes, this many, are the seeds. Others get a vote only after the
                cluster has been stable for 10 s.
            services: Every node announces a service `from-<name>`.
        """
        ports = [free_port() for _ in range(count)]
        join = ",".join(f"127.0.0.1:{port}" for port in ports[:seeds])
        assert count <= len(ascii_lowercase), f"at most {len(ascii_lowercase)} nodes; found {count}"
        for name, port in zip(ascii_lowercase, ports, strict=False):
            service = ("--service", f"from-{name}=1.0") if services else ()
            self.add(name, port, join, *more, *service)
        return self.all

    def add(self, name: str, port: int, join: str, *more: str) -> Process:
        """Create another node without starting it."""
        arguments = ["--cluster", self.cluster, "--join", join, *more]
        node = self._kind(name, port, self.folder, arguments, self._environment, self.cluster)
        self._nodes[name] = node
        return node

    def form(
        self, count: int, *more: str, seeds: int = 5, services: bool = False
    ) -> tuple[Process, ...]:
        """Start `count` nodes and wait until they form a cluster. Takes the arguments of `make`."""
        for node in self.make(count, *more, seeds=seeds, services=services):
            node.start()
        self.wait_until_formed()
        return self.all

    def wait_until_formed(self, voters: int | None = None) -> None:
        """Wait until all running nodes are ready and agree on members, voters and leader."""
        running = self.running
        names = sorted(node.name for node in running)
        wanted = voters if voters is not None else {1: 1, 2: 1, 3: 3, 4: 3}.get(len(names), 5)
        for node in running:
            eventually(
                partial(self._is_formed, node, names, wanted), f"{node} sees the complete cluster"
            )
        self.leader()

    @staticmethod
    def _is_formed(node: Process, names: list[str], voters: int) -> bool:
        status = node.status()
        alive = sorted(name for name, state in node.states().items() if state == "alive")
        found = [name for name in status["voters"] if name in names]
        return bool(status["ready"] and status["leader"] and alive == names) and (
            len(found) == len(status["voters"]) == voters
        )

    def leader(self) -> Process:
        """Return the leader once all running nodes agree on it."""

        def agreed() -> Process | None:
            found = [(s["leader"], s["raft_term"]) for s in map(Process.status, self.running)]
            name = found[0][0] if len(set(found)) == 1 else ""
            return self._nodes.get(name)

        return eventually(agreed, "all running nodes agree on a leader") or self.all[0]

    def followers(self) -> tuple[Process, ...]:
        """Return the running nodes other than the leader."""
        leader = self.leader()
        return tuple(node for node in self.running if node is not leader)

    def tails(self) -> str:
        """Return the last lines of all logs."""
        return "\n".join(
            f"--- {node.log} ({'running' if node.is_running else 'ended'})\n"
            + "\n".join(node.log_text().splitlines()[-TAIL:])
            for node in self.all
        )


@contextmanager
def processes(size: int, *options: str) -> Iterator[Processes]:
    """Run `microos-node` processes on loopback that form a cluster while the block runs.

    Args:
        options: Command-line options of all nodes.
    """
    with TemporaryDirectory(prefix="microos-") as folder, Processes(Path(folder)) as nodes:
        nodes.form(size, *options)
        yield nodes
