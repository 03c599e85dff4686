"""A small simulation of echo servers under packet loss, pauses and crashes."""

from collections import Counter

import trio

from microos._base.types import Address
from microos._kernel.net.network import ByteStream
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.loop import simulate
from microos.testing._sim.memory_network import MemoryNetwork
from microos.testing._sim.network import FaultProfile, SimulatedNetwork
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import SECOND, Simulation

NODES = 5
LENGTH = 20 * SECOND


class EchoSimulation:
    """Five nodes that ping each other over UDP and TCP for 20 virtual seconds."""

    def __init__(self, seed: int) -> None:
        self.sim = Simulation(seed)
        self.seen: Counter[str] = Counter()
        fault_profile = FaultProfile(loss_ppm=50_000, duplication_ppm=10_000, corruption_ppm=10_000)
        self.rules = SimulatedNetwork(self.sim, fault_profile)
        self.hub = MemoryNetwork(self.rules)
        self.lines = [MachineClock(self.sim, offset=i * SECOND, ppm=i * 100) for i in range(NODES)]
        self.boots = [0] * NODES
        self.processes: dict[int, SimulatedProcess] = {}

    def run(self) -> str:
        simulate(self.sim, self._main)
        assert self.sim.failure is None, self.sim.failure
        return self.sim.trace_hash()

    async def _main(self) -> None:
        async with trio.open_nursery() as nursery:
            for node in range(NODES):
                self._boot(nursery, node)
            chance = self.sim.random("plan")
            for _ in range(8):
                self._plan(nursery, chance.randrange(LENGTH), chance.randrange(NODES))
            end = trio.Event()
            self.sim.call_at(LENGTH, end.set)
            await end.wait()
            nursery.cancel_scope.cancel()

    def _plan(self, nursery: trio.Nursery, at: int, node: int) -> None:
        def fault() -> None:
            self.sim.trace("fault", str(node))
            process = self.processes[node]
            if at % 3 == 0:
                process.gate.pause()
                self.sim.after(SECOND, process.gate.resume)
            elif at % 3 == 1:
                if process.gate.dead:
                    return  # It is already due to restart, and must not start twice.
                process.crash(silent=at % 2 == 0)
                self.sim.after(SECOND, lambda: self._boot(nursery, node))
            else:
                self.rules.cut(f"n{node}", f"n{(node + 1) % NODES}")
                self.sim.after(
                    SECOND, lambda: self.rules.restore(f"n{node}", f"n{(node + 1) % NODES}")
                )

        self.sim.call_at(at, fault, 0)

    def _boot(self, nursery: trio.Nursery, node: int) -> None:
        self.boots[node] += 1
        process = SimulatedProcess(
            self.sim,
            f"n{node}",
            self.boots[node],
            machine_clock=self.lines[node],
            hub=self.hub,
            ip=f"10.0.0.{node}",
        )
        self.processes[node] = process
        nursery.start_soon(process.run, self._node)

    async def _node(self, process: SimulatedProcess) -> None:
        udp = await process.network.udp(Address("", 7000))
        listener = await process.network.listen(Address("", 7000))

        async def serve_datagrams() -> None:
            while True:
                for data, sender in await udp.receive():
                    self.seen["datagram"] += 1
                    if data.startswith(b"ping"):
                        udp.send(b"pong" + data[4:], sender)

        async def serve_streams() -> None:
            async with trio.open_nursery() as streams:
                while True:
                    streams.start_soon(self._echo, await listener.accept())

        async def ask() -> None:
            chance = process.random("ask")
            for number in range(10_000):
                await process.clock.sleep_until(process.clock.now() + 0.05 + chance.random() / 10)
                other = Address(f"10.0.0.{chance.randrange(NODES)}", 7000)
                udp.send(b"ping %d %s" % (number, process.entropy(4)), other)
                if number % 8 == 0:
                    with process.clock.timeout_at(process.clock.now() + 0.5):
                        await self._ask_once(process, other, number)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_datagrams)
            nursery.start_soon(serve_streams)
            nursery.start_soon(ask)

    async def _ask_once(self, process: SimulatedProcess, other: Address, number: int) -> None:
        data = b"%d;" % number * 2000
        try:
            stream = await process.network.dial(other)
        except OSError:
            self.seen["refused"] += 1
            return
        try:
            await stream.send_all(data)
            back = b""
            while len(back) < len(data):
                back += await stream.receive_some(4096)
            assert back == data
            self.seen["stream"] += 1
            await stream.aclose()
        except trio.BrokenResourceError:
            self.seen["reset"] += 1
        finally:
            stream.abort()

    async def _echo(self, stream: ByteStream) -> None:
        try:
            while data := await stream.receive_some(4096):
                await stream.send_all(data)
            await stream.aclose()
        except trio.BrokenResourceError:
            stream.abort()
