"""Starts, queries and stops real `microos-node` processes on loopback.

    with processes(3) as nodes:
        a, b, c = nodes.all
        a.kill()
        eventually(lambda: b.states()["a"] == "dead", "b sees a dead")

Tests shouldn't sleep for a fixed time. Poll for a condition with a generous timeout instead.
"""

import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from string import ascii_lowercase
from tempfile import TemporaryDirectory
from typing import IO, Any, ClassVar, Self

from microos._admin.control.client import ControlClient
from microos.errors import MicroosError

EXECUTABLE = Path(sys.executable).with_name("microos-node")

TIMEOUT = 30.0
"""The default timeout in seconds, roughly ten times as long as a typical condition takes to become
true on an idle machine.
"""

POLL_INTERVAL_MIN = 0.02
POLL_INTERVAL_MAX = 0.5
"""The bounds of the delay between two polls, in seconds."""

FAST_BOOTSTRAP = {"MICROOS_RAFT__QUIET": "0.5"}
"""Environment variables for all nodes, which shorten the time that seeds spend looking for an
existing cluster.
"""

TAIL = 40
"""The number of log lines to show for each node when a test fails."""


def eventually[T](condition: Callable[[], T], what: str, *, timeout: float = TIMEOUT) -> T:
    """Poll a condition until it is truthy, and return its value.

    The delay between polls grows from 20 ms to half a second, so a state that lasts only briefly
    can be missed.

    Args:
        condition: A function that takes no arguments. If it raises `MicroosError`, polling
            continues.
        what: A description of the condition, for the failure message.
        timeout: Seconds to keep polling. Defaults to 30.

    Raises:
        AssertionError: If the condition doesn't hold within `timeout`.
    """
    started_at = time.monotonic()
    while True:
        polled_at = time.monotonic()
        last_result: object
        try:
            result = condition()
            if result:
                return result
            last_result = result
        except MicroosError as error:
            last_result = error
        now = time.monotonic()
        waited = now - started_at
        assert waited < timeout, (
            f"timed out after {timeout:g} s waiting for condition: {what}; "
            f"last result: {last_result!r}"
        )

        # Polls compete for the CPU with the processes that they wait for, so back off when the wait
        # is long or the condition is expensive.
        delay = max(POLL_INTERVAL_MIN, waited / 10, now - polled_at)
        time.sleep(min(delay, POLL_INTERVAL_MAX))


PORT_BLOCKS = range(15_000, 30_000, 100)
"""The first port of each block. They all lie below the ephemeral range."""

_unused_ports: list[int] = []


def free_port() -> int:
    """Return a loopback port that is free for both UDP and TCP, outside the ephemeral range.

    No other call returns the same port while this process runs, even in another process, so it
    stays available to a node that starts late or restarts during a parallel test run.

    Raises:
        OSError: If all ports have been handed out.
    """
    while True:
        if not _unused_ports:
            _unused_ports.extend(_reserve_port_block())
        port = _unused_ports.pop()
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


def _reserve_port_block() -> list[int]:
    """Bind a block's first port until the process exits, and return the others in random order."""
    sample = random.SystemRandom().sample
    size = PORT_BLOCKS.step
    for first in sample(PORT_BLOCKS, len(PORT_BLOCKS)):
        with socket.socket() as marker, suppress(OSError):
            marker.bind(("127.0.0.1", first))
            marker.detach()  # The descriptor stays open, and keeps other processes off the block.
            return sample(range(first + 1, first + size), size - 1)
    raise OSError("all test ports are reserved; run fewer test processes at a time")


class Process:
    """A `microos-node` process that a test can query, kill and restart.

    Don't instantiate this class; obtain instances from `Processes`.

    Example:
        >>> with microos.testing.processes(1) as cluster:
        ...     (a,) = cluster.all
        ...     print(a.states())
        ...     a.kill()
        ...     print(a.is_running)
        {'a': 'alive'}
        False
    """

    def __init__(
        self,
        name: str,
        port: int,
        folder: Path,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        cluster: str,
    ) -> None:
        self.name: str = name
        """The node's name."""
        self._cluster = cluster
        self.address: str = f"127.0.0.1:{port}"
        """The `HOST:PORT` that the node listens on."""
        self.data: Path = folder / name
        """The data directory."""
        self.log: Path = folder / f"{name}.log"
        """The file that receives standard output and standard error."""
        self._arguments = arguments
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None
        """The process from the most recent start, which may have exited."""

    def __repr__(self) -> str:
        return f"<Process {self.name} {self.address} {'running' if self.is_running else 'ended'}>"

    # Lifecycle.

    def start(self, *arguments: str) -> None:
        """Start the process, reusing its data directory if it has run before.

        Args:
            arguments: Extra command-line arguments, which aren't reused for later restarts.
        """
        assert not self.is_running, f"{self.name} is already running"
        options = ["--name", self.name, "--bind", self.address, *self._arguments]
        with self.log.open("ab") as log:
            self._process = self.spawn([*options, "--data-dir", self.data, *arguments], log)

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        """Launch and return the subprocess. Override this to run your own application instead.

        Args:
            options: The command-line arguments for the node.
            log: The file to send standard output and standard error to.
        """
        return subprocess.Popen(
            [EXECUTABLE, *options],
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
        """The process ID from the most recent start."""
        assert self._process is not None
        return self._process.pid

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._signal(signal.SIGKILL)
        self.wait()

    def terminate(self, timeout: float = TIMEOUT) -> int:
        """Send SIGTERM, wait for the process to exit, and return its exit status.

        Args:
            timeout: Seconds to wait. Defaults to 30.

        Raises:
            subprocess.TimeoutExpired: If the process is still running after `timeout`.
        """
        self._signal(signal.SIGTERM)
        return self.wait(timeout)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Return a context manager that suspends the process with SIGSTOP during its block."""
        self._signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal(signal.SIGCONT)

    def wait(self, timeout: float = TIMEOUT) -> int:
        """Wait for the process to exit, and return its exit status.

        Args:
            timeout: Seconds to wait. Defaults to 30.

        Raises:
            subprocess.TimeoutExpired: If the process is still running after `timeout`.
        """
        assert self._process is not None
        return self._process.wait(timeout)

    def end(self) -> None:
        """Kill the process if it is running."""
        if self.is_running:
            self.kill()

    def _signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    # Admin operations.

    def _client(self, timeout: float = 5.0) -> ControlClient:
        """Return a control client for this node, to be used as a context manager."""
        return ControlClient(self.address, cluster=self._cluster, timeout=timeout)

    def ask(self, operation: str, /, *, timeout: float = 5.0, **arguments: Any) -> Any:
        """Run an admin operation over a new control connection, and return its result.

        Args:
            operation: The operation's name, such as `config.get`.
            timeout: Seconds to wait for the response. Defaults to 5.
            arguments: The operation's arguments.

        Raises:
            MicroosError: If the node is unreachable or the operation fails.
        """
        with self._client(timeout) as client:
            return client.call(operation, **arguments)

    @contextmanager
    def stream(self, operation: str, /, **arguments: Any) -> Iterator[Iterator[Any]]:
        """Return a context manager that runs a streaming admin operation and iterates over it.

        Args:
            operation: The operation's name, such as `kv.scan`.
            arguments: The operation's arguments.
        """
        with self._client() as client, client.stream(operation, **arguments) as items:
            yield items

    def status(self) -> dict[str, Any]:
        """Return the node's status, as printed by `microos status --json`."""
        status: dict[str, Any] = self.ask("status")
        return status

    def states(self) -> dict[str, str]:
        """Return each member's state as seen by this node, keyed by member name."""
        return {member["name"]: member["state"] for member in self.ask("members")}

    def services(self) -> list[str]:
        """Return the names of the services that this node has discovered."""
        return [row["service"] for row in self.ask("services")]

    def ring(self) -> dict[str, Any]:
        """Return the ring's status, as printed by `microos ring show --json`."""
        ring: dict[str, Any] = self.ask("ring")
        return ring

    def set(
        self, path: str, value: object, *, if_version: int | None = None, timeout: float = 5.0
    ) -> int:
        """Set a config value, and return the document's new version.

        Args:
            path: The document name, optionally followed by a dotted path within it.
            value: The new value.
            if_version: Write only if the document is at this version. By default, the write is
                unconditional.
            timeout: Seconds to wait for the response. Defaults to 5.

        Raises:
            ConflictError: If `if_version` doesn't match.
        """
        response = self.ask(
            "config.set", path=path, value=value, if_version=if_version, timeout=timeout
        )
        return int(response["version"])

    def read(self, path: str, *, latest: bool = True, timeout: float = 5.0) -> dict[str, Any]:
        """Return a config value and its version, as printed by `microos config get --json`.

        Args:
            path: The document name, optionally followed by a dotted path within it.
            latest: Whether the read is linearizable. Defaults to true.
            timeout: Seconds to wait for the response. Defaults to 5.
        """
        state: dict[str, Any] = self.ask("config.get", path=path, latest=latest, timeout=timeout)
        return state

    def log_text(self) -> str:
        """Return everything that the process has logged so far."""
        return self.log.read_text(encoding="utf-8") if self.log.exists() else ""


class Processes:
    """A cluster of `microos-node` processes.

    Use it as a context manager. On exit it kills the processes and, if the block raised an
    exception, prints the last lines of their logs. The `processes` function is a shortcut that also
    starts the nodes.

    Args:
        folder: An existing directory for the data directories and log files.
        environment: Extra environment variables for every process.

    Example:
        >>> from pathlib import Path
        >>> with microos.testing.Processes(Path.cwd()) as cluster:
        ...     (a,) = cluster.form(1)
        ...     print(cluster.leader().name)
        a
    """

    _kind: ClassVar[type[Process]] = Process
    cluster: ClassVar[str] = "local"
    """The cluster name."""

    def __init__(self, folder: Path, **environment: str) -> None:
        self.folder: Path = folder
        """The directory that holds the data directories and log files."""
        self._environment = {**FAST_BOOTSTRAP, **environment}
        self._nodes: dict[str, Process] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if kind is not None:
            print(self.tails())  # pytest shows captured output when a test fails.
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
        """The addresses through which other nodes and clients can join."""
        return tuple(node.address for node in self.all)

    def make(
        self, count: int, *more: str, seeds: int = 5, services: bool = False
    ) -> tuple[Process, ...]:
        """Create nodes named `a`, `b` and so on without starting them, and return all nodes.

        Args:
            count: The number of nodes, at most 26.
            more: Extra command-line options for every node.
            seeds: The number of seed nodes, counting from the first node. The other nodes can't
                become voters until the cluster has been stable for 10 seconds. Defaults to 5.
            services: If true, each node announces a service named `from-<name>`. Defaults to false.
        """
        ports = [free_port() for _ in range(count)]
        join = ",".join(f"127.0.0.1:{port}" for port in ports[:seeds])
        assert count <= len(ascii_lowercase), (
            f"at most {len(ascii_lowercase)} nodes are supported, got {count}"
        )
        for name, port in zip(ascii_lowercase, ports, strict=False):
            service = ("--service", f"from-{name}=1.0") if services else ()
            self.add(name, port, join, *more, *service)
        return self.all

    def add(self, name: str, port: int, join: str, *more: str) -> Process:
        """Create and return one more node, without starting it.

        Args:
            name: The node's name.
            port: The loopback port to listen on, for example from `free_port`.
            join: The seed addresses, separated by commas.
            more: Extra command-line options.
        """
        arguments = ["--cluster", self.cluster, "--join", join, *more]
        node = self._kind(name, port, self.folder, arguments, self._environment, self.cluster)
        self._nodes[name] = node
        return node

    def form(
        self, count: int, *more: str, seeds: int = 5, services: bool = False
    ) -> tuple[Process, ...]:
        """Create and start nodes, wait until they form a cluster, and return all nodes.

        Args:
            count: The number of nodes, at most 26.
            more: Extra command-line options for every node.
            seeds: The number of seed nodes, counting from the first node. Defaults to 5.
            services: If true, each node announces a service named `from-<name>`. Defaults to false.

        Raises:
            AssertionError: If the cluster doesn't form in time.
        """
        for node in self.make(count, *more, seeds=seeds, services=services):
            node.start()
        self.wait_until_formed()
        return self.all

    def wait_until_formed(self, voters: int | None = None) -> None:
        """Wait until all running nodes are ready and agree on the members, voters and leader.

        Args:
            voters: The number of voters to expect. Defaults to the largest of 1, 3 and 5 that
                doesn't exceed the number of running nodes.

        Raises:
            AssertionError: If the cluster doesn't form in time.
        """
        running = self.running
        names = sorted(node.name for node in running)
        if voters is None:
            voters = {1: 1, 2: 1, 3: 3, 4: 3}.get(len(names), 5)
        for node in running:
            eventually(
                partial(self._is_formed, node, names, voters), f"{node} sees the complete cluster"
            )
        self.leader()

    @staticmethod
    def _is_formed(node: Process, names: list[str], voters: int) -> bool:
        status = node.status()
        alive = sorted(name for name, state in node.states().items() if state == "alive")
        if not (status["ready"] and status["leader"] and alive == names):
            return False
        return len(status["voters"]) == voters and all(name in names for name in status["voters"])

    def leader(self) -> Process:
        """Return the leader once all running nodes agree on it."""

        def agreed() -> Process | None:
            statuses = [node.status() for node in self.running]
            opinions = {(status["leader"], status["raft_term"]) for status in statuses}
            if len(opinions) != 1:
                return None
            name, _ = opinions.pop()
            return self._nodes.get(name)

        leader = eventually(agreed, "all running nodes agree on a leader")
        assert leader is not None
        return leader

    def followers(self) -> tuple[Process, ...]:
        """Return the running nodes other than the leader."""
        leader = self.leader()
        return tuple(node for node in self.running if node is not leader)

    def tails(self) -> str:
        """Return the last 40 lines of each node's log."""
        return "\n".join(
            f"--- {node.log} ({'running' if node.is_running else 'ended'})\n"
            + "\n".join(node.log_text().splitlines()[-TAIL:])
            for node in self.all
        )


@contextmanager
def processes(size: int, *options: str) -> Iterator[Processes]:
    """Return a context manager that runs a cluster of `microos-node` processes on loopback.

    On entry, the context manager waits for the cluster to form and returns a `Processes` object. On
    exit, the processes are killed and their data is deleted.

    Args:
        size: The number of nodes, at most 26.
        options: Extra command-line options for every node.
    """
    with TemporaryDirectory(prefix="microos-") as folder, Processes(Path(folder)) as nodes:
        nodes.form(size, *options)
        yield nodes
