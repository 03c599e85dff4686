"""Helpers for running real `microos-node` processes in a cluster with its own label."""

import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from microos.errors import MicroosError, UnavailableError
from microos.testing import _daemons as daemons
from microos.testing._daemons import EXECUTABLE, TIMEOUT, Process, eventually, free_port

__all__ = ["TIMEOUT", "Process", "Processes", "eventually", "free_port", "suspend"]

CLUSTER = "proc"


WITHOUT_LINUX = {"PYTHONPATH": str(Path(__file__).with_name("without_linux"))}
"""The environment in which a Python process lacks the interfaces that macOS lacks."""


def suspend(pid: int) -> None:
    """Send SIGSTOP, and wait until it has taken effect. Without /proc, this can't wait.

    The signal stops one thread when that is next scheduled, and only then the others. On a busy
    machine, they can serve requests for a long time after `kill` has returned.
    """
    os.kill(pid, signal.SIGSTOP)

    def is_stopped(thread: Path) -> bool:
        try:
            fields = (thread / "stat").read_text().rpartition(")")[2].split()
        except OSError:  # It has exited.
            return True
        return fields[0] in "TZ"

    threads = Path(f"/proc/{pid}/task")
    eventually(lambda: all(map(is_stopped, threads.glob("*"))), f"process {pid} has stopped")


class Processes(daemons.Processes):
    """The nodes of one cluster. Leaving the `with` block kills them."""

    cluster = CLUSTER


def persistently[T](attempt: Callable[[], T], what: str, *, timeout: float = TIMEOUT) -> T:
    """Retry `attempt()` until it stops raising `MicroosError`, and return its result."""
    return eventually(lambda: (attempt(),), what, timeout=timeout)[0]


def run_node(
    *arguments: str, environment: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a `microos-node` that is expected to exit on its own."""
    return subprocess.run(
        [EXECUTABLE, *arguments],
        env={**os.environ, **(environment or {})},
        text=True,
        capture_output=True,
        timeout=TIMEOUT,
        check=False,
    )


def set_version(node: Process, path: str, value: object, version: int, *, timeout: float) -> bool:
    """Write `value` as the given version of the document at `path`, and return whether it stuck.

    This is idempotent: if an earlier attempt with an uncertain outcome succeeded, the version
    already exists and its stored value equals `value`.
    """
    try:
        return node.set(path, value, if_version=version - 1, timeout=timeout) == version
    except UnavailableError:
        return False
    except MicroosError:
        found = node.read(path, timeout=timeout)
        return bool(found["version"] == version and found["value"] == value)


@contextmanager
def held(
    node: Process, name: str, *, ttl: float = 15.0, wait: float = 30.0, elect: bool = False
) -> Iterator[int]:
    """Hold a lock or a leadership on `node` during the block, and yield the fencing token."""
    ask: dict[str, Any] = {"name": name, "ttl": ttl, "wait": wait, "elect": elect}
    with node._client() as client, client.stream("lock", **ask) as grants:
        yield int(next(grants)["token"])
