"""Which processes without services relay an outbox. Inside a test run, they all would."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.processes import free_port

pytestmark = pytest.mark.proc

PROCESS = """
import sys, threading, time, sqlalchemy, microos.blocking

kind, name = sys.argv[1:]
engine = sqlalchemy.create_engine(f"sqlite:///{name}.db")
table = microos.db.outbox_table(sqlalchemy.MetaData())
table.create(engine)
warnings = []

def observe(source, record):
    if getattr(record, "event", "") == "db.outbox_not_relayed":
        warnings.append(record)

def count_rows():
    with engine.connect() as connection:
        own = len(connection.execute(table.select()).all())
    return own + node.db.table("microos_outbox", database=name).count()

services = [microos.Service("billing")] if kind == "service" else []
with microos.blocking.open(*services, observe=observe) as node:
    node.wait_ready(60)
    if kind == "web":
        import flask, werkzeug.serving
        server = werkzeug.serving.make_server("127.0.0.1", 0, flask.Flask("shop"))
        threading.Thread(target=server.serve_forever, daemon=True).start()

    outbox = node.db.outbox(engine, table)
    with engine.begin() as connection:
        outbox.publish(connection, "paid", 1)
        outbox.enqueue(connection, microos.remote("depot.ship", returns=None))
    node.db.serve(name, f"sqlite:///{name}-served.db")
    node.db.table("orders", int, database=name).put("o-1", 1, publish={"placed": 1})

    deadline = time.monotonic() + 60
    while count_rows() and len(warnings) < 2 and time.monotonic() < deadline:
        time.sleep(0.1)
    print(count_rows(), flush=True)
    sys.stdin.read()
"""


@contextmanager
def rows_left_by(folder: Path, kind: str, name: str, settings: str) -> Iterator[int]:
    """Run a process that commits three rows, and yield how many of them it doesn't relay."""
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
    variables = dict(f"MICROOS_{each}".split("=") for each in settings.split())
    with subprocess.Popen(
        [sys.executable, "-c", PROCESS, kind, name],
        cwd=folder,
        env=inherited | variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        yield int(process.stdout.readline())


@pytest.mark.guarantee("databases", "Outboxes")
@pytest.mark.parametrize(
    ("kind", "of_first", "of_script", "rows_left"),
    [
        ("service", "DATA_DIR=data", "", [0, 3]),
        ("service", "DATA_DIR=data", "DATA_DIR=data", [0, 0]),
        ("web", "", "", [3, 3]),
        ("web", "DATA_DIR=data", "", [0, 3]),
        ("web", "BIND={0} KV__REQUIRE_DATA_DIR=false", "NODE={0}", [0, 0]),
        ("script", "DATA_DIR=data AGENT=true", "DATA_DIR=data", [3, 3]),
        ("script", "BIND={0} SEEDS={0}", "NODE={0}", [3, 3]),
    ],
)
def test_a_script_only_relays_in_the_cluster_of_an_application(
    tmp_path: Path, kind: str, of_first: str, of_script: str, rows_left: list[int]
) -> None:
    address = f"127.0.0.1:{free_port()}"
    first = rows_left_by(tmp_path, kind, "first", of_first.format(address))
    script = rows_left_by(tmp_path, "script", "second", of_script.format(address))

    with ExitStack() as stack:
        assert [stack.enter_context(each) for each in (first, script)] == rows_left


STRAY_SCRIPT = """
import sqlalchemy, microos.blocking

engine = sqlalchemy.create_engine("sqlite:///app.db")
table = microos.db.outbox_table(sqlalchemy.MetaData())
table.create(engine)

with microos.blocking.open() as node:
    node.wait_ready(60)
    outbox = node.db.outbox(engine, table)
    with engine.begin() as connection:
        id = outbox.enqueue(connection, microos.remote("depot.ship", returns=None))
    try:
        node.tasks.get(id).reschedule(delay=60, timeout=60)
    except microos.UnavailableError as error:
        print(error)
with engine.connect() as connection:
    print("rows:", len(connection.execute(table.select()).all()))
"""

WORKER = """
import os, sqlalchemy, microos.blocking

engine = sqlalchemy.create_engine("sqlite:///app.db")
table = microos.db.outbox_table(sqlalchemy.MetaData())
depot = microos.Service("depot")
ship = microos.remote("depot.ship", returns=None)

@depot.task(attempts=1)
def replace_and_cancel(parent: int) -> list[str | bool]:
    assert os.getpid() != parent
    node = microos.blocking.current_node()
    outbox = node.db.outbox(engine, table)
    with engine.begin() as connection:
        # The missing dependency keeps the row in the table.
        outbox.enqueue(connection, ship, id="o-1", replace=True, after=["missing"])
    handle = node.tasks.get("o-1")
    return [handle.status(timeout=60).state, handle.cancel(timeout=60)]

if __name__ == "__main__":
    table.create(engine)
    with microos.blocking.open(depot, settings=microos.Settings.load(data_dir="data")) as node:
        node.wait_ready(60)
        node.db.outbox(engine, table)
        older = node.tasks.enqueue(ship, id="o-1", delay=3600)
        print(node.tasks.enqueue(replace_and_cancel, os.getpid()).result(timeout=120))
        print(older.status().state)
    with engine.connect() as connection:
        print("rows:", len(connection.execute(table.select()).all()))
"""


def output_of(folder: Path, program: str) -> list[str]:
    (folder / "main.py").write_text(program)
    variables = {k: v for k, v in os.environ.items() if not k.startswith("MICROOS_")}
    command = [sys.executable, "main.py"]
    return subprocess.check_output(command, cwd=folder, env=variables, text=True).splitlines()


def test_a_handle_does_not_move_a_task_into_the_private_cluster_of_a_script(tmp_path: Path) -> None:
    *errors, rows = output_of(tmp_path, STRAY_SCRIPT)

    assert rows == "rows: 1"
    assert "hasn't joined the application's cluster" in errors[0]


def test_a_handle_in_a_child_process_means_the_task_in_the_outbox(tmp_path: Path) -> None:
    assert output_of(tmp_path, WORKER) == ["['blocked', True]", "cancelled", "rows: 0"]
