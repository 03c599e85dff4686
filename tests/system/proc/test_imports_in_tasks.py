"""An import inside a `def` task gives the same code as it would in the worker."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import TIMEOUT

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.linux("a fork server")]

MODULES = ("shop/__init__.py", "shop/prices.py", "unloaded.py")

JOBS = """
import importlib, microos

service = microos.Service("shop")

@service.task(attempts=1)
def release(name: str, reloads: bool = False) -> str:
    module = importlib.import_module(name)
    return (importlib.reload(module) if reloads else module).RELEASE
"""

MAIN = f"""
import pathlib, shop.prices, jobs, microos.blocking

with microos.blocking.open(jobs.service, settings=microos.Settings(data_dir="data")) as node:
    run = lambda *args: node.tasks.enqueue(jobs.release, *args).result(timeout={TIMEOUT})
    pathlib.Path("first.py").write_text("RELEASE = 'generated'")
    print(run("first"))
    for path in {MODULES}:
        pathlib.Path(path).write_text("RELEASE = 'newer'")
    for name in ("shop", "shop.prices", "unloaded"):
        print(jobs.release(name), run(name))
    print(jobs.release("shop.prices", True), run("shop.prices", True))
"""


def test_a_task_imports_what_its_worker_would_after_the_files_have_changed(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    files = dict.fromkeys(MODULES, "RELEASE = 'old'") | {"jobs.py": JOBS, "main.py": MAIN}
    for name, source in files.items():
        (tmp_path / name).write_text(source)

    command = [sys.executable, "-B", "main.py"]
    result = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=3 * TIMEOUT
    )

    expected = ["generated", "old old", "old old", "newer newer", "newer newer"]
    assert result.stdout.splitlines() == expected, result.stderr
