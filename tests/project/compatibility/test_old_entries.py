"""Each kind of entry or state that 0.5 has taken over from 0.4 is told apart from 0.5's own."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest
from msgspec.msgpack import decode, encode

from microos._base.types import Index, Term
from microos._kernel.storage.snapshot import decode_snapshot
from microos._kernel.storage.upgrade import _has_old_worker, _is_old_command
from microos.config import _state_machine as config
from microos.raft.entry import EntryKind, LogCommand, RaftEntry
from microos.task import _state_machine as tasks

SAVED = Path(__file__).parent


@pytest.mark.parametrize(
    ("number", "name"),
    [
        (config.NUMBER, "PutDocument"),
        (config.NUMBER, "PatchDocument"),
        (tasks.NUMBER, "TaskBatch"),
        (tasks.NUMBER, "AdvanceSchedule"),
    ],
)
def test_an_old_command_is_recognized_by_its_missing_last_field(number: int, name: str) -> None:
    def entry(fields: list[object]) -> RaftEntry:
        command = LogCommand(
            session=1, sequence=1, acknowledged=0, state_machine=number, body=encode(fields)
        )
        return RaftEntry(
            index=Index(2), term=Term(1), time=0, kind=EntryKind.COMMAND, data=encode(command)
        )

    messages = json.loads((SAVED / "0.5.0/messages.json").read_bytes())
    fields = decode(bytes.fromhex(messages[name]["encoded"]))

    assert _is_old_command(entry(fields[:-1]))
    assert not _is_old_command(entry(fields))


@pytest.mark.parametrize(("release", "is_old"), [("0.4.0", True), ("0.5.0", False)])
def test_an_old_task_worker_is_found_in_a_snapshot(
    release: str, is_old: bool, tmp_path: Path
) -> None:
    with tarfile.open(SAVED / release / "data.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    [file] = tmp_path.glob("*.snap")

    _, chunks = decode_snapshot(file.read_bytes())

    assert _has_old_worker(chunks) == is_old
