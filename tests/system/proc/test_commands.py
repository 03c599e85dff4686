"""Runs the `microos` commands for RPC, the KV store and the ring against real nodes."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import click
import pytest
from click.shell_completion import ShellComplete

from microos._base.security.keyring import format_key
from microos._cli.commands import cli
from tests.support import terminal
from tests.support.processes import CLUSTER, Process, Processes, eventually, free_port
from tests.support.terminal import Ended

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SHOP = Path(__file__).parents[3] / "examples" / "shop"
SECRET = format_key(bytes(32))
SERVICES = {
    "orders": ["find", "history", "place", "start_checkout"],
    "stock": ["fill", "left", "products", "reservations", "settle", "ship", "take"],
}

Run = Callable[..., Ended]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    """A node that serves a database, with the cluster secret that tokens require."""
    folder = tmp_path_factory.mktemp("cluster")
    with Processes(folder, MICROOS_SECRET=SECRET) as nodes:
        nodes.form(1, "--db", f"shop=sqlite:///{folder}/shop.db")
        yield nodes


@pytest.fixture(scope="module")
def single_node(cluster: Processes) -> Process:
    return cluster.all[0]


@pytest.fixture(scope="module")
def shop(cluster: Processes, single_node: Process) -> Iterator[str]:
    """Run the shop as a second node and yield its address."""
    address = f"127.0.0.1:{free_port()}"
    own = {
        "MICROOS_BIND": address,
        "MICROOS_CLUSTER": CLUSTER,
        "MICROOS_NAME": "shop",
        "MICROOS_SECRET": SECRET,
        "SHOP_DATABASE": f"sqlite:///{cluster.folder}/shop.db",
    }
    targets = [f"shop.{name}:service" for name in SERVICES]
    with subprocess.Popen(
        [Path(sys.executable).with_name("microos"), "run", *targets, "--join", single_node.address],
        cwd=SHOP,
        env={**os.environ, **own},
        stdout=subprocess.DEVNULL,
    ) as process:
        try:
            # While ownership changes, even a rejected write may bump a value's version.
            eventually(
                lambda: (len(single_node.ring()["members"]), single_node.ring()["joint"]) == (2, 0),
                "both nodes are in the ring",
            )
            eventually(
                lambda: {*SERVICES} <= {*single_node.services()},
                "the shop's services are registered",
            )
            yield address
        finally:
            process.kill()


@pytest.fixture(params=["the node", "the shop"])
def microos(request: pytest.FixtureRequest, single_node: Process, shop: str) -> Run:
    """Run `microos`, once connected to the first node and once to the shop."""
    node = single_node.address if request.param == "the node" else shop
    return partial(terminal.microos, MICROOS_NODE=node, MICROOS_CLUSTER=CLUSTER)


@pytest.fixture(scope="module")
def addresses(cluster: Processes, shop: str) -> dict[str, str]:
    """The address of each kind of node by name, including one without replicas and a client."""
    first = cluster.all[0]
    for name, settings in (("keyless", "ring.participate = false"), ("client", "client = true")):
        file = cluster.folder / f"{name}.toml"
        file.write_text(settings)
        join = f"{first.address},{shop}"
        cluster.add(name, free_port(), join, "--settings", str(file)).start()

    def found() -> dict[str, str]:
        # A client's name ends with part of its ID.
        members = {each["name"].partition("-")[0]: each for each in first.ask("members")}
        ready = {name: each["address"] for name, each in members.items() if each["ready"]}
        return ready if len(ready) == 4 else {}

    return eventually(found, "all four nodes are ready")


@pytest.fixture(params=["a", "shop", "keyless"])
def any_node(request: pytest.FixtureRequest, addresses: dict[str, str]) -> Run:
    """Run `microos`, connected to each kind of member in turn."""
    node = addresses[request.param]
    return partial(terminal.microos, MICROOS_NODE=node, MICROOS_CLUSTER=CLUSTER)


def data(result: Ended) -> Any:
    assert (result.returncode, result.stderr) == (0, "")
    return json.loads(result.stdout)


def test_call_prints_the_result_or_the_rejection(microos: Run) -> None:
    name = uuid4().hex  # The test runs twice on one cluster.
    item, cart = json.dumps(name), {"id": name, "item": name, "count": 2}
    assert data(microos("call", "stock.fill", item, "5", "250")) == 5

    order = data(microos("call", "orders.place", json.dumps(cart), '"ann"', "--idempotent"))
    too_many = microos("call", "stock.take", json.dumps({"item": name, "count": 9}))
    wrong = microos("call", "stock.fill", "1", "2", '"x"')
    unknown = microos("call", "stock.burn")
    unserved = microos("call", "nobody.knows", "--timeout", "1")

    assert order == {**cart, "customer": "ann", "total_cents": 500, "placed": order["placed"]}
    assert data(microos("call", "orders.find", item)) == order
    assert data(microos("call", "stock.left", item)) == 3
    assert (too_many.returncode, f"take 9 of {name!r}: 3 left" in too_many.stderr) == (5, True)
    assert (wrong.returncode, "$[0]" in wrong.stderr) == (5, True)
    assert (unknown.returncode, unserved.returncode) == (5, 3)


def test_kv_commands_read_write_and_delete(microos: Run) -> None:
    put = data(microos("kv", "put", "carts", "ann", '["book"]', "--ttl", "3600", "--json"))
    got = data(microos("kv", "get", "carts", "ann", "--json"))
    taken = microos("kv", "put", "carts", "ann", "1", "--if-absent")
    over = microos("kv", "put", "carts", "ann", "[]", "--if-version", put["version"], "--json")
    stale = microos("kv", "delete", "carts", "ann", "--yes", "--if-version", put["version"])

    assert (got["value"], got["version"]) == (["book"], put["version"])
    assert 3500 < got["expires"] <= 3600
    assert (taken.returncode, stale.returncode) == (5, 5)
    assert int(data(over)["version"]) > int(put["version"])
    assert data(microos("kv", "get", "carts", "ann", "--one")) == []
    assert microos("kv", "delete", "carts", "ann", "--yes").returncode == 0
    absent = microos("kv", "get", "carts", "ann")
    assert (absent.returncode, absent.stdout) == (1, "")
    assert json.loads(microos("kv", "get", "carts", "ann", "--json").stdout)["version"] == "0"


def test_services_status_and_ring_show_the_cluster(microos: Run) -> None:
    microos("call", "stock.left", '"book"')
    services = data(microos("services", "--json"))
    status = data(microos("status", "--json"))
    ring = data(microos("ring", "show", "--slots", "--json"))

    found = {each["service"]: each["endpoints"] for each in services}
    assert {name: found.get(name) for name in SERVICES} == SERVICES
    assert status["calls"]["success"] >= 1
    assert status["store"]["ring_epoch"] == ring["epoch"]
    assert [(each["replicas"], each["weight"]) for each in ring["members"]] == [(1024, 1)] * 2
    assert {len(chain[0]) for chain in ring["slots"]} == {2}


def test_route_splits_calls_and_explains_the_router(microos: Run) -> None:
    changed = microos("route", "orders", "1.1=10%", "--json")
    listed = microos("route", "payments")
    explained = data(microos("route", "explain", "orders.place", "--json"))
    cleared = data(microos("route", "orders", "--clear", "--json"))
    wrong = microos("route", "orders", "1.1=110%")

    assert json.loads(changed.stdout) == [{"service": "orders", "version": "1.1", "share": "10%"}]
    assert changed.stderr == "orders has no instance of version 1.1 yet; available: 1.0\n"
    assert (listed.returncode, "orders" in listed.stdout) == (0, False)
    assert [(row["node"], row["version"]) for row in explained] == [("shop", "1.0")]
    assert cleared == []
    assert (wrong.returncode, "1.9=10%" in wrong.stderr) == (2, True)


def test_ring_force_remove_rejects_a_live_node(microos: Run) -> None:
    alive = microos("ring", "force-remove", "shop", "--yes")
    unsure = microos("ring", "force-remove", "shop")

    assert (alive.returncode, "alive" in alive.stderr) == (5, True)
    assert (unsure.returncode, "--yes" in unsure.stderr) == (2, True)


@pytest.mark.guarantee("failures", "Lost, joining and leaving owners")
def test_ring_replaces_force_removed_nodes(nodes: Processes) -> None:
    a, *rest = nodes.form(5)
    eventually(lambda: len(a.ring()["members"]) == 5, "all nodes are in the ring")
    eventually(lambda: not a.ring()["joint"], "the ring is settled")
    dead = rest[:2]
    for node in dead:
        node.kill()
    for node in dead:
        eventually(lambda node=node: a.states()[node.name] == "dead", f"a sees {node} dead")  # type: ignore[misc]

    responses = [a.ask("ring.force_remove", member=node.name) for node in dead]

    assert responses == [{"node": node.name, "owners": 1} for node in dead]
    gone = {each["name"]: each["removal_reason"] for each in a.ring()["former"]}
    assert gone == {node.name: "operator" for node in dead}


def test_config_commands_show_and_undo_changes(single_node: Process) -> None:
    own: dict[str, Any] = {"MICROOS_NODE": single_node.address, "MICROOS_CLUSTER": CLUSTER}

    def microos(*arguments: str) -> Ended:
        return terminal.microos("config", *arguments, **own)

    microos("set", "undo", '{"a": 1, "b": 1}', "--reason", "first")
    microos("set", "undo.a", "2")
    diff = microos("diff", "undo", "1")
    rolled_back = microos("rollback", "undo", "1")
    records = data(terminal.microos("audit", "--since", "10m", "--json", **own))
    audit = [record for record in records if record["target"] == "undo"]
    sources = data(microos("sources", "undo", "--json"))

    changed = [line for line in diff.stdout.splitlines()[2:] if line[0] in "+-"]
    assert changed == ['-  "a": 1,', '+  "a": 2,']
    assert rolled_back.stdout == "undo is at version 3\n"
    assert [change["details"] for change in audit] == ["rollback to version 1", "", "first"]
    assert [(source["layer"], source["value"]) for source in sources] == [
        ("cluster", {"a": 1, "b": 1})
    ]


COMMANDS = """
overview
doctor
members
status
services
services orders --history
schema orders.place
schema orders
generate orders
breaking orders
health orders
top
metrics
metrics microos_rpc_duration_seconds endpoint=orders.place
logs --limit 5
log level shop debug --for 1
traces --service orders
trace {trace}
call stock.left "pen" --idempotent
route orders
publish order.packed 1
config set limits {"per_minute":5}
config get limits.per_minute
config list
config namespaces
config watch limits --count 1
config history limits
config rollback limits 1
config diff limits 1
config sources limits
config delete limits --yes
kv put carts ann ["book"]
kv list
kv scan carts
kv get carts ann
kv incr visits home
kv delete carts ann --yes
db list shop
db put shop orders o-1 {"id":"o-1","item":"pen","total_cents":250}
db read shop orders o-1
db search shop orders item=pen
db count shop orders
db delete shop orders o-1 --yes
event publish order.packed 1 --key o-1
event search order.packed
event groups
event retention
event retry --topic order.packed
lock nightly -- true
leader nightly -- true
locks
ring show
peering list
account create ann --scope orders:read
account list
account update ann --scope orders:write
token issue ann < {secret}
token show < {token}
token revoke --yes < {token}
token rotate
account disable ann
account enable ann
account delete ann --yes
policy allow kv.read/carts --scope carts:read
policy list
policy explain kv.read/carts
policy denials
policy remove {number} --yes
policy deny kv.read/carts
policy remove {number} --yes
policy mode off
audit
task list
task list mailer.send --state failed
task schedules
task enqueue mailer.send [1] --delay 1h --idempotency-key k --allow-unknown
register billing http://127.0.0.1:1 --id b --ttl 1h
deregister billing b --yes
task bulk retry mailer.send failed --yes
keygen
backup {file}
"""

WITH_OWN_TESTS = {
    *(
        "leave",
        "restore",
        "ring force-remove",
        "db deregister",
    ),  # These stop or replace parts of the cluster.
    *("unlock", "forget service", "forget node"),  # These need a stuck lock or an outage.
    *("forget history", "forget events"),  # These need lost data.
    # These need failed events.
    *(f"event {name}" for name in ("failing", "dead-letters", "skip", "discard")),
    *("task show", "task cancel", "task retry", "task delete"),  # These need a task.
    *("peering export", "peering add", "peering remove"),  # These need a second cluster.
    "db adopt",  # Needs the outbox of another cluster.
    "kv move",  # Needs an external engine.
    "event adopt-group",  # Needs Kafka.
    "event delete-group",  # Needs a group without consumers.
    *("event tail", "kv watch", "subscribe"),  # These run until Ctrl-C.
    *("account recover", "console"),  # These need a secret or HTTP.
    *("completion", "run", "dev"),  # These don't connect to a node.
}


def commands_in(group: click.Group, *before: str) -> Iterator[str]:
    """Yield the names of all commands."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands_in(command, *before, name)
        else:
            yield " ".join([*before, name])


def test_a_node_participates_according_to_its_settings(
    single_node: Process, addresses: dict[str, str]
) -> None:
    status, ring = single_node.status(), single_node.ring()

    assert [*single_node.states().values()] == ["alive"] * len(addresses)
    assert {member["name"] for member in ring["members"]} == {"a", "shop"}
    assert {*status["voters"], *status["learners"]} == {"a", "shop", "keyless"}


def test_every_command_works_on_any_node_and_prints_json(any_node: Run, tmp_path: Path) -> None:
    microos = any_node
    data(microos("call", "stock.fill", '"pen"', "5", "250"))
    order = {"id": "o-9", "item": "pen", "count": 1}
    data(microos("call", "orders.place", json.dumps(order), '"ann"', "--idempotent"))
    known = {"file": str(tmp_path / "backup")}
    known["trace"] = data(microos("traces", "--text", "orders.place", "--json"))[0]["id"]

    failed = {}
    for line in COMMANDS.split("\n")[1:-1]:
        command, _, input = line.partition(" < ")
        for name, value in known.items():
            command, input = (text.replace(f"{{{name}}}", value) for text in (command, input))
        words = command.split()
        place = words.index("--") if "--" in words else len(words)
        result = microos(*words[:place], "--json", *words[place:], input=input)
        has_problems = words[0] == "doctor" and any(
            each["level"] != "info" for each in json.loads(result.stdout)
        )
        if result.returncode != has_problems:
            failed[line] = result.stderr
        for found in map(json.loads, result.stdout.splitlines()):
            if isinstance(found, dict):
                known |= {
                    name: str(found[name])
                    for name in ("secret", "token", "number")
                    if name in found
                }

    assert failed == {}
    tested = {name for name in commands_in(cli) if f"\n{name}" in COMMANDS}
    assert {*commands_in(cli)} == tested | WITH_OWN_TESTS


def test_streaming_commands_print_updates_until_ctrl_c(microos: Run, single_node: Process) -> None:
    microos("event", "publish", "order.packed", "7")
    microos("kv", "put", "carts", "eve", "8")
    done = threading.Event()

    def publish() -> None:
        while not done.wait(0.05):
            single_node.ask("publish", topic="order.seen", message=9)

    publisher = threading.Thread(target=publish)
    publisher.start()
    try:
        seen = microos("subscribe", "order.seen", lines=1)
    finally:
        done.set()
        publisher.join()
    tail = microos("event", "tail", "order.packed", "--since", "1h", "--json", lines=1)
    watched = microos("kv", "watch", "carts", "eve", lines=1)

    assert {seen.returncode, tail.returncode, watched.returncode} == {130}
    assert seen.stdout == "order.seen 9\n"
    assert json.loads(tail.stdout)["topic"] == "order.packed"
    assert watched.stdout == "8\n"


def test_shell_completion_offers_names_from_the_cluster(
    shop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Call the completion functions directly, and once through bash itself."""
    own: dict[str, Any] = {"MICROOS_CLUSTER": CLUSTER, "MICROOS_NODE": shop}
    for name, value in own.items():
        monkeypatch.setenv(name, value)
    for line in ("config set limits 1", "kv put carts ann 1", "event publish order.packed 1"):
        assert terminal.microos(*line.split(), **own).returncode == 0

    def completed(line: str) -> list[str]:
        *words, last = line.split(" ")
        found = ShellComplete(cli, {}, "microos", "").get_completions(words, last)
        return [item.value for item in found]

    assert completed("call stock.f") == ["stock.fill"]
    assert completed("call --on sh") == ["shop"]
    assert completed("config get li") == ["limits"]
    assert completed("kv scan ca") == ["carts"]
    assert completed("event tail order.pa") == ["order.packed"]
    assert completed("db search shop o") == ["orders"]
    assert "orders" in completed("services ")
    script = """
        eval "$(microos completion bash)"
        COMP_WORDS=(microos kv scan ca) COMP_CWORD=3
        _microos_completion microos
        echo "${COMPREPLY[@]}"
    """
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    bash = ["bash", "-c", script]
    assert subprocess.check_output(bash, env={**os.environ, "PATH": path}, text=True) == "carts\n"

    monkeypatch.setenv("MICROOS_NODE", f"127.0.0.1:{free_port()}")
    assert completed("kv scan ca") == []
    assert completed("kv sc") == ["scan"]


def test_microos_alone_shows_the_cluster_or_how_to_start_one(nodes: Processes) -> None:
    (single_node,) = nodes.form(1)  # Other tests cause findings on the shared node.
    eventually(lambda: not single_node.ask("ring")["under_replicated"], "it joins the ring")
    unused = f"127.0.0.1:{free_port()}"

    shown = terminal.microos(MICROOS_NODE=single_node.address, MICROOS_CLUSTER=CLUSTER)
    nothing = terminal.microos(MICROOS_NODE=unused, MICROOS_CLUSTER=CLUSTER)

    first, health, *_ = shown.stdout.splitlines()
    assert (shown.returncode, first.startswith(f"cluster {CLUSTER}: ")) == (0, True)
    assert health == "no problems found"  # A single voter isn't one.
    assert (nothing.returncode, nothing.stderr) == (3, "")
    assert nothing.stdout.startswith(f"cannot connect to a node at {unused}")
    assert "microos-node " in nothing.stdout
