"""Real processes that lack what macOS lacks; see `tests/support/without_linux/sitecustomize.py`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import CLUSTER, TIMEOUT, WITHOUT_LINUX, Processes

pytestmark = pytest.mark.proc

SECRET = "bWljcm9vcyB0ZXN0IHNlY3JldCwgMzIgYnl0ZXMhISE="

CLIENT = """
import asyncio, os, sys, microos, microos.aio, microos.blocking

assert not hasattr(os, "fdatasync")
options = dict(seeds=sys.argv[2:], client=True, settings=microos.Settings.load(cluster=sys.argv[1]))

async def count():
    async with microos.aio.open(**options) as node:
        await node.wait_ready()
        async with node.sync.lock("visits"):
            visits = node.kv.bucket("visits", int, durable=True)
            await visits.put("total", (await visits.get("total") or 0) + 1)

asyncio.run(count())
with microos.blocking.open(**options) as node:
    node.wait_ready()
    print(node.kv.bucket("visits", int, durable=True).get("total"))
"""


def test_a_secured_cluster_keeps_its_data_when_every_node_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # No Unix socket fits into any of these directories.
    folder = tmp_path / ("long" * 25)
    folder.mkdir()
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    monkeypatch.setenv("TMPDIR", str(folder))
    environment = {**WITHOUT_LINUX, "MICROOS_SECRET": SECRET}

    with Processes(folder, **environment) as nodes:

        def visit() -> int:
            command = [sys.executable, "-c", CLIENT, CLUSTER, *nodes.seeds]
            variables = os.environ | environment
            return int(subprocess.check_output(command, env=variables, timeout=2 * TIMEOUT))

        nodes.form(3, seeds=3)
        assert visit() == 1
        for node in nodes.all:
            node.kill()
        for node in nodes.all:
            node.start()
        nodes.wait_until_formed()

        assert visit() == 2
        assert [node.terminate() for node in nodes.all] == [0, 0, 0]
        assert not any("Traceback" in node.log_text() for node in nodes.all)
