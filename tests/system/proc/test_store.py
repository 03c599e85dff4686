"""The KV store on real nodes while nodes join, leave and get killed."""

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import microos.blocking
from microos.testing import processes
from tests.support.processes import TIMEOUT, eventually, free_port, persistently

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SCRIPT = Path(__file__).with_name("store_node.py")
COMMAND = str(Path(sys.executable).with_name("microos"))


class StoreNode:
    """A process that runs `store_node.py`."""

    def __init__(self, name: str, port: int, seeds: str) -> None:
        self.name = name
        self._process = subprocess.Popen(
            [sys.executable, SCRIPT, name, f"127.0.0.1:{port}", seeds],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def wait_ready(self) -> None:
        assert self._read() == {"ready": self.name}

    def send(self, *request: object) -> None:
        """Send a request without waiting for its response."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()

    def response(self) -> Any:
        return self._read()

    def ask(self, *request: object) -> Any:
        self.send(*request)
        return self._read()

    def _read(self) -> Any:
        assert self._process.stdout is not None
        watchdog = threading.Timer(2 * TIMEOUT, self._process.kill)
        watchdog.start()
        line = self._process.stdout.readline()
        watchdog.cancel()
        assert line, f"{self.name} has exited"
        return json.loads(line)

    def kill(self) -> None:
        self._process.kill()
        self._end()

    def leave(self) -> None:
        """Make the node leave the cluster, and wait for its process to exit."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        assert self._process.wait(2 * TIMEOUT) == 0
        self._end()

    def _end(self) -> None:
        self._process.wait(TIMEOUT)
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None


class Store:
    """The nodes of one cluster."""

    def __init__(self) -> None:
        self.nodes: dict[str, StoreNode] = {}
        self._ports = [free_port() for _ in range(6)]
        assert len(set(self._ports)) == 6
        self._seeds = ",".join(f"127.0.0.1:{port}" for port in self._ports[:3])

    def start(self, name: str) -> StoreNode:
        port = self._ports[len(self.nodes)]
        self.nodes[name] = StoreNode(name, port, self._seeds)
        return self.nodes[name]

    def end(self) -> None:
        for node in self.nodes.values():
            if node.is_running:
                node.kill()


@pytest.fixture
def store() -> Iterator[Store]:
    store = Store()
    try:
        yield store
    finally:
        store.end()


def formed(store: Store, *names: str) -> list[StoreNode]:
    nodes = [store.start(name) for name in names]
    for node in nodes:
        node.wait_ready()
    return nodes


def test_no_key_is_lost_or_unreadable_while_nodes_join_leave_and_crash(store: Store) -> None:
    a, b, c, d = formed(store, "a", "b", "c", "d")
    values = {f"key {n}": n for n in range(400)}
    assert all(isinstance(version, int) for version in a.ask("put", values))
    keys, expected = list(values), list(values.values())

    joiner = store.start("e")
    joiner.send("get", keys)
    for _ in range(8):
        for node in (a, b, c, d):
            assert node.ask("get", keys) == expected
    joiner.wait_ready()
    assert joiner.response() == expected
    eventually(lambda: joiner.ask("owned") > 400, "the joiner owns its share")

    b.kill()
    for node in (a, c, d, joiner):
        assert eventually(partial(read, node, keys), f"{node.name} responds") == expected

    d.leave()
    for node in (a, c, joiner):
        assert eventually(partial(read, node, keys), f"{node.name} responds") == expected


def read(node: StoreNode, keys: list[str]) -> list[object] | None:
    """Return the values of the keys, or None if a read failed."""
    found: list[object] = node.ask("get", keys)
    return None if any(isinstance(value, str) for value in found) else found


@pytest.mark.gate
def test_three_daemons_keep_serving_all_data_when_their_leader_is_killed() -> None:
    stock = {f"item {number}": number for number in range(100)}
    with (
        processes(3) as daemons,
        microos.blocking.open(seeds=daemons.seeds, client=True) as node,
    ):
        node.wait_ready(TIMEOUT)
        buckets = [node.kv.bucket("in-memory", int), node.kv.bucket("durable", int, durable=True)]
        for bucket in buckets:
            bucket.put_many(stock, timeout=TIMEOUT)
        leader = daemons.leader()

        leader.kill()

        for bucket in buckets:
            # A write that was on its way to the leader is uncertain, but is safe to repeat.
            persistently(partial(bucket.put, "new item", 1), "a write succeeds")
            found = bucket.get_many([*stock, "new item"], timeout=TIMEOUT)
            assert found == {**stock, "new item": 1}

        leader.start()

        eventually(lambda: leader.status()["ready"], "the killed daemon has rejoined")


def test_the_command_line_uses_a_durable_bucket_after_a_kill() -> None:
    with processes(1) as nodes:
        (daemon,) = nodes.all
        with microos.blocking.open(seeds=[daemon.address], client=True) as node:
            node.wait_ready(TIMEOUT)
            node.kv.bucket("stock", int, durable=True).put("book", 10, timeout=TIMEOUT)

        def kv(*arguments: str) -> str:
            command = [COMMAND, "kv", *arguments, "--node", daemon.address, "--timeout", "30"]
            return subprocess.run(command, capture_output=True, text=True, check=False).stdout

        assert kv("incr", "stock", "book") == "11\n"
        daemon.kill()
        daemon.start()
        eventually(lambda: kv("scan", "stock") == "book 11\n", "the value is back")
        eventually(lambda: "stock" in kv("list").split(), "the bucket is listed")
