"""Under every host, keys and `def` tasks outlive the workers, and the agent needs no attention."""

import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import microos
from microos import blocking
from microos._base.process import platform
from microos._hosting.workers.siblings import live_processes
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.support.servers.programs import uwsgi
from tests.system.proc.hosts import GUNICORN, HOSTS, Shop
from tests.system.proc.machines import is_running

pytestmark = [pytest.mark.proc, pytest.mark.slow]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(tmp_path)
    yield shop
    shop.close()


@pytest.mark.guarantee("several-workers", "The agent")
@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.gate
def test_keys_and_tasks_outlive_a_reload_and_a_stop_waits_for_them(shop: Shop, host: str) -> None:
    server = shop.open(f"{uwsgi()} {HOSTS[host]}" if host == "uWSGI" else HOSTS[host])
    workers = shop.wait_ready(1 if host == "daphne" else 2)
    agent = shop.holder()
    assert shop.pids("agent") == {agent}
    assert shop.get("visit") == "1"
    shop.start_export()

    if len(workers) > 1:
        server.send_signal(signal.SIGHUP)
        shop.wait_ready(2, without=workers)
    assert (shop.get("visit"), shop.holder()) == ("2", agent)

    server.terminate()
    shop.finish_export_once_workers_have_closed()
    server.wait(2 * TIMEOUT)
    assert shop.exports() == ["started", "finished 3"]
    assert shop.saved_visits() == 3
    assert "Traceback" not in shop.log


@pytest.mark.guarantee("several-workers", "The agent")
def test_the_workers_and_the_agent_survive_each_other(shop: Shop) -> None:
    server = shop.open(f"{GUNICORN} --preload")
    workers = shop.wait_ready(1)
    agent = shop.holder()
    shop.start_export()

    # gunicorn has no worker for a moment. SIGABRT is how it ends one that has timed out.
    for visits, number in enumerate((signal.SIGKILL, signal.SIGABRT, signal.SIGTERM), start=1):
        os.kill(min(workers), number)
        workers = shop.wait_ready(1, without=workers)
        assert (shop.get("visit"), shop.holder()) == (str(visits), agent)

    os.kill(agent, signal.SIGKILL)
    eventually(lambda: not is_running(agent), "the agent dies")
    assert shop.get("total") == "3"
    eventually(lambda: "agent.replaced" in shop.log, "the new agent reports the crash")
    assert shop.get("visit") == "4"
    assert shop.pids() == workers

    os.killpg(server.pid, signal.SIGTERM)  # As systemd does.
    shop.finish_export_once_workers_have_closed()
    eventually(lambda: not live_processes(shop.path / "data"), "all exit", timeout=2 * TIMEOUT)
    assert shop.exports() == ["started", "finished 5"]
    assert shop.saved_visits() == 5


@pytest.mark.linux("/proc")
def test_a_reload_with_other_settings_replaces_the_agent_and_a_kill_leaves_nothing(
    shop: Shop,
) -> None:
    secret = "A" * 43 + "="
    server = shop.open(GUNICORN, secret=secret)
    workers = shop.wait_ready(1)
    first = shop.holder()
    assert shop.get("visit") == "1"
    assert secret not in Path(f"/proc/{first}/environ").read_text()
    shared = (platform.open_files(first) or set()) & (platform.open_files(server.pid) or set())
    assert str(shop.path / "log") in shared
    assert not any(name.startswith("socket:") for name in shared)

    (shop.path / "microos.toml").write_text("[kv]\nmemory = 50_000_000\n")
    server.send_signal(signal.SIGHUP)
    eventually(lambda: shop.pids("agent") - {first}, "another agent starts", timeout=2 * TIMEOUT)
    [worker] = shop.wait_ready(1, without=workers)
    assert shop.get("visit") == "2"

    server.kill()
    os.kill(worker, signal.SIGKILL)  # It would take half of gunicorn's timeout to notice.
    eventually(lambda: not live_processes(shop.path / "data"), "all exit", timeout=2 * TIMEOUT)


@pytest.mark.linux("PID namespaces")
def test_a_server_that_is_a_containers_first_process_waits_for_the_agent(shop: Shop) -> None:
    unshare = "unshare --pid --fork --mount-proc"
    if not shutil.which("unshare") or shop.start(f"{unshare} true").wait(TIMEOUT):
        pytest.skip("this user can't create a PID namespace")
    container = shop.open(f"{unshare} {GUNICORN} --preload")
    workers = shop.wait_ready(1)
    [server] = platform.child_processes(container.pid)
    shop.start_export()
    os.kill(server.pid, signal.SIGHUP)  # gunicorn now adopts the agent.
    shop.wait_ready(1, without=workers)

    os.kill(server.pid, signal.SIGTERM)
    shop.finish_export_once_workers_have_closed()

    assert container.wait(2 * TIMEOUT) == 0
    assert shop.exports() == ["started", "finished 1"]
    assert shop.saved_visits() == 1


def test_a_plain_process_hands_its_keys_to_the_agent_of_the_next(shop: Shop) -> None:
    first = shop.script("work()", data_dir="data")
    assert first.stdout is not None and first.stdout.readline()
    assert (shop.holder(), shop.pids("agent")) == (first.pid, set())

    with blocking.open(settings=microos.Settings.local(data_dir=shop.path / "data")) as node:
        visits = node.kv.bucket("visits", int)
        assert visits.incr("total", timeout=TIMEOUT) == 1
        shop.stop_scripts()
        assert first.wait(TIMEOUT) == 0

        assert visits.incr("total", timeout=TIMEOUT) == 2
        assert shop.pids("agent") == {shop.holder()}

        # A client has no log, so the agent takes and restores its backups.
        orders = node.kv.bucket("orders", int, durable=True)
        orders.put("last", 1, timeout=TIMEOUT)
        backup = node.backup(timeout=TIMEOUT)
        orders.put("last", 2, timeout=TIMEOUT)
        node.restore(backup, timeout=TIMEOUT)
        assert orders.get("last", timeout=TIMEOUT) == 1
    assert shop.saved_visits() == 2


def test_a_worker_says_so_if_others_keep_the_agent_on_their_settings(shop: Shop) -> None:
    first = shop.script("work()", data_dir="data", agent="true")
    assert first.stdout is not None and first.stdout.readline()
    agent = shop.holder()

    second = shop.script("work()", data_dir="data", agent="true", kv__memory=50_000_000)
    assert second.stdout is not None and second.stdout.readline()
    assert "node.member_differs" in shop.log
    assert "differences=kv " in shop.log

    first.kill()
    eventually(lambda: shop.pids("agent") - {agent}, "another agent starts", timeout=2 * TIMEOUT)
    shop.stop_scripts()
    assert second.wait(2 * TIMEOUT) == 0
    assert live_processes(shop.path / "data") == []


def test_what_keeps_the_agent_from_starting_is_raised_in_the_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos._hosting.shared_directory.MEMBER_TIMEOUT", 2 * TIMEOUT)
    occupant = microos.Settings.local(bind=f"127.0.0.1:{free_port()}")
    settings = occupant.replace(data_dir=tmp_path, agent=True)

    with blocking.open(settings=occupant), pytest.raises(microos.UnavailableError) as caught:
        blocking.open(settings=settings).__enter__()
    assert caught.value.reason == "bind"

    monkeypatch.setattr(microos, "__version__", "0.0.1")
    with pytest.raises(microos.SettingsError, match=r"loaded microos 0\.0\.1.*stop the server"):
        blocking.open(settings=settings).__enter__()
