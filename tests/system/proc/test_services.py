"""RPC, the KV store and config on real nodes during restarts, key rotation and crashes.

These tests repeat some of the simulated acceptance tests with real sockets and files.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any, ClassVar

import pytest

from microos import errors
from microos._base import limits
from microos._base.security.keyring import format_key
from microos.errors import LimitError
from tests.support.processes import (
    TIMEOUT,
    Process,
    Processes,
    eventually,
    free_port,
    held,
    persistently,
)

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.system]

ROOT = Path(__file__).parents[3]

RATE = 20
"""Background calls per second from each node."""

OLD_KEY = format_key(b"a" * 32)
NEW_KEY = format_key(b"b" * 32)


class Worker(Process):
    """A node that runs `tests/system/proc/worker.py`."""

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [sys.executable, "-m", "tests.system.proc.worker", *options],
            env={**os.environ, **self._environment},
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
        )

    def do(self, operation: str, *arguments: object) -> Any:
        """Call a method in the worker process and return its result.

        Raises:
            MicroosError: Re-raised from the worker.
        """
        assert self._process is not None
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps([operation, *arguments]).encode() + b"\n")
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        assert line, f"{self} exited without responding to {operation}"
        response = json.loads(line)
        if "error" in response:
            raise getattr(errors, response["error"])(response["message"], reason=response["reason"])
        return response["result"]

    def wait(self, timeout: float = TIMEOUT) -> int:
        status = super().wait(timeout)
        assert self._process is not None
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            pipe.close()
        return status


class Workers(Processes):
    """A cluster of workers."""

    _kind: ClassVar[type[Process]] = Worker

    @property
    def workers(self) -> tuple[Worker, ...]:
        return tuple(node for node in self.all if isinstance(node, Worker))

    def ready(self, *serving: str) -> None:
        """Wait until the cluster has formed and every worker sees the instances `serving`."""
        self.wait_until_formed()
        self.wait_for_instances(*serving)

    def wait_for_instances(self, *serving: str) -> None:
        """Wait until every worker is ready and sees the instances `serving`."""
        for worker in self.workers:
            if worker.is_running:
                assert worker.do("ready")
                sees = partial(lambda worker: worker.do("instances") == sorted(serving), worker)
                eventually(sees, f"{worker} sees the instances {serving}")


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    """Three workers, each of which has only the one before it as its seed. The last one serves."""
    with Workers(tmp_path_factory.mktemp("chain")) as workers:
        seed = ""
        for name in "abc":
            service = ("--service", "work") if name == "c" else ()
            worker = workers.add(name, free_port(), seed, *service)
            worker.start()
            persistently(worker.status, f"{name} responds")
            seed = worker.address
        workers.wait_for_instances("c")
        yield workers


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[Workers]:
    """Three voters that all serve. Their cluster secret is in the file `secret`."""
    secret = tmp_path / "secret"
    secret.write_text(OLD_KEY)
    secret.chmod(0o600)
    with Workers(tmp_path) as workers:
        for worker in workers.make(3, "--secret-file", str(secret), "--service", "work"):
            worker.start()
        workers.ready("a", "b", "c")
        yield workers


def test_bodies_and_events_reach_a_node_with_another_seed(chain: Workers) -> None:
    a, _, c = chain.workers

    assert c.do("listen", "order.*")
    for number in range(3):
        assert a.do("publish", "order.placed", number)
    eventually(lambda: c.do("received") == [0, 1, 2], "all events have arrived once")

    for size in (0, 1, *range(limits.RPC_CHUNK - 8, limits.RPC_CHUNK + 4), limits.MIB):
        assert a.do("body", size)
    lost = a.status()["counters"].get("links.lost", 0)
    assert a.do("body", 16 * limits.MIB)
    assert a.do("stream", 20_000) == 2 * sum(range(20_000))
    for size in (limits.RPC_BODY_MAX, 20 * limits.MIB):
        with pytest.raises(LimitError) as rejected:
            a.do("body", size)
        assert rejected.value.reason == "size"
        assert a.do("body", 1)
    assert a.status()["counters"].get("links.lost", 0) == lost


def test_cancelled_call_cancels_its_handler(chain: Workers) -> None:
    a, _, c = chain.workers

    assert a.do("cancel")

    eventually(lambda: c.do("running") == 0, "the handler has stopped")


def test_calls_reach_a_node_after_a_restart_even_if_it_was_stopped(chain: Workers) -> None:
    a, _, c = chain.workers
    assert a.do("call", 1) == ["c", 1]

    c.kill()
    c.start()
    assert c.do("ready")
    for number in range(2, 20):
        assert a.do("call", number) == ["c", number]

    # A suspended process keeps its link after being declared dead, until its successor replaces it.
    eventually(lambda: a.states()["c"] == "alive", "a sees c alive")
    c._signal(signal.SIGSTOP)
    eventually(lambda: a.states()["c"] == "dead", "a declares c dead", timeout=2 * TIMEOUT)
    c.kill()
    c.start()
    chain.wait_for_instances("c")
    assert a.do("call", 20) == ["c", 20]


def test_key_rotation_and_a_rolling_restart_fail_no_call_and_lose_no_data(workers: Workers) -> None:
    for number in range(50):
        workers.workers[number % 3].do("put", f"key-{number}", number)
    version = workers.all[0].set("limits", "as before")
    for worker in workers.workers:
        worker.do("begin", RATE)

    for keys in (f"{OLD_KEY},{NEW_KEY}", f"{NEW_KEY},{OLD_KEY}", NEW_KEY):
        (workers.folder / "secret").write_text(keys)
        for worker in workers.workers:
            assert worker.do("end") == []
            assert worker.terminate() == 0
            worker.start()
            workers.wait_for_instances("a", "b", "c")
            worker.do("begin", RATE)
            wait_for_calls(workers)

    a = workers.all[0]
    plain = workers.add("p", free_port(), a.address)
    plain.start()
    eventually(lambda: a.status()["counters"].get("links.plain"), "a has rejected p")
    assert plain.states() == {"p": "alive"}
    assert sorted(a.states()) == ["a", "b", "c"]

    for worker in workers.workers[:3]:
        assert worker.do("end") == []
        assert [worker.do("get", f"key-{number}") for number in range(50)] == list(range(50))
        found = worker.read("limits")
        assert (found["value"], found["version"]) == ("as before", version)


def wait_for_calls(workers: Workers) -> None:
    """Wait until every worker has made a few more of its periodic calls."""
    targets = {worker: worker.do("made") + 3 for worker in workers.workers}
    eventually(
        lambda: all(worker.do("made") >= target for worker, target in targets.items()),
        "the calls continue",
    )


@pytest.mark.linux("/proc")
def test_all_features_work_after_the_leader_is_killed(workers: Workers) -> None:
    ports = {int(worker.address.rpartition(":")[2]) for worker in workers.all}
    for worker in workers.workers:
        assert foreign_sockets(worker.pid, ports) == []
    victim = workers.leader()
    rest = [worker for worker in workers.workers if worker is not victim]

    victim.kill()

    token = 0
    for value, worker in enumerate(rest):
        assert worker.do("call", value)[1] == value
        worker.do("put", "key", value)
        version = worker.set("limits", value)
        with held(worker, "ledger") as granted:
            assert granted > token
            token = granted
        for other in rest:
            assert other.do("get", "key") == value
            found = other.read("limits")
            assert (found["value"], found["version"]) == (value, version)
    workers.wait_for_instances(*(worker.name for worker in rest))
    assert [worker.states()[victim.name] for worker in rest] == ["dead", "dead"]


def foreign_sockets(pid: int, ports: set[int]) -> list[str]:
    """Return a process's sockets, except those connected to `ports` on loopback."""
    inodes: dict[str, None] = {}
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        kind, _, inode = os.readlink(descriptor).partition("socket:")
        if inode and not kind:
            inodes[inode.strip("[]")] = None
    found = []
    for kind in ("tcp", "udp", "tcp6", "udp6"):
        for line in Path(f"/proc/{pid}/net/{kind}").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[9] not in inodes:
                continue
            local, remote = (address.split(":") for address in fields[1:3])
            is_unconnected = int(remote[1], 16) == 0
            is_known = int(local[1], 16) in ports or int(remote[1], 16) in ports
            is_loopback = local[0] == "0100007F" and (is_unconnected or remote[0] == "0100007F")
            if not (is_known and is_loopback):
                found.append(line)
    return found
