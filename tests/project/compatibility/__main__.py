"""Saves this version's data directory, backup and messages in a folder named after the version.

    python -m tests.project.compatibility

Run it once for each release. The files of a published version are never written again.
"""

import json
import os
import sys
import tarfile
from enum import Enum
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import microos
from microos._base.encoding.codec import encode_in_order
from microos._base.types import BootId
from microos._kernel.net import wire
from microos.blocking import Node
from microos.event._log.state_machine import CHUNK_TOPICS
from microos.settings import RaftSettings
from microos.testing import eventually
from tests.project.compatibility.messages import ExampleMaker, describe, message_types
from tests.support import saved_shop as shop


def write_data(node: Node, stage: str) -> None:
    """Use every durable feature, with names that contain `stage`."""
    node.config.set(stage, {"per_minute": 600})
    node.config.set(f"{stage}.password", shop.PASSWORD, secret=True, reason="first deployment")
    node.kv.bucket("orders", shop.Order, durable=True).put(stage, shop.order(stage))
    node.auth.accounts.create(stage, secret=shop.PASSWORD, scopes=["orders:read"], user=True)
    node.auth.policy.allow(f"{stage}.*", scope="orders:read")

    node.events.topic("order.placed", shop.Order).publish(shop.order(stage), key="o-1")
    assert shop.handled.get(timeout=shop.TIMEOUT) == shop.order(stage)
    eventually(
        lambda: not any(group.lag for group in node.events.groups()), "offsets are committed"
    )

    placed = shop.order(stage)
    node.tasks.enqueue(shop.send_receipt, placed, id=f"done-{stage}").result(timeout=shop.TIMEOUT)
    node.tasks.enqueue(shop.send_receipt, placed, id=f"later-{stage}", delay=shop.DECADES)


def pack(directory: Path) -> bytes:
    """Archive a directory without owners or times. Compression removes the log's preallocation."""
    buffer = BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:xz") as archive:
        for path in sorted(filter(Path.is_file, directory.iterdir())):
            if path.name == "lock":  # It identifies the machine that is using the directory.
                continue
            data = path.read_bytes()
            member = tarfile.TarInfo(path.name)
            member.size, member.mode = len(data), 0o600
            archive.addfile(member, BytesIO(data))
    return buffer.getvalue()


def save_cluster(folder: Path, directory: Path) -> dict[str, Any]:
    """Save a data directory and a backup, and return the values that they were assigned."""

    def snapshots() -> set[Path]:
        return set(directory.glob("*.snap"))

    raft = RaftSettings(snapshot_after_entries=100)
    with shop.open_node(directory, shop.mailer, raft=raft) as node:
        node.events.retention(seconds=shop.DECADES)
        write_data(node, "snapshot")
        # This many topics close a chunk, which is stored in a file of its own.
        for number in range(CHUNK_TOPICS):
            node.events.topic(f"filler.{number}", int).publish(number)
        with node.sync.lock("released"):
            older = snapshots()
            for number in range(100):
                node.kv.bucket("filler", int, durable=True).put("count", number)
            eventually(lambda: snapshots() - older, "a snapshot contains the held lock")

    older = snapshots()
    with shop.open_node(directory, shop.mailer) as node:
        write_data(node, "log")

    # Without the mailer, this work stays unfinished. Without any service, this process would count
    # as a script, and leave the directory to an agent.
    with shop.open_node(directory, microos.Service("idle")) as node:
        node.events.topic("order.placed", shop.Order).publish(shop.order("pending"), key="o-1")
        node.tasks.enqueue(shop.send_receipt, shop.order("pending"), id="pending")
        (folder / "backup").write_bytes(node.backup(events=True))
        with node.sync.lock("held", ttl=3600) as lease:
            # A copy of a running node's directory is what a crash leaves behind.
            (folder / "data.tar.xz").write_bytes(pack(directory))
        assert snapshots() == older, "the second stage must be in the log only"
        return {"node_id": node.id, "fencing_token": lease.token}


def example_messages() -> dict[str, Any]:
    examples: dict[str, Any] = {}
    for name, kind in message_types().items():
        if issubclass(kind, Enum):
            examples[name] = {"members": {member.name: member.value for member in kind}}
        else:
            message = ExampleMaker().of(kind)
            examples[name] = {
                "encoded": encode_in_order(message).hex(),
                "fields": describe(message),
            }
    return examples


def example_packets() -> dict[str, str]:
    datagram = (7, BootId(8), 9, shop.DATAGRAM_PAYLOAD)
    packets = {
        "datagram": wire.pack_datagram(*datagram),
        "encrypted_datagram": wire.pack_datagram(*datagram, shop.keyring()),
        "preface": wire.pack_preface(7, wire.FLAG_CONTROL),
        "frame": wire.pack_frame(wire.Channel.RPC, shop.FRAME_BODY),
    }
    return {name: data.hex() for name, data in packets.items()}


def write_json(path: Path, entries: dict[str, Any]) -> None:
    """Write one entry per line."""
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in entries.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


def main() -> None:
    folder = Path(__file__).with_name(microos.__version__)
    if folder.exists():
        sys.exit(f"{folder} exists; raise the version, or delete it if it was never published")
    folder.mkdir()
    # A lock records its holder's host name, which doesn't belong in the repository.
    system = os.uname_result(("", "example", "", "", ""))
    with TemporaryDirectory() as directory, patch("os.uname", return_value=system):
        write_json(folder / "cluster.json", save_cluster(folder, Path(directory)))
    write_json(folder / "messages.json", example_messages())
    write_json(folder / "packets.json", example_packets())


if __name__ == "__main__":
    main()
