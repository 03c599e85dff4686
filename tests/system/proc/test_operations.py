"""Runs the recovery procedures in docs/runbooks on real nodes."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from microos._base.security.keyring import key_id, parse_keys
from tests.support.processes import (
    CLUSTER,
    TIMEOUT,
    Process,
    Processes,
    eventually,
    free_port,
    run_node,
)

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.system]

DOCS = Path(__file__).parents[3] / "docs"
BIN = Path(sys.executable).parent
UNAVAILABLE = 3
"""The exit code that marks a failed command as safe to retry."""


def commands(runbook: str) -> list[str]:
    """Return a runbook's shell commands, except those for containers (`tests/system/deploy`)."""
    text = (DOCS / "runbooks" / runbook).read_text(encoding="utf-8")
    text = text.partition("\n## With Compose\n")[0]
    blocks = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    assert blocks, runbook
    return [line.strip() for block in blocks for line in block.strip().splitlines()]


def shell(line: str, node: Process) -> str:
    """Retry a command on `node`'s machine until it succeeds, and return its output."""

    for path, own in (("/var/lib/microos", node.data), ("/backups", node.data.parent)):
        line = line.replace(path, str(own))

    def run() -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-c", line],
            cwd=node.data.parent,
            env={
                **os.environ,
                "PATH": f"{BIN}:{os.environ['PATH']}",
                "MICROOS_NODE": str(node.data),
                "MICROOS_CLUSTER": CLUSTER,
            },
            text=True,
            capture_output=True,
            timeout=2 * TIMEOUT,
            check=False,
        )

    result = run()
    while result.returncode == UNAVAILABLE:
        result = run()
    assert result.returncode == 0, (line, result.stdout, result.stderr)
    return result.stdout


def follow(runbook: str, node: Process) -> str:
    """Run a runbook's commands on `node`'s machine, and return their output."""
    output = ""
    for line in commands(runbook):
        program, _, operation = line.removesuffix(" microos").partition(" ")
        if program == "systemctl":
            if operation in ("stop", "restart"):
                assert node.terminate() == 0
            if operation in ("start", "restart"):
                node.start()
            if operation == "start":
                eventually(lambda: node.status()["ready"], f"{node} is ready")
        elif "ID" in line:
            lost = [each["node"] for each in node.ring()["members"] if each["name"] != node.name]
            output += "".join(shell(line.replace("ID", owner), node) for owner in lost)
        else:
            output += shell(line, node)
    return output


def test_nodes_are_restarted_suspended_and_replaced(tmp_path: Path) -> None:
    with Processes(tmp_path, MICROOS_RAFT__DEAD_AFTER="10") as nodes:
        a, b, c = nodes.form(3)

        follow("restart.md", b)
        assert follow("../operations/README.md", b) == "no problems found\n"

        with c.suspended():
            eventually(lambda: a.states()["c"] == "dead", "a sees c dead")
            line = "microos doctor --json || test $? = 1"
            found = json.loads(shell(line, a))
            assert "c is dead but still owns replicas" in [each["problem"] for each in found]
        eventually(lambda: a.states()["c"] == "alive", "c is back")
        c.kill()
        shutil.rmtree(c.data)
        eventually(lambda: a.states()["c"] == "dead", "a sees c dead")
        c.start()
        follow("replace-machine.md", a)

        assert a.status()["voters_may_fail"] == 1
        assert sorted(a.status()["voters"]) == ["a", "b", "c"]


def test_a_node_of_another_cluster_joins_after_its_data_is_removed(nodes: Processes) -> None:
    port = free_port()
    (a,) = nodes.form(1)
    apart = nodes.add("d", port, f"127.0.0.1:{port}")
    apart.start()
    eventually(lambda: apart.status()["ready"], "d has created a cluster")
    apart.terminate()
    d = nodes.add("d", port, a.address)
    d.start()
    eventually(lambda: d.status()["other_clusters"], "d has met the other cluster")

    follow("two-clusters.md", d)

    eventually(lambda: a.states().get("d") == "alive" and d.status()["ready"], "d has joined")


@pytest.mark.guarantee("what-survives-what", "Lost disks")
def test_a_cluster_recovers_from_losing_its_majority(nodes: Processes) -> None:
    a, b, c = nodes.form(3)
    eventually(lambda: len(a.ring()["members"]) == 3, "all nodes own keys")
    a.set("orders", 1)  # Once this commits, a's log also contains the ring.
    for lost in (b, c):
        lost.kill()
        shutil.rmtree(lost.data)
    running = run_node("recover", "--data-dir", str(a.data))

    shown = follow("quorum-recovery.md", a)

    assert (running.returncode, running.stdout) == (1, "")
    assert "is in use by process" in running.stderr
    assert "Nothing was changed" in shown
    assert "this node will bootstrap epoch 2" in shown
    assert f" --cluster {CLUSTER} " in shell("microos doctor || test $? = 1", a)
    b.start()
    eventually(lambda: a.set("orders", 2) == 2, "the config can be changed again")
    eventually(lambda: b.read("orders")["value"] == 2, "a new node has joined")


def test_an_operators_files_in_the_data_directory_are_left_alone(nodes: Processes) -> None:
    (a,) = nodes.form(1)
    a.set("orders", 1)
    names = ["snap-old", "wal-copy.tgz", "wal-copy.wal", "events-export.json", "keys-to-rotate"]
    for name in names:
        (a.data / name).write_text("mine")
    backup = a.data / "snap-before-upgrade"

    shell(f"microos backup {backup}", a)
    a.terminate()
    a.start()
    eventually(lambda: a.status()["ready"], "the node is ready")
    a.set("orders", 2)
    shell(f"microos restore {backup} --yes", a)

    assert a.read("orders")["value"] == 1
    assert [(a.data / name).read_text() for name in names] == ["mine"] * len(names)


def test_a_lost_cluster_is_restored_into_a_new_one(nodes: Processes, tmp_path: Path) -> None:
    (a,) = nodes.form(1)
    a.set("orders", 1)
    backup, restore = commands("backup.md")

    written = shell(f"{backup} --json", a)
    a.kill()
    shutil.rmtree(a.data)
    a.start()
    eventually(lambda: a.status()["ready"], "the new cluster is ready")
    shell(f"{restore.removesuffix(' --yes')} || test $? = 2", a)
    assert a.read("orders")["value"] is None
    shell(restore, a)

    file = tmp_path / "monday"
    assert json.loads(written)["bytes"] == file.stat().st_size
    assert "add --events" in json.loads(written)["omissions"][1]
    assert file.stat().st_mode & 0o777 == 0o600
    assert (a.read("orders")["value"], a.read("orders")["version"]) == (1, 1)
    follow("full-disk.md", a)


def test_the_secret_is_rotated_in_three_steps(nodes: Processes, tmp_path: Path) -> None:
    (a,) = nodes.make(1)
    prepare, *steps = commands("key-rotation.md")
    shell("(umask 077; microos keygen > secret)", a)
    old = new = ""
    while not old or key_id(*parse_keys(old)) == key_id(*parse_keys(new)):  # 1 in 255 collide.
        shell(prepare, a)
        old, new = ((tmp_path / name).read_text().strip() for name in ("old", "new"))

    found = []
    for step in steps:
        shell(step, a)
        found.append(parse_keys((tmp_path / "secret").read_text().strip()))

    assert found == [parse_keys(keys) for keys in (f"{old},{new}", f"{new},{old}", new)]
    assert (tmp_path / "secret").stat().st_mode & 0o777 == 0o600
