"""Tests for the CLI conventions that require a real cluster."""

import json
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from microos import Service, Settings, blocking, log, trace
from microos._base.security.keyring import format_key
from tests.support import terminal
from tests.support.processes import CLUSTER, Processes, eventually

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = format_key(bytes(32))
Run = Callable[[str], terminal.Ended]

shop = Service("shop")


@shop.rpc()
def ping() -> str:
    return "pong"


@dataclass
class Limits:
    per_minute: int = 60


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """An application's node, which has joined a daemon."""
    folder = tmp_path_factory.mktemp("cluster")
    with Processes(folder, MICROOS_SECRET=SECRET) as nodes:
        nodes.form(1, "--db", f"shop=sqlite:///{folder}/shop.db")
        settings = Settings.local(cluster=CLUSTER, name="shop-1", secret=SECRET)
        with blocking.open(shop, settings=settings, seeds=nodes.seeds) as node:
            node.wait_ready()
            eventually(lambda: "shop" in nodes.all[0].services(), "the service is registered")
            eventually(lambda: node.discovery.instances("db.shop"), "the database is served")
            yield node, nodes.all[0].address


@pytest.fixture
def application(node: Any) -> Any:
    return node[0]


@pytest.fixture
def microos(node: Any) -> Run:
    """Run a command through the daemon, so that it has to reach the application's node."""
    run = partial(terminal.microos, MICROOS_NODE=node[1], MICROOS_CLUSTER=CLUSTER)
    return lambda line: run(
        *line.split(), "--timeout", "3s" if line == "db list nothing" else "30s"
    )


@pytest.mark.parametrize(
    "line",
    [
        "kv get carts nobody",
        "config get nothing",
        "config get present.nothing",
        "config history nothing",
        "config sources nothing",
        "db read shop limits nothing",
        "services nothing",
        "route explain nothing.here",
        "locks nothing",
        f"trace {'0' * 31}1",
        "trace 00000001",
    ],
)
def test_looking_up_a_missing_item_exits_with_1(line: str, microos: Run, application: Any) -> None:
    application.db.table("limits", Limits, database="shop").put("a", Limits())
    microos('config set present {"null":null}')

    result, as_json = microos(line), microos(f"{line} --json")

    assert (result.returncode, result.stdout, as_json.returncode) == (1, "", 1)
    assert result.stderr.startswith("microos: ")
    assert line.split()[-1] in result.stderr


@pytest.mark.parametrize(
    "line",
    [
        "metrics nothing",
        "health nothing",
        "schema nothing.here",
        "db list nothing",
        "account enable nobody",
    ],
)
def test_the_node_rejects_an_unknown_name(line: str, microos: Run) -> None:
    result = microos(line)

    assert result.returncode in (3, 5)
    assert result.stdout == ""


def test_a_stored_null_is_not_missing(microos: Run) -> None:
    microos('config set present {"null":null}')
    microos("config set empty null")
    microos("kv put carts null null")

    for line in ("config get present.null", "config get empty", "kv get carts null"):
        result = microos(line)
        assert (result.returncode, result.stdout) == (0, "null\n")


def test_config_set_rejects_what_a_running_service_would_reject(
    microos: Run, application: Any
) -> None:
    limits = application.config.value("orders.limits", Limits)
    assert microos("config set orders.limits.per_minute 5").returncode == 0

    for options in ("", "--dry-run", "--secret"):
        rejected = microos(f"config set orders.limits.per_minute x --text {options}")
        assert rejected.returncode == 5
        assert "orders.limits.per_minute: Expected `int`" in rejected.stderr
        assert "--force" in rejected.stderr
    assert microos('config set orders {"limits":[]}').returncode == 5
    dry_run = microos("config set orders.limits.per_minute 6 --dry-run --json")
    assert json.loads(dry_run.stdout) == {
        "path": "orders.limits.per_minute",
        "version": 1,
        "dry_run": True,
    }
    assert microos("config set orders.note 1 --dry-run --if-version 7").returncode == 5
    assert json.loads(microos("config get orders --latest --json").stdout)["version"] == 1

    eventually(lambda: limits.current == Limits(5), "the application has the valid value")
    forced = microos("config set orders.limits.per_minute x --text --force")
    assert (forced.returncode, "running services reject" in forced.stderr) == (0, True)
    assert microos("config get orders.limits.per_minute").stdout == '"x"\n'
    assert limits.current == Limits(5)
    # The invalid field must not block other changes, or its own repair.
    assert microos("config set orders.note 1").returncode == 0
    assert microos("config set orders.limits.per_minute y --text").returncode == 5
    assert microos("config set orders.limits.per_minute 7").returncode == 0


def test_validation_does_not_prevent_replacing_secrets(microos: Run) -> None:
    for line in ("db.password 1 --secret", "db.password 2 --secret", "db.user 3", "db 4 --secret"):
        result = microos(f"config set {line}")
        assert (result.returncode, result.stderr) == (0, ""), line
    assert microos("config set db 5 --secret").returncode == 0


@pytest.mark.usefixtures("configured_logging")
def test_a_short_trace_id_is_expanded_unless_it_is_ambiguous(
    microos: Run, application: Any
) -> None:
    ids = ["abcd1111" + "0" * 24, "abcd2222" + "0" * 24]

    for id in ids:
        with trace.span("checkout", parent={"traceparent": f"00-{id}-{'1' * 16}-01"}):
            log.get("shop").warning(f"in {id}")

    assert json.loads(microos("trace abcd1111 --json").stdout)["id"] == ids[0]
    logged = eventually(lambda: microos("logs --trace abcd2222").stdout, "the lines are buffered")
    assert logged.split()[-1] == ids[1]
    for line in ("trace abcd", "logs --trace abcd"):
        ambiguous = microos(line)
        assert ambiguous.returncode == 5
        assert f"'abcd' is ambiguous; it matches {', '.join(ids)}" in ambiguous.stderr


def test_a_short_node_id_is_expanded(microos: Run, application: Any) -> None:
    short = application.id[:8]

    assert microos(f"call shop.ping --on {short}").stdout == '"pong"\n'
    assert "is alive" in microos(f"ring force-remove {short} --yes").stderr
    assert microos(f"logs --node {short}").stdout == microos("logs --node shop-1").stdout


def test_logs_are_filtered_by_node_and_time(microos: Run) -> None:
    def nodes(options: str) -> set[str]:
        lines = microos(f"logs --json --limit 1000 {options}").stdout.splitlines()
        return {json.loads(line)["service.node.name"] for line in lines}

    assert nodes("--since 1h") == {"a", "shop-1"}
    assert nodes("--node a") == {"a"}
    assert nodes("--since 2999-01-01") == set()
    assert "node 'nobody' not found" in microos("logs --node nobody").stderr


def test_config_set_names_the_nodes_that_could_not_validate_the_value(
    microos: Run, application: Any
) -> None:
    released = threading.Event()

    @dataclass
    class Slow:
        def __post_init__(self) -> None:
            released.wait()

    application.config.value("slow", Slow)
    try:
        result = microos("config set slow {} --dry-run")
    finally:
        released.set()

    assert result.returncode == 0
    assert f"no response from {application.name}" in result.stderr
