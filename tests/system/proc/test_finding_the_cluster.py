"""Servers, clients, scripts and commands find their cluster by one rule, and tests stay out."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import microos.blocking
from microos import testing
from tests.support.environments import environment_with

pytestmark = pytest.mark.proc

TIMEOUT = 60.0

SERVER = """
import sys, microos.blocking
with microos.blocking.open(microos.Service("web")) as node:
    node.wait_ready(60)
    node.config.set("owner", sys.argv[1])
    print(node.address, flush=True)
    sys.stdin.read()
"""

SCRIPT = """
import os, sys, microos.blocking
for case in sys.argv[1:]:
    kind, *assignments = case.split()
    for name in ("MICROOS_NODE", "MICROOS_DATA_DIR", "MICROOS_SEEDS"):
        os.environ.pop(name, None)
    os.environ.update(("MICROOS_" + each).split("=") for each in assignments)
    services = [microos.Service("other")] if kind == "server" else []
    try:
        with microos.blocking.open(*services, client=kind == "client") as node:
            node.wait_ready(60)
            print(node.config.get("owner"))
    except microos.MicroosError as error:
        print(type(error).__name__)
"""

TESTS = """
import os, unittest, microos.blocking, microos.testing

settings = microos.Settings.load()  # As an application does on import.

jobs = microos.Service("jobs")

@jobs.task(attempts=1)
def peek() -> str:
    with microos.blocking.open() as node:
        node.wait_ready(60)
        return str(node.config.get("owner"))

class Isolation(unittest.TestCase):
    def test_child_processes(self):
        with microos.blocking.open(jobs) as node:
            assert node.tasks.enqueue(peek).result(timeout=60) == "None"

    def test_servers(self):
        in_source = microos.Settings.local(data_dir="data/../data")
        for options in ({}, {"settings": settings}, {"settings": in_source}):
            with microos.blocking.open(microos.Service("web"), **options) as node:
                node.wait_ready(60)
                assert node.config.get("owner") is None
                node.kv.bucket("shelves", durable=True).put("book", 1)

    def test_clients(self):
        with self.assertRaisesRegex(microos.NoMemberError, "a test joins only"):
            with microos.blocking.open(client=True):
                pass
        with microos.testing.nodes(1, settings=settings) as (node,):
            node.config.set("owner", "test")
            with microos.blocking.open(client=True, seeds=[node.address]) as client:
                assert client.config.get("owner") == "test"
"""


def environment(**variables: str) -> dict[str, str]:
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
    return inherited | {f"MICROOS_{name}": value for name, value in variables.items()}


def run(folder: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [environment_with("microos[cli]", "pytest").python, *arguments],
        cwd=folder,
        env=environment(**variables),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


@contextmanager
def serving(folder: Path, owner: str) -> Iterator[str]:
    """Run an application with the data directory `folder/data`, and yield its address."""
    with subprocess.Popen(
        [sys.executable, "-c", SERVER, owner],
        cwd=folder,
        env=environment(DATA_DIR="data"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as server:
        assert server.stdout is not None
        yield server.stdout.readline().strip()


@pytest.fixture(scope="module")
def shop() -> Iterator[tuple[Path, str]]:
    with TemporaryDirectory(prefix="microos-") as name:
        folder = Path(name, "shop")
        (folder / "scripts").mkdir(parents=True)
        with serving(folder, "shop") as address:
            yield folder, address


def test_a_process_joins_the_cluster_that_it_names_or_fails(shop: tuple[Path, str]) -> None:
    folder, address = shop
    with testing.nodes(1) as (other,):
        other.config.set("owner", "other")
        expected = {
            "client": "shop",
            "client DATA_DIR=data": "shop",
            "client DATA_DIR=scripts": "NoMemberError",
            f"client DATA_DIR=data NODE={other.address}": "other",
            f"client NODE=data SEEDS={address}": "shop",
            f"client NODE=data SEEDS={other.address}": "SettingsError",
            "script DATA_DIR=data": "shop",
            "script NODE=data": "shop",
            f"script NODE={address}": "shop",
            "script NODE=./missing": "NoMemberError",
            "server NODE=data": "shop",
            "server NODE=data DATA_DIR=own": "SettingsError",
            "server NODE=own DATA_DIR=own": "None",
        }

        ended = run(folder, "-c", SCRIPT, *expected)

    assert dict(zip(expected, ended.stdout.split(), strict=True)) == expected, ended.stderr
    below = run(folder / "scripts", "-c", SCRIPT, "script DATA_DIR=data")
    assert below.stdout.split() == ["SettingsError"]


def test_a_command_reaches_only_its_own_project(shop: tuple[Path, str], tmp_path: Path) -> None:
    folder, _ = shop
    command = [str(Path(sys.executable).with_name("microos")), "config", "get", "owner"]

    assert "shop" in run(folder, *command).stdout
    assert "shop" not in run(tmp_path, *command).stdout
    missing = run(folder, *command, DATA_DIR="scripts")
    assert (missing.returncode, "none is running there" in missing.stderr) == (3, True)
    (tmp_path / "microos.toml").write_text(f'data_dir = "{folder / "data"}"')
    assert "shop" in run(tmp_path, *command).stdout


@pytest.mark.parametrize("runner", ["pytest", "unittest"])
def test_tests_stay_out_of_a_running_application(shop: tuple[Path, str], runner: str) -> None:
    folder, address = shop
    (folder / "test_shop.py").write_text(TESTS)
    (folder / "microos.toml").write_text('data_dir = "data"')
    try:
        ended = run(folder, "-m", runner, NODE="data", SEEDS=address, BOOTSTRAP="join")
    finally:
        (folder / "microos.toml").unlink()

    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_a_client_follows_the_directory_to_another_port(tmp_path: Path) -> None:
    settings = microos.Settings.local(data_dir=tmp_path / "data")
    client = microos.blocking.lazy(settings=settings, client=True)
    try:
        with serving(tmp_path, "first"):
            assert client.config.get("owner") == "first"
        with serving(tmp_path, "second"):
            deadline = time.monotonic() + TIMEOUT
            while client.config.get("owner") != "second":
                assert time.monotonic() < deadline
                time.sleep(0.05)
    finally:
        client.close()


def test_a_script_in_the_directory_lets_the_application_start(tmp_path: Path) -> None:
    settings = microos.Settings.local(data_dir=tmp_path / "data")
    with ExitStack() as script:
        node = script.enter_context(microos.blocking.open(settings=settings))
        node.wait_ready(TIMEOUT)
        node.kv.bucket("shelves", durable=True).put("book", 1)

        with serving(tmp_path, "shop") as address:
            assert address
            script.close()

            with microos.blocking.open(settings=settings, client=True) as client:
                assert client.kv.bucket("shelves", durable=True).get("book") == 1


def test_a_script_that_names_no_cluster_cannot_enqueue(tmp_path: Path) -> None:
    script = """
import microos.blocking
with microos.blocking.open() as node:
    node.tasks.enqueue(microos.remote("web.ship", returns=str))
"""
    misspelled = {"data_dir": "dta"}
    for variables in ({}, misspelled, misspelled):  # The directory exists the second time.
        ended = run(tmp_path, "-c", script, **variables)

        assert ended.returncode == 1
        assert "NoMemberError: task web.ship would be lost" in ended.stderr

    serve = "import microos.blocking as b, microos\nwith b.open(microos.Service('web')): pass"
    for code in (serve, script):
        assert run(tmp_path, "-c", code, data_dir="data").returncode == 0
