"""The `microos` command against a fake node: output and exit codes."""

import json
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from microos._base.process import platform
from microos._kernel.net.system import SystemNetwork
from microos.router._selection import InstanceSelector
from tests.unit.admin.nodes import FakeNode, serving
from tests.unit.cli.commands import MAIN, Ended, microos

pytestmark = [pytest.mark.proc, pytest.mark.slow]
Run = Callable[..., Awaitable[Ended]]


async def test_every_command_prints_json() -> None:
    node = FakeNode()
    printed: list[Any] = []
    async with serving(node, SystemNetwork()) as address:
        ask = partial(microos, MICROOS_NODE=str(address))
        for line in (
            "config set orders.limits 7",
            "config set name --text 7",
            'config set name "other" --if-version 1',
            "config list",
            "config get orders.limits",
            "config get name --latest",
            "config delete name --yes",
            "config watch orders.limits --count 1",
            "members",
            "status",
            "services",
            "services orders",
            "services orders --history",
            'call orders.place "o-1" 2 --idempotent',
            "kv put carts ann [1] --ttl 9 --if-absent",
            "kv put carts bob --text 7 --one",
            "kv get carts ann",
            "kv delete carts ann --if-version 1267650600228229401496703205377 --yes",
            "ring show --slots",
            "ring force-remove b --yes",
            "leave --yes",
        ):
            ended = await ask(*line.split(), "--json")
            assert (ended.returncode, ended.stderr) == (0, b""), line
            printed.append(json.loads(ended.stdout))
        absent = await ask("kv", "get", "carts", "nobody", "--json")

    assert printed[:3] == [
        {"path": "orders.limits", "version": 1},
        {"path": "name", "version": 1},
        {"path": "name", "version": 2},
    ]
    assert printed[3] == ["name", "orders.limits"]
    known = {"revision": 7, "is_stale": False}
    assert printed[4] == {"path": "orders.limits", "value": 7, "version": 1, **known}
    assert printed[5] == {"path": "name", "value": "other", "version": 2, **known}
    assert printed[7] == printed[4]
    members, status, services, instances, changes = printed[8:13]
    called, put, _, got, removed = printed[13:18]
    assert [(m["name"], m["state"], m["address"]) for m in members] == [
        ("a", "alive", "127.0.0.1:7946"),
        ("b", "dead", "127.0.0.1:7946"),
    ]
    assert (status["ready"], status["queues"][0]["name"]) == (True, "outbox")
    common = {"instances": 1, "endpoints": ["place"], "stale": False, "down_since": None}
    assert services == [
        {**common, "service": "orders", "health": "passing"},
        {**common, "service": "stock", "health": "critical"},
    ]
    assert instances[0]["labels"] == {"zone": "[x]"}
    assert [(c["kind"], c["before"], c["after"]["name"]) for c in changes] == [
        ("created", None, "a")
    ]
    assert called == ["o-1", 2]
    assert node.calls == [("orders.place", True, ("o-1", 2), 5.0, None)]
    version = str((1 << 100) + 1)
    assert put == removed | {"version": version}
    assert got == {"bucket": "carts", "key": "ann", "value": [1], "version": version, "expires": 9}
    nothing = json.loads(absent.stdout)
    assert (absent.returncode, nothing["value"], nothing["version"]) == (1, None, "0")
    assert node.kv.buckets["carts"].items["bob"].value == "7"
    ring, word, left = printed[18:]
    assert left == {"node": "a"}
    assert node.lifecycle == ["left", "confirmed"]
    assert (ring["epoch"], len(ring["slots"])) == (3, 1024)
    assert (word, node.kv.force_removed) == ({"node": "b", "owners": 1}, ["b"])


async def test_without_json_tables_and_plain_values_are_printed() -> None:
    node = FakeNode()
    async with serving(node, SystemNetwork()) as address:
        ask = partial(microos, MICROOS_NODE=str(address))
        members = (await ask("members")).stdout.decode()
        status = (await ask("status")).stdout.decode()
        changed = (await ask("config", "set", "a", '{"b": 1}')).stdout
        value = (await ask("config", "get", "a")).stdout
        services = (await ask("services")).stdout.decode()
        changes = (await ask("services", "--history")).stdout.decode()
        node.discovery.is_stale = True
        stale = (await ask("services", "orders")).stderr.decode()
        called = (await ask("call", "orders.place", '"{"', "null", "--", "-1")).stdout
        strings = (await ask("call", "orders.place", "{", "7", "--text")).stdout
        named = (await ask("call", "orders.place", "1", "--arg", 'timeout={"a": "b=c"}')).stdout
        absent = await ask("kv", "get", "carts", "ann")
        written = (await ask("kv", "put", "carts", "ann", "[1]")).stdout
        kept = (await ask("kv", "get", "carts", "ann")).stdout
        published = (await ask("publish", "order.placed", "5")).stdout
        selected = ("--on", "a", "--version", "1.2", "--label", "tier=gold")
        await ask("call", "orders.place", *selected)
        ring = (await ask("ring", "show", "--slots")).stdout.decode().split()
        removed = (await ask("ring", "force-remove", "b", "--yes")).stdout

    assert members.split()[:6] == ["NAME", "ADDRESS", "STATE", "READY", "SECONDS", "LAST_SEEN"]
    assert "zone=[x]" in members
    assert "foreign=2" in status
    assert named.strip() == b'[1,{"timeout":{"a":"b=c"}}]'
    assert "retries=8" in status
    assert "ring_epoch=5" in status
    assert (changed, value) == (b"a is at version 1\n", b'{"b":1}\n')
    head = ["SERVICE", "HEALTH", "INSTANCES", "ENDPOINTS"]
    assert services.split()[:8] == [*head, "orders", "passing", "1", "place"]
    assert changes.split()[9:13] == ["created", "orders", "a", "1.2"]
    assert "lost contact with most members" in stale
    assert called == b'["{",null,-1]\n'
    assert (published, node.published) == (b"2 subscribers\n", [("order.placed", 5)])
    assert node.calls[-1][-1] == InstanceSelector("a", "1.2", {"tier": "gold"})
    assert strings == b'["{","7"]\n'
    assert (absent.returncode, absent.stdout) == (1, b"")
    assert written == b"carts ann is at version 1267650600228229401496703205377\n"
    assert kept == b"[1]\n"
    assert ring[ring.index("SLOT") + 3 :][:3] == ["0", "a", "b"]
    assert "left" in ring
    assert removed == b"b removed from the ring (replica owners removed: 1)\n"


async def test_health_lists_services_failed_checks_and_missing_nodes() -> None:
    async with serving(FakeNode(), SystemNetwork()) as address:
        ask = partial(microos, "health", MICROOS_NODE=str(address))
        displayed, one, data, wrong = [
            await ask(*a) for a in ((), ("orders",), ("--json",), ("shpo",))
        ]

    lines = [line.split() for line in displayed.stdout.decode().splitlines()]
    assert lines == [
        ["SERVICE", "HEALTH", "PASSING", "WARNING", "CRITICAL"],
        ["orders", "passing", "1", "0", "0"],
        ["stock", "critical", "0", "0", "1"],
        [],
        ["SERVICE", "CHECK", "NODE", "STATE", "NOTE"],
        ["stock", "database", "a", "critical", "no", "\\x1b[31m", "connection"],
        [],
        ["ENGINE", "NODE", "PROBLEM"],
        ["kv.backend", "a", "refused"],
    ]
    assert (displayed.returncode, displayed.stderr) == (0, b"no response from b\n")
    rows = [line.partition(b" ")[0] for line in one.stdout.splitlines()]
    assert rows == [b"SERVICE", b"orders", b"", b"ENGINE", b"kv.backend"]
    found = json.loads(data.stdout)
    assert [check["state"] for check in found["checks"]] == ["passing", "critical"]
    assert found["missing"] == ["b"]
    assert (wrong.returncode, wrong.stderr) == (
        5,
        b"microos: no instances of service 'shpo' are running\n",
    )


@pytest.mark.guarantee("errors", "HTTP statuses and exit codes")
async def test_the_exit_code_depends_on_the_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        unused = f"127.0.0.1:{closed.getsockname()[1]}"
    async with serving(FakeNode(), SystemNetwork()) as address:
        node = str(address)
        conflict = await microos("config", "set", "a", "1", "--if-version", "3", "--node", node)
        foreign = await microos("members", "--node", node, "--cluster", "other")
        raised = await microos("call", "orders.refuse", "--node", node)
        taken = await microos("kv", "put", "b", "k", "1", "--if-version", "3", "--node", node)
        too_big = await microos("kv", "put", "b", "k", "9" * 30, "--node", node)
    absent = await microos("members", "--node", unused)

    assert (conflict.returncode, conflict.stdout) == (5, b"")
    assert conflict.stderr == b"microos: expected version 3, found 0\n"
    assert (foreign.returncode, absent.returncode) == (5, 3)
    assert absent.stderr.startswith(f"microos: cannot connect to a node at {unused}".encode())
    assert absent.stderr.count(b"\n") == 1
    assert (raised.returncode, taken.returncode, too_big.returncode) == (1, 5, 5)
    assert b"KeyError" in raised.stderr
    assert b"MessagePack" in too_big.stderr


async def test_a_missing_optional_package_is_reported() -> None:
    code = f"import sys; sys.modules['click'] = None; {MAIN}"

    ended = await microos("members", code=code)

    assert ended.returncode == 2
    assert ended.stderr == (
        b"microos: this command requires the `cli` extra; "
        b"run pip install 'click>=8.3.3' 'rich>=14'\n"
    )


@pytest.mark.parametrize("operation", ["lock", "leader"])
async def test_a_command_runs_while_the_lock_is_held(operation: str) -> None:
    node = FakeNode()
    async with serving(node, SystemNetwork()) as address:
        ended = await microos(
            *(operation, "x", "--json", "--node", str(address), "--", "sh", "-c"),
            'echo "token $MICROOS_FENCING_TOKEN"; exit 7',
        )
        held = dict(node.sync.owned)

    assert (ended.returncode, ended.stdout) == (7, b"token 1\n")
    assert json.loads(ended.stderr) == {"name": "x", "token": 1}
    assert held == {}


async def test_a_command_that_waits_to_lead_prints_why() -> None:
    node = FakeNode()
    node.state["reason"] = "no majority"
    async with serving(node, SystemNetwork()) as address:
        async with node.sync.leader("x", ttl=1.0):
            process = await trio.lowlevel.open_process(
                [sys.executable, "-c", MAIN, "leader", "x", "--node", str(address), "--", "true"],
                stderr=subprocess.PIPE,
            )
            assert process.stderr is not None
            printed = b""
            with trio.fail_after(30.0):
                while printed.count(b"\n") < 2:
                    printed += await process.stderr.receive_some()
        with trio.fail_after(30.0):
            assert await process.wait() == 0
        await process.stderr.aclose()

    cluster, leader = printed.decode().splitlines()
    assert cluster == "waiting for the cluster: no majority"
    assert leader.startswith("waiting: a has been the leader since 19")
    assert leader.endswith("; 2 others waiting")


async def test_a_value_that_running_services_reject_is_set_only_if_forced() -> None:
    node = FakeNode()
    async with serving(node, SystemNetwork()) as address:
        ask = partial(microos, "config", MICROOS_NODE=str(address))
        rejected = await ask("set", "limit", "x", "--text")
        dry_run = await ask("set", "limit", "7", "--dry-run")
        assert node.config.states == {}
        forced = await ask("set", "limit", "x", "--text", "--force")
        valid = await ask("set", "limit", "7")
        deleted = await ask("delete", "limit", "--yes")

    assert (rejected.returncode, b"limit: expected a number" in rejected.stderr) == (5, True)
    assert (dry_run.returncode, dry_run.stdout) == (0, b"limit would be set (dry run)\n")
    assert forced.returncode == 0
    assert forced.stderr.endswith(b"use the last valid one (limit: expected a number)\n")
    assert valid.stderr == b""
    assert deleted.stdout == b"limit deleted\n"


async def test_console_names_another_node_that_serves_http() -> None:
    asked, other = FakeNode(), FakeNode()
    async with (
        serving(asked, SystemNetwork()) as address,
        serving(other, SystemNetwork()) as asked.address,
    ):
        alone = await microos("console", "--node", str(address))
        other._kernel.http_address = "127.0.0.1:7980"
        ended = await microos("console", "--node", str(address))
        command = f"run `microos console --node {asked.address}`"
        found = await microos("console", "--node", str(asked.address))

    assert b"start it with --http" in alone.stderr
    assert command in ended.stderr.decode()
    assert found.stdout == b"http://127.0.0.1:7980/#token=token\n"


async def test_setting_a_value_that_the_environment_overrides_prints_a_hint() -> None:
    async with serving(FakeNode(), SystemNetwork()) as address:
        ended = await microos("config", "set", "zone", "7", "--node", str(address))

    assert (ended.returncode, ended.stdout) == (0, b"zone is at version 1\n")
    assert b"environment layer overrides the value" in ended.stderr


async def test_the_owners_of_locks_are_shown() -> None:
    node = FakeNode()
    async with (
        serving(node, SystemNetwork()) as address,
        node.sync.lock("x", ttl=1.0, wait=0.0),
        node.sync.lock("y", ttl=1.0, wait=0.0),
    ):
        displayed = await microos("locks", "x", "--node", str(address))
        everything = await microos("locks", "--json", "--node", str(address))

    assert displayed.stdout.split()[8:11] == [b"default", b"x", b"a"]
    assert displayed.stdout.splitlines()[-1].split()[:3] == [b"b", b"host", b"7"]
    assert [owner["name"] for owner in json.loads(everything.stdout)] == ["x", "y"]


async def test_the_command_does_not_run_if_the_lock_is_taken() -> None:
    node = FakeNode()
    async with serving(node, SystemNetwork()) as address, node.sync.lock("x", ttl=1.0, wait=0.0):
        ended = await microos("lock", "x", "--wait=0", "--node", str(address), "--", "echo", "hi")

    assert (ended.returncode, ended.stdout) == (3, b"")


async def test_the_lock_is_released_if_the_command_cannot_start() -> None:
    node = FakeNode()
    async with serving(node, SystemNetwork()) as address:
        ended = await microos("lock", "x", "--node", str(address), "--", "/no/such/command")

        assert ended.returncode == 127
        assert ended.stderr == b"microos: cannot run /no/such/command: No such file or directory\n"
        assert node.sync.owned == {}


async def _started(address: str) -> trio.Process:
    """Start a command under a lock and wait until it runs."""
    script = "trap 'exit 9' TERM; echo; while :; do sleep 0.05; done"
    process = await trio.lowlevel.open_process(
        [sys.executable, "-c", MAIN, "lock", "x", "--node", address, "--", "sh", "-c", script],
        stdout=subprocess.PIPE,
    )
    assert process.stdout is not None
    with trio.fail_after(30.0):
        assert await process.stdout.receive_some(1) == b"\n"
    return process


async def _exit_code(process: trio.Process) -> int:
    with trio.fail_after(30.0):
        code = await process.wait()
    assert process.stdout is not None
    await process.stdout.aclose()
    return code


async def test_the_command_is_terminated_if_the_lock_is_lost() -> None:
    node = FakeNode()
    async with serving(node, SystemNetwork()) as address:
        process = await _started(str(address))
        node.sync.lose("x")

        assert await _exit_code(process) == 1


@pytest.mark.parametrize("ending", ["loss", "SIGTERM", "SIGQUIT", "SIGKILL"])
async def test_the_children_of_a_command_do_not_outlive_its_lock(ending: str) -> None:
    child = "trap 'sleep 0.3; exit' TERM; echo $$; for i in $(seq 600); do sleep 0.05; done"
    script = ["sh", "-c", 'trap exit TERM QUIT; sh -c "$0" & wait', child]
    node = FakeNode()
    async with serving(node, SystemNetwork()) as address:
        process = await trio.lowlevel.open_process(
            [sys.executable, "-c", MAIN, "lock", "x", "--node", str(address), "--", *script],
            stdout=subprocess.PIPE,
        )
        assert process.stdout is not None
        with trio.fail_after(30.0):
            child_pid = int(await process.stdout.receive_some())

            if ending == "loss":
                node.sync.lose("x")
            else:
                process.send_signal(signal.Signals[ending])
            await process.wait()
            async with node.sync.lock("x", ttl=1.0, wait=30.0):
                survivor = platform.process_info(child_pid)
        await process.stdout.aclose()

    assert survivor is None or survivor.is_zombie


async def test_signals_are_forwarded_to_the_command() -> None:
    async with serving(FakeNode(), SystemNetwork()) as address:
        process = await _started(str(address))
        process.send_signal(signal.SIGTERM)

        assert await _exit_code(process) == 9
