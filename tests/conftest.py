"""Shared test configuration: reproducible examples, seeds, parts, and shared database servers."""

import gc
import logging
import os
import shlex
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from httpx import create_ssl_context
from hypothesis import settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

from microos import log
from microos._base.process.platform import raise_descriptor_limit
from microos._hosting.servers import app_name
from microos._kernel.execution.current_node import lazy_nodes, nodes
from microos.log import _output as output
from microos.log._repeats import repeats
from tests.support.log_events import forget_recent_lines
from tests.support.parts import PARTS, part_of
from tests.support.seeds import DEFAULT_SEED, use_seed
from tests.support.servers.caches import CACHES, cache_url
from tests.support.servers.databases import DATABASES, Server, running
from tests.support.servers.kafka import KafkaServer, running_kafka
from tests.support.servers.programs import extend_path

# By default, a collection starts after every 700 new objects, which makes parsing source files
# much slower.
gc.set_threshold(20_000)

extend_path()

# Failed assertions in shared code show their values, like those in tests.
pytest.register_assert_rewrite(
    "tests.support.scenarios",
    "tests.support.scripts",
    "tests.system.console.pages",
    "tests.system.proc.machines",
    "tests.unit.kv.conformance",
)

# `make test` doesn't install Playwright, nor Cassandra's driver on Python 3.15. These modules can't
# be imported without them, and have no quick tests.
collect_ignore = []
if not find_spec("playwright"):
    collect_ignore += ["system/console", "system/incidents/test_incidents.py"]
if not find_spec("cassandra"):
    collect_ignore += ["system/test_database_servers.py", "system/test_outages.py"]

# Every run uses the same examples; `--hypothesis-profile=explore` generates new ones. There are no
# deadlines, so that no test fails on a slow machine.
settings.register_profile("suite", derandomize=True, deadline=None, max_examples=60)
settings.register_profile("explore", deadline=None)
settings.load_profile("suite")


WORKER_CRASHED = pytest.StashKey[bool]()


def pytest_configure(config: pytest.Config) -> None:
    """Keep nodes' Unix sockets in a per-run directory, and enable Ctrl-C."""
    # Shells start background jobs with SIGINT ignored, which child processes would inherit.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    raise_descriptor_limit()
    use_seed(config.getoption("seed"))  # For the fixtures that several tests share.
    if sys.platform == "darwin":  # Its default leaves too little room for the paths of sockets.
        os.environ["TMPDIR"] = tempfile.tempdir = os.path.realpath("/tmp")
    folder = tempfile.TemporaryDirectory(prefix="microos-run-", ignore_cleanup_errors=True)
    os.environ["XDG_RUNTIME_DIR"] = folder.name
    config.add_cleanup(folder.cleanup)


def pytest_sessionstart() -> None:
    """Keep Hypothesis from drawing the literals in our source code, except when it explores.

    It parses every module that a test imports to find them, which takes seconds in each process,
    and the examples would change with any literal in those modules.
    """
    if settings().derandomize:
        none = Constants()
        providers._get_local_constants = lambda: none
        providers.constants_from_imports = lambda modules: none


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the tests from the garbage collector, both while they are collected and afterwards.

    Each full collection would otherwise pause the nodes of the running test for 0.3 s.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests that need Linux on other systems, and under `tests/support/without_linux`."""
    for mark in item.iter_markers("linux"):
        if sys.platform != "linux" or not hasattr(os, "fdatasync"):
            pytest.skip(f"needs Linux for {mark.args[0]}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--scale", type=int, default=1, help="run N times as many seeds")
    parser.addoption("--seed", type=int, default=DEFAULT_SEED, help="the seed of all simulations")
    parser.addoption("--seeds", type=int, default=1, help="run every test with N seeds or more")
    parser.addoption("--part", choices=PARTS, help="collect only this part of `make test-all`")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the modules of other parts. None leaves the decision to pytest."""
    part = config.getoption("part")
    if part and collection_path.is_file() and part_of(collection_path) != part:
        return True
    return None


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Let `make test-all` ask a part for a kind of test that it doesn't have, such as `java`."""
    options = session.config.option
    is_empty = exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    # xdist reports the same status if its workers have crashed while they were collecting.
    has_crashed = session.config.stash.get(WORKER_CRASHED, False)
    if options.part and options.markexpr and is_empty and not has_crashed:
        session.exitstatus = pytest.ExitCode.OK


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any, error: object) -> None:
    if error is not None:
        node.config.stash[WORKER_CRASHED] = True


def pytest_report_header(config: pytest.Config) -> str:
    """Show the seed first, in case the run is killed before its summary."""
    return f"seed: {config.getoption('seed')}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the command that replays each failed test."""
    reports = terminalreporter.getreports("failed") + terminalreporter.getreports("error")
    if reports:
        terminalreporter.section("to replay the failures")
    for test in dict.fromkeys(report.nodeid for report in reports):
        terminalreporter.line(replay_command(test, terminalreporter.config))


def replay_command(test: str, config: pytest.Config) -> str:
    """Return the shell command that runs one test with the options of this run."""
    if test.rfind("@") > test.rfind("]"):
        test = test.rpartition("@")[0]  # xdist has appended the name of the test's group.
    module, separator, function = test.partition("::")
    target = os.path.relpath(config.rootpath / module) + separator + function
    command = [sys.executable, "-m", "pytest", target]
    command += ["--seed", str(config.getoption("seed"))]
    # These decide which of a test's cases exist.
    for name in ("seeds", "scale"):
        if config.getoption(name) != 1:
            command += [f"--{name}", str(config.getoption(name))]
    if os.environ.get("REQUIRE_SERVERS"):
        command = ["env", "REQUIRE_SERVERS=1", *command]  # Or a missing server would be skipped.
    return shlex.join(command)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize `seeds(n)` tests by seed, and `sampled` tests with a sample of their values."""
    options = metafunc.config.option
    mark = metafunc.definition.get_closest_marker("seeds")
    count = max(options.seeds, mark.args[0] * options.scale if mark else 1)
    if mark or count > 1:
        metafunc.parametrize("seed", range(options.seed, options.seed + count), indirect=True)
    for mark in metafunc.definition.iter_markers("sampled"):
        name, values, step = mark.args
        step = max(1, step // metafunc.config.getoption("scale"))
        metafunc.parametrize(name, values[::step], ids=lambda value: getattr(value, "name", value))


@pytest.fixture(autouse=True)
def seed(request: pytest.FixtureRequest) -> Iterator[int]:
    """The seed of the test's simulations: that of the run, or one of several with `seeds(n)`."""
    of_the_run: int = request.config.getoption("seed")
    own = getattr(request, "param", of_the_run)
    use_seed(own)
    yield own
    use_seed(of_the_run)


@pytest.fixture(autouse=True)
def forget_lazy_nodes() -> Iterator[None]:
    """Keep a test's lazy nodes from being opened by a later test.

    Until a lazy node is garbage collected, `current_node` opens it on demand, even after `close`.
    """
    earlier = set(lazy_nodes)
    yield
    for node in set(lazy_nodes) - earlier:
        del lazy_nodes[node]


@pytest.fixture(autouse=True)
def forget_earlier_warnings() -> None:
    """Keep a test's warnings from counting as repetitions of an earlier test's."""
    repeats.reset()


@pytest.fixture(autouse=True)
def forget_web_application() -> None:
    """Keep a test's nodes from being named after the web application of an earlier test."""
    app_name._declared_name = ""


@pytest.fixture(autouse=True, scope="module")
def forget_earlier_log_lines() -> None:
    """Keep `doctor` from reporting what other modules' nodes have logged in this process."""
    forget_recent_lines()


@pytest.fixture(autouse=True, scope="module")
def no_node_stays_open() -> Iterator[None]:
    """Fail the module that leaves a node open, rather than the later ones that it would confuse."""
    yield
    leaked = list(nodes)
    nodes.clear()
    assert not leaked, "the module's tests have left nodes open"


@pytest.fixture(autouse=True, scope="session")
def no_link_to_temporary_directories(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Remove `pytest-current`. If another run moved it, a reload would take it for a release's."""
    base = tmp_path_factory.getbasetemp()
    for parent in base.parents[:2]:  # A worker of xdist is one level deeper.
        link = parent / "pytest-current"
        if link.is_symlink() and base.is_relative_to(link.resolve()):
            link.unlink(missing_ok=True)


@pytest.fixture(autouse=True, scope="session")
def shared_tls_contexts() -> Iterator[None]:
    """Keep httpx from parsing all CA certificates for each client, even one for plain HTTP.

    `httpx.get` creates a client per request, which would cost far more than the request itself.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("httpx._transports.default.create_ssl_context", cache(create_ssl_context))
        yield


@pytest.fixture
def scale(request: pytest.FixtureRequest) -> int:
    """The factor by which long tests should extend their run."""
    number: int = request.config.getoption("scale")
    return number


def _shared(name: str) -> tuple[Any, Any]:
    """Return the fixtures for a database server that the whole run shares, and for its URL."""

    @pytest.fixture(scope="session", name=f"{name}_server")
    def server() -> Iterator[Server]:
        with running(name) as found:
            yield found

    @pytest.fixture(scope="session", name=name)
    def url(request: pytest.FixtureRequest) -> str:
        found: Server = request.getfixturevalue(f"{name}_server")
        return found.url

    return server, url


postgresql_server, postgresql = _shared("postgresql")
unusual_postgresql_server, unusual_postgresql = _shared("unusual_postgresql")
mariadb_server, mariadb = _shared("mariadb")
cassandra_server, cassandra = _shared("cassandra")
opensearch_server, opensearch = _shared("opensearch")
elasticsearch_server, elasticsearch = _shared("elasticsearch")


def _shared_cache(name: str) -> Any:
    """Return a fixture that provides the URL of a bucket engine shared by the whole run."""

    @pytest.fixture(scope="session", name=f"{name}_url")
    def url() -> Iterator[str]:
        with cache_url(name) as found:
            yield found

    return url


redis_url, valkey_url, redis_cluster_url, memcached_url = map(_shared_cache, CACHES)


@pytest.fixture(scope="session")
def kafka_server() -> Iterator[KafkaServer]:
    with running_kafka() as server:
        yield server


@pytest.fixture
def kafka(kafka_server: KafkaServer) -> str:
    """A value for `event.backend` whose topics and consumer groups no other test uses."""
    return kafka_server.new_url()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Leave all but the first case of a repetitive test to `make test-all`."""
    if not isinstance(item, pytest.Function) or not hasattr(item, "callspec"):
        return
    indices = dict(item.callspec.indices)
    indices.pop("seed", None)
    is_later_case = item.get_closest_marker("repetitive") and any(indices.values())
    options = item.config.option
    is_later_seed = item.callspec.params.get("seed", 0) >= options.seed + options.seeds
    if is_later_seed or is_later_case:
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark tests that need a database server, and keep tests that share processes on one worker."""
    for item in items:
        for name in {*DATABASES, "kafka_server"} & set(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.srv)
            if name in ("cassandra", "opensearch", "elasticsearch", "kafka_server"):
                item.add_marker(pytest.mark.java)
            item.add_marker(pytest.mark.xdist_group(name))  # Only one worker starts the server.
        if any(f"{name}_url" in getattr(item, "fixturenames", ()) for name in CACHES):
            item.add_marker(pytest.mark.srv)
        if item.get_closest_marker("proc") and not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))  # Its tests share a cluster.


@pytest.fixture
def traced_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make simulated clusters hash every packet and task step, for tests that compare runs."""
    monkeypatch.setattr("microos.testing._sim.cluster.IS_TRACED", True)


@pytest.fixture
def configured_logging() -> Iterator[None]:
    root = logging.getLogger()
    level = root.level
    log.setup(console=False)
    yield
    output.uninstall()
    root.setLevel(level)


@pytest.fixture
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Adapt internal delays to tests that open several real nodes on a busy machine."""
    # These delays batch the rebalancing of large stores. They would add a second to each join and
    # each departure of a member.
    monkeypatch.setattr("microos.kv._memory.driver.REPORT_INTERVAL_MIN", 0.02)
    monkeypatch.setattr("microos.ring.planner.SETTLE_INTERVAL", 0.02)
    # No newer code is going to take over an event that can't be decoded.
    monkeypatch.setattr("microos.event._groups.delivery.UNDECODABLE_WAIT", 0.0)
    # `open` stops waiting for the cluster after two seconds, which a busy machine can exceed.
    monkeypatch.setattr("microos._hosting.open.CONNECT_TIMEOUT", 60.0)
    # The nodes share one GIL, so a burst of calls can stall a handshake for more than a second.
    monkeypatch.setattr("microos._kernel.net.links.DIAL_TIMEOUT", 60.0)
    monkeypatch.setattr("microos._kernel.net.links.HANDSHAKE_TIMEOUT", 60.0)
