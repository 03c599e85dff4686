"""Shared test configuration: reproducible examples, seeds, and the record of proved criteria."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from importlib.util import find_spec
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import settings

from tests.criteria import LIST, RECORDS, Record, criteria, kinds_of, merge
from tests.servers.databases import DATABASES, running
from tests.servers.programs import extend_path

extend_path()

# Only `make test-all` installs Playwright, without which the browser tests cannot be imported.
collect_ignore = [] if find_spec("playwright") else ["console"]

# Every run uses the same examples; `--hypothesis-profile=explore` generates new ones. There are no
# deadlines, so that no test fails on a slow machine.
settings.register_profile("suite", derandomize=True, deadline=None, max_examples=60)
settings.register_profile("explore", deadline=None)
settings.load_profile("suite")

PROPERTY = "criteria"
"""The key under which a test's ids and kinds are attached to its report. Reports also carry it
between worker processes."""

_outcomes: dict[str, Record] = {}


def pytest_configure(config: pytest.Config) -> None:
    """Let the sockets of nodes lie in a folder of this run (`net/local.py`), and accept Ctrl-C."""
    # A shell starts background programs with SIGINT ignored, and their processes inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    folder = TemporaryDirectory(prefix="microos-run-", ignore_cleanup_errors=True)
    os.environ["XDG_RUNTIME_DIR"] = folder.name
    config.add_cleanup(folder.cleanup)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--scale", type=int, default=1, help="run N times as many seeds")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test marked `seeds(n)` once per seed, and one marked `sampled` with some values."""
    for mark in metafunc.definition.iter_markers("seeds"):
        metafunc.parametrize("seed", range(mark.args[0] * metafunc.config.getoption("scale")))
    for mark in metafunc.definition.iter_markers("sampled"):
        name, values, step = mark.args
        step = max(1, step // metafunc.config.getoption("scale"))
        metafunc.parametrize(name, values[::step], ids=lambda value: getattr(value, "name", value))


@pytest.fixture
def scale(request: pytest.FixtureRequest) -> int:
    """The factor by which long tests should extend their run."""
    number: int = request.config.getoption("scale")
    return number


def _shared(name: str) -> Any:
    """Return a fixture that gives the URL of a database server. All tests of a run share it."""

    @pytest.fixture(scope="session", name=name)
    def url() -> Iterator[str]:
        with running(name) as server:
            yield server.url

    return url


postgresql, mariadb, cassandra, opensearch = map(_shared, DATABASES)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests of database servers, and attach the proved criteria to each test.

    An unknown id of a criterion fails the collection.
    """
    listed = criteria(LIST.read_text(encoding="utf-8"))
    for item in items:
        for name in DATABASES.keys() & set(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.srv)
            if name in ("cassandra", "opensearch"):
                item.add_marker(pytest.mark.java)
            item.add_marker(pytest.mark.xdist_group(name))  # One process starts the server.
        if item.get_closest_marker("proc") and not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))  # Its tests share a cluster.
        ids = tuple(id for mark in item.iter_markers("criterion") for id in mark.args)
        unknown = [id for id in ids if id not in listed]
        if unknown:
            raise pytest.UsageError(
                f"{item.nodeid}: expected ids of tests/criteria.txt, found {', '.join(unknown)}"
            )
        by_property = bool(getattr(getattr(item, "obj", None), "is_hypothesis_test", False))
        markers = [mark.name for mark in item.iter_markers()]
        if item.path.parent.name == "behavior":
            markers.append("sim")  # Like a simulation, it runs a whole cluster in one process.
        kinds = kinds_of(markers, by_property=by_property)
        if ids:
            item.user_properties.append((PROPERTY, [list(ids), list(kinds)]))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record the outcome of a test with criteria; its worst phase counts."""
    proves = dict(report.user_properties).get(PROPERTY)
    if isinstance(proves, list) and (report.when == "call" or not report.passed):
        ids, kinds = proves
        known = _outcomes.get(report.nodeid)
        if known is None or known.outcome != "failed":
            record = Record(report.nodeid, tuple(ids), tuple(kinds), report.outcome)
            _outcomes[report.nodeid] = record


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Write the record once per run. Workers send their reports to the main process."""
    if not hasattr(session.config, "workerinput"):
        merge(RECORDS, _outcomes.values())
