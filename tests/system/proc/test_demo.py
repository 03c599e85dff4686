"""Runs the demo, `examples/cluster.py`, which must never leave processes behind."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.environments import ROOT, clean_environment
from tests.support.processes import eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.system, pytest.mark.alone]

DEMO = "examples/cluster.py"

DEMO_TIMEOUT = 240.0
"""A timeout in seconds, generous enough for a slow machine."""


PACKAGES = (
    *("auth", "config", "db", "discovery", "event", "kv"),
    *("log", "metrics", "monitor", "router", "sync", "trace"),
)

STEPS = (
    "the cluster forms",
    "the first node serves the console",
    "all nodes discover the shop's services",
    "the store is fully replicated",
    *PACKAGES,
    "a node is killed, calls and writes continue",
    "all packages work while a node is dead",
    "a node joins and the killed one restarts",
    "the leader is killed, calls and writes continue",
    "the killed leader restarts",
    "no call failed",
    "no acknowledged write was lost",
    "no order was lost, no item was sold twice",
    "no event or delayed task was lost",
    "a broken version is deployed as a canary",
    "the canary is rolled back automatically",
    "a spike is shed",
    "doctor names the bottleneck",
    "the service recovers",
)


def start_demo(folder: Path, *options: str) -> subprocess.Popen[str]:
    environment = clean_environment(DEMO)
    return subprocess.Popen(
        [environment.python, ROOT / DEMO, *options],
        env={**os.environ, **environment.variables, "TMPDIR": str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """A running demo."""
    with start_demo(tmp_path) as process:
        yield process
        process.kill()


def nodes_of(folder: Path) -> list[int]:
    """Return the PIDs of the processes whose data directory is under `folder`."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            environment = (process / "environ").read_bytes()
        except OSError:
            continue  # The process has exited or belongs to another user.
        if b"MICROOS_DATA_DIR=" + os.fsencode(folder) in environment:
            found.append(int(process.name))
    return sorted(found)


@pytest.mark.guarantee("how-this-is-tested", "Demo")
def test_demo_passes_all_steps_keeps_running_and_cleans_up(tmp_path: Path) -> None:
    with start_demo(tmp_path, "--json", "--keep") as process:
        assert process.stdout is not None
        rows: list[dict[str, Any]] = []
        for line in process.stdout:
            rows.append(json.loads(line))
            if rows[-1]["what"] == STEPS[-1]:
                process.send_signal(signal.SIGINT)
        errors = process.communicate(timeout=DEMO_TIMEOUT)[1]

    assert process.returncode == 0, errors
    shown = [row["what"] for row in rows]
    assert [step for step in STEPS if step not in shown] == []
    assert all(row["seconds"] >= 0 and row["found"] for row in rows)
    assert nodes_of(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.linux("/proc")
def test_interrupted_demo_leaves_no_process_and_no_file(
    tmp_path: Path, demo: subprocess.Popen[str]
) -> None:
    eventually(lambda: len(nodes_of(tmp_path)) >= 7, "all nodes have started")

    demo.send_signal(signal.SIGINT)
    _, errors = demo.communicate(timeout=DEMO_TIMEOUT)

    assert demo.returncode == 130, errors
    assert nodes_of(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.linux("/proc")
def test_failed_demo_shows_the_log_of_the_dead_node(
    tmp_path: Path, demo: subprocess.Popen[str]
) -> None:
    eventually(lambda: len(nodes_of(tmp_path)) >= 7, "all nodes have started")

    (folder,) = tmp_path.iterdir()
    eventually(lambda: (folder / "n1.log").read_text(), "the first node has logged something")

    # Avoid the last process, which may be a short-lived child of a node.
    os.kill(nodes_of(tmp_path)[0], signal.SIGKILL)
    _, errors = demo.communicate(timeout=DEMO_TIMEOUT)

    assert demo.returncode == 1
    (log,) = re.findall(r"exited with status -9; (.*) ends with:", errors)
    assert "\n".join(Path(log).read_text().splitlines()[-5:]) in errors
    assert nodes_of(tmp_path) == []
