"""A machine under test: a network namespace, a small in-memory disk, a wall clock and workers.

All of this is created inside the namespaces of `isolation.py` and disappears with them.
"""

import os
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from tempfile import NamedTemporaryFile
from time import monotonic

import msgspec
import trio

from microos._hosting.workers.siblings import live_processes
from tests.system.chaos.history import Recorder
from tests.system.chaos.plan import Topology
from tests.system.chaos.worker import Command, Request, Response, WorkerConfig

STOPPING = 120.0
"""Seconds after which a worker that is shutting down is killed."""

DISK = "64m"

ROOT = Path(__file__).parents[3]


@dataclass(kw_only=True)
class Run:
    """The state that all machines of a cluster share."""

    topology: Topology
    seed: int
    secret: str
    folder: Path
    """Holds the history and the logs."""
    recorder: Recorder
    nursery: trio.Nursery
    """Runs the tasks that monitor the processes."""
    store: int = 1
    """The generation of the in-memory buckets, which every outage increments."""
    has_failed: bool = False
    """Whether the cluster is in an unknown state, in which another fault could destroy data."""

    @property
    def history(self) -> Path:
        return self.folder / "history.jsonl"


class Machine:
    """The workers that share a data directory, and the disk, which survives their restarts."""

    def __init__(self, run: Run, number: int) -> None:
        self.number = number
        self.name = f"n{number}"
        self.is_member = number < run.topology.members
        self._run = run
        self._ballasts = 0

        folder = Path("/run", run.topology.name, self.name)
        self._disk = folder / "disk"
        self._disk.mkdir(parents=True)
        subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={DISK}", "tmpfs", self._disk], check=True
        )
        self._data_dir = self._disk / "data"

        self.clock = folder / "clock"
        """The file that `clock/sitecustomize.py` reads."""
        self.clock.write_bytes(struct.pack("q", 0))

        self.workers = [Worker(run, self, index) for index in range(run.topology.workers)]

    def settings(self) -> dict[str, object]:
        topology = self._run.topology
        settings: dict[str, object] = {
            **topology.settings,
            "cluster": "chaos",
            "name": self.name,
            "bind": f"{host(self.number)}:7946-7966",
            "seeds": [f"{host(number)}:7946" for number in range(topology.members)],
            "secret": self._run.secret,
        }
        if self.is_member:
            settings["data_dir"] = str(self._data_dir)
        else:
            settings["client"] = True
        return settings

    async def start(self) -> None:
        """Start the workers that aren't running, with whatever data is on the disk."""
        # Workers restart on a full disk, but rightly exit if they can't create a data directory.
        while self._ballasts and not self._data_dir.exists():  # noqa: ASYNC110
            await trio.sleep(0.1)
        for worker in self.workers:
            if not worker.is_running:
                await worker.start()

    def _signal_companions(self, number: signal.Signals, *roles: str) -> None:
        for each in live_processes(self._data_dir):
            if each.role in roles:
                with suppress(ProcessLookupError):
                    os.kill(each.pid, number)

    def kill_agent(self) -> None:
        self.record_loss(monotonic())
        self._signal_companions(signal.SIGKILL, "agent")

    async def kill(self) -> None:
        """Kill all processes, as a power cut does. The workers go first, or they would react."""
        self.record_loss(monotonic())
        for worker in self.workers:
            await worker.end(signal.SIGKILL)
        while live_processes(self._data_dir):
            self._signal_companions(signal.SIGKILL, "agent", "runner")
            await trio.sleep(0.1)

    def record_loss(self, time: float) -> None:
        """Record that this machine has lost its in-memory replicas without handing them over."""
        if self.is_member:
            key = f"store/{self._run.store}"
            self._run.recorder.record("loss", key, value=self.name, begun=time)

    def lose_data(self) -> None:
        if self.is_member and not self._run.has_failed:
            shutil.rmtree(self._data_dir)

    @contextmanager
    def full_disk(self) -> Iterator[None]:
        """Fill the disk while the block runs."""
        self._ballasts += 1
        with NamedTemporaryFile(dir=self._disk, buffering=0) as ballast:
            for size in (1 << 20, 1 << 12):
                with suppress(OSError):
                    while ballast.write(bytes(size)) == size:
                        pass
            yield
        self._ballasts -= 1

    @contextmanager
    def wrong_clock(self, seconds: int) -> Iterator[None]:
        """Shift the wall clock of this machine's processes while the block runs."""
        self._step_clock(seconds)
        yield
        self._step_clock(-seconds)

    def _step_clock(self, seconds: int) -> None:
        # The workers have mapped the file, so it must not be truncated or replaced.
        with self.clock.open("r+b") as file:
            [shift] = struct.unpack("q", file.read())
            file.seek(0)
            file.write(struct.pack("q", shift + seconds))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend the nodes while the block runs. The children that run their tasks continue."""
        for worker in self.workers:
            worker.send_signal(signal.SIGSTOP)
        self._signal_companions(signal.SIGSTOP, "agent", "runner")
        yield
        self._signal_companions(signal.SIGCONT, "agent", "runner")
        for worker in self.workers:
            worker.send_signal(signal.SIGCONT)

    @contextmanager
    def paused_agent(self) -> Iterator[None]:
        self._signal_companions(signal.SIGSTOP, "agent")
        yield
        self._signal_companions(signal.SIGCONT, "agent")


class Worker:
    """One of a machine's processes (`worker.py`), across its restarts."""

    def __init__(self, run: Run, machine: Machine, index: int) -> None:
        self.name = f"{machine.name}{'abcdefgh'[index]}"
        self._run = run
        self._machine = machine
        self._number = machine.number * run.topology.workers + index
        self._log = run.folder / f"{self.name}.log"
        self._starts = 0
        self._process: trio.Process | None = None
        self._ending: trio.Process | None = None
        """The last process that was told to exit."""
        self._request_numbers = count(1)
        self._unread = b""

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        run = self._run
        self._starts += 1
        self._unread = b""
        config = WorkerConfig(
            number=self._number,
            workers=run.topology.machines * run.topology.workers,
            backend="trio" if self._number % 4 == 0 else "asyncio",
            store=run.store,
            seed=f"{run.seed} {self.name} {self._starts}",
            settings=self._machine.settings(),
        )
        environment = {
            **{key: value for key, value in os.environ.items() if not key.startswith("MICROOS_")},
            "PYTHONPATH": str(Path(__file__).parent / "clock"),
            "CHAOS_CLOCK": str(self._machine.clock),
            "CHAOS_HISTORY": str(run.history),
            "CHAOS_WORKER": self.name,
        }
        command = [
            sys.executable,
            "-m",
            "tests.system.chaos.worker",
            msgspec.json.encode(config).decode(),
        ]
        with self._log.open("ab") as log:
            self._process = await trio.lowlevel.open_process(
                ["nsenter", f"--net=/run/netns/{self._machine.name}", *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=ROOT,
                env=environment,
            )
        run.nursery.start_soon(self._watch, self._process)

    async def _watch(self, process: trio.Process) -> None:
        status = await process.wait()
        if process is not self._ending:
            self._machine.record_loss(monotonic())
            self._fail(f"exited on its own with status {status}")

    def send_signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def end(self, number: signal.Signals, *, must_succeed: bool = False) -> None:
        """Send a signal and wait for the process to exit, with status 0 if `must_succeed`."""
        process = self._process
        if process is None or not self.is_running:
            return
        self._ending = process
        signalled_at = monotonic()
        process.send_signal(number)
        with trio.move_on_after(STOPPING):
            await process.wait()
        if process.returncode is None:
            self._fail(f"was still running {STOPPING:g} s after {number.name}")
            process.kill()
            await process.wait()
        elif process.returncode and must_succeed:
            self._fail(f"exited with status {process.returncode} after {number.name}")
        if process.returncode and number != signal.SIGKILL:  # The handover has failed.
            self._machine.record_loss(signalled_at)

    def _fail(self, problem: str) -> None:
        self._run.has_failed = True
        error = f"{self.name} {problem}; see {self._log}"
        self._run.recorder.record("crash", f"process/{self.name}", error=error)

    async def send(self, command: Command, deadline: float, task_ids: Sequence[str] = ()) -> int:
        """Send a request if the process is running, and return its number."""
        request = Request(next(self._request_numbers), command, deadline, list(task_ids))
        if self._process is not None and self._process.stdin is not None:
            with suppress(trio.BrokenResourceError):
                await self._process.stdin.send_all(msgspec.json.encode(request) + b"\n")
        return request.number

    async def request(self, command: Command, deadline: float, task_ids: Sequence[str]) -> str:
        """Run a command, and return what went wrong, or an empty string."""
        number = await self.send(command, deadline, task_ids)
        assert self._process is not None
        assert self._process.stdout is not None
        while more := await self._process.stdout.receive_some():
            *lines, self._unread = (self._unread + more).split(b"\n")
            for line in lines:
                response = msgspec.json.decode(line, type=Response)
                if response.number == number:
                    return response.problem
        return "the worker has exited"


def host(number: int) -> str:
    return f"10.0.0.{number + 1}"
