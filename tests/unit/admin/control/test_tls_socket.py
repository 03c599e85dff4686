"""The control client with TLS, over real sockets."""

import subprocess
import sys
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from microos._admin.control.client import ControlClient
from microos._base import limits
from microos._base.security.keyring import format_key
from microos._kernel.net.system import SystemNetwork
from microos.errors import MicroosError, SettingsError, UnauthorizedError, UnavailableError
from tests.unit.admin.nodes import FakeNode, serving

A, B = b"a" * 32, b"b" * 32


async def against[T](
    user: Callable[[ControlClient], T],
    *,
    key: bytes | None = A,
    secret: str | None = format_key(A),
    cluster: str = "local",
) -> T:
    """Serve a node, and run `user` with a blocking client in a thread."""

    def use() -> T | Exception:
        try:
            with ControlClient(
                str(address), cluster=cluster, timeout=20.0, secret=secret
            ) as client:
                return user(client)
        except MicroosError as error:
            return error

    async with serving(FakeNode(), SystemNetwork(), key=key) as address:
        result = await trio.to_thread.run_sync(use)
    if isinstance(result, Exception):
        raise result
    return result


async def test_a_client_with_the_secret_is_served() -> None:
    document = "x" * (limits.MIB - 100)

    def user(client: ControlClient) -> object:
        client.call("config.set", path="limits", value=document)
        return client.call("config.get", path="limits")["value"]

    assert await against(user) == document
    assert await against(user, secret=f"{format_key(A)},{format_key(B)}") == document


async def test_another_thread_can_cancel_a_stream() -> None:
    def user(client: ControlClient) -> list[object]:
        with client.stream("lock", name="x", ttl=None, wait=None) as stream:
            grants = [next(stream)]
            timer = threading.Timer(0.0, stream.cancel)
            timer.start()
            grants += list(stream)
            timer.join()
        return grants

    assert await against(user) == [{"name": "x", "token": 1}]


async def test_a_thread_that_waits_for_a_response_leaves_the_session_unlocked() -> None:
    def user(client: Any) -> list[bool]:
        tls = client._socket
        plain = tls._plain
        was_locked = []

        def recv(size_max: int) -> Any:
            was_locked.append(tls._session_lock.locked())
            return plain.recv(size_max)

        tls._plain = SimpleNamespace(
            recv=recv, sendall=plain.sendall, settimeout=plain.settimeout, close=plain.close
        )
        client.call("members")
        return was_locked

    assert set(await against(user)) == {False}


@pytest.mark.parametrize(
    ("secret", "cluster"),
    [(format_key(B), "local"), (format_key(A), "other")],
    ids=["key", "label"],
)
async def test_a_client_with_another_secret_is_rejected(secret: str, cluster: str) -> None:
    with pytest.raises(
        UnauthorizedError,
        match=r"does not belong to cluster .* or uses a different secret; specify",
    ):
        await against(lambda client: client.call("members"), secret=secret, cluster=cluster)


async def test_tcp_requires_the_secret_on_the_same_machine_as_well() -> None:
    with pytest.raises(UnauthorizedError, match="requires the cluster secret; pass --secret-file"):
        await against(lambda client: client.call("members"), secret=None)


async def test_a_node_without_a_secret_rejects_tls() -> None:
    with pytest.raises(UnavailableError, match=r"during the TLS handshake .* omit the secret"):
        await against(lambda client: client.call("members"), key=None)


async def test_an_invalid_secret_is_a_settings_error() -> None:
    with pytest.raises(SettingsError, match="secret: key 1 must be 32 bytes encoded as base64"):
        await against(lambda client: client.call("members"), secret="hunter2")


@pytest.mark.slow
def test_importing_the_tls_client_imports_no_event_loop() -> None:
    module = "microos._admin.control.tls_socket"
    code = f"import {module}, sys; print({{'trio', 'asyncio'}} & set(sys.modules))"

    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert ended.stdout == "set()\n", ended.stderr
