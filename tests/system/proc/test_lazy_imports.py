"""Applications with `lazy import`, which gives a task no newer code than its worker has."""

import subprocess
import sys
from pathlib import Path

import pytest

import microos
from microos._cli.run import choose_front_end
from tests.support.processes import TIMEOUT

pytestmark = [
    pytest.mark.proc,
    pytest.mark.slow,
    pytest.mark.skipif(sys.version_info < (3, 15), reason="needs `lazy import`"),
]

FILES = {
    "jobs.py": """
import microos
lazy import installed
lazy import library
lazy import unused
lazy from shop.namespace import prices

service = microos.Service("shop")

@service.task(attempts=1)
def work(name: str) -> str:
    return eval(name)
""",
    "unused.py": "open('imported-unused', 'w').close()",
    "shop/__init__.py": "",
    "shop/namespace/prices.py": "from .. import rates\nRELEASE = 'old ' + rates.RELEASE",
    "shop/rates.py": "RELEASE = 'old'",
    "site-packages/library.py": "RELEASE = 'old'",
    "site-packages/installed/__init__.py": "from .core import RELEASE",
    "site-packages/installed/core.py": "RELEASE = 'old'",
    "site-packages/other_name-1.dist-info/METADATA": "Version: old",
    "site-packages/other_name-1.dist-info/RECORD": "installed/__init__.py,,\ninstalled/core.py,,",
}

MAIN = """
import pathlib, sys
sys.path.append(str(pathlib.Path("site-packages").absolute()))
import jobs, microos.blocking

def deploy(*paths):
    for path in map(pathlib.Path, paths):
        path.write_text(path.read_text().replace("old", "newer"))

def run(name):
    return node.tasks.enqueue(jobs.work, name).result(timeout={timeout})

if __name__ == "__main__":
    {before}
    with microos.blocking.open(jobs.service, settings=microos.Settings(data_dir="data")) as node:
        {after}
"""


def run_application(path: Path, before: str, *after: str) -> subprocess.CompletedProcess[str]:
    main = MAIN.format(timeout=TIMEOUT, before=before, after="\n        ".join(after))
    for name, source in (FILES | {"main.py": main}).items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_text(source)
    command = [sys.executable, "-B", "main.py"]
    return subprocess.run(command, cwd=path, capture_output=True, text=True, timeout=3 * TIMEOUT)


@pytest.mark.linux("a fork server")
def test_a_child_lazily_imports_the_code_that_it_was_started_with(tmp_path: Path) -> None:
    result = run_application(
        tmp_path,
        "pass",
        "run('\"started\"')",
        "deploy('shop/namespace/prices.py', 'site-packages/library.py')",
        "pathlib.Path('shop/rates.py').unlink()",
        "print(run('prices.RELEASE'))",
        "print(run('library.RELEASE'))",
    )

    assert result.stdout == "old old\n", result.stderr
    assert "library.py has changed" in result.stderr
    assert not (tmp_path / "imported-unused").exists()


@pytest.mark.linux("a fork server")
def test_a_child_never_lazily_imports_a_library_that_has_been_upgraded(tmp_path: Path) -> None:
    result = run_application(
        tmp_path,
        "pass",
        "run('\"started\"')",
        "deploy('site-packages/installed/core.py', *pathlib.Path().glob('*/*/METADATA'))",
        "print(run('installed.RELEASE'))",
    )

    assert result.stdout == ""
    assert "METADATA has changed" in result.stderr


@pytest.mark.parametrize(
    "change",
    [
        "deploy('shop/rates.py')",
        "jobs.prices.RELEASE; deploy('shop/rates.py')",
        "pathlib.Path('shop/rates.py').unlink()",
    ],
)
def test_no_child_starts_if_a_lazily_imported_module_has_changed(
    tmp_path: Path, change: str
) -> None:
    result = run_application(
        tmp_path,
        change,
        "task = node.tasks.enqueue(jobs.work, 'prices.RELEASE')",
        "from tests.support.processes import eventually",
        "refused = lambda: 'start a child' in str(node.monitor.findings())",
        "eventually(lambda: refused() or task.status().state == 'succeeded', 'it is settled')",
        "print(task.status().state)",
    )

    assert result.stdout == "retrying\n", result.stderr
    assert "rates.py has changed" in result.stderr


@pytest.mark.parametrize("statement", ["lazy import trio", "lazy from trio import sleep"])
def test_a_lazy_import_of_trio_selects_that_front_end(statement: str) -> None:
    service = microos.Service("shop")
    exec(f"{statement}\n@rpc\nasync def ping() -> None: ...", {"rpc": service.rpc})

    assert choose_front_end([service]) == "trio"
