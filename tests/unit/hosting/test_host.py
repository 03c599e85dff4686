"""What a member says about the file system that holds its directory."""

from pathlib import Path

import pytest

import microos
from microos._base.process import platform
from microos._hosting import host
from tests.support.log_events import is_logged


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mounts", "is_temporary", "warnings"),
    [
        ("overlay / overlay rw", False, 1),
        ("overlay / overlay rw", True, 0),
        ("overlay / overlay rw\n/dev/sda {volume} ext4 rw", False, 0),
        ("/dev/sda / ext4 rw", False, 0),
    ],
    ids=["container", "temporary", "volume", "host"],
)
async def test_a_lasting_directory_on_a_containers_own_file_system_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mounts: str, is_temporary: bool, warnings: int
) -> None:
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mounts").write_text(mounts.format(volume=tmp_path))
    monkeypatch.setattr(platform, "PROC", tmp_path)
    if is_temporary:
        monkeypatch.setenv("TMPDIR", str(tmp_path))
    else:
        monkeypatch.setattr(host, "_is_temporary", lambda path: False)
    settings = microos.Settings.local(data_dir=tmp_path / "data")
    events: list[object] = []

    async with microos.open(settings=settings, observe=lambda _, event: events.append(event)):
        pass

    assert sum(is_logged(each, "node.data_dir_in_container") for each in events) == warnings
