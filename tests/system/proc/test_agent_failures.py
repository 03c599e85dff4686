"""An agent outlasts its installation, and no exception in it costs the in-memory keys."""

import subprocess
import sys
from pathlib import Path

import pytest

import microos
from microos import blocking
from tests.support.processes import TIMEOUT

pytestmark = [pytest.mark.proc, pytest.mark.slow]

FAILING_IMPORTS = """
import os, sys

class Deleted:
    def find_spec(self, name, path=None, target=None):
        if os.path.exists("deleted"):
            print(name, file=open("imports", "a"))
            raise ModuleNotFoundError(name)

if "microos-agent" in sys.orig_argv:
    sys.meta_path.insert(0, Deleted())
"""

WORKER = """
import subprocess, sys, microos, microos.blocking
from pathlib import Path

shop = microos.Service("shop")

@shop.task(executor="thread")
def work() -> None: ...

def visit(node):
    node.kv.bucket("visits", int).incr("total", timeout=60)
    node.kv.bucket("plans", durable=True).put("ann", "free", timeout=60)
    node.events.topic("order.placed").publish("o-1")
    with node.sync.lock("ledger"):
        pass

if sys.argv[1:] == ["client"]:
    with microos.blocking.open(client=True) as node:
        visit(node)
else:
    with microos.blocking.open(shop) as node:
        node.wait_ready(60)
        open("deleted", "w").close()
        node.tasks.enqueue(work)
        subprocess.run([sys.executable, __file__, "client"], check=True)
        for command in ("status", "members", "doctor", "logs", "task list", "backup saved"):
            subprocess.run([Path(sys.executable).with_name("microos"), *command.split()])
"""


def saved_visits(data_dir: Path) -> int | None:
    with blocking.open(settings=microos.Settings.local(data_dir=data_dir)) as node:
        node.wait_ready(TIMEOUT)
        return node.kv.bucket("visits", int).get("total", timeout=TIMEOUT)


@pytest.mark.parametrize("has_secret", [False, True])
def test_a_running_agent_imports_nothing_to_serve_clients_and_commands_or_to_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_secret: bool
) -> None:
    (tmp_path / "sitecustomize.py").write_text(FAILING_IMPORTS)
    (tmp_path / "worker.py").write_text(WORKER)
    (tmp_path / "imports").touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("MICROOS_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setenv("MICROOS_AGENT", "true")
    if has_secret:
        keygen = [str(Path(sys.executable).with_name("microos")), "keygen"]
        monkeypatch.setenv("MICROOS_SECRET", subprocess.check_output(keygen, text=True).strip())

    command = [sys.executable, "worker.py"]
    ended = subprocess.run(command, cwd=tmp_path, timeout=4 * TIMEOUT, check=False)

    assert set((tmp_path / "imports").read_text().split()) == set()
    assert (ended.returncode, (tmp_path / "saved").exists()) == (0, True)


MEMBER = """
import errno, sys, lmdb, microos, microos.blocking
from microos._kernel.storage import lmdb_tables
from microos._node.internals import features_of
from microos._kernel.execution.portal.proxy import handle_of

def raising(error):
    def fail(*arguments, **options):
        raise error
    return fail

async def crash():
    raise ImportError("the release is gone")

{fault}
with microos.blocking.open(settings=microos.Settings.local(data_dir=sys.argv[1])) as node:
    node.wait_ready(60)
    node.kv.bucket("visits", int).incr("total", timeout=60)
    tasks = features_of(handle_of(node)).kernel.tasks
    tasks.portal.marshal(tasks.spawn)(crash)
    node.wait_left()
"""


def crash_member(data_dir: Path, fault: str = "") -> str:
    """Count a visit unless `fault` prevents it, and return the output of the crash that follows."""
    command = [sys.executable, "-c", MEMBER.format(fault=fault), str(data_dir)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ended.returncode == 1
    return ended.stderr


@pytest.mark.guarantee("restarting-one-machine", "Saved keys")
def test_a_member_that_crashes_saves_its_keys_for_a_reboot_too(tmp_path: Path) -> None:
    assert "the release is gone" in crash_member(tmp_path / "data")

    # To microos, a copy is as suspect as a file after a reboot.
    subprocess.run(["cp", "-a", tmp_path / "data", tmp_path / "copy"], check=True)

    assert saved_visits(tmp_path / "copy") == 1


@pytest.mark.parametrize(
    ("fault", "times"),
    [
        ("lmdb_tables.LmdbTables.load = raising(ImportError('gone'))", 4),
        ("import lmdb.verify; lmdb.verify.open = raising(OSError(errno.EMFILE, 'no files'))", 1),
        ("lmdb.open = raising(lmdb.Error('keys: Permission denied'))", 1),
    ],
    ids=["import", "descriptors", "permission"],
)
def test_a_member_that_is_unable_to_restore_leaves_the_keys_to_the_next(
    tmp_path: Path, fault: str, times: int
) -> None:
    crash_member(tmp_path / "data")

    for _ in range(times):
        assert "saved_keys_discarded" not in crash_member(tmp_path / "data", fault)

    assert saved_visits(tmp_path / "data") == 1
