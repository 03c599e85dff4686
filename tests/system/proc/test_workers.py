"""Several workers of one application form one cluster, and nothing else joins it."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import microos
from microos import blocking
from microos._admin.control.client import ControlClient
from tests.support.processes import TIMEOUT, WITHOUT_LINUX, eventually, run_node
from tests.system.proc.machines import HEALTH_CHECK_TIMEOUT, Machine

pytestmark = [pytest.mark.proc, pytest.mark.slow]

SECRET = "A" * 43 + "="

STATUS = """
import json, os, pathlib, threading, time


def report_status(node):
    '''Keep a file up to date, because requests can't be directed at one worker.'''
    own, path = node.statistics(), pathlib.Path(f"{os.getpid()}.status")
    status = {
        "cluster": own.cluster,
        "voters": own.voters,
        "learners": own.learners,
        "is_ready": own.ready and bool(own.leader),
        "serving": len(node.discovery.instances("stock")),
        "dead": own.members_dead + own.members_suspect,
        "incomplete": node.kv.statistics().under_replicated,
    }
    path.with_suffix(".new").write_text(json.dumps(status))
    path.with_suffix(".new").rename(path)


def keep_reporting():
    while True:
        try:
            report_status(microos.blocking.current_node())
        except (RuntimeError, microos.MicroosError):
            pass
        time.sleep(0.25)


def start_reporting():
    threading.Thread(target=keep_reporting, daemon=True).start()
"""

# The listings stay in memory here, so that both kinds of bucket are covered.
SHOP = """
import microos
from fastapi import FastAPI
from microos.integrations.fastapi import NodeDep, install
from pydantic import BaseModel, PositiveInt

stock = microos.Service("stock")


class Listing(BaseModel):
    title: str = "Untitled"
    cents: PositiveInt = 1000


@stock.rpc
async def edit(item: str, patch: Listing) -> Listing:
    listings = microos.current_node().kv.bucket("listings", Listing)
    changes = patch.model_dump(exclude_unset=True)
    return await listings.update(item, lambda old: old.model_copy(update=changes), initial=patch)


@stock.rpc
async def take(item: str, count: int) -> int:
    shelves = microos.current_node().kv.bucket("shelves", int, durable=True)
    return await shelves.update(item, lambda left: left - count, initial=100)


app = FastAPI()
settings = microos.Settings.load(data_dir="data")
install(app, stock, settings=settings)


@app.post("/orders/{item}")
async def order(item: str, node: NodeDep) -> dict[str, int]:
    async with node.sync.lock(f"orders-{item}"):
        return {"left": await node.call(take, item, 1)}


@app.patch("/listings/{item}")
async def edit_listing(item: str, patch: Listing, node: NodeDep) -> Listing:
    return await node.call(edit, item, patch)
"""
ASGI = f"{SHOP}\nimport microos.blocking\n{STATUS}\nstart_reporting()\n"

WSGI = f"""
import microos.blocking
from flask import Flask, request
{STATUS}
stock = microos.Service("stock")
app = Flask(__name__)
node = microos.blocking.lazy(stock)


@stock.rpc
def take(item: str) -> int:
    shelves = node.kv.bucket("shelves", int, durable=bool(os.environ.get("MICROOS_DATA_DIR")))
    return shelves.update(item, lambda left: left - 1, initial=100)


@app.post("/orders/<item>")
def order(item):
    with node.sync.lock("orders"):
        return {{"left": node.call(take, item)}}


@app.patch("/listings/<item>")
def edit(item):
    patch = request.json
    return node.kv.bucket("listings", dict).update(item, lambda old: old | patch, initial=patch)
"""


def clusters(process: subprocess.Popen[str], nodes: int) -> list[str]:
    assert process.stdout is not None
    found = [process.stdout.readline().strip() for _ in range(nodes)]
    assert all(found)
    return found


def cluster_of(workers: dict[int, dict[str, Any]]) -> tuple[str, list[str]]:
    status = next(iter(workers.values()))
    return status["cluster"], status["voters"]


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    machine = Machine(tmp_path)
    yield machine
    machine.close()


@pytest.mark.guarantee("several-workers", "One cluster")
@pytest.mark.parametrize("settings", [{}, {"data_dir": "data"}], ids=["by parent", "by data_dir"])
def test_workers_that_start_simultaneously_form_one_cluster(
    machine: Machine, settings: dict[str, str]
) -> None:
    bind = f"127.0.0.1:{machine.port}"
    server = machine.script("fork()", name="shop", bind=bind, **settings)

    assert len(set(clusters(server, 3))) == 1
    with ControlClient(bind, cluster="local", timeout=TIMEOUT) as client:
        status = client.call("status")
    assert (status["name"], status["voters"], status["learners"]) == ("shop", ["shop"], [])

    machine.stop_scripts()
    assert server.wait(TIMEOUT) == 0
    assert "Traceback" not in machine.log
    assert not list(Path(os.environ["XDG_RUNTIME_DIR"]).glob(f"microos/workers-{server.pid}-*"))


DAEMONIZE = "os.fork() and os._exit(0)\nwhile os.getppid() == parent: pass\nwork()"
UNRELATED = {
    "copies of a script in one shell": ("work()", "python {} stock & python {} stock & wait"),
    "daemonized copies": (
        f"parent = os.getpid()\n{DAEMONIZE}",
        "python {} stock; python {} stock",
    ),
    "workers with other services": ("fork(lambda n: sys.argv.insert(1, f's{n}'), count=2)", ""),
    "two nodes in one worker": ("fork(count=1, nodes=2)", ""),
    "forked pytest tests": (
        "fork(lambda n: os.environ.update(PYTEST_CURRENT_TEST=f'test_{n}'), count=2)",
        "",
    ),
    "parallel Django tests": ("import django.test.runner\nfork(count=2)", ""),
}


@pytest.mark.parametrize("case", UNRELATED)
def test_unrelated_nodes_never_merge(machine: Machine, case: str) -> None:
    assert len(set(clusters(machine.script(*UNRELATED[case]), 2))) == 2


@pytest.mark.skipif(not shutil.which("ps"), reason="ps isn't installed")
@pytest.mark.parametrize(
    ("code", "expected"),
    [(("fork(count=2)", ""), 1), (UNRELATED["daemonized copies"], 2)],
    ids=["forked", "daemonized"],
)
def test_workers_are_recognized_without_proc(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, code: tuple[str, str], expected: int
) -> None:
    monkeypatch.setenv("PYTHONPATH", WITHOUT_LINUX["PYTHONPATH"])

    assert len(set(clusters(machine.script(*code), 2))) == expected


@pytest.mark.system
def test_xdist_workers_never_merge(machine: Machine) -> None:
    test = "def test_node(worker_id):\n    os.dup2(os.open(worker_id, os.O_CREAT | 1), 1)\n"
    test += "    sys.argv[1:] = ['stock']\n    os.environ['PYTEST_CURRENT_TEST'] = ''\n"
    test += "    os.environ['STOP'] = str(os.open('hold', os.O_RDWR))\n    work()\n"
    os.mkfifo(machine.path / "hold")
    machine.script(test, "pytest -s -n 2 --dist each {}")

    def found() -> list[str]:
        ids = [text for path in machine.path.glob("gw?") if (text := path.read_text())]
        return ids if len(ids) == 2 else []

    assert len(set(eventually(found, "both tests open a node", timeout=2 * TIMEOUT))) == 2


@pytest.mark.guarantee("several-workers", "Other processes")
def test_only_the_same_application_can_share_a_directory(machine: Machine) -> None:
    data = machine.path / "data"
    holder = machine.script("work()", data_dir=data)
    [cluster] = clusters(holder, 1)
    settings, stock = microos.Settings.local(data_dir=data), microos.Service("stock")

    def fails(cause: str, service: microos.Service, **changes: str) -> None:
        with pytest.raises(microos.StorageError, match=f"in use by process .*{cause}") as caught:
            blocking.open(service, settings=settings.replace(**changes)).__enter__()
        assert caught.value.reason == "locked"

    with blocking.open(stock, settings=settings) as node:
        assert node.statistics().cluster == cluster
        node.config.set("prices", {"book": 995})

        fails("belongs to cluster 'local', not 'other'", stock, cluster="other")
        fails("a different cluster secret", stock, secret=SECRET)
        fails(r"a different application \(services \['stock'\]", microos.Service("blog"))
        fails("already opened a node in that directory", stock)
        daemon = run_node("--data-dir", str(data), "--bind", "127.0.0.1:0")
        assert daemon.returncode != 0
        assert f"is in use by process {holder.pid}" in daemon.stderr

        # The open node continues, and this process starts an agent.
        holder.kill()
        eventually(lambda: node.config.set("stock", 1), "the log accepts writes again")
        assert machine.holder() not in (os.getpid(), holder.pid)

    with blocking.open(stock, settings=settings) as node:
        node.wait_ready(TIMEOUT)
        assert (node.config.get("prices"), node.config.get("stock")) == ({"book": 995}, 1)


@pytest.mark.guarantee("several-workers", "Other processes")
def test_a_worker_reports_the_daemon_that_holds_its_directory(machine: Machine) -> None:
    daemon = machine.start("exec microos-node --data-dir data --bind 127.0.0.1:0 >&2")
    eventually((machine.path / "data" / "identity").exists, "the daemon starts")

    settings = microos.Settings.local(data_dir=machine.path / "data")
    with pytest.raises(microos.StorageError, match=f"in use by process {daemon.pid}"):
        blocking.open(microos.Service("stock"), settings=settings).__enter__()


def scale(server: subprocess.Popen[str], machine: Machine, before: int, after: int) -> None:
    step, number = (1, signal.SIGTTIN) if after > before else (-1, signal.SIGTTOU)
    for count in range(before + step, after + step, step):
        server.send_signal(number)
        machine.settled(count)


SERVERS = {
    "uvicorn": (ASGI, f"uvicorn --timeout-worker-healthcheck {HEALTH_CHECK_TIMEOUT}"),
    "gunicorn": (WSGI, "gunicorn"),
}


@pytest.mark.guarantee("several-workers", "The agent")
@pytest.mark.system
@pytest.mark.parametrize("name", SERVERS)
def test_no_book_is_sold_twice_while_workers_come_and_go(machine: Machine, name: str) -> None:
    app, command = SERVERS[name]
    stock = iter(range(99, 0, -1))

    def serve(workers: int) -> subprocess.Popen[str]:
        return machine.serve(app, f"{command} --workers {workers}", data_dir="data")

    def check(workers: int, *, without: set[int] | None = None) -> None:
        assert cluster_of(machine.settled(workers, without=without)) == cluster
        assert machine.sell(6) == [next(stock) for _ in range(6)]
        assert machine.request("PATCH", "/listings/book", {"cents": 5}).get("title") == "Dune"

    server = serve(3)
    cluster = cluster_of(machine.settled(3))
    machine.request("PATCH", "/listings/book", {"title": "Dune"})
    check(3)

    for number in (signal.SIGTERM, signal.SIGKILL):
        oldest = min(machine.workers())
        os.kill(oldest, number)
        check(3, without={oldest})

    old = set(machine.workers())
    server.send_signal(signal.SIGHUP)
    check(3, without=old)

    scale(server, machine, 3, 1)
    check(1)
    scale(server, machine, 1, 2)
    check(2)

    # In-memory data survives a full stop, and a crash.
    server.terminate()
    server.wait(TIMEOUT)
    server = serve(2)
    check(2)
    old = set(machine.workers())
    os.killpg(server.pid, signal.SIGKILL)
    eventually(lambda: not machine.workers(), "all workers exit")
    serve(1)
    check(1, without=old)
    with ControlClient(str(machine.path / "data"), cluster="local", timeout=TIMEOUT) as client:
        assert client.call("status")["voters"] == cluster[1]
    assert "Traceback" not in machine.log


@pytest.mark.guarantee("several-workers", "The agent")
@pytest.mark.guarantee("what-survives-what", "One machine")
@pytest.mark.system
@pytest.mark.parametrize("settings", [{}, {"data_dir": "data"}], ids=["by parent", "by data_dir"])
def test_recycled_workers_lose_nothing(machine: Machine, settings: dict[str, str]) -> None:
    machine.serve(WSGI, "gunicorn --preload --workers 3 --max-requests 5", **settings)
    first = machine.settled(3)

    assert machine.sell(45) == list(range(99, 54, -1))

    assert cluster_of(machine.settled(3)) == cluster_of(first)
    assert "Traceback" not in machine.log


@pytest.mark.guarantee("several-workers", "The agent")
@pytest.mark.guarantee("what-survives-what", "One machine")
@pytest.mark.system
def test_one_worker_outlives_the_crash_of_all_others(machine: Machine) -> None:
    processes = [machine.script("work()", data_dir="data") for _ in range(3)]
    assert len({clusters(process, 1)[0] for process in processes}) == 1
    settings = microos.Settings.local(data_dir=machine.path / "data")
    with blocking.open(microos.Service("stock"), settings=settings) as node:
        node.wait_ready(TIMEOUT)
        node.config.set("prices", 995)

        for process in processes:
            process.kill()

        carts = node.kv.bucket("carts", int)
        eventually(lambda: [carts.put(str(key), 1) for key in range(50)], "the store works again")
        eventually(lambda: node.config.set("open", True), "the log accepts writes again")
        assert node.config.get("prices") == 995


LOCKING = """
import os, sys, threading, time
import microos, microos.blocking

stock = microos.Service("stock")


@stock.task(timeout=600)
def count() -> None:
    with microos.blocking.current_node().sync.lock("count"):
        time.sleep(600)


def hold(node, held):
    with node.sync.lock("ledger"):
        held.set()
        time.sleep(600)


if __name__ == "__main__":
    with microos.blocking.open(stock) as node:
        node.wait_ready()
        held = threading.Event()
        threading.Thread(target=hold, args=(node, held), daemon=True).start()
        held.wait()
        if sys.argv[1] == "task":
            node.tasks.enqueue(count)
            time.sleep(600)
    print("closed", flush=True)
    time.sleep(600)
"""


def start_locking(machine: Machine, how: str) -> subprocess.Popen[str]:
    """Start a worker whose leases would last for far longer than any test waits."""
    (machine.path / "locking.py").write_text(LOCKING)
    return machine.start(
        f"exec python locking.py {how}", data_dir="data", sync__ttl=3600, shutdown__grace_period=0
    )


@pytest.mark.guarantee("leases", "Exits")
@pytest.mark.system
def test_the_locks_of_a_task_are_freed_when_its_child_or_its_worker_dies(machine: Machine) -> None:
    settings = microos.Settings.local(data_dir=machine.path / "data")
    with blocking.open(microos.Service("stock"), settings=settings) as node:
        worker = start_locking(machine, "task")
        first = eventually(lambda: node.sync.owner("count"), "the task holds its lock")
        assert first is not None and first.pid != worker.pid

        os.kill(first.pid, signal.SIGKILL)
        eventually(
            lambda: (owner := node.sync.owner("count")) and owner.pid != first.pid,
            "the next attempt holds the lock",
        )

        worker.kill()
        eventually(lambda: not node.sync.owners(), "both processes' locks are free")


@pytest.mark.guarantee("leases", "Exits")
@pytest.mark.system
def test_only_the_exit_of_a_worker_of_this_very_directory_frees_its_locks(machine: Machine) -> None:
    def is_held_after_cleanup(directory: str) -> bool:
        settings = microos.Settings.local(data_dir=machine.path / directory)
        with blocking.open(microos.Service("stock"), settings=settings) as node:
            # The member has cleaned up once the process record of an earlier node is gone.
            workers = machine.path / directory / "workers"
            eventually(lambda: len([*workers.glob(f"{os.getpid()}-*")]) == 1, "it has cleaned up")
            node.config.set("marker", 1)
            return node.sync.owner("ledger") is not None

    worker = start_locking(machine, "close")
    assert worker.stdout is not None and worker.stdout.readline() == "closed\n"
    assert all(is_held_after_cleanup("data") for _ in range(2))  # Its thread is still running.

    shutil.copytree(machine.path / "data", machine.path / "copy")
    assert is_held_after_cleanup("copy")

    worker.kill()
    worker.wait()
    assert not is_held_after_cleanup("data")


@pytest.mark.guarantee("several-workers", "One cluster")
@pytest.mark.system
@pytest.mark.linux("loopback addresses other than 127.0.0.1")
def test_each_machine_has_one_vote_however_many_workers_it_runs(machine: Machine) -> None:
    addresses = [f"127.0.0.{number}:{machine.port}" for number in (1, 2, 3)]
    servers = [
        machine.script(
            "fork(count=2)", name=name, data_dir=name, bind=address, seeds=",".join(addresses)
        )
        for name, address in zip("abc", addresses, strict=True)
    ]
    assert len({cluster for server in servers for cluster in clusters(server, 2)}) == 1

    def has_three_voters() -> bool:
        with ControlClient(addresses[0], cluster="local", timeout=TIMEOUT) as client:
            status = client.call("status")
        return (sorted(status["voters"]), status["learners"]) == (list("abc"), [])

    eventually(has_three_voters, "the three directories vote", timeout=2 * TIMEOUT)
    with blocking.open(seeds=addresses, client=True) as node:
        node.wait_ready(TIMEOUT)

        # The member list is saved only now and then, and `a` needs it to name a dead `c`.
        def has_saved_c() -> bool:
            (c,) = (member for member in node.members() if member.name == "c")
            return c.node_id.encode() in (machine.path / "a" / "members").read_bytes()

        eventually(lambda: any(member.name == "c" for member in node.members()), "c is listed")
        eventually(has_saved_c, "a has saved its member list", timeout=2 * TIMEOUT)
        holder = int((machine.path / "a" / "lock").read_text().split()[0])
        os.killpg(servers[2].pid, signal.SIGKILL)
        os.kill(holder, signal.SIGKILL)

        # The majority needs the vote of `a`, for which its other worker starts an agent.
        eventually(lambda: node.config.set("open", True), "the log accepts writes again")
    # A restarted member acknowledges entries before it has applied the earlier ones.
    eventually(has_three_voters, "the same directories still vote")


@pytest.mark.system
def test_the_member_keeps_its_name_and_the_first_port_of_a_range(machine: Machine) -> None:
    host = f"127.1.{machine.port >> 8}.{machine.port & 255}"
    bind = f"{host}:17946-17947"
    holder = machine.script("work()", data_dir="data", bind=bind)
    clusters(holder, 1)
    settings = microos.Settings.local(data_dir=machine.path / "data", bind=bind)
    with blocking.open(microos.Service("stock"), settings=settings) as node:
        node.wait_ready(TIMEOUT)
        assert node.address == f"{host}:17947"
        assert machine.script("work()", data_dir="data", bind=bind).wait(TIMEOUT) == 1
        assert "every port is in use; widen the range in `bind`" in machine.log
        (name,) = node.statistics().voters

        holder.kill()
        holder.wait(TIMEOUT)

        def member_name() -> str:
            with ControlClient(f"{host}:17946", cluster="local", timeout=TIMEOUT) as client:
                return str(client.call("status")["name"])

        assert eventually(member_name, "the member is back") == name
        assert name.startswith("stock-")
