"""What a client loads, and in which thread. `benchmarks/import_and_idle.py` measures the cost."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import CLUSTER, TIMEOUT, Process

pytestmark = pytest.mark.proc

CLIENT = """
import json, sys, threading, microos, microos.blocking

in_node_thread = []

def record(event, arguments):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        in_node_thread.append(arguments[0])

settings = microos.Settings(cluster=sys.argv[1])
with microos.blocking.open(seeds=[sys.argv[2]], client=True, settings=settings) as node:
    node.wait_ready()
    when_ready = sorted(sys.modules)
    sys.addaudithook(record)
    node.history._sample()  # It runs periodically.
    node.kv.bucket("counts").incr("visits")
    node.kv.bucket("plans", durable=True).put("ann", "free")
    node.events.topic("order.placed").publish("o-1")
    node.publish("order.viewed", "o-1")
    with node.sync.lock("ledger"):
        node.auth, node.db
print(json.dumps({"when_ready": when_ready, "in_node_thread": in_node_thread}))
"""

NOT_FOR_CLIENTS = (
    *("_admin.console", "_admin.web", "_hosting.workers", "_kernel.workers"),
    *(
        "_kernel.consensus.member.driver",
        "_kernel.consensus.member.group",
        "_kernel.consensus.feed.streamer",
    ),
    *("_kernel.formation.bootstrap", "_kernel.net.local"),
    "_kernel.storage.wal",
    *("_node.backup", "db._serving.service", "event._log.local", "kv._engines.bucket"),
    *("metrics._gather", "monitor._evaluator", "task._workers.worker"),
    *("raft.autopilot", "raft.bootstrap", "raft.core", "raft.log", "raft.messages"),
)


@pytest.fixture(scope="module")
def client(single_node: Process) -> Any:
    command = [sys.executable, "-c", CLIENT, CLUSTER, str(single_node.address)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def test_a_connected_client_has_loaded_only_what_it_needs(client: Any) -> None:
    loaded = set(client["when_ready"])
    unwanted = {f"microos.{name}" for name in (*NOT_FOR_CLIENTS, "http", "log._file")}
    assert [name for name in unwanted if find_spec(name) is None] == [], "these have moved"
    unwanted |= {"asyncio", "cryptography", "encodings.idna", "logging.handlers"}

    assert loaded & unwanted == set()


def test_first_use_of_a_feature_imports_nothing_in_the_thread_of_the_node(client: Any) -> None:
    assert client["in_node_thread"] == []


MEMBER_WITHOUT_FILES = """
import resource, microos.blocking

with microos.blocking.open(settings=microos.Settings.local()) as node:
    node.wait_ready()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    node.monitor.findings()
    node.metrics.collect()
    node.backup()
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
"""


def test_a_member_that_cannot_open_files_can_still_be_examined_and_backed_up() -> None:
    subprocess.run([sys.executable, "-c", MEMBER_WITHOUT_FILES], timeout=TIMEOUT, check=True)


@pytest.mark.parametrize("prelude", ["", "gc.disable()", "gc.freeze()"])
def test_importing_leaves_the_garbage_collector_as_the_host_has_set_it(prelude: str) -> None:
    state = "(gc.isenabled(), gc.get_freeze_count() > 1000)"
    lines = ["import gc", prelude, f"before = {state}", "import microos.blocking, microos.aio"]
    script = "\n".join([*lines, f"assert {state} == before"])

    subprocess.run([sys.executable, "-c", script], timeout=TIMEOUT, check=True)


HOST = """
import atexit, gc, sys

def report_last_collection(phase, info):
    if phase == "stop" and sys.is_finalizing():
        print("frozen" if gc.get_freeze_count() > 1000 else "collected", flush=True)
        gc.callbacks.clear()

gc.callbacks.append(report_last_collection)
last_words = lambda: None
atexit.register(lambda: last_words())
import microos.blocking

class Report:
    def __del__(self):
        print("finalized")

def lines():
    try:
        yield
    finally:
        print("finalized")

with microos.blocking.open(settings=microos.Settings.local()) as node:
    node.kv.bucket("counts").incr("visits")
"""


@pytest.mark.parametrize(
    ("leftover", "expected"),
    [
        ("", ["frozen"]),
        ("report = Report()", ["collected", "finalized"]),
        ("started = lines(); next(started)", ["collected", "finalized"]),
        ("file = open('report.txt', 'w')", ["collected"]),
        ("def last_words(): global report; report = Report()", ["collected", "finalized"]),
        ("import sqlite3", ["collected"]),
        ("import msgpack", ["collected"]),
    ],
)
def test_the_exit_skips_collection_only_if_the_host_has_nothing_to_finalize(
    leftover: str, expected: list[str], tmp_path: Path
) -> None:
    command = [sys.executable, "-c", HOST + leftover]

    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=TIMEOUT)

    assert output.split() == expected


HOST_THAT_FREEZES = """
import gc, sys, microos.blocking

files = [open("report.txt", "w")]
files[0].write("last words")
gc.freeze()

sys.cycle = [files.pop()]
sys.cycle.append(sys.cycle)
"""

HOST_THAT_IMPORTS_LATE = """
import os

def main():
    import microos.blocking
    file = open("report.txt", "w")
    file.write("last words")

main()
os._exit(0)
"""


@pytest.mark.parametrize(
    "host", [HOST_THAT_FREEZES, HOST_THAT_IMPORTS_LATE], ids=["freeze", "late"]
)
def test_a_file_that_the_host_leaves_open_is_still_flushed(host: str, tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", host], cwd=tmp_path, timeout=TIMEOUT, check=True)

    assert (tmp_path / "report.txt").read_text() == "last words"
