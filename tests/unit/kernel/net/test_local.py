"""A node's Unix socket can be found and used only by the user who owns it."""

import os
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import trio

from microos._admin.control.client import ControlClient
from microos._base.process import platform
from microos._kernel.net import local
from microos._kernel.net.local import NAME, LocalSocket, nearby_sockets, socket_in, sockets
from microos._kernel.net.system import SystemListener, SystemNetwork
from microos.errors import UnauthorizedError, UnavailableError
from tests.unit.admin.nodes import FakeNode, serving

ADDRESS = "127.0.0.1:7946"


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory whose path is short enough for Unix sockets."""
    with TemporaryDirectory(prefix="microos-") as directory:
        yield Path(directory)


@pytest.fixture(autouse=True)
def runtime(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A per-test directory for sockets."""
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    monkeypatch.setenv("TMPDIR", str(directory))
    return directory / f"microos-{os.geteuid()}"


def test_the_socket_is_in_the_data_directory_and_is_found(directory: Path, runtime: Path) -> None:
    data = directory / "data"
    data.mkdir()
    # Leave the socket file behind, as a killed process would.
    LocalSocket("shop", ADDRESS, data).socket.close()

    ours = LocalSocket("shop", ADDRESS, data)
    other = LocalSocket("shop", "127.0.0.1:1", None)

    assert stat.S_IMODE((data / NAME).stat().st_mode) == 0o600
    assert stat.S_IMODE(runtime.stat().st_mode) == 0o700
    assert [path.resolve().parent for path in sockets("shop")] == [runtime, data]
    assert sockets("shop", ADDRESS) == sockets("shop")[1:]
    assert sockets("bank") == []
    for each in (ours, other):
        each.socket.close()
        each.close()
    assert list(runtime.iterdir()) == list(data.iterdir()) == []


def test_only_the_node_of_the_current_project_is_nearby(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local, "current_test_run", lambda: None)
    projects = [directory / name for name in ("blog", "shop")]
    nodes = []
    for port, project in enumerate(projects, start=40000):
        (project / "src").mkdir(parents=True)
        (project / "pyproject.toml").touch()
        monkeypatch.chdir(project)
        nodes.append(LocalSocket("local", f"127.0.0.1:{port}", None))
    nodes.append(LocalSocket("bank", "127.0.0.1:1", None))

    def nearby(place: Path, cluster: str = "local") -> list[str]:
        monkeypatch.chdir(place)
        return [path.name.rpartition(":")[2] for path in nearby_sockets(cluster)]

    assert nearby(directory / "blog" / "src") == ["40000"]
    assert nearby(directory) == []
    assert nearby(directory, "bank") == ["1"]
    nodes.append(LocalSocket("local", ADDRESS, None))
    assert nearby(directory / "shop") == ["40001", "7946"]
    for node in nodes:
        node.socket.close()


def test_without_proc_a_long_data_directory_links_to_its_socket(
    directory: Path, runtime: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "PROC", directory / "missing")
    data = directory / ("x" * 120)
    data.mkdir()

    ours = LocalSocket("shop", ADDRESS, data)

    assert [path.resolve().parent for path in sockets("shop")] == [runtime]
    assert [socket_in(data)] == sockets("shop")
    ours.socket.close()


def test_a_directory_accessible_to_others_is_not_used(runtime: Path) -> None:
    runtime.mkdir(mode=0o755)
    (runtime / local._entry("shop", ADDRESS)).touch()

    assert sockets("shop") == []
    with pytest.raises(OSError, match="is accessible to other users"):
        LocalSocket("shop", ADDRESS, None)


@pytest.mark.linux("SO_PEERCRED")
async def test_processes_of_other_users_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    ours = LocalSocket("shop", ADDRESS, None)
    listener = SystemListener(ours.socket)
    user = os.geteuid()
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(sockets("shop")[0]))
        monkeypatch.setattr(os, "geteuid", lambda: user + 1)
        monkeypatch.setattr("microos._kernel.net.system.ROOT", -1)  # The tests may run as root.
        with trio.move_on_after(0.01):
            await listener.accept()
        client.settimeout(5.0)
        assert client.recv(1) == b""
    listener.close()


async def test_a_node_with_a_secret_serves_its_own_user_without_it(
    monkeypatch: pytest.MonkeyPatch, directory: Path
) -> None:
    def ask(node: str) -> int:
        with ControlClient(node, cluster="local", timeout=20.0) as client:
            return len(client.call("members"))

    async with serving(FakeNode(), SystemNetwork(), key=b"a" * 32, has_socket=True) as address:
        for node in (str(address), str(sockets("local")[0])):
            assert await trio.to_thread.run_sync(ask, node) == 2
        # Another user has different directories.
        monkeypatch.setenv("TMPDIR", str(directory / "other"))
        with pytest.raises(UnauthorizedError, match="requires the cluster secret"):
            await trio.to_thread.run_sync(ask, str(address))
    with pytest.raises(
        UnavailableError, match=r"cannot connect to a node in .*: none is running there"
    ):
        ask(f"{directory}/")


def test_the_files_of_killed_nodes_are_removed(directory: Path, runtime: Path) -> None:
    running = LocalSocket("shop", "127.0.0.1:1", None)
    LocalSocket("shop", "127.0.0.1:2", None).socket.close()
    LocalSocket("bank", "127.0.0.1:3", directory).socket.close()

    new = LocalSocket("shop", "127.0.0.1:4", None)

    assert {path.name[-1] for path in runtime.glob("*:*")} == {"1", "4"}
    for each in (running, new):
        each.socket.close()
        each.close()
