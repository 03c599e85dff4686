"""Recovers a simulated cluster from the loss of its quorum."""

from pathlib import Path

from microos._kernel.formation.recovery import RecoveryReport
from microos._node.startup.recover import recover_in_runtime
from microos.testing._sim.process import SimulatedProcess
from tests.support.simulator.scenario import Cluster


async def recover(cluster: Cluster, number: int) -> RecoveryReport:
    """Run `microos-node recover --yes` on a machine whose node has stopped."""
    machine = cluster.machines[number]
    found: list[RecoveryReport] = []

    async def run(process: SimulatedProcess) -> None:
        runtime = machine.runtime(process, lambda source, diagnostic: None)
        found.append(await recover_in_runtime(runtime, Path("data"), confirmed=True))
        await runtime.disk.close()

    await machine.begin(cluster.hub).run(run)
    return found[0]


async def recover_files(cluster: Cluster, *, confirmed: bool) -> RecoveryReport:
    """Recover the first machine's files, and raise any error in the caller."""
    machine = cluster.machines[0]
    process = machine.begin(cluster.hub)
    runtime = machine.runtime(process, lambda source, diagnostic: None)
    try:
        return await recover_in_runtime(runtime, Path("data"), confirmed=confirmed)
    finally:
        await runtime.disk.close()
        process.ended = True
        process.crash()
