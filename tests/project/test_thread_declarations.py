"""The data paths declare their threads, and the tracer that checks this notices each mistake.

`tests/api/behavior/test_threads.py` applies the tracer to real nodes.
"""

from collections.abc import Callable
from pathlib import Path
from runpy import run_path
from threading import Thread
from typing import Any

import pytest

from tests.support.threads import PACKAGE, declarations_in, tracing_threads

DATA_PATH_PACKAGES = [
    "_kernel/calls",
    "_kernel/consensus/sessions",
    "_kernel/execution",
    "_kernel/writes",
    "kv/_memory",
    "ring",
    "router",
    "rpc",
]

SAMPLE = '''
class Counter:
    """Threads: {}"""

    def add(self):
        pass

    def peek(self):
        """Threads: any."""
'''


@pytest.mark.parametrize("package", DATA_PATH_PACKAGES)
def test_every_module_of_a_data_path_declares_its_threads(package: str) -> None:
    modules = [path for path in (PACKAGE / package).rglob("*.py") if path.name != "__init__.py"]

    assert modules
    assert [path.name for path in modules if "" not in declarations_in(path)] == []


def test_a_misspelled_declaration_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "sample.py").write_text(SAMPLE.format("the node's."))

    with pytest.raises(AssertionError, match="Counter: unknown declaration"):
        declarations_in(tmp_path / "sample.py")


def call_in(thread_name: str, function: Callable[[], object]) -> None:
    thread = Thread(target=function, name=thread_name)
    thread.start()
    thread.join()


@pytest.mark.parametrize(
    ("declaration", "threads", "problem"),
    [
        ("node only.", ["microos"], None),
        ("node only.", ["microos", "worker"], "is declared 'node only'"),
        ("application only.", ["worker", "worker"], None),
        ("application only.", ["microos"], "is declared 'application only'"),
        ("one at a time.", ["microos", "worker"], None),
        ("one at a time.", ["microos", "worker", "worker"], "is declared 'one at a time'"),
        ("any.", ["microos", "worker", "worker"], None),
        (None, ["worker", "worker"], None),
        (None, ["microos", "worker"], "has no 'Threads:' declaration"),
    ],
)
def test_the_tracer_reports_exactly_the_calls_that_are_ruled_out(
    tmp_path: Path, declaration: str | None, threads: list[str], problem: str | None
) -> None:
    source = SAMPLE.format(declaration) if declaration else SAMPLE.replace("Threads: {}", "")
    (tmp_path / "sample.py").write_text(source)
    counter: Any = run_path(str(tmp_path / "sample.py"))["Counter"]()

    with tracing_threads(tmp_path) as tracer:
        for name in threads:  # Each is a new thread, even if its name is the same.
            call_in(name, counter.add)
            call_in(name, counter.peek)

    assert list(tracer.violations) == (["sample.py: Counter.add"] if problem else [])
    assert all(each.startswith(problem or "") for each in tracer.violations.values())
