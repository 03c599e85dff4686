"""Elections and leader tasks on simulated clusters."""

from collections import Counter
from functools import partial
from random import Random

import msgspec
import pytest
import trio

from microos._kernel.execution.current_node import current_node
from microos.errors import UnavailableError
from microos.service._service import Service
from microos.settings import Settings
from microos.sync._lease import Lease
from microos.testing._sim.clock import MachineClock
from microos.testing._sim.simulation import SECOND
from tests.support.log_events import is_logged
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

TTL = 2.0
SETTINGS = Settings.local().replace(sync={"ttl": TTL})


def test_a_leader_that_resigns_is_followed_by_the_next_candidate() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        first, second, third = cluster.nodes
        seen: list[str] = []
        led: list[float] = []
        resign = trio.Event()

        async def watch() -> None:
            async with third.sync.watch_leader("jobs") as leaders:
                async for leader in leaders:
                    seen.append("" if leader is None else leader.node)

        async def campaign() -> None:
            async with second.sync.leader("jobs"):
                led.append(cluster.now)
                await resign.wait()

        cluster.start_soon(watch)
        async with third.sync.lock("jobs"):  # It is independent of the election.
            async with first.sync.leader("jobs"):
                cluster.start_soon(campaign)
                await cluster.sleep(1.0)
                resigned = cluster.now
            with pytest.raises(UnavailableError):
                async with first.sync.leader("jobs", wait=0):
                    pass
            await cluster.wait_until(lambda: bool(led), 1.0, "the second candidate leads")
            # A round trip to the leader, one to the followers, and two fsyncs.
            assert led[0] - resigned < 0.05
            resign.set()
            await cluster.sleep(0.5)
            owner = third.sync.owner("jobs")
            assert owner is not None
            assert owner.node == third.name
            assert abs(owner.since - third._kernel.runtime.clock.wall()) < 5.0
        assert seen == ["", first.name, second.name, ""]

    run_cluster(scenario, 3)


class Write(msgspec.Struct, frozen=True):
    time: float
    machine: int
    token: int


class Ledger:
    """A resource that a leader task writes to. It rejects writes with a stale fencing token.

    Call it with a machine number to get that machine's service.
    """

    def __init__(self) -> None:
        self.cluster: Cluster
        self.writes: list[Write] = []
        self.rejected: list[Write] = []
        self.runs: Counter[int] = Counter()
        """The task's runs, by fencing token."""
        self.fails_on = -1
        """The machine on which the task raises."""

    def has_left(self, machine: int) -> bool:
        """Return whether the newest write is from another machine."""
        return self.writes[-1].machine != machine

    def __call__(self, machine: int) -> tuple[Service, ...]:
        service = Service("ledger")

        @service.leader_task
        async def audit(lease: Lease) -> None:
            clock = current_node()._kernel.runtime.clock
            self.runs[lease.token] += 1
            while machine != self.fails_on:
                write = Write(self.cluster.now, machine, lease.token)
                is_newest = not self.writes or write.token >= self.writes[-1].token
                (self.writes if is_newest else self.rejected).append(write)
                await clock.sleep_until(clock.now() + 0.05)
            raise ConnectionError("no connection")

        return (service,)


@pytest.mark.guarantee("config-and-locks", "Leader elections")
@pytest.mark.seeds(1)
def test_a_leader_task_runs_on_one_node_at_a_time_despite_any_failure(seed: int) -> None:
    ledger, random = Ledger(), Random(seed)

    async def scenario(cluster: Cluster) -> None:
        ledger.cluster = cluster
        for number, ppm in enumerate((-50_000, 50_000, 0)):
            machine = cluster.machines[number]
            machine.machine_clock = MachineClock(cluster.sim, offset=SECOND * (number + 1), ppm=ppm)
            cluster.start(number)
        await cluster.ready()
        await cluster.wait_until(lambda: bool(ledger.writes), 5.0, "the task runs")
        paused = set[int]()
        for fault in random.sample(["crash", "silent crash", "pause", "partition", "error"], 5):
            leader = ledger.writes[-1].machine
            for number in range(3):
                cluster.shift_wall_clock(number, random.choice((-3600, 3600)))
            match fault:
                case "crash" | "silent crash":
                    cluster.crash(leader, silent=fault != "crash")
                case "pause":
                    cluster.pause(leader, 3 * TTL)
                    paused.add(ledger.writes[-1].token)
                case "partition":
                    cluster.partition([leader], [n for n in range(3) if n != leader])
                case "error":
                    ledger.fails_on = leader
            took = await cluster.wait_until(partial(ledger.has_left, leader), 10.0, fault)
            # As measured by the slowest clock.
            assert took <= 1.06 * (TTL + 2 * cluster.bounds.E)
            if fault == "error":
                assert took < 0.2
            await cluster.sleep(3 * TTL)
            ledger.fails_on = -1
            cluster.heal()
            if "crash" in fault:
                cluster.restart(leader)
            await cluster.ready()
            await cluster.sleep(2 * TTL)

        last = ledger.writes[-1]
        assert cluster.now - last.time < 0.1
        for node in cluster.nodes:
            found = node.sync.leader_of("ledger.audit")
            assert found is not None
            assert (found.node, found.token) == (cluster[last.machine].name, last.token)
        # Only a suspended process may write after another node has begun to lead.
        assert {write.token for write in ledger.rejected} <= paused
        assert len({(write.token, write.machine) for write in ledger.writes}) == len(ledger.runs)

    cluster = run_cluster(scenario, 3, seed=seed, settings=SETTINGS, services=ledger, first=0)

    assert set(ledger.runs.values()) == {1}
    started = [n for n in cluster.notes if is_logged(n.what, "sync.leader_task_started")]
    ended = [n.what for n in cluster.notes if is_logged(n.what, "sync.leader_task_ended")]
    assert len(started) == len(ledger.runs)
    (failed,) = [each for each in ended if "no connection" in each.fields["reason"]]
    assert "in audit" in failed.fields["traceback"]
    # Of the other terms, one is still running, and two ended with a crash.
    assert sum("LeaseLostError" in each.fields["reason"] for each in ended) == len(ledger.runs) - 4


def test_a_node_that_stops_resigns_first() -> None:
    ledger = Ledger()

    async def scenario(cluster: Cluster) -> None:
        ledger.cluster = cluster
        await cluster.ready()
        await cluster.wait_until(lambda: bool(ledger.writes), 5.0, "the task runs")
        leader, began = ledger.writes[-1].machine, cluster.now
        await cluster.stop(leader)
        others = [write for write in ledger.writes if write.machine != leader]
        assert others[0].time - began < 0.2

    run_cluster(scenario, 3, settings=SETTINGS, services=ledger)


@pytest.mark.seeds(1)
def test_a_client_that_stops_waits_until_its_resignation_is_committed(seed: int) -> None:
    """Otherwise it would close its links first, and its successor would wait for the TTL."""
    ledger = Ledger()

    async def scenario(cluster: Cluster) -> None:
        ledger.cluster = cluster
        await cluster.ready()
        await start_client(cluster, 1)
        await cluster.wait_until(lambda: bool(ledger.writes), 5.0, "the task runs")
        await start_client(cluster, 2)
        await cluster.sleep(1.0)
        cluster.pause(0, 0.7)
        await cluster.stop(1)
        await cluster.wait_until(partial(ledger.has_left, 1), 1.0, "the task moves")

    run_cluster(scenario, 3, seed=seed, seeds=1, first=1, services=lambda n: ledger(n) if n else ())
