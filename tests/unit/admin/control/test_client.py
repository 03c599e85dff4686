"""The control client over real sockets, against a fake node in the same process."""

import socket
import subprocess
import sys
import threading
from tempfile import TemporaryDirectory

import pytest
import trio

from microos._admin.control import client as client_module
from microos._admin.control.client import ControlClient
from microos._base import limits
from microos._base.encoding.codec import encode
from microos._kernel.net import wire
from microos._kernel.net.wire import Channel
from microos.errors import (
    ConflictError,
    LeaseLostError,
    LimitError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.messages import ResponseFrame
from tests.unit.admin.nodes import FakeNode
from tests.unit.admin.served_node import against


class ForeignServer:
    """A server for another protocol, which reads one chunk and responds with fixed bytes."""

    def __init__(self, response: bytes) -> None:
        # On a Unix socket, the client sends its request without a handshake.
        self._directory = TemporaryDirectory(prefix="microos-")
        self.address = f"{self._directory.name}/socket"
        self._socket = socket.create_server(self.address, family=socket.AF_UNIX)
        self._response = response
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        connection, _ = self._socket.accept()
        with connection:
            connection.recv(1000)
            connection.sendall(self._response)
            while connection.recv(1000):
                pass

    def close(self) -> None:
        self._thread.join()
        self._socket.close()
        self._directory.cleanup()


async def test_values_are_returned_unchanged() -> None:
    value = {"a": [1, 2.5, None, True, "é"], "b": b"\x00"}

    def user(client: ControlClient) -> object:
        client.call("config.set", path="x", value=value)
        return client.call("config.get", path="x", latest=True)["value"]

    assert await against(FakeNode(), user) == value


@pytest.mark.slow
async def test_a_bulk_change_may_outlast_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    async def invoke(*_: object) -> str:
        await trio.sleep(1.5)
        return "changed"

    monkeypatch.setattr("microos._admin.registry.AdminOperation.invoke", invoke)
    monkeypatch.setattr("microos._admin.control.server.HEARTBEAT_INTERVAL", 0.05)
    monkeypatch.setattr(client_module, "TIMEOUT_GRACE", 0.0)

    result = await against(FakeNode(), lambda client: client.call("task.bulk"), timeout=1.0)

    assert result == "changed"


async def test_long_values_are_sent_in_chunks() -> None:
    value = bytes(range(256)) * (limits.RPC_CHUNK // 100)

    def user(client: ControlClient) -> object:
        client.call("config.set", path="x", value=value)
        return client.call("config.get", path="x")["value"]

    assert await against(FakeNode(), user) == value


async def test_a_node_error_is_raised_by_the_client() -> None:
    def user(client: ControlClient) -> None:
        client.call("config.set", path="x", value=1, if_version=3)

    with pytest.raises(ConflictError, match="expected version 3, found 0") as caught:
        await against(FakeNode(), user)
    assert caught.value.reason == "version"


async def test_a_handler_failure_includes_its_root_cause() -> None:
    with pytest.raises(RemoteError) as caught:
        await against(FakeNode(), lambda client: client.call("call", endpoint="orders.pay"))

    assert isinstance(caught.value.__cause__, UncertainError)
    assert str(caught.value.__cause__) == "the write timed out"


async def test_the_connection_is_usable_after_a_stream() -> None:
    def user(client: ControlClient) -> list[int]:
        with client.stream("config.watch", path="x") as states:
            versions = [next(states)["version"]]
        client.call("config.set", path="x", value=1)
        with client.stream("config.watch", path="x") as states:
            versions.append(next(states)["version"])
        return versions

    assert await against(FakeNode(), user) == [0, 1]


async def test_leaving_the_block_of_a_lock_releases_it() -> None:
    node = FakeNode()

    def user(client: ControlClient) -> tuple[int, bool, bool]:
        with client.stream("lock", name="x") as grants:
            token = next(grants)["token"]
            held = "x" in node.sync.owned
        return token, held, "x" in node.sync.owned

    assert await against(node, user) == (1, True, False)


async def test_a_lost_lease_is_raised() -> None:
    node = FakeNode()

    def user(client: ControlClient) -> None:
        with client.stream("lock", name="x") as grants:
            next(grants)
            trio.from_thread.run_sync(node.sync.lose, "x")
            next(grants)

    with pytest.raises(LeaseLostError):
        await against(node, user)


async def test_a_node_of_another_cluster_is_reported() -> None:
    with pytest.raises(RejectedError, match="with a different label; specify the correct label"):
        await against(FakeNode(), lambda client: client.call("members"), cluster="other")


async def test_a_request_that_is_too_large_is_not_sent() -> None:
    def user(client: ControlClient) -> None:
        client.call("config.set", path="x", value="x" * limits.CONTROL_BODY_MAX)

    with pytest.raises(LimitError, match=r"the request is \d+ bytes long, which exceeds the limit"):
        await against(FakeNode(), user)


def test_an_address_without_a_node_is_unavailable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        address = f"127.0.0.1:{closed.getsockname()[1]}"

    with pytest.raises(
        UnavailableError, match=f"cannot connect to a node at {address}: Connection refu"
    ):
        ControlClient(address, cluster="local", timeout=5.0)


def test_an_invalid_address_is_rejected() -> None:
    with pytest.raises(RejectedError, match="--node: expected HOST:PORT, got 'here'"):
        ControlClient("here", cluster="local", timeout=5.0)


@pytest.mark.parametrize(
    ("operation", "error"), [("members", UnavailableError), ("config.set", UncertainError)]
)
def test_a_missing_response_is_uncertain_only_for_writes(
    monkeypatch: pytest.MonkeyPatch, operation: str, error: type[Exception]
) -> None:
    monkeypatch.setattr(client_module, "TIMEOUT_GRACE", 0.01)
    server = ForeignServer(b"")

    with (
        ControlClient(server.address, cluster="local", timeout=0.02) as client,
        pytest.raises(error, match=r"did not respond within 0\.02 s") as raised,
    ):
        client.call(operation)
    assert raised.value.__cause__ is not raised.value
    server.close()


@pytest.mark.parametrize(
    "response",
    [
        wire.HTTP_RESPONSE,
        b"\x00" * 100,
        wire.pack_frame(Channel.CONTROL, b"\xc1"),
        wire.pack_frame(Channel.CONTROL, encode(ResponseFrame(1, None, 0, b"\x02")))[:-1] + b"\xff",
    ],
)
def test_foreign_bytes_are_a_protocol_error(response: bytes) -> None:
    server = ForeignServer(response)

    with (
        ControlClient(server.address, cluster="local", timeout=5.0) as client,
        pytest.raises(RemoteProtocolError),
    ):
        client.call("members")
    server.close()


@pytest.mark.parametrize("module", ["microos._admin.control.client", "microos._cli.commands"])
def test_importing_the_client_imports_no_slow_packages(module: str) -> None:
    slow = "{'trio', 'asyncio', 'ssl', 'cryptography', 'rich'}"
    code = f"import sys, {module}; print(sorted({slow} & set(sys.modules)))"

    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert found.stdout.strip() == "[]", found.stderr
