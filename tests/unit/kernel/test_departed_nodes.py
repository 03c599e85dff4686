"""No component of a node retains state about nodes that have left permanently."""

from collections.abc import Iterator
from types import FunctionType, MethodType
from typing import Any

import pytest
from msgspec.structs import replace

from microos.errors import MicroosError
from microos.settings import RingSettings, Settings
from tests.support.scenarios.work import AGAIN, Work
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LOCAL = Settings.local()
SETTINGS = replace(
    LOCAL,
    gossip=replace(LOCAL.gossip, reconnect_timeout=30.0),
    raft=replace(LOCAL.raft, dead_after=10.0),
)


def dictionaries(root: object) -> Iterator[tuple[str, dict[Any, Any]]]:
    """Yield (path, dictionary) for each dictionary reachable from a microos object."""
    seen: dict[int, object] = {}
    todo = [("", root)]
    while todo:
        way, found = todo.pop()
        if id(found) in seen:
            continue
        seen[id(found)] = found
        children: dict[str, object] = {}
        if isinstance(found, dict):
            yield way, found
            children = {f"[{number}]": each for number, each in enumerate(found.values())}
        elif isinstance(found, list | tuple | set | frozenset):
            children = {f"[{number}]": each for number, each in enumerate(found)}
        elif isinstance(found, MethodType):
            children = {"()": found.__self__}
        elif isinstance(found, FunctionType):
            children = {"()": [cell.cell_contents for cell in found.__closure__ or ()]}
        elif type(found).__module__.startswith("microos.") and "sim" not in type(found).__module__:
            slots = [
                name for kind in type(found).__mro__ for name in vars(kind).get("__slots__", ())
            ]
            names = [
                *getattr(found, "__dict__", {}),
                *slots,
                *getattr(found, "__struct_fields__", ()),
            ]
            children = {f".{name}": getattr(found, name, None) for name in names}
        todo += [(way + name, child) for name, child in children.items()]


def test_no_dictionary_grows_with_nodes_that_have_left() -> None:
    departed: dict[object, None] = {}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(6):
            # Without a data directory it has a new ID each time.
            cluster.start(2, ring=RingSettings(participate=False))
            await cluster.ready()
            victim = cluster[2]
            departed.update({victim.id: None, victim._kernel.local.boot: None})
            await cluster.wait_until(
                lambda: len(cluster[0].discovery.instances("work")) == 3, 10.0, "it is known"
            )
            for id in range(9):
                await cluster[0].call(AGAIN, id, key=str(id))
            cluster.crash(2)
            kernel = cluster[0]._kernel
            for _ in range(8):
                with pytest.raises(MicroosError):
                    deadline = kernel.runtime.clock.now() + 0.2
                    await kernel.calls.attempt(victim._kernel.node_id, "x.y", b"", deadline)
                await cluster.sleep(0.5)
            cluster.machines[2].memory_disk = type(cluster.machines[2].memory_disk)()
        await cluster.sleep(60.0)
        cluster.start(2)  # Failed dials are pruned when the next new address appears.
        await cluster.ready()
        for number in (0, 1):
            for way, found in dictionaries(cluster[number]):
                kept = [key for key in found if key in departed]
                assert not kept, f"node{way} keeps {len(kept)} of {len(departed) // 2}"

    run_cluster(scenario, 3, settings=SETTINGS, services=Work(0, 1, 2), first=2, seeds=2)
