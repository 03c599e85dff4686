"""This version reads the real data directories, the backups and the messages of earlier releases.

A failure here means that a change breaks docs/reference/compatibility.md, so fix the code and leave
the saved bytes alone. Deliberate changes to messages go into the release's `changes.toml`. Only
the names of classes may be edited in `messages.json`.

`0.6.0-from-0.5.0` is a directory of 0.5.0 that 0.6.0 has opened and backed up, with the old
messages that it may still contain. `test_formats.py` covers every stored format in more depth.
"""

import json
import tarfile
from enum import Enum
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import msgspec
import pytest

import microos
from microos._base.encoding.codec import encode_in_order
from microos._base.types import BootId
from microos._kernel.net import wire
from microos._kernel.storage import files
from microos.blocking import Node
from microos.errors import RemoteProtocolError
from tests.project.compatibility.messages import describe, message_types
from tests.support import saved_shop as shop

RELEASES = sorted(path for path in Path(__file__).parent.glob("[0-9]*") if path.is_dir())

with_messages = pytest.mark.parametrize(
    "release",
    [path for path in RELEASES if (path / "messages.json").exists()],
    ids=lambda path: path.name,
)
"""Leaves out the releases whose formats are converted, because today's types never read them."""


class MessageChanges(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of a release's `changes.toml`, which explains these fields."""

    removed: set[str] = set()
    wire_only: set[str] = set()
    dropped: dict[str, list[str]] = {}
    renamed: dict[str, dict[str, str]] = {}

    def apply(self, value: Any, saved: Any) -> Any:
        """Drop and rename the fields in `saved`, which describes or encodes `value`."""
        if isinstance(value, msgspec.Struct):
            return self._apply_to_struct(value, saved)
        if isinstance(value, dict) and isinstance(saved, dict):
            items = self.apply(list(value.values()), list(saved.values()))
            return dict(zip(saved, items, strict=True))
        if isinstance(value, list | tuple) and isinstance(saved, list):
            # Items that `value` lacks must stay, so that the comparison notices the loss.
            return list(map(self.apply, chain(value, repeat(None)), saved))
        return saved

    def _apply_to_struct(self, value: msgspec.Struct, saved: Any) -> Any:
        dropped = self.dropped.get(type(value).__name__, [])
        renamed = self.renamed.get(type(value).__name__, {})
        if isinstance(saved, dict):
            kept: dict[Any, Any] = {
                renamed.get(name, name): saved[name] for name in saved if name not in dropped
            }
            return {name: self.apply(getattr(value, name, None), kept[name]) for name in kept}
        tag = value.__struct_config__.tag
        items = ([] if tag is None else [tag]) + list(msgspec.structs.astuple(value))
        return self.apply(items, saved[: len(saved) - len(dropped)])


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest) -> Path:
    folder: Path = request.param
    return folder


def load(path: Path) -> Any:
    return json.loads(path.read_text(encoding="utf-8"))


def unpack(release: Path, directory: Path) -> None:
    with tarfile.open(release / "data.tar.xz") as archive:
        archive.extractall(directory, filter="data")


def assert_has_the_saved_data(node: Node, fencing_token: int) -> None:
    for stage in shop.STAGES:
        assert node.config.get(stage) == {"per_minute": 600, "password": shop.PASSWORD}
        assert [each.reason for each in node.config.history(stage)] == ["first deployment", ""]

        stored = node.kv.bucket("orders", shop.Order, durable=True).get(stage)
        assert stored is not None and stored == shop.order(stage)
        assert "note" not in stored.model_fields_set

        account = node.auth.accounts.authenticate(stage, shop.PASSWORD)
        assert set(account.scopes) == {"orders:read"}
        rules = [(rule.resource, rule.scope) for rule in node.auth.policy.rules()]
        assert (f"{stage}.*", "orders:read") in rules

        done = node.tasks.get(f"done-{stage}", shop.send_receipt)
        assert done.result(timeout=shop.TIMEOUT) == f"receipt for {stage}"
        assert node.tasks.get(f"later-{stage}").status().state == "scheduled"

    with node.sync.lock("released", wait=0) as lease:
        assert lease.token > fencing_token

    items = [event.value["item"] for event in node.events.search("order.placed")]
    assert items == [*shop.STAGES, "pending"]
    # Events with one key are handled in order, so lost offsets would redeliver the old ones first.
    assert shop.handled.get(timeout=shop.TIMEOUT) == shop.order("pending")
    pending = node.tasks.get("pending", shop.send_receipt)
    assert pending.result(timeout=shop.TIMEOUT) == "receipt for pending"


def test_this_version_has_been_saved() -> None:
    names = [path.name for path in RELEASES]
    assert microos.__version__ in names, "run `python -m tests.project.compatibility`"


@pytest.mark.slow
def test_a_node_starts_from_a_saved_data_directory(release: Path, tmp_path: Path) -> None:
    saved = load(release / "cluster.json")
    unpack(release, tmp_path)

    with shop.open_node(tmp_path, shop.mailer) as node:
        assert node.id == saved["node_id"]  # A node that quarantines its log gets a new ID.
        owner = node.sync.owner("held")
        assert owner is not None and owner.token == saved["fencing_token"]
        assert_has_the_saved_data(node, saved["fencing_token"])

    # This keeps that release from misreading what we have written.
    identity = (tmp_path / files.IDENTITY).read_bytes()[files.HEAD_SIZE :]
    assert msgspec.msgpack.decode(identity, type=files.DirectoryIdentity).format == files.FORMAT


@pytest.mark.slow
def test_a_new_cluster_restores_a_saved_backup(release: Path, tmp_path: Path) -> None:
    with shop.open_node(tmp_path, shop.mailer) as node:
        node.restore((release / "backup").read_bytes(), timeout=shop.TIMEOUT)

        assert_has_the_saved_data(node, load(release / "cluster.json")["fencing_token"])


def extends(new: Any, old: Any) -> bool:
    """Return whether `new` equals `old` except for added keys and trailing items, at any depth."""
    if isinstance(new, dict) and isinstance(old, dict):
        return all(key in new and extends(new[key], old[key]) for key in old)
    if isinstance(new, dict) and isinstance(old, list):  # A tuple has become a struct.
        new = list(new.values())
    if isinstance(new, list) and isinstance(old, list):
        return len(new) >= len(old) and all(map(extends, new, old))
    return bool(new == old)


def incompatibility(kind: Any, saved: dict[str, Any], changes: MessageChanges) -> str | None:
    """Explain why a type no longer matches its saved example, or return None if it does."""
    if kind is None:
        return "no longer exists"
    if issubclass(kind, Enum):
        members = {member.name: member.value for member in kind}
        return None if extends(members, saved["members"]) else f"now has the members {members}"
    data = bytes.fromhex(saved["encoded"])
    try:
        message = msgspec.msgpack.decode(data, type=kind)
    except msgspec.DecodeError as error:
        return f"can't be decoded: {error}"
    fields = changes.apply(message, saved["fields"])
    if kind.__name__ in changes.dropped and len(kind.__struct_fields__) > len(fields):
        return "has a new field in the position of a dropped one"
    if not extends(describe(message), fields):
        return f"is now decoded as {message}"
    # During a rolling upgrade, the old version must also understand what this one sends.
    encoded = changes.apply(message, msgspec.msgpack.decode(data))
    if not extends(msgspec.msgpack.decode(encode_in_order(message)), encoded):
        return f"is now encoded as {encode_in_order(message).hex()}"
    return None


@pytest.mark.slow
@with_messages
def test_saved_messages_keep_their_meaning_and_their_encoding(release: Path) -> None:
    file = release / "changes.toml"
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    changes = msgspec.toml.decode(text, type=MessageChanges)

    types = message_types()
    problems = [
        f"{name} {problem}"
        for name, saved in load(release / "messages.json").items()
        if name not in changes.removed | changes.wire_only
        and (problem := incompatibility(types.get(name), saved, changes))
    ]

    assert problems == []
    assert changes.removed.isdisjoint(types)


@with_messages
def test_saved_packets_are_accepted_unless_the_protocol_version_has_changed(release: Path) -> None:
    saved = {name: bytes.fromhex(data) for name, data in load(release / "packets.json").items()}
    datagram = wire.Datagram(BootId(8), 9, shop.DATAGRAM_PAYLOAD)

    saved_version = saved["preface"][len(wire.MAGIC)]
    if saved_version != wire.VERSION:
        with pytest.raises(
            RemoteProtocolError, match=f"version {wire.VERSION}, got {saved_version}"
        ):
            wire.unpack_datagram(saved["datagram"], 7)
        with pytest.raises(RemoteProtocolError):
            wire.unpack_preface(saved["preface"], 7)
        return
    assert wire.unpack_datagram(saved["datagram"], 7) == datagram
    assert wire.unpack_datagram(saved["encrypted_datagram"], 7, shop.keyring()) == datagram
    assert wire.unpack_preface(saved["preface"], 7) == wire.FLAG_CONTROL
    assert wire.FrameReader().feed(saved["frame"]) == [(wire.Channel.RPC, shop.FRAME_BODY)]
