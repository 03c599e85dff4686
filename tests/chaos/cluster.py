"""Five members and two clients, each with its own network namespace and a small in-memory disk.

All of this is created inside the namespaces of `isolation.py` and disappears with them. A fault is
a context manager and lasts while its block runs.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from time import monotonic

import msgspec
import trio

from microos._security.keyring import format_key
from microos.errors import UnavailableError
from tests.chaos.bridge import Bridge
from tests.chaos.history import Recorder
from tests.chaos.plan import MEMBERS, NODES, Fault
from tests.chaos.worker import WorkerConfig

RECOVERY = 30.0
"""Seconds after the faults end by which all operations must work again."""

REPLACEMENT = 60.0
"""Additional seconds allowed for replacing lost replicas and voters."""

STOPPING = 60.0
"""Seconds allowed for a graceful shutdown."""

DISK = "64m"

LOSS = 20
"""Percentage of packets that the `loss` fault drops."""

ROOT = Path(__file__).parents[2]

SETTINGS = {"cluster": "chaos", "raft": {"dead_after": 10.0}}


class Machine:
    """A node and its disk, which survives restarts."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.number = number
        self._cluster = cluster
        self._starts = 0
        self._process: trio.Process | None = None
        self._disk = Path(f"/run/disks/n{number}")
        self._disk.mkdir(parents=True)
        cluster.bridge.run(f"mount -t tmpfs -o size={DISK} tmpfs {self._disk}")

    async def start(self) -> None:
        """Start the node with whatever data is on its disk."""
        cluster = self._cluster
        self._starts += 1
        settings: dict[str, object] = {
            **SETTINGS,
            "name": f"n{self.number}",
            "bind": f"{host(self.number)}:7946",
            "seeds": [f"{host(node)}:7946" for node in range(MEMBERS)],
            "secret": cluster.secret,
        }
        if self.number < MEMBERS:
            settings["data_dir"] = str(self._disk / "data")
        else:
            settings["client"] = True
        start = WorkerConfig(
            number=self.number,
            nodes=NODES,
            starts=self._starts,
            backend="trio" if self.number < MEMBERS // 2 else "asyncio",
            store=cluster.store,
            seed=cluster.seed,
            history=str(cluster.history),
            settings=settings,
        )
        command = [sys.executable, "-m", "tests.chaos.worker", msgspec.json.encode(start).decode()]
        with cluster.log_of(self.number).open("ab") as log:
            self._process = await trio.lowlevel.open_process(
                ["nsenter", f"--net=/run/netns/n{self.number}", *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=ROOT,
            )
        cluster.nursery.start_soon(self._watch, self._process)

    async def _watch(self, process: trio.Process) -> None:
        """Record a crash if the process exits unexpectedly."""
        code = await process.wait()
        if process is self._process:
            error = f"exit status {code}; see {self._cluster.log_of(self.number)}"
            self._cluster.recorder.record("crash", f"cluster/n{self.number}", error=error)

    async def end(self, number: signal.Signals, *, must_succeed: bool = False) -> None:
        """Send a signal and wait for the process to exit, with status 0 if `must_succeed`."""
        process, self._process = self._process, None
        if process is None:
            return
        process.send_signal(number)
        with trio.move_on_after(STOPPING):
            await process.wait()
        if process.returncode is None:
            error = f"still running {STOPPING:g} s after {number.name}"
            self._cluster.recorder.record("crash", f"cluster/n{self.number}", error=error)
            process.kill()
            await process.wait()
        elif must_succeed and process.returncode:
            error = f"exit status {process.returncode} after {number.name}"
            self._cluster.recorder.record("crash", f"cluster/n{self.number}", error=error)

    def signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def lose_data(self) -> None:
        shutil.rmtree(self._disk / "data", ignore_errors=True)  # Clients have none.

    @contextmanager
    def full_disk(self) -> Iterator[None]:
        """Fill the disk while the block runs."""
        with NamedTemporaryFile(dir=self._disk, buffering=0) as ballast:
            for size in (1 << 20, 1 << 12):
                with suppress(OSError):
                    while ballast.write(bytes(size)) == size:
                        pass
            yield

    async def send(self, *words: object) -> bool:
        """Send a line to the worker, and return False if that failed."""
        if self._process is None or self._process.stdin is None:
            return False
        try:
            await self._process.stdin.send_all(" ".join(map(str, words)).encode() + b"\n")
        except trio.BrokenResourceError:
            return False
        return True

    async def request(self, *words: object) -> str:
        """Send a line to the worker and return its response."""
        process = self._process
        if process is None or process.stdout is None or not await self.send(*words):
            return "the node is not running"
        response = b""
        while not response.endswith(b"\n"):
            more = await process.stdout.receive_some()
            if not more:
                return "the node exited without responding"
            response += more
        return response.decode().strip()


class Cluster:
    """The machines under test.

    Args:
        folder: Directory for the history and the logs.
        nursery: Runs the tasks that monitor the processes.
    """

    def __init__(self, folder: Path, recorder: Recorder, seed: int, nursery: trio.Nursery) -> None:
        self.seed = seed
        self.nursery = nursery
        self.history = folder / "history.jsonl"
        self.recorder = recorder
        self.secret = format_key(os.urandom(32))
        self.store = 1
        self._folder = folder
        self.bridge = Bridge(prefix=())
        for node in range(NODES):
            self.bridge.attach(f"n{node}", f"{host(node)}/24")
        self._machines = [Machine(self, number) for number in range(NODES)]

    def log_of(self, number: int) -> Path:
        return self._folder / f"n{number}.log"

    async def start(self, *nodes: int) -> None:
        for node in nodes or range(NODES):
            await self._machines[node].start()

    async def end(self, number: signal.Signals, *nodes: int, must_succeed: bool = False) -> None:
        """Signal several nodes concurrently and wait for them to exit."""
        async with trio.open_nursery() as nursery:
            for node in nodes:
                end = partial(self._machines[node].end, must_succeed=must_succeed)
                nursery.start_soon(end, number)

    async def inject(self, fault: Fault) -> None:
        """Inject a fault, and undo it when its duration is over."""
        await trio.sleep(fault.after)
        with self.recorder.attempt("fault", "faults", value=str(fault)):
            async with self._fault(fault):
                await trio.sleep(fault.seconds)

    @asynccontextmanager
    async def _fault(self, fault: Fault) -> AsyncIterator[None]:
        nodes = fault.nodes
        others = [node for node in range(NODES) if node not in nodes]
        machines = [self._machines[node] for node in nodes]
        match fault.kind:
            case "split":
                with self.bridge.dropping(_between(nodes, others, both=True)):
                    yield
            case "deaf":
                with self.bridge.dropping(_between(others, nodes)):
                    yield
            case "bridge":
                with self.bridge.dropping(_between(nodes[1:], others, both=True)):
                    yield
            case "loss":
                with self.bridge.dropping(f"numgen random mod 100 < {LOSS}"):
                    yield
            case "pause":
                for machine in machines:
                    machine.signal(signal.SIGSTOP)
                yield
                for machine in machines:
                    machine.signal(signal.SIGCONT)
            case "disk":
                with ExitStack() as stack:
                    for machine in machines:
                        stack.enter_context(machine.full_disk())
                    # A node notices the full disk only when its log needs a new segment.
                    await self._machines[others[0]].send("write")
                    yield
            case "kill" | "replace" | "restart" | "outage":
                await self.end(
                    signal.SIGTERM if fault.kind == "restart" else signal.SIGKILL, *nodes
                )
                if fault.kind == "replace":
                    machines[0].lose_data()
                if fault.kind == "outage":
                    self.store += 1
                    # Keys include the store generation, so the clients must restart too.
                    nodes = tuple(range(NODES))
                    await self.end(signal.SIGKILL, *others)
                yield
                await self.start(*nodes)
            case "rollout":
                for machine in (*machines, *self._machines[MEMBERS:]):
                    await machine.end(signal.SIGTERM, must_succeed=True)
                    machine.lose_data()
                    await machine.start()
                    await self._require(machine, "ready")
                yield
            case "scale_in":
                await self.end(signal.SIGTERM, *nodes, must_succeed=True)
                yield
                await self.start(*nodes)
            case _:
                raise ValueError(f"unknown kind of fault: {fault.kind}")

    async def recover(self) -> None:
        """Wait until operations succeed and replicas are restored, and record the time taken."""
        async with trio.open_nursery() as nursery:
            for machine in self._machines:
                nursery.start_soon(self._require, machine, "check")

    async def audit(self) -> None:
        """Stop the workload, wait for the consumers to catch up, and record the retained events."""
        for machine in self._machines:
            await self._require(machine, "stop")
        await self._require(self._machines[-1], "audit")

    async def _require(self, machine: Machine, command: str) -> None:
        """Run a command of `worker.py`, and record whether it succeeded in time."""
        with self.recorder.attempt("recover", f"cluster/n{machine.number}"):
            problem = "no response"
            with trio.move_on_after(RECOVERY + REPLACEMENT + 10.0):
                problem = await machine.request(command, monotonic() + RECOVERY, REPLACEMENT)
            if problem:
                raise UnavailableError(f"`{command}` failed: {problem}")


def host(node: int) -> str:
    return f"10.0.0.{node + 1}"


def _between(senders: Sequence[int], receivers: Sequence[int], *, both: bool = False) -> str:
    """Return an nftables expression that matches packets from `senders` to `receivers`."""
    pairs = [(sender, receiver) for sender in senders for receiver in receivers]
    pairs += [(receiver, sender) for sender, receiver in pairs if both]
    elements = ", ".join(f"n{sender} . n{receiver}" for sender, receiver in pairs)
    return f"iifname . oifname {{ {elements} }}"
