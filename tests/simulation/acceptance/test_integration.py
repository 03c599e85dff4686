"""Acceptance tests that combine all features on simulated clusters."""

import random
from base64 import b64encode
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from microos import Node
from microos.discovery import MemberState
from microos.errors import MicroosError
from microos.settings import Settings
from tests.support.scenarios.packages import PACKAGES, SETTINGS, PackageCheck, prepare, serve
from tests.support.scenarios.work import AGAIN, ONCE, Calls, Work, names
from tests.support.simulator.packets import Captured
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.trio_tasks import running_tasks

ALL_NODES = (0, 1, 2, 3, 4)

A, B = b"a" * 32, b"b" * 32

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]


# No single point of failure.

KEY = "the key"


def key_owner(cluster: Cluster) -> int:
    """Return the machine that holds the primary replica of `KEY`."""
    return cluster.replica_owners("smoke", KEY)[0]


VICTIMS: dict[str, Callable[[Cluster], int]] = {
    "first seed": lambda cluster: 3,
    "leader": Cluster.leader,
    "owner of the key": key_owner,
    "instance": lambda cluster: 4,
}


async def smoke(cluster: Cluster, machines: list[int], phase: str) -> None:
    """Exercise every feature on each of these machines, without retries.

    Args:
        phase: A label that makes the written values unique.

    Raises:
        AssertionError, MicroosError: If an operation fails.
    """
    nodes = [cluster[machine] for machine in machines]
    for machine, node in zip(machines, nodes, strict=True):
        name = f"{phase}-{machine}"
        bucket = node.kv.bucket("smoke", str)
        await bucket.put(KEY, name)
        await bucket.put(name, name)
        version = await node.config.set("smoke", name)
        async with node.sync.lock("smoke") as lease:
            lease.check()
            token = lease.token
        assert (await node.call(AGAIN, machine))[1] == machine
        for other in nodes:
            assert await other.kv.bucket("smoke", str).get(KEY) == name
            assert await other.kv.bucket("smoke", str).get(name) == name
            state = await other.config.read_latest("smoke")
            assert (state.value, state.version) == (name, version)
        async with nodes[0].sync.lock("smoke") as lease:
            assert lease.token > token
    expected = {node.name for node in nodes}
    serving = {f"n{machine}" for machine in machines if machine in (2, 4)}

    def is_seen(machine: int) -> bool:
        alive = {m.name for m in cluster[machine].members() if m.state is MemberState.ALIVE}
        return alive == expected and names(cluster, machine) == serving

    bounds = cluster.bounds
    await cluster.wait_until(
        lambda: all(map(is_seen, machines)),
        bounds.S + bounds.T + bounds.G + 1.0,
        "all nodes see the running nodes and their services",
    )


async def use_all_packages(cluster: Cluster, machines: list[int], database: str) -> None:
    """Exercise every package on each of these machines."""
    await serve(cluster, machines[0], database)
    uses = [PackageCheck(cluster, machine, machines, [database]) for machine in machines]
    async with trio.open_nursery() as nursery:
        for each in uses:
            nursery.start_soon(each.all)
    assert [each.errors for each in uses] == [dict.fromkeys(PACKAGES, "")] * len(uses)


@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True], ids=["reset", "silent"])
def test_all_features_work_after_any_one_node_crashes(silent: bool) -> None:
    work = Work(2, 4)

    async def scenario(cluster: Cluster) -> None:
        seeds = tuple(cluster.address_of(number) for number in (3, 1))
        for number in ALL_NODES:
            cluster.start(number, seeds=seeds)
        await cluster.wait_until(lambda: len(cluster.nodes) == 5, 1.0)
        await work.wait_until_known(cluster)
        if silent:
            await prepare(cluster)
        await smoke(cluster, list(ALL_NODES), "at first")
        for role, find in VICTIMS.items():
            victim = find(cluster)
            cluster.crash(victim, silent=silent)
            others = [number for number in ALL_NODES if number != victim]
            await smoke(cluster, others, role)
            if silent:  # This is slow, so only run it in one variant.
                await use_all_packages(cluster, others, f"without-{role.replace(' ', '-')}")
            cluster.restart(victim)
            await cluster.machines[victim].opened.wait()
            await work.wait_until_known(cluster)
        await smoke(cluster, list(ALL_NODES), "at last")

    run_cluster(scenario, 5, first=0, settings=SETTINGS if silent else None, services=work)


# Cancellation.


BACKGROUND = ("bootstrap.", "gossip.", "links.", "consensus.unwritten_bytes", "consensus.inbox")
"""Name prefixes of background queues, which no caller waits on or which are rarely empty."""


def busy_queues(cluster: Cluster) -> dict[str, int]:
    """Return the size of every queue that still holds a caller's operations."""
    return {
        f"{node.name} {queue.name}": queue.size
        for node in cluster.nodes
        for queue in node.statistics().queues
        if queue.size and not queue.name.startswith(BACKGROUND)
    }


async def _call(node: Node, id: int) -> None:
    assert (await node.call(AGAIN, id))[1] == id


async def _call_once(node: Node, id: int) -> None:
    assert (await node.call(ONCE, id))[1] == id


async def _put(node: Node, id: int) -> None:
    await node.kv.bucket("items", int).put(f"put-{id}", id)
    assert await node.kv.bucket("items", int).get(f"put-{id}") == id


async def _put_absent(node: Node, id: int) -> None:
    await node.kv.bucket("items", int).put(f"new-{id}", id, if_absent=True)


async def _delete(node: Node, id: int) -> None:
    await node.kv.bucket("items", int).delete(f"new-{id - 7}")


async def _update(node: Node, id: int) -> None:
    await node.kv.bucket("items", int).update("sum", lambda total: total + 1, initial=0)


async def _set(node: Node, id: int) -> None:
    await node.config.set(f"document-{id % 5}", id)


async def _read_latest(node: Node, id: int) -> None:
    await node.config.read_latest(f"document-{id % 5}")


async def _lock(node: Node, id: int) -> None:
    async with node.sync.lock(f"lock-{id % 4}", wait=5.0) as lease:
        await trio.sleep(0.005)
        lease.check()


async def _watch_config(node: Node, id: int) -> None:
    async with node.config.watch(f"document-{id % 5}") as states:
        await anext(states)
        await anext(states)


async def _watch_instances(node: Node, id: int) -> None:
    async with node.discovery.watch("work") as states:
        await anext(states)
        await anext(states)


async def _wait_ready(node: Node, id: int) -> None:
    await node.wait_ready(5.0)


OPERATIONS: tuple[Callable[[Node, int], Awaitable[None]], ...] = (
    _call, _call_once, _put, _put_absent, _delete, _update, _set, _read_latest, _lock,
    _watch_config, _watch_instances, _wait_ready,
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.prop
@pytest.mark.seeds(1)
def test_operations_cancelled_at_random_times_leak_nothing(seed: int) -> None:
    """Run hundreds of concurrent operations, of which about two thirds are cancelled."""
    work = Work(0, 1, 2)
    chance = random.Random(seed)

    async def response(id: int) -> None:
        await trio.sleep(0.01 * (id % 3))

    work.behavior = dict.fromkeys((0, 1, 2), response)
    ended: Counter[str] = Counter()

    async def operation(
        cluster: Cluster, do: Callable[[Node, int], Awaitable[None]], id: int
    ) -> None:
        node = cluster[chance.randrange(3)]
        bound = chance.choice((10.0, chance.uniform(0.0, 0.01), chance.uniform(0.0, 0.1)))
        with trio.move_on_after(bound) as scope:
            await do(node, id)
        ended["cancelled" if scope.cancelled_caught else "done"] += 1

    async def storm(cluster: Cluster, count: int, start: int) -> None:
        async with trio.open_nursery() as nursery:
            for id in range(start, start + count):
                nursery.start_soon(operation, cluster, OPERATIONS[id % len(OPERATIONS)], id)
                await trio.sleep(chance.expovariate(500.0))

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        await storm(cluster, 5 * len(OPERATIONS), 0)  # Open sessions and links first.
        await trio.sleep(20.0)
        baseline = running_tasks()

        await storm(cluster, 50 * len(OPERATIONS), 1000)

        # Nodes make internal calls, so a queue may be non-empty for a moment.
        await cluster.wait_until(
            lambda: not busy_queues(cluster) and running_tasks() <= baseline, 30.0
        )
        assert all(run.ended < trio.current_time() for run in work.runs)
        cluster.check_invariants()
        for node in cluster.nodes:
            assert node.kv.statistics().in_flight == 0
            assert {i.in_flight for i in node.router.statistics().instances} <= {0}
            for number in range(4):
                async with node.sync.lock(f"lock-{number}", wait=0.0):
                    pass
        assert min(ended["cancelled"], ended["done"]) > 100

    run_cluster(scenario, 3, seed=seed, services=work)


class CancelAtStep(trio.abc.Instrument):
    """Cancels a scope when the current task reaches its nth checkpoint."""

    def __init__(self, scope: trio.CancelScope, step: int) -> None:
        self.left = step
        self._scope = scope
        self._task = trio.lowlevel.current_task()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task is self._task:
            self.left -= 1
            if self.left == 0:
                self._scope.cancel()


@pytest.mark.slow
@pytest.mark.prop
def test_operations_cancelled_at_any_checkpoint_leak_nothing() -> None:
    """Run each operation repeatedly, cancelling it at each successive checkpoint."""
    work = Work(0, 1, 2)

    async def cancel_everywhere(
        cluster: Cluster, do: Callable[[Node, int], Awaitable[None]]
    ) -> None:
        node = cluster[0]
        steps = cancelled = 0
        was_reached = True
        while was_reached:
            steps += 1
            with trio.CancelScope(deadline=trio.current_time() + 1.0) as scope:
                instrument = CancelAtStep(scope, steps)
                trio.lowlevel.add_instrument(instrument)
                try:
                    await do(node, 1000 + steps)
                finally:
                    trio.lowlevel.remove_instrument(instrument)
            was_reached = instrument.left <= 0
            cancelled += scope.cancelled_caught and was_reached
            # Updates from several callers are batched, so a cancelled one may still be running.
            await cluster.wait_until(lambda: node.kv.statistics().in_flight == 0, 5.0)
            assert {i.in_flight for i in node.router.statistics().instances} <= {0}
            cluster.check_invariants()
        assert cancelled >= 1, do
        assert steps >= 2, do

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        for do in OPERATIONS:
            for id in range(3):  # Open sessions and links first.
                with trio.move_on_after(1.0):
                    await do(cluster[0], id)
        await trio.sleep(20.0)
        baseline = running_tasks()

        for do in OPERATIONS:
            await cancel_everywhere(cluster, do)
            await cluster.wait_until(
                lambda: not busy_queues(cluster) and running_tasks() <= baseline,
                30.0,
                f"nothing is left of {do.__name__}",
            )
            for number in range(4):
                async with cluster[0].sync.lock(f"lock-{number}", wait=0.0):
                    pass

    run_cluster(scenario, 3, services=work)


@pytest.mark.slow
@pytest.mark.prop
@pytest.mark.seeds(1)
def test_cancelled_operations_on_paused_nodes_leak_nothing(seed: int) -> None:
    work = Work(1, 2)
    chance = random.Random(seed)

    async def operation(
        cluster: Cluster, do: Callable[[Node, int], Awaitable[None]], id: int
    ) -> None:
        with trio.move_on_after(chance.uniform(0.0, 0.5)):
            await do(cluster[0], id)

    async def all_operations(cluster: Cluster, start: int) -> None:
        async with trio.open_nursery() as nursery:
            for id in range(start, start + 3 * len(OPERATIONS)):
                nursery.start_soon(operation, cluster, OPERATIONS[id % len(OPERATIONS)], id)

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        await all_operations(cluster, 0)
        await trio.sleep(20.0)
        baseline = running_tasks()

        cluster.pause(1, 1.0)
        cluster.pause(2, 1.0)
        await all_operations(cluster, 1000)

        await cluster.wait_until(lambda: "n0 kv.operations" not in busy_queues(cluster), 5.0)
        assert {i.in_flight for i in cluster[0].router.statistics().instances} <= {0}
        await cluster.wait_until(
            lambda: not busy_queues(cluster) and running_tasks() <= baseline, 30.0
        )

    run_cluster(scenario, 3, seed=seed, services=work)


@pytest.mark.slow
def test_all_waiters_return_when_the_node_is_ready() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(cluster.nodes) == 3, 1.0)
        started = cluster.now
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(cluster[0].wait_ready, 30.0)
        assert cluster.now - started < 10.0

    run_cluster(scenario, 3)


# Encryption.


@pytest.mark.slow
@pytest.mark.parametrize("secret", [b64encode(A).decode(), None], ids=["encrypted", "plain"])
def test_encrypted_calls_and_store_operations_reveal_no_data(secret: str | None) -> None:
    work = Work(1)
    words = [b"work.again", b"tenant-of-a-call", b"secret-bucket", b"secret-key", b"secret-value"]
    everything: list[Captured] = []

    async def tell(call: Any, proceed: Callable[[Any], Awaitable[Any]]) -> Any:
        call.metadata["tenant"] = "tenant-of-a-call"
        return await proceed(call)

    async def scenario(cluster: Cluster) -> None:
        captured = cluster.capture()
        await work.wait_until_known(cluster)
        for id in range(20):
            await cluster[0].call(AGAIN, id)
            for node in cluster.nodes:
                bucket = node.kv.bucket("secret-bucket", str)
                await bucket.put(f"secret-key-{id}", "secret-value")
                assert await bucket.get(f"secret-key-{id}") == "secret-value"
        everything.extend(captured)

    settings = Settings.local(secret=secret)
    run_cluster(scenario, 3, settings=settings, services=work, middleware=[tell])

    shown = [word for word in words if any(word in packet.data for packet in everything)]
    # The unencrypted run is the control: it proves that the search can find these words.
    assert shown == ([] if secret else words)


# Rolling restarts.


class Writes:
    """Writes to the KV store and to config at a constant rate, and records the results."""

    def __init__(self) -> None:
        self.items: dict[str, int] = {}
        self.version = 0
        """The latest version of the config document `count`."""
        self.errors: list[tuple[float, int, str, MicroosError]] = []
        """The (simulation time, machine, feature, exception) of each failed write."""

    async def make(
        self, cluster: Cluster, available: AvailableNodes, *, rate: float, until: trio.Event
    ) -> None:
        number = 0
        while not until.is_set():
            machines = available(cluster)
            machine = machines[number % len(machines)]
            node, key = cluster[machine], f"key-{number}"
            try:
                await node.kv.bucket("items", int).put(key, number)
                self.items[key] = number
            except MicroosError as error:
                self.errors.append((cluster.now, machine, "kv", error))
            try:
                self.version = await node.config.set("count", number)
            except MicroosError as error:
                self.errors.append((cluster.now, machine, "config", error))
            number += 1
            await cluster.sleep(1.0 / rate)


class AvailableNodes:
    """Selects the machines that are up and not being restarted."""

    def __init__(self) -> None:
        self.leaving: set[int] = set()

    def __call__(self, cluster: Cluster) -> list[int]:
        return [m.number for m in cluster.machines if m.running and m.number not in self.leaving]


async def restart(cluster: Cluster, available: AvailableNodes, number: int) -> None:
    """Restart a node cleanly and wait until it is ready."""
    available.leaving.add(number)
    await cluster.stop(number)
    cluster.start(number)
    await cluster.machines[number].opened.wait()
    await cluster[number].wait_ready(30.0)
    available.leaving.discard(number)


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_rolling_restart_fails_no_call_and_loses_no_data(seed: int) -> None:
    work = Work(*ALL_NODES)
    calls, writes, available, stop = Calls(), Writes(), AvailableNodes(), trio.Event()

    async def scenario(cluster: Cluster) -> None:
        await work.wait_until_known(cluster)
        bucket = cluster[0].kv.bucket("kept", int)
        old = {f"old-{number}": number for number in range(200)}
        await bucket.put_many(old)
        async with trio.open_nursery() as nursery:
            callers = partial(available, cluster)
            nursery.start_soon(partial(calls.make, cluster, callers, rate=100, until=stop))
            nursery.start_soon(partial(writes.make, cluster, available, rate=10, until=stop))
            for number in ALL_NODES:
                await cluster.sleep(0.5)
                await restart(cluster, available, number)
            await cluster.sleep(0.5)
            stop.set()

        assert calls.errors == []
        assert writes.errors == []
        assert len(calls.took) > 500
        for node in cluster.nodes:
            assert await node.kv.bucket("kept", int).get_many(old) == old
            assert await node.kv.bucket("items", int).get_many(writes.items) == writes.items
            state = await node.config.read_latest("count")
            assert state.version == writes.version == state.value + 1

    run_cluster(scenario, 5, seed=seed, services=work)
