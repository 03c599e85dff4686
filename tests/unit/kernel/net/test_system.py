"""Behavior specific to real sockets."""

import errno
import socket
import threading
import tracemalloc

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from microos._base import limits
from microos._base.types import Address
from microos._kernel.net.system import LOOKUPS_MAX, SystemListener, SystemNetwork, SystemStream

ANY = Address("127.0.0.1", 0)


class FailingSocket:
    """A listening socket whose first accept calls fail with the given errors."""

    def __init__(self, inner: socket.socket, errors: list[int]) -> None:
        self._inner = inner
        self._errors = errors

    def accept(self) -> tuple[socket.socket, object]:
        if self._errors:
            raise OSError(self._errors.pop(0), "injected")
        return self._inner.accept()

    def __getattr__(self, name: str) -> object:
        return getattr(self._inner, name)


async def failing_listener(errors: list[int]) -> SystemListener:
    listener = await SystemNetwork().listen(ANY)
    listener._sock = FailingSocket(listener._sock, errors)  # type: ignore[assignment]
    return listener


async def test_accept_retries_after_recoverable_errors(autojump_clock: MockClock) -> None:
    errors = [errno.ECONNABORTED, errno.ENOMEM, errno.ENOBUFS, errno.EPROTO]
    listener = await failing_listener(errors)
    ours = await SystemNetwork().dial(listener.address)

    theirs = await listener.accept()

    assert errors == []
    assert trio.current_time() >= 0.2  # It backs off while the kernel is out of buffers.
    for stream in (ours, theirs):
        stream.abort()
    listener.close()


async def test_accept_leaves_descriptors_for_files(monkeypatch: pytest.MonkeyPatch) -> None:
    listener = await SystemNetwork().listen(ANY)
    monkeypatch.setattr(limits, "DESCRIPTORS_RESERVED", 100)
    monkeypatch.setattr("resource.getrlimit", lambda kind: (100, 100))
    ours = await SystemNetwork().dial(listener.address)

    with pytest.raises(OSError, match="Too many open files"):
        await listener.accept()

    assert await ours.receive_some(1) == b""
    ours.abort()
    listener.close()


async def test_accept_raises_if_the_listener_is_invalid() -> None:
    listener = await failing_listener([errno.EBADF])

    with pytest.raises(OSError, match="injected"):
        await listener.accept()

    listener.close()


async def test_streams_disable_nagle() -> None:
    listener = await SystemNetwork().listen(ANY)
    ours = await SystemNetwork().dial(listener.address)
    theirs = await listener.accept()

    for stream in (ours, theirs):
        assert stream._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        stream.abort()
    listener.close()


async def test_connection_to_itself_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    holder = socket.socket()
    holder.bind(("127.0.0.1", 0))
    address = Address(*holder.getsockname())
    connect = socket.socket.connect

    def from_same_port(self: socket.socket, to: tuple[str, int]) -> None:
        holder.close()
        self.bind(to)  # The kernel picks this source port by chance about once in 28,000 dials.
        connect(self, to)

    monkeypatch.setattr(socket.socket, "connect", from_same_port)
    with pytest.raises(ConnectionRefusedError):
        await SystemNetwork().dial(address)


@pytest.mark.parametrize("host", ["example.com", "", "1.2.3", "fe80::1%évil", "a\0b", "::1%x y"])
async def test_dial_accepts_only_numeric_addresses(host: str) -> None:
    with pytest.raises(OSError, match="numeric"):
        await SystemNetwork().dial(Address(host, 80))


async def test_hanging_lookups_are_abandoned_and_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    release, threads = threading.Event(), []

    def hang(*args: object, **options: object) -> list[object]:
        threads.append(threading.current_thread())
        release.wait()
        return []

    monkeypatch.setattr(socket, "getaddrinfo", hang)
    try:
        for attempt in range(1, LOOKUPS_MAX + 3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(SystemNetwork().resolve, "slow.test", 80)
                await trio.testing.wait_all_tasks_blocked()
                while len(threads) < min(attempt, LOOKUPS_MAX):
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()

        assert [thread.daemon for thread in threads] == [True] * LOOKUPS_MAX
        assert trio.to_thread.current_default_thread_limiter().borrowed_tokens == 0
    finally:
        release.set()


async def test_one_partys_hanging_lookups_leave_room_for_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos._kernel.net.system.ALL_LOOKUPS_MAX", 20)
    release = threading.Event()

    def look_up(name: bytes, port: int, **options: object) -> list[tuple[object, ...]]:
        if name.endswith(b".slow"):
            release.wait()
        return [(socket.AF_INET, ("10.0.0.1", port))]

    async def hang(number: int) -> None:
        await SystemNetwork().resolve(f"n{number}.slow", 80, party="points")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        async with trio.open_nursery() as nursery:
            for number in range(40):
                nursery.start_soon(hang, number)
            await trio.testing.wait_all_tasks_blocked()
            with trio.fail_after(30):
                assert await SystemNetwork().resolve("billing.test", 80, party="billing")
                assert await SystemNetwork().resolve("seed.test", 80)
            nursery.cancel_scope.cancel()
    finally:
        release.set()


async def test_resolving_an_unknown_name_raises_os_error() -> None:
    with pytest.raises(OSError, match=r".+"):
        await SystemNetwork().resolve("." * 300, 80)


def test_a_read_allocates_no_more_than_has_arrived() -> None:
    """A large block that is shrunk to fit leaves a hole in the heap (`_kernel/net/reading.py`)."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        stream = SystemStream(ours, Address("127.0.0.1", 1))
        assert stream.receive_nowait(65_536) is None  # The first read creates the shared buffer.
        theirs.sendall(b"hello")

        tracemalloc.start()
        received = stream.receive_nowait(65_536)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()

    assert received == b"hello"
    assert peak < 8192
