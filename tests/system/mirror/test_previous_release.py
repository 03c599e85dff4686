"""The previous release's saved keys are restored, and its workers read no outdated ones."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import microos.blocking
from tests.support import previous_release
from tests.support.processes import TIMEOUT, eventually
from tests.system.mirror.worker import in_place

pytestmark = [pytest.mark.system, pytest.mark.slow]

VISIT = """
import os, sys
import microos.blocking

settings = microos.Settings.local(data_dir="data", bind="127.0.0.1:0", agent=False)
with microos.blocking.open(settings=settings) as node:
    assert microos.__file__.startswith(os.environ["PYTHONPATH"])
    visits = node.kv.bucket("visits", int)
    count = visits.incr("home", timeout=60.0)
    if count == 1:
        visits.put_many({"for an hour": 1, "deleted": 1}, ttl=3600.0)
        visits.delete("deleted")
    print(count, *visits.get_many(["for an hour", "deleted"]), node.kv.last_loss(), flush=True)
    if sys.argv[1] == "killed":
        os._exit(0)
"""


@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_its_mirror_is_restored_after_a_log_with_its_own_restore(tmp_path: Path, end: str) -> None:
    def visit(code: Path, end: str) -> str:
        return subprocess.run(
            [sys.executable, "-c", VISIT, end],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(code)},
            stdout=subprocess.PIPE,
            text=True,
            timeout=120.0,
            check=True,
        ).stdout

    release = previous_release.unpack("microos", tmp_path / "release").parent
    visit(release, "stopped")
    assert visit(release, end) == "2 for an hour None\n"

    assert visit(previous_release.ROOT, end) == "3 for an hour None\n"
    assert visit(previous_release.ROOT, end) == "4 for an hour None\n"


READ = """
import microos.blocking
from microos._kernel.storage.lmdb_tables import LmdbReader
from microos.ring.mirror import HEADER
from pathlib import Path

[table] = Path("data").glob("keys-*[0-9]")
print(LmdbReader(str(table)).get(HEADER))
settings = microos.Settings.local(data_dir="data", agent=True)
try:
    with microos.blocking.open(settings=settings) as node:
        print(node.kv.bucket("colors", str).get("sky"))
except microos.StorageError as error:
    print(error)
"""


def test_its_worker_cannot_read_a_table_that_lacks_the_writes_in_place(tmp_path: Path) -> None:
    release = previous_release.unpack("microos", tmp_path / "release").parent
    settings = microos.Settings.local(data_dir=tmp_path / "data", agent=True)
    with microos.blocking.open(settings=settings) as node:
        colors = node.kv.bucket("colors", str)
        eventually(
            lambda: colors.put("sky", "blue", timeout=TIMEOUT) and in_place(node, "writes"),
            "a write in place",
        )
        header, rejection = subprocess.check_output(
            [sys.executable, "-c", READ],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(release)},
            text=True,
            timeout=120.0,
        ).splitlines()

    assert "from a later release" in rejection
    assert header == "None"  # Even if it were let in, it would take the table for a draft.
