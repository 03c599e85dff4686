"""The data directories of 0.5.0 are rejected, and left untouched.

Those with join tokens held their cluster's keys, so they must never be served without a secret.
That archive has the directories of a `member`, of a `client`, and of a node that was `refused`.
"""

import shutil
import tarfile
from pathlib import Path
from typing import Any

import pytest

from microos._cli import daemon
from microos.errors import StorageError
from tests.support import saved_shop as shop

SAVED = Path(__file__).parent
ERROR = "from microos 0.5 or earlier"


def unpack(name: str, directory: Path) -> None:
    with tarfile.open(SAVED / name) as archive:
        archive.extractall(directory, filter="data")


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.fixture(params=["plain", "member", "client", "no keys", "no identity", "damaged identity"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    unpack("0.5.0/data.tar.xz", tmp_path / "plain")
    unpack("0.5.0/join-tokens.tar.xz", tmp_path)
    member = tmp_path / "member"
    match request.param:
        case "no keys":
            (member / "member").unlink()
        case "no identity":
            (member / "identity").unlink()
        case "damaged identity":
            (member / "identity").write_bytes(b"")
        case name:
            return tmp_path / str(name)
    return member


@pytest.mark.parametrize(
    "changes",
    [{}, {"secret": None}, {"agent": True}, {"client": True, "seeds": ["127.0.0.1:1"]}],
    ids=["secret", "no secret", "agent", "client"],
)
def test_an_application_leaves_an_old_directory_untouched(
    directory: Path, changes: dict[str, Any]
) -> None:
    before = contents(directory)

    with (
        pytest.raises(StorageError, match=f"{ERROR}.*one minor version at a time"),
        shop.open_node(directory, **changes),
    ):
        pass

    assert contents(directory) == before


@pytest.mark.parametrize("command", [(), ("recover", "--yes")], ids=["start", "recover"])
def test_the_daemon_leaves_an_old_directory_untouched(
    directory: Path, capsys: pytest.CaptureFixture[str], command: tuple[str, ...]
) -> None:
    before = contents(directory)

    with pytest.raises(SystemExit) as exited:
        daemon.main([*command, "--data-dir", str(directory)])

    assert exited.value.code != 0
    assert ERROR in "".join(capsys.readouterr())
    assert contents(directory) == before


@pytest.mark.slow
def test_a_directory_of_0_6_may_still_have_the_file_of_a_refused_token(tmp_path: Path) -> None:
    unpack("0.5.0/join-tokens.tar.xz", tmp_path)
    unpack("0.6.0/data.tar.xz", tmp_path / "data")
    shutil.copy(tmp_path / "refused/member", tmp_path / "data")

    with shop.open_node(tmp_path / "data") as node:
        assert node.config.get("log.password") == shop.PASSWORD
