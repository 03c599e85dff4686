"""A command that runs under a lock receives signals, and is terminated if the node is suspended."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from tempfile import TemporaryDirectory
from typing import Any, cast

import pytest

from microos._admin.control.client import ControlClient
from microos._cli import lock
from microos._cli.process_tree import ProcessTree
from microos.errors import UnavailableError
from tests.support.admin_messages import Item

NO_CONNECTION = 2
"""A file descriptor that is always open, in place of a connection's."""


class SilentStream:
    """A stream that yields nothing until it is cancelled."""

    def __init__(self) -> None:
        self._over = threading.Event()

    def __iter__(self) -> SilentStream:
        return self

    def __next__(self) -> Any:
        self._over.wait()
        raise StopIteration

    def cancel(self) -> None:
        self._over.set()


@pytest.mark.slow
def test_a_signal_before_the_command_starts_is_forwarded(monkeypatch: pytest.MonkeyPatch) -> None:
    popen = subprocess.Popen

    def start(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        if command[0] == "sleep":
            os.kill(os.getpid(), signal.SIGTERM)
        return popen(command, **options)

    monkeypatch.setattr(subprocess, "Popen", start)

    code = lock._run(["sleep", "60"], {}, cast(Any, SilentStream()), NO_CONNECTION)

    assert code == 128 + signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


KILLED_AT_THE_START = f"""
import os, signal, subprocess
from microos._cli import lock

class Popen(subprocess.Popen):
    def __init__(self, command, **options):
        super().__init__(command, **options)
        if command[0] == "sh":
            os.kill(os.getpid(), signal.SIGKILL)

subprocess.Popen = Popen
lock._run(["sh", "-c", "sleep 10 && echo survived"], dict(), None, {NO_CONNECTION})
"""


@pytest.mark.proc
def test_a_command_is_guarded_from_the_moment_that_it_starts() -> None:
    ended = subprocess.run([sys.executable, "-c", KILLED_AT_THE_START], capture_output=True)

    assert ended.returncode == -signal.SIGKILL
    assert ended.stdout == b""


def test_the_command_does_not_get_the_cluster_secret(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MICROOS_SECRET", "hunter2")

    code = lock._run(
        ["env"], {"MICROOS_FENCING_TOKEN": "7"}, cast(Any, SilentStream()), NO_CONNECTION
    )

    printed = capfd.readouterr().out
    assert (code, "MICROOS_FENCING_TOKEN=7" in printed, "hunter2" in printed) == (0, True, False)


def test_a_command_that_the_system_hides_still_gets_sigterm_first() -> None:
    lost = SilentStream()
    lost.cancel()

    with subprocess.Popen(["sleep", "60"]) as process:
        lock._LockWatcher(cast(Any, lost), process, ProcessTree({})).run()

    assert process.returncode == -signal.SIGTERM


@pytest.mark.slow
def test_the_command_exits_before_the_lock_of_a_suspended_node_is_free() -> None:
    ttl = 4.0
    with (
        TemporaryDirectory(prefix="microos-") as directory,
        socket.create_server(f"{directory}/socket", family=socket.AF_UNIX) as server,
    ):

        def grant_and_hang() -> None:
            connection, _ = server.accept()
            grant = Item(1, {"name": "ledger", "token": 7})
            connection.sendall(bytes(grant))
            connections.append(connection)

        connections: list[socket.socket] = []
        threading.Thread(target=grant_and_hang, daemon=True).start()
        started = time.monotonic()
        with (
            ControlClient(server.getsockname(), cluster="local", timeout=5.0) as client,
            pytest.raises(UnavailableError),
        ):
            lock.hold(client, "ledger", ["sleep", "60"], ttl=ttl, wait=None)

        assert time.monotonic() - started < ttl
        connections[0].close()
