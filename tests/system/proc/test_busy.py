"""Calls survive a callee that holds the GIL or is suspended. The callee runs this module too."""

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import microos
from microos import blocking
from microos._base import limits
from microos._kernel.net import resumption
from tests.support.processes import TIMEOUT, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

solver = microos.Service("solver")


@solver.rpc
def solve(how: str) -> Iterator[str]:
    yield "started"
    os.read(0, 1)  # The node's thread needs the GIL until the caller has received that item.
    if how == "gil":
        ctypes.PyDLL(None).getchar()  # Unlike CDLL, PyDLL keeps the GIL during the call.
    else:
        sys.stdin.read(1)
    yield "solved"


@solver.rpc
def measure(body: bytes) -> int:
    return len(body)


@pytest.mark.guarantee("calls", "Busy processes")
@pytest.mark.parametrize("how", ["gil", "sigstop"])
def test_calls_in_flight_survive_a_dead_verdict_and_missed_keepalives(
    how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resumption, "IDLE_BEFORE_KEEPALIVE", 0.2)
    monkeypatch.setattr(resumption, "KEEPALIVE_WAIT", 0.5)
    with blocking.open(settings=microos.Settings.local()) as node, ThreadPoolExecutor() as pool:
        command = [sys.executable, "-m", __name__, node.address]
        with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as child:
            assert child.stdin is not None
            try:
                eventually(lambda: node.discovery.instances("solver"), "the solver joins")
                stream = node.call(solve, how)
                assert next(stream) == "started"
                child.stdin.write(b"x")
                if how == "sigstop":
                    child.send_signal(signal.SIGSTOP)
                else:
                    time.sleep(0.2)
                # It overfills the socket buffers, which must not look like a vanished host.
                body = bytes(8 * limits.MIB)
                upload = pool.submit(lambda: node.call(measure, body, timeout=TIMEOUT))

                eventually(lambda: not node.discovery.instances("solver"), "gossip's verdict")
                time.sleep(4 * resumption.KEEPALIVE_WAIT)
                child.send_signal(signal.SIGCONT)
                child.stdin.write(b"x")

                assert list(stream) == ["solved"]
                assert upload.result() == len(body)
            finally:
                child.kill()


if __name__ == "__main__":
    with blocking.open(solver, seeds=sys.argv[1:], settings=microos.Settings.local()):
        time.sleep(10 * TIMEOUT)
