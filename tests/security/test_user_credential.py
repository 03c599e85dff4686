"""Real nodes and commands without a secret find their user's credential, and send it to nobody.

A different TMPDIR and XDG_RUNTIME_DIR stand in for a different user.
"""

import os
import shutil
import socket
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Barrier
from typing import Any

import pytest

import microos.blocking
from microos._admin.control import client as client_module
from microos._base.encoding.hashing import label_hash
from microos._base.security.user_credential import NONCE_SIZE, PROOF_SIZE, UserCredential
from microos._kernel.net import wire
from microos.errors import RejectedError, UnauthorizedError
from microos.settings import Settings
from tests.support import terminal
from tests.support.processes import TIMEOUT, eventually

TOKEN = "header.private-token.signature"


class Machine:
    """Opens nodes in the environments of various sessions, all below one directory."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self._monkeypatch = monkeypatch

    def log_in(self, tmp: str, runtime: str | None = None) -> None:
        self._monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
        for variable, name in (("TMPDIR", tmp), ("XDG_RUNTIME_DIR", runtime)):
            if name is not None:
                (self.root / name).mkdir(exist_ok=True)
                self._monkeypatch.setenv(variable, str(self.root / name))

    def private(self, tmp: str) -> Path:
        return self.root / tmp / f"microos-{os.geteuid()}"

    @contextmanager
    def node(self, *seeds: Any, client: bool = False, **changes: Any) -> Iterator[Any]:
        settings = Settings.local(bind="127.0.0.1:0", **changes)
        addresses = [seed.address for seed in seeds]
        with microos.blocking.open(seeds=addresses, settings=settings, client=client) as node:
            node.wait_ready(TIMEOUT)
            yield node


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    with TemporaryDirectory(prefix="microos-") as root:  # Short enough for Unix sockets.
        found = Machine(Path(root), monkeypatch)
        found.log_in("tmp", "run")
        yield found


def loaded(data_dir: Path | None = None) -> UserCredential:
    credential = UserCredential.of_this_process(data_dir)
    credential.refresh()
    return credential


@pytest.mark.slow
@pytest.mark.linux("a TMPDIR that hides /tmp")
def test_only_sessions_of_the_same_user_are_admitted(machine: Machine) -> None:
    with machine.node() as member:
        for tmp, runtime in (("tmp", None), ("shell", "run")):
            machine.log_in(tmp, runtime)
            with machine.node(member, client=True) as client:
                client.kv.bucket("shelves").put("book", 1)
        machine.log_in("other", "other")

        ended = terminal.microos("kv", "put", "shelves", "book", "0", "--node", member.address)

        assert "another user" in ended.stderr
        assert member.kv.bucket("shelves").get("book") == 1
        with pytest.raises(RejectedError, match="secret"):  # The credential encrypts nothing.
            member.config.set("password", "private", secret=True)


@pytest.mark.slow
def test_a_cluster_outlives_the_files_of_its_credential(machine: Machine) -> None:
    with machine.node() as first, machine.node(first) as second:
        for name in ("tmp", "run"):
            shutil.rmtree(machine.root / name)
        machine.log_in("tmp")

        with machine.node(first) as third:
            eventually(lambda: len(second.members()) == 3, "the new node is known")
            third.kv.bucket("shelves").put("book", 1)

            assert second.kv.bucket("shelves").get("book") == 1
            assert first.http_token == second.http_token == third.http_token
            for node in (first, second, third):
                assert "links.other_user" not in node.statistics().counters


def test_a_data_directory_is_enough_to_be_admitted(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", os.devnull)
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    with machine.node(data_dir=machine.root / "data") as member:
        machine.log_in("private")
        monkeypatch.setenv("MICROOS_NODE", str(machine.root / "data"))

        with machine.node(client=True) as client:
            assert client.statistics().cluster == member.statistics().cluster


def test_concurrent_first_starts_agree(machine: Machine) -> None:
    barrier = Barrier(8)

    def start(_: int) -> bytes:
        barrier.wait()
        return loaded().prove("message")

    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(start, range(8)))) == 1


@pytest.mark.parametrize("flaw", ["open directory", "open file", "symlink", "fifo", "owner"])
def test_a_key_that_another_user_may_know_is_not_used(machine: Machine, flaw: str) -> None:
    machine.log_in("tmp")
    known = loaded().prove("message")
    file = machine.private("tmp") / "credential"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    match flaw:
        case "open directory":
            file.parent.chmod(0o777)
        case "open file":
            file.chmod(0o644)
        case "symlink":
            file.symlink_to(file.rename(machine.root / "elsewhere"))
        case "fifo":
            file.unlink()
            os.mkfifo(file, 0o600)
        case _:
            if os.geteuid() != 0:
                pytest.skip("only root can give a file away")
            os.chown(file, 12345, -1)

    assert loaded().prove("message") != known


@pytest.mark.slow
def test_the_api_token_is_random_and_errors_hide_the_cluster_id(machine: Machine) -> None:
    data_dir = machine.root / "data"
    with machine.node(data_dir=data_dir) as node:
        token = node.http_token
        cluster_id = node.statistics().cluster
        with pytest.raises(UnauthorizedError) as denial:
            node.auth.verify("eyJhbGciOiJFUzI1NiIsImtpZCI6IngifQ.eyJpc3MiOiJ4In0.AAAA")
    with machine.node() as other_cluster:
        assert other_cluster.http_token != token
    (machine.private("tmp") / "http-key").unlink()
    with machine.node(data_dir=data_dir) as node:
        assert node.http_token == token
    (data_dir / "http-key").unlink()

    with machine.node(data_dir=data_dir) as node:
        assert node.statistics().cluster == cluster_id
        assert node.http_token != token
    assert cluster_id not in str(denial.value)


def received_from_command(listener: socket.socket, address: str, reply: bytes) -> bytes:
    """Run a command that has a token and a password, and return what the listener got."""

    def record() -> bytes:
        connection, _ = listener.accept()
        with connection, connection.makefile("rb") as reader:
            if reply:
                connection.sendall(reply)
            return reader.read()

    with ThreadPoolExecutor(1) as pool:
        received = pool.submit(record)
        arguments = ("token", "issue", "ann", "--node", address, "--timeout", "0.2")
        ended = terminal.microos(*arguments, input="private-password\n", MICROOS_TOKEN=TOKEN)
        assert ended.returncode != 0
        return received.result()


@pytest.mark.guarantee("other-users", "Commands")
@pytest.mark.parametrize("is_imitating", [False, True])
def test_a_command_sends_nothing_private_to_an_impostor(
    machine: Machine, is_imitating: bool
) -> None:
    preface = wire.pack_preface(label_hash("local"), wire.FLAG_USER)
    reply = preface + os.urandom(NONCE_SIZE + PROOF_SIZE) if is_imitating else b""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        received = received_from_command(listener, f"127.0.0.1:{listener.getsockname()[1]}", reply)

    assert received.startswith(preface)
    assert not any(received[wire.PREFACE_SIZE + NONCE_SIZE :])


def test_a_command_sends_nothing_to_the_unix_socket_of_another_user(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = machine.root / "control.sock"
    monkeypatch.setattr(client_module, "peer_user_id", lambda connected: 12345)
    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        if os.geteuid() == 0:  # Root trusts other users, unless anyone could have taken the path.
            os.chown(machine.root, 12345, -1)

        assert received_from_command(listener, str(path), b"") == b""
