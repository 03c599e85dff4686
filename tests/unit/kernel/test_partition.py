"""Each package behaves as docs/guarantees.md specifies during a network partition, and recovers."""

import re
from itertools import chain
from pathlib import Path

import pytest
import trio

from microos.errors import LeaseLostError, MicroosError
from tests.support.scenarios.kv import owners, ready
from tests.support.scenarios.packages import PACKAGES, SETTINGS, PackageCheck, prepare, serve
from tests.support.scenarios.work import Work
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

GUARANTEES = Path(__file__).parents[3] / "docs" / "guarantees.md"


def documented() -> dict[str, list[set[str]]]:
    """Return each package's documented errors for the majority and the minority side."""
    text = GUARANTEES.read_text(encoding="utf-8").partition("\n## Partitions\n")[2]
    table = text.partition("\n##")[0]
    rows = re.findall(r"^\| (\w+)(?:, in memory)? \|(.*)\|(.*)\|$", table, re.MULTILINE)
    return {
        package: [{*re.findall(r"`(\w+Error)`", cell)} for cell in cells]
        for package, *cells in rows[1:]
    }


@pytest.mark.guarantee("calls", "Partitions and quorum loss")
@pytest.mark.guarantee("partitions", "Each package")
def test_both_sides_of_a_partition_work_as_documented_and_then_converge() -> None:
    work = Work(*range(5))

    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        small = [cluster.leader(), (cluster.leader() + 1) % 5]
        large = [number for number in range(5) if number not in small]
        await serve(cluster, small[0], "small")
        await serve(cluster, large[0], "large")
        await prepare(cluster)
        await cluster.sleep(1.0)
        key = next(
            key for key in map(str, range(1000)) if len({*owners(cluster, key)} & {*small}) == 1
        )

        lost: list[float] = []

        async def hold() -> None:
            with pytest.raises(LeaseLostError):
                async with cluster[small[1]].sync.lock("held", ttl=2.0):
                    await trio.sleep_forever()
            lost.append(cluster.now)

        cluster.start_soon(hold)
        await cluster.wait_until(lambda: cluster[0].sync.owner("held") is not None, 1.0)

        cluster.partition(small, large)
        split = cluster.now
        while True:
            try:
                await cluster[large[0]].config.set("after", "the split", timeout=0.1)
                break
            except MicroosError:
                assert cluster.now - split < 2 * cluster.bounds.E

        def has_leader() -> bool:
            return any(cluster[machine].statistics().leader for machine in small)

        # Until the leader steps down, writes may raise UncertainError.
        await cluster.wait_until(lambda: not has_leader(), 2 * cluster.bounds.E)
        uses = [
            [PackageCheck(cluster, machine, side, ("small", "large"), key) for machine in side]
            for side in (large, small)
        ]
        async with trio.open_nursery() as nursery:
            for each in chain(*uses):
                nursery.start_soon(each.all)
        assert documented().keys() == {*PACKAGES}
        for package, expected in documented().items():
            for nodes, errors in zip(uses, expected, strict=True):
                for each in nodes:
                    found = each.errors[package]
                    assert found in (errors or {""}), (package, each.name, found)
        async with cluster[large[0]].sync.lock("held", wait=10.0):
            assert lost

        cluster.heal()
        await cluster.wait_until(lambda: agree(cluster), 30 * cluster.bounds.T, "all nodes agree")

    run_cluster(scenario, 5, settings=SETTINGS, services=work)


def agree(cluster: Cluster) -> bool:
    """Return whether all nodes have the same members, config, events, rules and values."""
    states = [
        (
            {member.name: member.state.name for member in node.members()},
            [node.config.read(name) for name in node.config.paths()],
            node.events._parts.log.state_machine.last if node.events._parts.log else 0,
            (node.auth.policy.rules(), node.auth.accounts.list()),
        )
        for node in cluster.nodes
    ]
    digests: dict[int, set[int]] = {}
    for node in cluster.nodes:
        core = node.kv._driver.core
        for slot in core.ring.slots_of(core.me):
            digests.setdefault(slot, set()).add(core.replica.store.digest(slot))
    do_replicas_agree = all(len(of_slot) == 1 for of_slot in digests.values())
    return do_replicas_agree and all(state == states[0] for state in states)
