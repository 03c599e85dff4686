"""What 0.5.0 has used for join tokens stops a node, with a remedy that works.

The archive has the directories of a `member`, of a `client`, and of a node whose token was
`refused`. It also has a `backup` of what that client wrote.
"""

from __future__ import annotations

import tarfile
from pathlib import Path
from typing import Any

import pytest

import microos
from microos._cli import daemon
from microos.errors import SettingsError, StorageError
from tests.support import saved_shop as shop

SETTING_ERROR = "join tokens have been removed.*MICROOS_SECRET"
DIRECTORY_ERROR = "join tokens, which have been removed.*see the changelog"


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    with tarfile.open(Path(__file__).with_name("0.5.0") / "join-tokens.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def daemon_error(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit) as exited:
        daemon.main(arguments)
    assert exited.value.code != 0
    return "".join(capsys.readouterr())


@pytest.mark.parametrize(("name", "value"), [("join_token", "hunter2"), ("bootstrap", "tokens")])
def test_a_setting_for_join_tokens_is_rejected_from_every_source(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, value: str
) -> None:
    file = tmp_path / "microos.toml"
    file.write_text(f'{name} = "{value}"')
    sources: list[dict[str, Any]] = [
        {name: value},
        {"path": file},
        {"environment": {f"MICROOS_{name.upper()}": value}},
    ]

    for source in sources:
        with pytest.raises(SettingsError, match=SETTING_ERROR):
            microos.Settings.load(**source)
    printed = daemon_error(capsys, f"--{name.replace('_', '-')}", value, "--print-settings")

    assert "join tokens have been removed" in printed
    assert "hunter2" not in printed


@pytest.mark.parametrize("owner", ["member", "client"])
@pytest.mark.parametrize(
    "changes",
    [{}, {"secret": None}, {"agent": True}, {"client": True, "seeds": ["127.0.0.1:1"]}],
    ids=["secret", "no secret", "agent", "client"],
)
def test_a_directory_that_used_join_tokens_is_rejected_and_left_untouched(
    saved: Path, owner: str, changes: dict[str, Any]
) -> None:
    before = contents(saved)

    with (
        pytest.raises(StorageError, match=DIRECTORY_ERROR),
        shop.open_node(saved / owner, **changes),
    ):
        pass

    assert contents(saved) == before


@pytest.mark.parametrize("command", [(), ("recover", "--yes")], ids=["start", "recover"])
def test_the_daemon_leaves_such_a_directory_untouched(
    saved: Path, capsys: pytest.CaptureFixture[str], command: tuple[str, ...]
) -> None:
    before = contents(saved)

    printed = daemon_error(capsys, *command, "--data-dir", str(saved / "member"))

    assert "join tokens, which have been removed" in printed
    assert contents(saved) == before


def test_damaged_keys_do_not_make_such_a_directory_usable(saved: Path) -> None:
    (saved / "member" / "member").write_bytes(b"")

    with pytest.raises(StorageError, match=DIRECTORY_ERROR), shop.open_node(saved / "member"):
        pass


def test_removing_the_keys_does_not_make_such_a_directory_usable(saved: Path) -> None:
    directory = saved / "member"
    (directory / "member").unlink()
    before = contents(directory)

    with pytest.raises(StorageError, match=DIRECTORY_ERROR), shop.open_node(directory, secret=None):
        pass

    assert before.items() <= contents(directory).items()  # Reading the log takes lock files.


@pytest.mark.parametrize("agent", [False, True])
def test_a_directory_of_an_unsupported_format_gains_no_files(tmp_path: Path, agent: bool) -> None:
    with tarfile.open(Path(__file__).with_name("0.4.0") / "data.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    before = contents(tmp_path)

    with pytest.raises(StorageError, match="format version"), shop.open_node(tmp_path, agent=agent):
        pass

    assert contents(tmp_path) == before


def test_an_empty_variable_counts_as_unset() -> None:
    settings = microos.Settings.load(environment={"MICROOS_JOIN_TOKEN": ""})

    assert settings == microos.Settings.load(environment={})


@pytest.mark.slow
def test_a_directory_whose_token_was_refused_can_be_used(saved: Path) -> None:
    with shop.open_node(saved / "refused") as node:
        assert node.statistics().ready


@pytest.mark.slow
def test_a_backup_moves_the_data_into_a_cluster_with_a_secret(saved: Path) -> None:
    with shop.open_node(saved / "new", shop.mailer) as node:
        node.restore((saved / "backup").read_bytes(), timeout=shop.TIMEOUT)

        assert node.config.get("db.password") == shop.PASSWORD
        assert node.kv.bucket("orders", shop.Order, durable=True).get("o-1") == shop.order("saved")
        assert shop.handled.get(timeout=shop.TIMEOUT) == shop.order("pending")
        for id in ("done", "pending"):
            task = node.tasks.get(id, shop.send_receipt)
            assert task.result(timeout=shop.TIMEOUT) == f"receipt for {id}"
