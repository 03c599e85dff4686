"""Loopback ports that lead through a data directory, between containers that are only pretended."""

import errno
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from microos._base.process import platform
from microos._base.types import Address
from microos._kernel.net.network import LOCAL
from microos._kernel.net.shared_loopback import PORTS_DIRECTORY, SharedLoopback

pytestmark = pytest.mark.linux("/proc")

ANY = Address("127.0.0.1", 0)

Container = Callable[[str], Any]


@pytest.fixture
def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Container:
    volume = tmp_path / ("long" * 30)
    volume.mkdir()

    def network_in(name: str) -> SharedLoopback:
        monkeypatch.setattr(platform, "network_id", lambda: name)
        return SharedLoopback(volume, lambda error: pytest.fail(str(error)))

    return network_in


@pytest.mark.parametrize("dialer", ["web", "worker"])
async def test_only_another_container_dials_through_the_directory(
    container: Container, dialer: str
) -> None:
    network = container(dialer)
    with (
        closing(await container("web").listen(ANY)) as listener,
        closing(await network.listen(ANY)),
        closing(await network.dial(listener.address)) as ours,
        closing(await listener.accept()) as theirs,
    ):
        assert ours.channel_binding() == theirs.channel_binding()
        assert (str(listener.address) in ours.channel_binding()) == (dialer == "web")
        assert theirs.peer != LOCAL


async def test_a_port_is_taken_in_all_containers_until_its_process_dies(
    container: Container, tmp_path: Path
) -> None:
    first = await container("web").listen(ANY)
    first._listener.close()  # In a real container, this wouldn't be in the way.

    with pytest.raises(OSError, match="another container") as taken:
        await container("worker").listen(first.address)
    assert taken.value.errno == errno.EADDRINUSE

    first._alias.socket.close()
    (await container("worker").listen(first.address)).close()
    assert not list(await trio.Path(tmp_path).rglob("*.sock"))


async def test_a_planted_directory_is_reported_and_not_used(tmp_path: Path) -> None:
    planted = tmp_path / "planted"
    planted.mkdir()
    (tmp_path / PORTS_DIRECTORY).symlink_to(planted)
    problems: list[OSError] = []

    with closing(await SharedLoopback(tmp_path, problems.append).listen(ANY)):
        assert os.listdir(planted) == []
    assert [type(problem) for problem in problems] == [PermissionError]


async def test_datagrams_cross_containers_even_if_the_older_process_sends_first(
    container: Container,
) -> None:
    with (
        closing(await container("web").udp(ANY)) as older,
        closing(await container("worker").udp(ANY)) as newer,
        trio.fail_after(30.0),
    ):
        for each in (older, newer):
            each._udp.send = lambda data, to: pytest.fail("UDP doesn't leave a container")

        async def expect_response() -> None:
            assert await older.receive() == [(b"pong", newer.address)]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_response)
            await trio.testing.wait_all_tasks_blocked()
            older.send(b"\0ping", newer.address)
            assert await newer.receive() == [(b"\0ping", older.address)]
            newer.send(b"pong", older.address)
