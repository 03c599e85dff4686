"""Bad settings, foreign clients, malformed input and broken disks.

A node that can't start must print one clear line, and a running node must survive all of these.
"""

import os
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import pytest

from microos._admin.control.client import ControlClient
from microos._base import limits
from microos._base.encoding.hashing import label_hash
from microos._base.security.user_credential import NONCE_SIZE, PROOF_SIZE, UserCredential
from microos._base.types import BootId
from microos._kernel.net import wire
from microos._kernel.net.network import bind_channel
from microos._kernel.net.wire import Channel
from microos.errors import LimitError, MicroosError, NoQuorumError, RejectedError
from tests.support.processes import (
    CLUSTER,
    TIMEOUT,
    Process,
    Processes,
    eventually,
    free_port,
    run_node,
)

pytestmark = [pytest.mark.proc, pytest.mark.slow, pytest.mark.system]

LABEL = label_hash(CLUSTER)


# Startup errors.


def test_all_invalid_settings_are_reported_together(tmp_path: Path) -> None:
    settings = tmp_path / "wrong.toml"
    settings.write_text(
        "[raft]\nheartbeat_interval = 0.2\nvoters = 4\n[gossip]\nporbe_interval=1\n"
    )

    result = run_node(
        *("--settings", str(settings), "--bind", "nowhere"),
        environment={"MICROOS_SYNC__TTL": "soon"},
    )

    assert result.returncode == 2
    for fault in ("raft.voters", "porbe_interval", "bind", "sync.ttl"):
        assert fault in result.stderr
    assert "Traceback" not in result.stderr


def test_node_without_secret_does_not_bind_outside_loopback() -> None:
    result = run_node("--bind", "0.0.0.0:0", "--cluster", CLUSTER)

    assert result.returncode == 2
    assert "127.0.0.1" in result.stderr
    assert "Traceback" not in result.stderr


def test_port_in_use_is_reported_in_one_line() -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        address = f"127.0.0.1:{other.getsockname()[1]}"

        result = run_node("--bind", address)

    assert result.returncode == 3
    assert address in result.stderr
    assert len(result.stderr.strip().splitlines()) == 1


def test_data_directory_in_use_is_reported_in_one_line(single_node: Process) -> None:
    result = run_node(
        *("--bind", "127.0.0.1:0", "--cluster", CLUSTER, "--data-dir", str(single_node.data)),
    )

    assert result.returncode == 1
    assert str(single_node.data) in result.stderr
    assert len(result.stderr.strip().splitlines()) == 1


def test_data_directory_of_another_cluster_is_rejected(nodes: Processes) -> None:
    node = nodes.form(1)[0]
    node.terminate()

    result = run_node("--bind", node.address, "--cluster", "other", "--data-dir", str(node.data))

    assert result.returncode == 1
    assert "other" in result.stderr
    assert CLUSTER in result.stderr
    assert len(result.stderr.strip().splitlines()) == 1


# Missing seeds and other clusters.


def test_node_names_a_missing_seed_and_waits_for_it(nodes: Processes) -> None:
    first, second = nodes.make(2, seeds=2)

    first.start()
    reason = eventually(lambda: first.status()["reason"], "the status gives a reason")
    with pytest.raises(NoQuorumError) as rejected:
        first.set("nothing", 1, timeout=1.0)
    second.start()

    assert second.address in reason
    assert second.address in str(rejected.value)
    nodes.wait_until_formed(voters=1)


def test_node_of_another_cluster_cannot_join(single_node: Process, tmp_path: Path) -> None:
    foreign_node = Process(
        "foreign_node",
        free_port(),
        tmp_path,
        ["--cluster", "other", "--join", single_node.address],
        {},
        CLUSTER,
    )
    foreign_node.start()
    try:
        eventually(lambda: counted(single_node, "wrong_cluster"), "the foreign node is counted")

        assert set(single_node.states()) == {single_node.name}
        with ControlClient(foreign_node.address, cluster="other", timeout=5.0) as client:
            assert not client.call("status")["ready"]
    finally:
        foreign_node.end()


def test_client_of_another_cluster_is_rejected(single_node: Process) -> None:
    with (
        pytest.raises(RejectedError) as rejected,
        ControlClient(single_node.address, cluster="other", timeout=5.0) as client,
    ):
        client.call("members")

    assert rejected.value.reason == "cluster"


def counted(node: Process, what: str) -> int:
    """Return the sum of all counters whose names end in `what`."""
    counters = node.status()["counters"]
    return sum(count for name, count in counters.items() if name.endswith(what))


# Foreign and malformed bytes.


@contextmanager
def connected(node: Process) -> Iterator[socket.socket]:
    host, port = node.address.split(":")
    with socket.create_connection((host, int(port)), timeout=TIMEOUT) as stream:
        yield stream


def prove_user(stream: socket.socket) -> None:
    """Get past the admission check, so that the node reads what follows."""
    credential = UserCredential.of_this_process()
    credential.refresh()
    nonce = credential.nonce()
    stream.sendall(wire.pack_preface(LABEL, wire.FLAG_USER) + nonce)
    with stream.makefile("rb") as reader:
        reply = reader.read(wire.PREFACE_SIZE + NONCE_SIZE + PROOF_SIZE)
    their_nonce = reply[wire.PREFACE_SIZE : -PROOF_SIZE]
    binding = bind_channel(stream.getsockname(), stream.getpeername())
    stream.sendall(credential.prove("dialer", nonce, their_nonce, binding))


def response_to(node: Process, *sent: bytes, is_admitted: bool = False) -> bytes:
    """Send `sent` on a new connection, and return everything received until it closes."""
    with connected(node) as stream:
        if is_admitted:
            prove_user(stream)
        response = b""
        try:
            for data in sent:
                stream.sendall(data)
            while piece := stream.recv(4096):
                response += piece
        except ConnectionError:
            pass  # A reset counts as closing.
        return response


def test_http_request_gets_status_400(single_node: Process) -> None:
    response = response_to(single_node, b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")

    assert response == wire.HTTP_RESPONSE
    assert counted(single_node, "http") >= 1


def test_foreign_bytes_close_only_their_connection(single_node: Process) -> None:
    before = counted(single_node, "foreign")

    for foreign in (
        b"SSH-2.0-OpenSSH_9\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00",
        os.urandom(64),
    ):
        response_to(single_node, foreign)

    assert eventually(lambda: counted(single_node, "foreign") > before, "they are counted")
    assert single_node.status()["ready"]


@pytest.mark.parametrize(
    "frame",
    [
        pytest.param(b"\xff\xff\xff\xff\x02".ljust(limits.FRAME_HEADER, b"\0"), id="over-long"),
        pytest.param(b"\x00\x00\x00\x00\x02".ljust(limits.FRAME_HEADER, b"\0"), id="empty"),
        pytest.param(wire.pack_frame(Channel.LINK, b"\xc1"), id="not MessagePack"),
        pytest.param(wire.pack_frame(Channel.LINK, b"\x90")[:-1] + b"\x91", id="wrong checksum"),
        pytest.param(wire.pack_frame(99, b"\x90"), id="unknown channel"),
    ],
)
def test_malformed_frame_closes_only_its_connection(single_node: Process, frame: bytes) -> None:
    before = counted(single_node, "malformed")

    response_to(single_node, wire.pack_preface(LABEL), frame, is_admitted=True)

    assert eventually(lambda: counted(single_node, "malformed") > before, "it is counted")
    assert single_node.status()["ready"]


def test_malformed_control_frame_gets_an_error_response(single_node: Process) -> None:
    control = wire.pack_preface(LABEL, wire.FLAG_CONTROL)

    response = response_to(
        single_node, control, wire.pack_frame(Channel.CONTROL, b"\xc1"), is_admitted=True
    )

    assert b"ProtocolError" in response
    assert single_node.status()["ready"]


def test_malformed_datagrams_are_dropped(single_node: Process) -> None:
    host, port = single_node.address.split(":")
    packet = wire.pack_datagram(LABEL, BootId(7), 1, b"\x91\x91\xff")
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for data in (b"", b"MO", os.urandom(512), packet[:-1] + b"\x00", packet, b"\x00" * 60_000):
            sender.sendto(data, (host, int(port)))

    assert eventually(
        lambda: counted(single_node, "malformed") + counted(single_node, "foreign"), "counted"
    )
    assert single_node.status()["ready"]


# Damaged and full disks.


def test_damaged_log_is_quarantined_and_the_node_rejoins(nodes: Processes) -> None:
    victim = nodes.form(3)[2]
    old_id = victim.status()["node"]
    for number in range(20):
        victim.set("kept", number)
    victim.kill()
    (log,) = victim.data.glob("wal-*")
    flip_a_bit(log, b"kept")

    victim.start()

    eventually(lambda: victim.status()["ready"], "the node is ready again")
    assert victim.read("kept")["value"] == 19
    assert victim.status()["node"] != old_id
    assert [path for path in victim.data.iterdir() if path.name.startswith("quarantine-")]
    assert "quarantine" in victim.log_text()


def flip_a_bit(path: Path, near: bytes) -> None:
    """Flip one bit of a command in the middle of the written data."""
    content = bytearray(path.read_bytes())
    position = content.index(near, len(content.rstrip(b"\0")) // 2)
    content[position] ^= 0x10
    path.write_bytes(content)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A separate 40 MiB file system."""
    mounted = tmp_path / "disk"
    mounted.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=40m", "tmpfs", mounted],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        pytest.skip(f"cannot mount a small file system: {done.stderr.strip()}")
    try:
        yield mounted
    finally:
        subprocess.run(["umount", "--lazy", mounted], check=True)


def test_node_with_a_full_disk_rejects_writes_and_serves_reads(small_disk: Path) -> None:
    with Processes(small_disk) as nodes:
        node = nodes.form(1)[0]
        node.set("small", "kept")
        ballast = small_disk / "ballast"
        fill(ballast)

        rejected = eventually(lambda: rejection(node), "a write is rejected")
        kept = node.read("small")["value"]
        ballast.unlink()

        assert isinstance(rejected, LimitError)
        assert "full" in str(rejected)
        assert kept == "kept"
        eventually(lambda: node.set("small", "more"), "a write succeeds once there is space")
        assert node.status()["storage"] == "ok"


def fill(path: Path) -> None:
    """Write until the file system is full."""
    with path.open("wb", buffering=0) as file:
        size = limits.MIB
        while size:
            try:
                file.write(b"\1" * size)
            except OSError:
                size //= 2


def rejection(node: Process) -> MicroosError | None:
    """Write half a MiB; return the error if the node reports that its disk is full."""
    try:
        node.set("big", "x" * (512 * limits.KIB), timeout=2.0)
    except LimitError as error:
        return error
    except MicroosError:
        return None
    return None


class FullLog(Process):
    """A node whose stdout and stderr are redirected to a full disk."""

    def spawn(self, options: Sequence[str | Path], log: IO[bytes]) -> subprocess.Popen[bytes]:
        with open("/dev/full", "wb") as full:
            return super().spawn(options, full)


@pytest.mark.linux("/dev/full")
def test_node_that_cannot_log_keeps_working_and_counts_dropped_lines(tmp_path: Path) -> None:
    class Nodes(Processes):
        _kind = FullLog

    with Nodes(tmp_path) as nodes:
        [node] = nodes.form(1)

        [log] = [queue for queue in node.status()["queues"] if queue["name"] == "log"]
        assert log["drops"] > 0
        assert node.set("still", "works") == 1
        assert node.terminate() == 0
