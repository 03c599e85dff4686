"""Runs the README's examples as real processes, with the code and commands that it prints."""

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from tests.support.guides import ROOT, Folder, blocks, commands
from tests.support.processes import TIMEOUT, eventually

pytestmark = pytest.mark.readme

README = "../../README.md"
DEFAULT_ADDRESS = "127.0.0.1:7946"

START_TIMEOUT = 4 * TIMEOUT
"""In seconds. In a fresh clone, each process compiles its modules while other tests are running."""


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Folder]:
    """The README's files, and none of the settings that lead to the developer's own cluster."""
    with closing(Folder(tmp_path, node="")) as folder:
        for name in list(folder.environment):
            if name.startswith("MICROOS_"):
                del folder.environment[name]
        folder.write(blocks(README, "python"))
        yield folder
        print(folder.log)  # pytest shows this if the test has failed.


def wait_for_log(folder: Folder, text: str, count: int = 1) -> None:
    what = f"{text!r} has been logged {count} times"
    eventually(lambda: folder.log.count(text) >= count, what, timeout=START_TIMEOUT)


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait(2 * TIMEOUT)


@pytest.mark.repetitive
@pytest.mark.parametrize(("first", "second"), [("catalog", "orders"), ("orders", "catalog")])
def test_two_services_find_each_other(first: str, second: str, folder: Folder) -> None:
    folder.install("README.md")
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    [(call, expected)] = re.findall(r"`(microos call .*?)` prints `(.*?)`", text)
    address = f"127.0.0.1:{folder.port}"  # The developer's own node may have the default one.

    for started, name in enumerate((first, second), start=1):
        [command] = commands(README, f"microos run {name}:")
        assert DEFAULT_ADDRESS in command
        folder.start(command.replace(DEFAULT_ADDRESS, address))
        wait_for_log(folder, "node.opened", started)
    wait_for_log(folder, "service.ready", 2)
    wait_for_log(folder, "node.ready", 2)
    # A call fails until gossip has told each node about the other one's service.
    printed = eventually(lambda: folder.run(f"{call} --node {address}"), "the call succeeds")

    assert printed.strip() == expected == "36"


def test_the_simulated_partition_passes(folder: Folder) -> None:
    folder.install("README.md")
    [command] = re.findall(r"`(pytest .*?)`", (ROOT / "README.md").read_text(encoding="utf-8"))

    status = folder.start(command).wait(START_TIMEOUT)

    assert status == 0
    assert "1 passed" in folder.log


def send(curl: str, port: str) -> str:
    """Send the request of a `curl` command, because the machine may have no recent curl."""
    _, url, option, body = shlex.split(curl, comments=True)
    assert option == "--json"
    url = url.replace("localhost:8000", f"http://127.0.0.1:{port}")
    return httpx.post(url, json=json.loads(body), timeout=TIMEOUT, trust_env=False).text


def is_ready(port: str) -> bool:
    url = f"http://127.0.0.1:{port}/microos/health/ready"
    try:
        return httpx.get(url, trust_env=False).is_success
    except httpx.TransportError:
        return False


def test_the_web_application_keeps_its_stock_across_a_restart(folder: Folder) -> None:
    folder.install("README.md", "A web application without Redis or Celery")
    [serve] = commands(README, "MICROOS_DATA_DIR=~/shop-data uvicorn")
    orders = commands(README, "curl")
    responses = []

    for starts, order in enumerate(orders, start=1):
        server = folder.serve("env " + serve.partition("#")[0])
        wait_for_log(folder, "Application startup complete", 3 * starts)
        eventually(lambda: is_ready(folder.port), "the server is ready", timeout=START_TIMEOUT)
        responses.append(send(order, folder.port))
        wait_for_log(folder, "shipping", starts)
        stop(server)

    assert responses == ['{"left":98}', '{"left":97}']
    assert responses == [order.partition("# ")[2] for order in orders]
    assert "Traceback" not in folder.log
