"""Real workers use their agent's keys in place, and those outlive a killed container."""

import json
import os
import subprocess
import sys
from collections import defaultdict
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from tests.support.simulator.checkers.linearizability import Step, first_impossible
from tests.system.chaos.isolation import isolated, reason_to_skip
from tests.system.mirror.worker import ALL_KEYS, COUNTER

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]
TOOLS = ("unshare", "mount", "ip")


@pytest.fixture(autouse=True)
def _needs_namespaces() -> None:
    if reason := reason_to_skip("ip link set lo up", TOOLS):
        pytest.skip(reason)


def run_container(folder: Path, *command: str) -> str:
    """Run a command as PID 1, whose exit kills every other process, and return the output."""
    ended = subprocess.run(
        isolated(*command),
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=600.0,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout
    return ended.stdout


@pytest.mark.guarantee("restarting-one-machine", "Reads in place")
def test_histories_are_linearizable_through_kills_pauses_a_full_disk_and_growth(
    tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    rounds = str(int(pytestconfig.getoption("--scale")))
    log = run_container(tmp_path, sys.executable, "-m", "tests.system.mirror.faults", rounds)

    histories: dict[int, dict[str, dict[str, Any]]] = defaultdict(dict)
    for path in tmp_path.glob("*.history"):
        *lines, _cut_off = path.read_text().split("\n")
        for fields in map(json.loads, lines):
            histories[fields.pop("key")].setdefault(fields["label"], {}).update(fields)
    check_increments(list(histories.pop(ALL_KEYS.index(COUNTER)).values()))
    assert len(histories) == 3
    for history in histories.values():
        steps = [Step(**fields) for fields in history.values() if "is_void" not in fields]
        assert first_impossible(steps) is None, log
    assert "kv.keys_not_saved" in log


def check_increments(increments: list[dict[str, Any]]) -> None:
    """Require that each total was reached once and in order, and that no other was made up."""
    counted = sorted((each for each in increments if "total" in each), key=itemgetter("total"))
    assert len({each["total"] for each in counted}) == len(counted)
    assert counted[-1]["total"] <= len(increments)
    latest_start = 0.0
    for each in counted:
        assert each["ended"] >= latest_start
        latest_start = max(latest_start, each["begun"])


VISIT = """
import os, sys
import microos.blocking

with microos.blocking.open(settings=microos.Settings.local(data_dir="mounted", agent=True)) as node:
    print("visit", node.kv.bucket("visits", int).incr("home", timeout=120.0), flush=True)
    if sys.argv[1] == "killed":
        os._exit(0)
"""


def visit(folder: Path, volume: str, end: str, setup: str = "true") -> tuple[int, bool]:
    """Count a visit in a new container. Return the count, and whether a loss was reported."""
    script = f"""
        ip link set lo up && {setup} && mkdir -p -m 700 {volume} mounted &&
        mount --bind {volume} mounted && exec "$@"
    """
    output = run_container(folder, "sh", "-c", script, "sh", sys.executable, "-c", VISIT, end)
    [count] = [line.split()[1] for line in output.splitlines() if line.startswith("visit ")]
    return int(count), "kv.saved_keys_discarded" in output


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
def test_keys_outlive_a_killed_container_but_a_copy_needs_a_clean_stop(tmp_path: Path) -> None:
    assert visit(tmp_path, "volume", "killed") == (1, False)
    assert visit(tmp_path, "dirty", "killed", setup="cp -a volume dirty") == (1, True)
    assert visit(tmp_path, "volume", "stopped") == (2, False)
    assert visit(tmp_path, "clean", "killed", setup="cp -a volume clean") == (3, False)

    [table] = tmp_path.glob("clean/keys-*[0-9]")
    os.truncate(table, 8192)
    assert visit(tmp_path, "clean", "killed") == (1, True)


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
def test_a_file_that_was_not_closed_is_not_trusted_after_a_remount(tmp_path: Path) -> None:
    mount = f"mount -o loop {tmp_path}/image {tmp_path}/disk"
    create = f"cd {tmp_path} && mkdir disk && truncate -s 200M image && mkfs.ext4 -q image"
    if reason := reason_to_skip(f"{create} && {mount}", TOOLS):
        pytest.skip(reason)

    assert visit(tmp_path, "disk/volume", "killed", setup=mount) == (1, False)
    assert visit(tmp_path, "disk/volume", "killed", setup=mount) == (1, True)

    without_sysfs = f"{mount} && mount -t tmpfs tmpfs /sys/fs"
    assert visit(tmp_path, "disk/volume", "killed", setup=without_sysfs) == (1, True)
