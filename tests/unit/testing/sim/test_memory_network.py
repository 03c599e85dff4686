"""Tests the in-memory network with simulated latency, loss and cuts."""

from collections.abc import Awaitable, Callable

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._base.types import Address
from microos.testing._sim.clock import MachineClock, NodeClock
from microos.testing._sim.loop import simulate
from microos.testing._sim.memory_network import WINDOW, MemoryHost, MemoryNetwork, MemoryStream
from microos.testing._sim.network import FaultProfile, SimulatedNetwork
from microos.testing._sim.simulation import SECOND, Simulation
from tests.support.seeds import current_seed

ADDRESS = Address("10.0.0.2", 7000)


class Pair:
    """Two hosts, connected by a simulated network."""

    def __init__(self, seed: int | None = None, fault_profile: FaultProfile | None = None) -> None:
        self.sim = Simulation(current_seed() if seed is None else seed)
        self.rules = SimulatedNetwork(self.sim, fault_profile or FaultProfile())
        hub = MemoryNetwork(self.rules)
        self.a: MemoryHost = hub.host("a", ip="10.0.0.1")
        self.b: MemoryHost = hub.host("b", ip="10.0.0.2")
        self.clock = NodeClock(MachineClock(self.sim), _call)

    def run(self, main: Callable[[Pair], Awaitable[None]]) -> None:
        simulate(self.sim, lambda: main(self))
        assert self.sim.failure is None, self.sim.failure

    async def connect(self) -> tuple[MemoryStream, MemoryStream]:
        listener = await self.b.listen(ADDRESS)
        ours = await self.a.dial(ADDRESS)
        return ours, await listener.accept()

    async def sleep(self, seconds: float) -> None:
        await self.clock.sleep_until(self.clock.now() + seconds)

    def cut(self) -> None:
        self.rules.cut("a", "b")
        self.rules.cut("b", "a")

    def mend(self) -> None:
        self.rules.restore("a", "b")
        self.rules.restore("b", "a")


@given(st.integers(0, 1000), st.lists(st.integers(1, 100_000), min_size=1, max_size=6))
@settings(max_examples=30, deadline=None)
def test_stream_delivers_bytes_once_and_in_order_despite_loss_and_cuts(
    seed: int, sizes: list[int]
) -> None:
    sent = b"".join(bytes([i + 1]) * size for i, size in enumerate(sizes))
    got = bytearray()

    async def main(pair: Pair) -> None:
        ours, theirs = await pair.connect()
        pair.sim.after(SECOND // 1000, pair.cut)
        pair.sim.after(SECOND, pair.mend)

        async def write() -> None:
            for i, size in enumerate(sizes):
                await ours.send_all(bytes([i + 1]) * size)
            await ours.aclose()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            while data := await theirs.receive_some(8000):
                got.extend(data)

    Pair(seed, FaultProfile(latency_mean_ns=SECOND // 100, loss_ppm=200_000)).run(main)

    assert bytes(got) == sent


def test_writer_without_a_reader_blocks_after_64_kib() -> None:
    async def main(pair: Pair) -> None:
        ours, theirs = await pair.connect()
        await ours.send_all(bytes(WINDOW))
        with pair.clock.timeout_at(pair.clock.now() + 5.0) as scope:
            await ours.send_all(b"one too many")
        assert scope.cancelled_caught
        with trio.fail_after(5):
            assert len(await theirs.receive_some(1000)) in range(1, 1001)
            await ours.send_all(b"x")

    Pair().run(main)


def test_dial_without_listener_is_refused_and_hangs_while_the_link_is_cut() -> None:
    async def main(pair: Pair) -> None:
        with pytest.raises(ConnectionRefusedError):
            await pair.a.dial(ADDRESS)
        pair.cut()
        with pair.clock.timeout_at(pair.clock.now() + 100.0) as scope:
            await pair.a.dial(ADDRESS)
        assert scope.cancelled_caught

    Pair().run(main)


def test_dial_succeeds_once_the_link_is_restored() -> None:
    async def main(pair: Pair) -> None:
        await pair.b.listen(ADDRESS)
        pair.cut()
        pair.sim.after(2 * SECOND, pair.mend)
        await pair.a.dial(ADDRESS)
        assert 2.0 < pair.clock.now() < 5.0

    Pair().run(main)


def test_crash_resets_the_peer_and_a_silent_crash_only_after_a_write() -> None:
    async def main(pair: Pair) -> None:
        ours, _ = await pair.connect()
        pair.b.crash(silent=True)
        with pair.clock.timeout_at(pair.clock.now() + 60.0) as scope:
            await ours.receive_some(10)
        assert scope.cancelled_caught
        await ours.send_all(b"anyone?")
        before = pair.clock.now()
        with pytest.raises(trio.BrokenResourceError):
            await ours.receive_some(10)
        assert 10.0 < pair.clock.now() - before < 30.0

    async def crash_with_reset(pair: Pair) -> None:
        ours, _ = await pair.connect()
        pair.b.crash()
        with pytest.raises(trio.BrokenResourceError):
            await ours.receive_some(10)
        with pytest.raises(ConnectionRefusedError):
            await pair.a.dial(ADDRESS)

    Pair().run(main)
    Pair().run(crash_with_reset)


def test_restarted_process_resets_streams_of_its_silent_predecessor() -> None:
    async def main(pair: Pair) -> None:
        ours, _ = await pair.connect()
        pair.b.crash(silent=True)
        pair.b = pair.a.hub.host("b", ip="10.0.0.2")
        await ours.send_all(b"still there?")
        with pytest.raises(trio.BrokenResourceError):
            await ours.receive_some(10)

    Pair().run(main)


def test_bytes_received_before_a_reset_can_be_read() -> None:
    async def main(pair: Pair) -> None:
        ours, theirs = await pair.connect()
        await ours.send_all(b"abc")
        await pair.sleep(5.0)
        ours.abort()
        await pair.sleep(5.0)
        assert [await theirs.receive_some(1) for _ in range(3)] == [b"a", b"b", b"c"]
        with pytest.raises(trio.BrokenResourceError):
            await theirs.receive_some(1)

    Pair().run(main)


def test_closing_a_listener_resets_streams_not_yet_accepted() -> None:
    async def main(pair: Pair) -> None:
        listener = await pair.b.listen(ADDRESS)
        ours = await pair.a.dial(ADDRESS)
        listener.close()
        with pytest.raises(trio.BrokenResourceError):
            await ours.receive_some(1)

    Pair().run(main)


def test_address_in_use_raises_os_error_and_port_0_selects_a_free_port() -> None:
    async def main(pair: Pair) -> None:
        await pair.b.udp(ADDRESS)
        with pytest.raises(OSError, match="in use"):
            await pair.b.udp(ADDRESS)
        first, second = await pair.b.udp(Address("", 0)), await pair.b.udp(Address("", 0))
        assert first.address != second.address

    Pair().run(main)


def test_loss_and_duplication_depend_only_on_the_seed(seed: int) -> None:
    def copies(seed: int) -> list[int]:
        rules = SimulatedNetwork(
            Simulation(seed), FaultProfile(loss_ppm=200_000, duplication_ppm=200_000)
        )
        return [len(rules.datagram("a", "b", b"x")) for _ in range(1000)]

    assert copies(seed) == copies(seed) != copies(seed + 1)
    assert {0, 1, 2} == set(copies(seed))
    assert 700 < sum(copies(seed)) < 1200


def test_traffic_on_one_link_does_not_affect_the_packets_of_another() -> None:
    def fates(*, has_neighbor: bool) -> list[object]:
        rules = SimulatedNetwork(Simulation(current_seed()), FaultProfile(loss_ppm=200_000))
        outcomes: list[object] = []
        for _ in range(20):
            if has_neighbor:
                rules.datagram("a", "c", b"x")
                rules.segment("a", "c")
            outcomes.append(rules.datagram("a", "b", b"x"))
            outcomes.append(rules.segment("a", "b"))
        return outcomes

    assert fates(has_neighbor=True) == fates(has_neighbor=False)


def _call(fn: Callable[[], object]) -> None:
    fn()
