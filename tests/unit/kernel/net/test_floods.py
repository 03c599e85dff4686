"""Floods of connections that never handshake, and of foreign data from many addresses."""

import errno
from collections.abc import Sequence

import pytest
import trio
from trio.testing import MockClock

from microos._base import limits
from microos._base.types import Address
from microos._kernel.net.diagnostics import FOREIGN_INTERVAL, SOURCES_MAX
from microos._kernel.net.links import ACCEPT_BACKOFF
from microos._kernel.net.network import ByteStream
from tests.support.log_events import is_logged
from tests.unit.kernel.net.nodes import Simulation, until


@pytest.fixture(params=["plain", "encrypted"])
def keys(request: pytest.FixtureRequest) -> Sequence[bytes]:
    return (b"a" * 32,) if request.param == "encrypted" else ()


@pytest.mark.slow
@pytest.mark.parametrize("ip", ["10.0.0.9", "10.0.0.2"], ids=["same source", "other source"])
async def test_idle_connections_do_not_lock_out_a_node(
    sim: Simulation, autojump_clock: MockClock, nursery: trio.Nursery, ip: str
) -> None:
    node = await sim.node("a", 1)
    crowd = sim.network.host("crowd", ip="10.0.0.9")
    held = [await crowd.dial(node.address) for _ in range(2 * limits.HANDSHAKES_MAX)]

    other = await sim.node("b", 2, network=sim.network.host("b", ip=ip))
    result = await other.links.dial(node.address, None, 1.0)

    assert result.outcome == "ok"
    assert node.connections <= limits.HANDSHAKES_MAX + 1
    assert node.count("crowded") >= len(held) - limits.HANDSHAKES_MAX
    assert node.errors == []


@pytest.mark.slow
async def test_a_flood_does_not_abort_the_handshakes_of_other_sources(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    slow = await sim.network.host("slow", ip="10.0.0.2").dial(node.address)
    crowd = sim.network.host("crowd", ip="10.0.0.9")

    for _ in range(2 * limits.HANDSHAKES_MAX):
        await crowd.dial(node.address)

    sources = [connection.stream.peer.host for connection in node.links._handshakes]
    assert sources.count("10.0.0.2") == 1
    slow.abort()


async def test_foreign_data_from_many_addresses_is_reported_a_few_times(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)

    for minute in (1, 2):
        for number in range(5000):
            node.links.reports.foreign(Address(f"10.1.{number >> 8}.{number & 255}", 7), "forged")
        assert len(node.foreign) == minute * SOURCES_MAX
        await trio.sleep(FOREIGN_INTERVAL)


async def test_descriptor_exhaustion_is_reported_once_and_is_temporary(
    sim: Simulation, autojump_clock: MockClock
) -> None:
    node = await sim.node("a", 1)
    host = sim.network.host("silent")
    silent = [await host.dial(node.address) for _ in range(2)]
    await until(lambda: node.connections == len(silent))
    listener = await sim.network.host("second").listen(Address("127.0.0.1", 0))
    accept, failures = listener.accept, [errno.EMFILE] * 5

    async def fail_first() -> ByteStream:
        if failures:
            raise OSError(failures.pop(), "injected")
        return await accept()

    listener.accept = fail_first  # type: ignore[assignment, method-assign]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.links._accept, listener)
        stream = await sim.network.host("outsider").dial(listener.address)
        await stream.send_all(b"GET / HTTP/1.1\r\n\r\n")
        await until(lambda: node.foreign == ["http"])
        listener.close()

    assert trio.current_time() >= 3 * ACCEPT_BACKOFF
    assert node.count("crowded") == len(silent)
    assert sum(is_logged(each, "links.files_exhausted") for each in node.diagnostics) == 1
    assert node.count("refused") == 5
