"""A `flask` command leaves the site's work alone."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import TIMEOUT

pytestmark = pytest.mark.proc

APP = """
import flask, microos, microos.blocking
from microos.integrations.flask import Microos

service = microos.Service("shop")

@service.rpc
def ping() -> None: ...

@service.task(executor="thread")
def export() -> str:
    return "exported"

app = flask.Flask("shop")
node = Microos(app, service).node

@app.cli.command()
def chore():
    node.wait_ready(60)
    print(len(node.discovery.instances("shop")), node.tasks.enqueue(export).status().state)
    app.test_client().get("/")
    print(node.tasks.enqueue(export, timeout=60).result(timeout=60))
"""


def test_a_command_runs_no_tasks_until_it_serves_a_request(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APP)

    printed = subprocess.check_output(
        [sys.executable, "-m", "flask", "chore"],
        cwd=tmp_path,
        env=os.environ | {"MICROOS_BIND": "127.0.0.1:0", "MICROOS_DATA_DIR": "data"},
        text=True,
        timeout=4 * TIMEOUT,
    )

    assert printed.split() == ["0", "queued", "exported"]
