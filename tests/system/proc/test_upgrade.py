"""The previous release is upgraded to this one with the commands in docs/runbooks/upgrade.md.

Two programs are imitated: `systemctl` starts and stops the processes, and `pip` changes the link
through which they import microos. The application has no secret, and the daemons have one.
"""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from microos._base.security.keyring import format_key
from tests.support import previous_release
from tests.support.guides import ROOT, blocks, runbook_steps
from tests.support.processes import TIMEOUT, eventually, free_port
from tests.system.proc.machines import HEALTH_CHECK_TIMEOUT, Machine

pytestmark = [pytest.mark.proc, pytest.mark.slow]

PATIENCE = 4 * TIMEOUT
SERVER = "env -u MICROOS_NODE MICROOS_DATA_DIR=data uvicorn shop:app"


class Host(Machine):
    """A machine with its own installation of microos, and one systemd unit."""

    def __init__(self, path: Path, package: Path) -> None:
        super().__init__(path)
        self.unit = ""
        self.settings: dict[str, object] = {"timeout": TIMEOUT, "task__processes": 1}
        (path / "site").mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("upgraded_app.py"), path)
        self.install(package)

    def install(self, package: Path) -> None:
        link = self.path / "site/microos"
        link.unlink(missing_ok=True)
        link.symlink_to(package)

    def launch(self, command: str) -> subprocess.Popen[str]:
        return self.start(f"export PYTHONPATH=$PWD/site; {command}", **self.settings)

    def run(self, command: str, status: int = 0) -> str:
        process = self.launch(command)
        output, _ = process.communicate(timeout=PATIENCE)
        assert process.returncode == status, f"{command}: {output}"
        return output.strip()

    def run_client(self, function: str) -> Path:
        """Call a function of `upgraded_app`, and return the package that it has used."""
        return Path(self.run(f"python -c 'import upgraded_app; upgraded_app.{function}()'"))

    def follow(self, *commands: str) -> None:
        for command in commands:
            if command.startswith("systemctl start"):
                self.process = self.launch(f"exec {self.unit} >&2")
            elif command.startswith("systemctl stop"):
                self.process.terminate()
                self.process.wait(PATIENCE)
            elif "pip install" in command:
                self.install(ROOT / "microos")
                (self.path / "upgraded").touch()
            else:
                self.run(re.sub(r"/var/lib/\w+", "./data", command))

    def wait_for(self, text: str, count: int = 1) -> None:
        eventually(lambda: self.log.count(text) >= count, f"the log has {text}", timeout=PATIENCE)


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return previous_release.unpack("microos", tmp_path_factory.mktemp("release"))


@pytest.fixture
def web(old: Path, tmp_path: Path) -> Iterator[Host]:
    with closing(Host(tmp_path / "web", old)) as host:
        yield host


@pytest.fixture
def daemons(old: Path, tmp_path: Path) -> Iterator[list[Host]]:
    hosts = [Host(tmp_path / name, old) for name in "abc"]
    yield hosts
    for host in hosts:
        host.close()


def serve_the_readme_application(web: Host) -> None:
    shop = blocks("../../README.md", "python")["shop.py"]
    shop = shop.replace("install(app, stock)", "install(app, stock, *SERVICES)")
    (web.path / "shop.py").write_text(f"from upgraded_app import SERVICES\n{shop}")
    web.settings["node"] = "./data"
    web.unit = f"{SERVER} --workers 2 --port {web.port}"
    web.unit += f" --timeout-worker-healthcheck {HEALTH_CHECK_TIMEOUT}"
    web.follow("systemctl start")
    web.wait_for("startup complete", 2)


def test_the_readme_application_keeps_its_data_and_can_go_back(web: Host, old: Path) -> None:
    stop, start, wait = runbook_steps("upgrade.md", "An embedded application")

    serve_the_readme_application(web)
    assert web.run_client("store") == old
    assert web.request("POST", "/orders", {"item": "book", "count": 2}) == {"left": 98}

    # This is what a worker meets that is recycled after `pip install`.
    early = web.launch(f"PYTHONPATH={ROOT} {SERVER} --port {free_port()} 2>&1")
    assert "runs an incompatible release" in early.communicate(timeout=PATIENCE)[0]

    web.follow(*stop, *start)
    web.wait_for("startup complete", 4)
    web.follow(*wait)
    assert web.run_client("check") == ROOT.resolve() / "microos"
    web.run_client("check_memory")
    assert web.request("POST", "/orders", {"item": "book"}) == {"left": 97}

    web.follow("systemctl stop")
    web.install(old)
    rejection = web.run("microos-node --data-dir data --bind 127.0.0.1:0 2>&1", status=1)
    assert "format version" in rejection
    web.unit = f"{SERVER} --port {web.port}"
    [go_back] = runbook_steps("upgrade.md", "Going back")
    web.follow(*go_back, "systemctl start")
    web.wait_for("Uvicorn running", 3)
    assert web.request("POST", "/orders", {"item": "book", "count": 8}) == {"left": 90}


@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_the_keys_that_the_old_release_saved_on_one_machine_are_restored(
    web: Host, old: Path, end: signal.Signals
) -> None:
    web.settings |= {"cluster": "shop", "seeds": f"127.0.0.1:{web.port}"}
    web.unit = f"microos-node --name a --data-dir data --bind 127.0.0.1:{web.port}"
    web.follow("systemctl start")
    web.wait_for("node.ready")
    assert web.run_client("fill_memory") == old

    web.process.send_signal(end)
    web.process.wait(PATIENCE)
    web.follow("pip install", "systemctl start")

    assert web.run_client("check_filled_memory") == ROOT.resolve() / "microos"


def test_three_daemons_keep_their_data(daemons: list[Host], web: Host, old: Path) -> None:
    seeds = ",".join(f"127.0.0.1:{host.port}" for host in daemons)
    cluster = {"cluster": "shop", "secret": format_key(bytes(range(32))), "seeds": seeds}
    for host in daemons:
        host.settings |= {**cluster, "node": "./data", "raft__quiet": 0.5}
        host.unit = f"microos-node --name {host.path.name} --data-dir data"
        host.unit += f" --bind 127.0.0.1:{host.port}"
        host.follow("systemctl start")
    for host in daemons:
        host.wait_for("node.ready")
    web.settings |= {**cluster, "client": "true", "bind": "127.0.0.1:0"}
    web.unit = "microos run upgraded_app:office"
    web.follow("systemctl start")
    assert web.run_client("store") == old
    stop, start, wait = runbook_steps("upgrade.md", "Daemons")

    web.follow("systemctl stop")
    for host in daemons:
        host.follow(*stop)
    *others, forgotten = daemons
    forgotten.follow("systemctl start")
    for host in others:
        host.follow(*start)
    eventually(
        lambda: any("wrong_version" in host.log for host in others),
        "the new nodes report the old one",
        timeout=PATIENCE,
    )
    forgotten.process.kill()
    forgotten.process.wait(PATIENCE)
    forgotten.follow(*start)
    forgotten.wait_for("node.ready", 2)

    web.unit += " upgraded_app:mailer"
    web.follow("pip install", "systemctl start")
    forgotten.follow(*wait)
    assert web.run_client("check") == ROOT.resolve() / "microos"
    # The old release only saves its keys if the ring has shrunk to one member before it stops.
    if not any("ring.replicas_lost" in host.log for host in daemons):
        web.run_client("check_memory")


def test_a_backup_of_the_old_release_is_restored_but_not_the_reverse(web: Host, old: Path) -> None:
    web.settings |= {"cluster": "shop", "secret": format_key(bytes(range(32))), "node": "./data"}
    web.unit = f"microos-node --name a --data-dir data --bind 127.0.0.1:{web.port}"
    web.follow("systemctl start")
    web.wait_for("node.ready")
    worker = web.launch("exec microos run upgraded_app:office >&2")
    assert web.run_client("store") == old
    web.run("microos backup --events old.backup")
    worker.terminate()
    worker.wait(PATIENCE)

    web.follow("systemctl stop", "mv data data.old", "pip install", "systemctl start")
    web.follow("until microos doctor --level critical; do sleep 1; done")
    web.run("microos restore old.backup --yes")
    worker = web.launch("exec microos run upgraded_app:office upgraded_app:mailer >&2")
    assert web.run_client("check") == ROOT.resolve() / "microos"
    web.run("microos backup --events new.backup")
    worker.terminate()
    worker.wait(PATIENCE)

    web.follow("systemctl stop", "mv data data.new")
    web.install(old)
    web.follow("systemctl start", "until microos doctor --level critical; do sleep 1; done")
    assert "from a later release" in web.run("! microos restore new.backup --yes 2>&1")
    web.run("microos restore old.backup --yes")
    assert "600" in web.run("microos config get limits")


def test_an_old_worker_cannot_use_its_new_agent_after_an_upgrade_in_place(web: Host) -> None:
    serve_the_readme_application(web)
    assert web.request("POST", "/orders", {"item": "book", "count": 2}) == {"left": 98}
    stop, start, wait = runbook_steps("upgrade.md", "An embedded application")

    web.follow("pip install")
    os.kill(web.holder(), signal.SIGKILL)
    web.wait_for("stop the server and start it again")

    web.follow(*stop, *start)
    web.wait_for("startup complete", 4)
    web.follow(*wait)
    assert web.request("POST", "/orders", {"item": "book"}) == {"left": 97}
