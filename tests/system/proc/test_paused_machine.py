"""Tasks in every kind of host outlast a pause of all processes, as by `docker pause`."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.processes import TIMEOUT, eventually, free_port
from tests.system.proc.machines import HEALTH_CHECK_TIMEOUT, Machine

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.linux("/proc")]

PAUSE = 32.0
"""Longer than the tasks' timeout, and than two leases."""

SHOP = """
import asyncio, pathlib, time
import microos
from fastapi import FastAPI
from microos.integrations.fastapi import install

shop = microos.Service("shop", task_defaults={"at_most_once": True, "timeout": 30})


@shop.task
def export() -> None:
    pathlib.Path("export.started").touch()
    while not pathlib.Path("go").exists():
        time.sleep(0.1)


@shop.task
async def upload() -> None:
    pathlib.Path("upload.started").touch()
    while not pathlib.Path("go").exists():
        await asyncio.sleep(0.1)


app = FastAPI()
install(app, shop)
"""

HOSTS = {
    "embedded": ["microos run shop:shop --data-dir data"],
    "agent and task runner": [
        "env MICROOS_DATA_DIR=data uvicorn shop:app --workers 2 --port {port} "
        f"--timeout-worker-healthcheck {HEALTH_CHECK_TIMEOUT}"
    ],
    "dedicated worker": [
        "microos-node --bind 127.0.0.1:{port} --data-dir data",
        "microos run shop:shop --client --join 127.0.0.1:{port}",
    ],
}


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    signal_all(machine, signal.SIGKILL)
    machine.close()


def signal_all(machine: Machine, number: signal.Signals) -> None:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"MACHINE={machine.path}\0".encode() in (process / "environ").read_bytes():
                os.kill(int(process.name), number)


@pytest.mark.parametrize("host", HOSTS)
def test_pausing_all_processes_interrupts_no_task(machine: Machine, host: str) -> None:
    def task(arguments: str) -> str:
        return machine.start(f"microos task {arguments} --node ./data").communicate()[0]

    (machine.path / "shop.py").write_text(SHOP)
    port = free_port()
    for command in HOSTS[host]:
        machine.start(f"MACHINE={machine.path} exec {command.format(port=port)} >&2")
    for name in ("export", "upload"):
        eventually(lambda name=name: task(f"enqueue shop.{name}"), "enqueued", timeout=3 * TIMEOUT)  # type: ignore[misc]
    eventually(lambda: len([*machine.path.glob("*.started")]) == 2, "both tasks have started")

    signal_all(machine, signal.SIGSTOP)
    time.sleep(PAUSE)
    signal_all(machine, signal.SIGCONT)
    eventually(lambda: task("list").count("running") == 2, "the cluster responds again")
    (machine.path / "go").touch()

    eventually(lambda: task("list").count("succeeded") == 2, "both tasks have succeeded")
