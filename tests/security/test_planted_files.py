"""Files that another user could have planted decide nothing, whereas volumes keep working."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from microos import MicroosError, Settings, blocking
from microos._admin.control.client import ControlClient
from microos._base.process import platform
from microos._base.security.paths import why_untrusted
from microos._cli.dev import find_project
from microos._cli.importing import _import_module
from microos._cli.secrets import read_secret
from microos._kernel.storage.system import LOCK, SystemDisk
from microos.config._sources import FileReader
from microos.testing import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="this needs root")

OTHER = 65534
DEV_TABLE = "[tool.microos.dev]\n"


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """Unlike pytest's own, this is a directory that other users can reach."""
    with TemporaryDirectory(dir="/tmp") as name:
        os.chmod(name, 0o755)
        yield Path(name).resolve()


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    mount(Path("/"), monkeypatch)


def mount(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        platform,
        "mount_point_of",
        lambda path: volume if path.is_relative_to(volume) else Path("/"),
    )


def create(layout: str) -> None:
    """Create entries such as `shared/ 1777, shared/file 644 other, link >shared`."""
    for entry in layout.split(", "):
        name, mode, *is_foreign = entry.split()
        path = Path(name)
        if mode.startswith(">"):
            path.symlink_to(mode[1:])
        else:
            path.mkdir() if name.endswith("/") else path.write_text(DEV_TABLE)
            path.chmod(int(mode, 8))
        if is_foreign:
            os.lchown(path, OTHER, OTHER)


@pytest.mark.parametrize(
    ("layout", "path"),
    [
        ("a/ 1777, a/b 644 other", "a/b"),
        ("a/ 1777, a/b/ 755 other", "a/b/missing"),
        ("a/ 1777, mine/ 700, a/b >../mine other", "a/b"),
        ("a/ 1777, mine/ 700, a/b >../mine other, c >a/b", "c"),
        ("a/ 777, a/b 644 other", "a"),
        ("a/ 777 other", "a"),
        ("a 666", "a"),
        ("a/ 711, a/b 666", "a/b"),
        ("a/ 700, b 666, a/c >../b", "a/c"),
        ("a/ 1777, a/b/ 700 other, a/b/c 666", "a/b/c"),
    ],
)
def test_what_anyone_could_have_planted_is_untrusted(layout: str, path: str) -> None:
    create(layout)

    assert why_untrusted(Path(path))


@pytest.mark.parametrize(
    ("layout", "path", "volume"),
    [
        ("a/ 1777, a/b/ 700, a/c 644 other", "a/b", "/"),
        ("a/ 700 other, a/b 600 other", "a/b", "/"),  # A service user's directory.
        ("a/ 2775, a/b 660 other", "a/b", "/"),  # An `fsGroup`, after the UID has changed.
        ("a/ 777", "a", "/"),
        ("a/ 777, a/b 666 other", "a", "a"),  # An `emptyDir` that two containers share.
        ("a/ 1777, a/b/ 755 other", "a/b", "a/b"),  # A bind mount in /tmp.
        ("a/ 755 other, a/b/ 777 other", "a/b", "a"),
        ("a/ 700, a/b/ 777, a/b/c 666", "a/b/c", "/"),
        ("a >a", "a", "/"),
    ],
)
def test_volumes_and_places_that_were_given_to_a_user_are_trusted(
    layout: str, path: str, volume: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(layout)
    mount(Path(volume).absolute(), monkeypatch)

    assert why_untrusted(Path(path)) == ""


@pytest.mark.parametrize(
    ("layout", "remedy"),
    [
        ("a/ 777 other", "chown -R and chmod 700"),
        ("a/ 777, a/b 777", "chmod -R o-w on {}/a"),
        ("a/ 1777, a/b 666", "chmod o-w on it"),
    ],
)
def test_the_remedy_is_complete_and_locks_nobody_out(layout: str, remedy: str) -> None:
    create(layout)

    assert remedy.format(Path.cwd()) in why_untrusted(Path("a"))


APPLICATION = """
import microos

service = microos.Service("shop")

@service.task
def work() -> None:
    open("worked", "w").close()

@service.lifespan
async def start():
    await microos.current_node().tasks.enqueue(work)
    yield
"""


@pytest.mark.proc
@pytest.mark.parametrize("options", [[], ["--workers=2"]])
def test_no_child_process_imports_from_an_untrusted_working_directory(
    tmp_path: Path, options: list[str]
) -> None:
    tmp_path.chmod(0o1777)
    create("lib/ 755")
    Path("lib/shop.py").write_text(APPLICATION)
    for name in ("signal.py", "linecache.py"):
        create(f"{name} 644 other")
        Path(name).write_text("open('imported', 'w').close()")
    environment = os.environ | {
        "PYTHONPATH": f"{tmp_path}/lib:{Path(__file__).parents[2]}",
        "MICROOS_DATA_DIR": "data",
        "MICROOS_TASK__PROCESSES": "1",
    }
    command = [str(Path(sys.executable).with_name("microos")), "run", "shop:service", *options]

    with subprocess.Popen(command, env=environment) as process:
        try:
            eventually(lambda: {"worked", "imported"} & {*os.listdir()}, "a task runs", timeout=100)
        finally:
            process.terminate()

    assert not Path("imported").exists()


def open_node(directory: Path) -> None:
    with blocking.open(settings=Settings.local(data_dir=directory)):
        pass


def send_command(directory: Path) -> None:
    with ControlClient(str(directory), cluster="local", timeout=1) as control:
        control.call("status")


@pytest.mark.parametrize(
    "use",
    [
        lambda here: Settings.load(),
        lambda here: read_secret("microos.toml"),
        lambda here: FileReader("microos.toml").read(),
        lambda here: _import_module("planted", "planted:service"),
        lambda here: find_project(here / "mine"),
        lambda here: open_node(here / "data" / "node"),
        lambda here: send_command(here / "data"),
    ],
)
def test_nothing_uses_a_planted_path(
    use: Callable[[Path], object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [each for each in sys.path if os.path.isabs(each)])
    tmp_path.chmod(0o1777)
    create("microos.toml 600 other, pyproject.toml 644 other, planted.py 644 other")
    create("data/ 755 other, mine/ 700")

    with pytest.raises((MicroosError, PermissionError), match="belongs to another user"):
        use(tmp_path)

    assert not os.listdir("data")


def test_dev_runs_another_users_project_only_from_their_directory(tmp_path: Path) -> None:
    create("a/ 755 other, a/pyproject.toml 644 other, a/mine/ 700, a/theirs/ 755 other")

    assert find_project(tmp_path / "a/theirs") == tmp_path / "a"
    with pytest.raises(MicroosError, match="belongs to another user"):
        find_project(tmp_path / "a/mine")


async def test_root_writes_through_no_symlink_in_a_data_directory(tmp_path: Path) -> None:
    create(f"precious 600, data/ 700 other, data/{LOCK} >../precious other")

    with pytest.raises(MicroosError):
        await SystemDisk.acquire(tmp_path / "data")

    assert (tmp_path / "precious").read_text() == DEV_TABLE
