"""The `streams` layer: full nodes with a streaming and pub/sub workload and no KV store."""

from collections.abc import Awaitable, Callable, Sequence

from microos._node.node import Node
from microos.service._service import Service
from microos.settings import Settings
from microos.testing._sim.process import SimulatedProcess
from tests.support.simulator.layer import SERVED_AT_THE_END
from tests.support.simulator.nodes import Member, NodesSimulation
from tests.support.simulator.swarm import Config, Fault
from tests.support.simulator.workloads.stream import StreamChecker, StreamWorkload


class StreamsSimulation(NodesSimulation):
    """One simulation run of the `streams` layer."""

    def __init__(self, config: Config, plan: Sequence[Fault]) -> None:
        config.store = None
        super().__init__(config, plan)
        self._streams = StreamChecker(self.sim)

    def _workload(
        self, machine: Member, process: SimulatedProcess
    ) -> tuple[Service, Callable[[Node], Awaitable[None]]]:
        workload = StreamWorkload(self._streams, process, self.stop_ns)
        return workload.service, workload.run

    def _settings(self, machine: Member) -> Settings:
        return super()._settings(machine).replace(ring={"participate": False})

    def _enter_quiet_tail(self) -> None:
        super()._enter_quiet_tail()
        self._streams.since_ns = self.stop_ns - SERVED_AT_THE_END

    def _final(self) -> None:
        super()._final()
        staying = [machine for machine in self.machines if not machine.has_left]
        subscribers = [f"{machine.name}.{machine.boot}" for machine in staying]
        clients = sum(machine.is_client for machine in staying)
        self._streams.final(self.stop_ns, subscribers, self._nodes(), clients)
