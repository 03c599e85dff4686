"""How real processes exit when their handover can't finish, in every front end."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from microos import blocking
from microos.settings import Settings
from microos.settings._settings import tune
from tests.support.processes import TIMEOUT, Processes, eventually, free_port
from tests.support.tuning import tuned_environment

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SETTINGS = tune(
    Settings.local(cluster=Processes.cluster),
    kv={"transfer_rate": 64 * 1024},
    # Nothing fails in these tests, so a slow machine must not look like a failure.
    gossip={"suspicion_factor": 100.0},
    shutdown={"stall_timeout": 600.0},
)

APPLICATION = """
import asyncio, logging, signal, sys, time
import trio, microos
from microos import aio, blocking

front_end, ending = sys.argv[1:]
logging.basicConfig(level=logging.INFO, stream=sys.stdout)
signal.signal(signal.SIGINT, signal.default_int_handler)

def enter(node):
    signal.signal(signal.SIGUSR1, lambda *_: node.abort_shutdown())
    print(f"opened {node.address}\\n", end="", flush=True)

def end():
    if ending == "fails":
        raise ValueError("the block failed")

if front_end == "threads":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with blocking.open() as node:
        try:
            enter(node)
            while True:
                time.sleep(0.05)
        finally:
            end()
elif front_end == "asyncio":
    async def main():
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        async with aio.open() as node:
            try:
                enter(node)
                await asyncio.Event().wait()
            finally:
                end()
    asyncio.run(main())
else:
    async def main():
        with trio.open_signal_receiver(signal.SIGTERM) as signals, trio.CancelScope() as scope:
            async with microos.open() as node:
                enter(node)
                await anext(signals)
                end()
                scope.cancel()
                await trio.sleep_forever()
    trio.run(main)
"""


@contextmanager
def slow_successor(address: str) -> Iterator[None]:
    """Fill the node at `address`, and run a second member that needs minutes to take that over."""
    with blocking.open(seeds=[address], settings=SETTINGS, client=True) as client:
        values = {str(number): bytes(512 * 1024) for number in range(40)}
        eventually(
            lambda: client.kv.bucket("things", bytes).put_many(values), "the keys are written"
        )
    with blocking.open(seeds=[address], settings=SETTINGS.replace(bootstrap="join")) as successor:
        ring = successor._kernel.ring  # type: ignore[attr-defined]
        eventually(lambda: len(ring.current()[0].members) == 2, "the successor is in the ring")
        yield


def environment(**more: str) -> dict[str, str]:
    return {
        "MICROOS_CLUSTER": Processes.cluster,
        **tuned_environment({"gossip.suspicion_factor": 100.0}),
        "MICROOS_SHUTDOWN__STALL_TIMEOUT": "600",
        **more,
    }


@pytest.mark.guarantee("shutdown-and-readiness", "Aborts and exit codes")
@pytest.mark.system
@pytest.mark.parametrize(
    ("front_end", "ending", "second_signal"),
    [
        ("asyncio", "stops", signal.SIGTERM),
        ("threads", "stops", signal.SIGTERM),
        ("trio", "stops", signal.SIGINT),
        ("asyncio", "fails", signal.SIGUSR1),
        ("threads", "fails", signal.SIGUSR1),
        ("trio", "fails", signal.SIGUSR1),
    ],
)
def test_open_reports_an_aborted_handover_without_masking_an_error(
    front_end: str, ending: str, second_signal: signal.Signals, tmp_path: Path
) -> None:
    log, address = tmp_path / "log", f"127.0.0.1:{free_port()}"
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-u", "-c", APPLICATION, front_end, ending],
            env={**os.environ, **environment(MICROOS_BIND=address)},
            stdout=output,
            stderr=output,
        )
    try:
        eventually(lambda: "opened 127" in log.read_text(), "the node is open")
        with slow_successor(address):
            process.terminate()
            eventually(lambda: "node.draining" in log.read_text(), "it logs its progress")
            process.send_signal(second_signal)

            assert process.wait(TIMEOUT) == 1
    finally:
        process.kill()
        process.wait()

    text = log.read_text()
    assert "node.handover_incomplete feature=kv" in text
    raised = "ValueError: the block failed\nin addition, the node did not shut down cleanly: node"
    assert (raised if ending == "fails" else "microos.errors.ShutdownError: node") in text
    assert "because the shutdown was aborted" in text.splitlines()[-1]


INTERRUPTED = """
import signal, weakref
import trio, microos

shop = microos.Service("shop")

def interrupt(*_):
    signal.raise_signal(signal.SIGINT)

@shop.rpc
async def work(where: str) -> None:
    if where == "weakref callback":
        weakref.finalize(set(), interrupt)
    else:
        interrupt()
    if where == "blocked handler":
        try:
            interrupt()
        except KeyboardInterrupt:
            print("unblocked")

async def main():
    async with microos.open(shop) as node:
        await node.wait_ready()
        for where in ("handler", "weakref callback", "blocked handler", "timer"):
            try:
                if where == "timer":
                    node._kernel.runtime.clock.call_at(0, interrupt)
                else:
                    await node.call(work, where)
                await trio.sleep_forever()
            except KeyboardInterrupt:
                async with node.sync.lock("proof that the node works"):
                    print(where)
        try:
            interrupt()
        except KeyboardInterrupt:
            print("application")

signal.signal(signal.SIGINT, signal.default_int_handler)
trio.run(main)
assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
"""


def test_ctrl_c_reaches_a_trio_application_wherever_it_lands_and_spares_the_node() -> None:
    result = subprocess.run(
        [sys.executable, "-c", INTERRUPTED], capture_output=True, text=True, timeout=TIMEOUT
    )

    # Another test's cluster may still be probing the previous owner of this node's port.
    problems = [line for line in result.stderr.splitlines() if not line.startswith("links.foreign")]
    assert (result.returncode, problems) == (0, [])
    assert result.stdout.splitlines() == [
        "handler",
        "weakref callback",
        "unblocked",
        "blocked handler",
        "timer",
        "application",
    ]


@pytest.mark.guarantee("shutdown-and-readiness", "Aborts and exit codes")
@pytest.mark.system
@pytest.mark.parametrize("has_limit", [False, True])
def test_the_daemon_exits_with_1_if_its_handover_is_cut_short(
    has_limit: bool, tmp_path: Path
) -> None:
    limit = {"MICROOS_SHUTDOWN__DRAIN_TIMEOUT": "1"} if has_limit else {}
    http = f"127.0.0.1:{free_port()}"
    with Processes(tmp_path, **environment(**limit)) as nodes:
        (node,) = nodes.form(1, "--http", http)
        with slow_successor(node.address):
            os.kill(node.pid, signal.SIGTERM)
            if not has_limit:
                eventually(lambda: "node.draining" in node.log_text(), "it logs its progress")
                with httpx.Client(base_url=f"http://{http}", trust_env=False, timeout=TIMEOUT) as c:
                    assert c.get("/health/live").status_code == 200
                    assert c.get("/health/ready").status_code == 503
                os.kill(node.pid, signal.SIGTERM)

            assert node.wait() == 1

    assert "error   microos: node.handover_incomplete feature=kv" in node.log_text()
    assert ("shutdown.drain_timeout (1 s) expired" if has_limit else "aborted") in node.log_text()
