"""A simulated process, which runs a node under trio and can crash at any time."""

import traceback
from collections.abc import Awaitable, Callable
from random import Random

import trio

from microos.testing._sim.clock import MachineClock, NodeClock
from microos.testing._sim.gate import Gate
from microos.testing._sim.memory_network import MemoryHost, MemoryNetwork
from microos.testing._sim.simulation import SECOND, Simulation

GRACE = 10 * SECOND
"""Nanoseconds within which all of a process's tasks must exit after a crash."""


class SimulatedProcess:
    """One incarnation of a node, from its start until it crashes or exits.

    Args:
        name: The node's name.
        boot: The number of this incarnation, starting at 1.
    """

    def __init__(
        self,
        sim: Simulation,
        name: str,
        boot: int,
        *,
        machine_clock: MachineClock,
        hub: MemoryNetwork,
        ip: str,
    ) -> None:
        self.sim = sim
        self.name = name
        self.boot = boot
        self.ended = False
        """Whether all of its tasks have exited, which after a crash takes a moment."""
        self.gate = Gate(sim)
        """Its timers and network wake-ups pass through this, so that it can be paused or killed."""
        self.clock = NodeClock(machine_clock, self.gate.timer)
        self.network: MemoryHost = hub.host(name, ip=ip, gate=self.gate)
        self._scope = trio.CancelScope()
        """Encloses all of its tasks, and is cancelled by `crash`."""
        self._generators: dict[str, Random] = {}
        """Each component's random generator, so that one's draws don't affect another's."""
        self._entropy = self.random("entropy")

    def random(self, consumer: str) -> Random:
        """Return the random generator for the named component, creating it on first use."""
        generator = self._generators.get(consumer)
        if generator is None:
            generator = self.sim.random(f"{self.name}/{self.boot}/{consumer}")
            self._generators[consumer] = generator
        return generator

    def entropy(self, size: int) -> bytes:
        return self._entropy.randbytes(size)

    async def run(self, main: Callable[[SimulatedProcess], Awaitable[None]]) -> None:
        """Run the process.

        An unhandled exception fails the simulation, unless the process has already crashed.
        """
        try:
            with self._scope:
                await main(self)
        except Exception:
            if not self.gate.dead:
                self.sim.fail("exception", self.name, traceback.format_exc())
        finally:
            self.ended = True
            self.crash()

    def crash(self, *, silent: bool = False) -> None:
        """Kill the process, cancelling its tasks and dropping their output.

        Args:
            silent: If true, the whole machine goes down, so connections to it time out instead of
                being reset or refused.
        """
        if self.gate.dead:
            return
        self.network.crash(silent=silent)
        self.gate.kill()
        self._scope.cancel()
        if not self.ended:
            self.sim.after(GRACE, self._check_tasks_exited)

    def _check_tasks_exited(self) -> None:
        if not self.ended:
            self.sim.fail(
                "exception",
                self.name,
                f"tasks of boot {self.boot} are still running {GRACE} ns after the process exited",
            )
