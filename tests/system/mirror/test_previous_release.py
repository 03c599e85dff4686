"""The keys that the previous release has saved on one machine are restored."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import previous_release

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
