"""The on-call engineer of the `node` layer, who retries and skips events and evicts lock owners.

Every node has one, so they race with each other, with the consumers and with the faults.
"""

from contextlib import suppress
from random import Random

from microos._node.node import Node
from microos.errors import MicroosError
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import SECOND, exponential
from tests.support.simulator.layer import Layer
from tests.support.simulator.workloads.event import GROUP, TOPIC


async def intervene(layer: Layer, node: Node, process: SimulatedProcess) -> None:
    """Intervene at random until the quiet tail begins."""
    chance, clock = process.random("interventions"), process.clock
    while True:
        delay_ns = exponential(chance.getrandbits(64), layer.config.interventions_ns)
        await clock.sleep_until(clock.now() + delay_ns / SECOND)
        if process.sim.now >= layer.config.tail_ns:
            return
        with suppress(MicroosError), clock.timeout_at(clock.now() + 2.0):
            await chance.choice((_evict, _resolve))(node, chance)


async def _evict(node: Node, chance: Random) -> None:
    # Only the locks of `node_config.py`, because the other workloads assume mutual exclusion.
    if owners := [
        each
        for each in node.sync.owners()
        if each.namespace == "default" and each.name[1:].isdigit()
    ]:
        owner = chance.choice(owners)
        await node.sync.force_release(owner.name, owner.token)


async def _resolve(node: Node, chance: Random) -> None:
    events, dice = node.events, chance.randrange(10)
    if dice == 0:
        await events.retry(TOPIC)
    elif dice == 1:
        await events.discard(GROUP)
    elif failures := await events.failing(GROUP) + await events.dead_letters(GROUP):
        id = chance.choice(failures).id
        if dice < 6:
            await events.retry_one(GROUP, id)
        else:
            await events.skip(GROUP, id, dead_letter=dice < 8)
