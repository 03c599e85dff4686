"""Requests wait for an agent that crashes, is replaced or is paused, within default timeouts."""

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

import microos
from microos import MicroosError, NoQuorumError, Service, Settings
from microos.gossip import updates
from microos.gossip.members import MemberState
from tests.support.simulator.scenario import Cluster
from tests.support.workers import Site

pytestmark = [pytest.mark.sim, pytest.mark.slow]

Operation = Callable[[], Awaitable[object]]

COUNTING = ("incr", "update")
"""The operations that can't be repeated if their response is lost."""


class BusySite(Site):
    """Workers 0 to 2 share a host. Worker 1 keeps using every feature, and holds a lock."""

    def __init__(self, hosts: int, settings: Settings, **options: bool) -> None:
        self.calls: Counter[str] = Counter()
        self.completed: Counter[str] = Counter()
        self.errors: list[tuple[str, float, MicroosError]] = []
        """The name, the start and the error of each operation that has failed."""
        self._is_over = False
        self._in_flight: set[str] = set()
        shop = Service("shop")
        front = Service("front")

        @shop.rpc
        async def echo() -> None:
            pass

        @shop.task
        async def ship() -> None:
            self.calls["enqueue"] += 1

        @shop.on("ping")
        async def on_message(number: int) -> None:
            self.calls["message"] += 1

        @shop.on("placed", group="shop", durable=True)
        async def on_event(number: int) -> None:
            self.calls["event"] += 1

        @microos.cached(ttl=1000.0, name="price")
        async def price() -> int:
            self.calls["cache"] += 1
            return 1

        @front.rpc
        async def quote() -> int:
            return await price()

        self._echo, self._ship, self._quote = echo, ship, quote
        services = {1: [front], 2: [shop]}
        workers = [0, 0, *range(hosts)]
        super().__init__(workers, settings, services=lambda n: services.get(n, []), **options)
        self._workers = range(len(workers))
        self.directories[0].agent_start_time = 2.0
        self.cluster.machines[1].has_data_path = True

    def _operations(self) -> dict[str, Operation]:
        node = self.cluster[1]
        memory = node.kv.bucket("memory", int)

        async def lock() -> None:
            async with node.sync.lock("brief"):
                pass

        async def scan() -> list[object]:
            return [key async for key in memory.scan()]

        return {
            "get": partial(memory.get, "count"),
            "get_many": partial(memory.get_many, ["count", "other"]),
            "put": lambda: memory.put(f"key {self.completed['put']}", 1),
            "incr": partial(memory.incr, "count"),
            "update": partial(memory.update, "count", lambda count: count + 1, initial=0),
            "scan": scan,
            # A cache spends at most half of a call's time on the store.
            "cache": partial(node.call, self._quote, timeout=10.0),
            "durable": partial(node.kv.bucket("durable", int, durable=True).incr, "count"),
            "lock": lock,
            "config": partial(node.config.set, "limit", 1),
            "event": partial(node.events.topic("placed", int).publish, 1),
            "message": partial(node.publish, "ping", 1),
            "enqueue": partial(node.tasks.enqueue, self._ship),
            "call": partial(node.call, self._echo),
        }

    async def repeat(self, name: str, operation: Operation) -> None:
        while not self._is_over:
            started = self.cluster.now
            self._in_flight.add(name)
            try:
                await operation()
                self.completed[name] += 1
            except MicroosError as error:
                self.errors.append((name, started, error))
            self._in_flight.remove(name)
            await self.cluster.sleep(0.4)

    async def write_without_pause(self, seconds: float) -> None:
        """Keep writes in flight, and queued behind each other, at every instant."""
        operations = self._operations()
        other = self.cluster[2].kv.bucket("memory", int)
        until = self.cluster.now + seconds

        async def write(name: str, operation: Operation) -> None:
            while self.cluster.now < until:
                await operation()
                self.completed[name] += 1

        self.cluster.start_soon(partial(write, "update", operations["update"]))
        self.cluster.start_soon(partial(write, "incr", partial(other.incr, "count")))
        self.cluster.start_soon(partial(write, "other", partial(other.put, "other", 1)))
        await self.cluster.sleep(0.05)

    def run(self, disturb: Operation) -> None:
        async def scenario(cluster: Cluster) -> None:
            await self.start(self._workers)
            await cluster.sleep(6.0)
            async with cluster[1].sync.lock("held throughout"):
                for name, operation in self._operations().items():
                    cluster.start_soon(partial(self.repeat, name, operation))
                await cluster.sleep(1.0)
                await disturb()
                self._is_over = True
                await cluster.wait_until(lambda: not self._in_flight, 10.0)
                await cluster.sleep(2.0)

            assert not self.errors, "\n".join(map(str, self.errors))
            durable = cluster[2].kv.bucket("durable", int, durable=True)
            assert await durable.get("count") == self.completed["durable"]
            for name in ("message", "event", "enqueue"):
                assert self.calls[name] == self.completed[name], name
            memory = cluster[2].kv.bucket("memory", int)
            keys = [f"key {number}" for number in range(self.completed["put"])]
            assert await memory.get_many(keys) == dict.fromkeys(keys, 1)
            assert await memory.get("count") == sum(self.completed[n] for n in COUNTING)
            assert self.calls["cache"] == 1

        self.cluster._run(scenario)  # type: ignore[arg-type]

    async def wait_until_no_count_is_in_flight(self) -> None:
        await self.cluster.wait_until(lambda: not self._in_flight.intersection(COUNTING), 10.0)


@pytest.mark.parametrize("hosts", [1, 3])
def test_requests_outlast_several_crashes_of_the_agent(hosts: int) -> None:
    site = BusySite(hosts, Settings.lan())

    async def crash() -> None:
        for _ in range(3):
            await site.wait_until_no_count_is_in_flight()
            site.kill(site.agents[0])
            await site.cluster.sleep(4.0)

    site.run(crash)


@pytest.mark.parametrize(("hosts", "has_data_dir"), [(1, True), (1, False), (3, True)])
def test_a_graceful_replacement_loses_no_write(hosts: int, has_data_dir: bool) -> None:
    settings = Settings.local(kv={"require_data_dir": False})
    site = BusySite(hosts, settings, has_data_dir=has_data_dir, has_server=False)

    async def replace() -> None:
        for member in (0, site.agents[0]):
            await site.write_without_pause(0.5)
            await site.stop(member)
            await site.cluster.sleep(5.0)

    site.run(replace)


def test_requests_outlast_a_pause_of_the_agent() -> None:
    site = BusySite(1, Settings.local())

    async def pause() -> None:
        site.cluster.pause(site.agents[0], 4.0)
        await site.cluster.sleep(6.0)

    site.run(pause)


def test_a_long_pause_makes_writes_fail_at_once_but_loses_no_key() -> None:
    site = Site([0, 0], Settings.local())

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(2))
        await site.sessions().put("ann", "stays")
        cluster.pause(site.agents[0], 40.0)
        await cluster.sleep(39.5)
        with pytest.raises(NoQuorumError):
            await site.sessions().put("bob", "fails")
        assert await site.sessions().get("ann") == "stays"
        assert any("node.process_hung" in each for each in site.warnings)

        await cluster.sleep(2.0)
        assert await site.sessions().get("ann") == "stays"

    site.cluster._run(scenario)  # type: ignore[arg-type]


def test_a_reload_with_other_settings_replaces_the_agent_and_keeps_the_keys() -> None:
    site = Site([0, 0], Settings.local(), has_data_dir=False)

    async def scenario(cluster: Cluster) -> None:
        await site.start([0])
        await site.sessions().put("ann", "stays")
        site.directories[0].setup = {"kv": "changed"}
        await site.start([1])
        await site.stop(0)

        for _ in range(50):
            assert await site.sessions(1).get("ann") == "stays"
            await cluster.sleep(0.1)
        assert site.directories[0].agent.boot == 2

    site.cluster._run(scenario)  # type: ignore[arg-type]

    assert site.warnings == []


@pytest.mark.parametrize("has_data_dir", [True, False])
def test_an_unused_agent_exits_and_the_servers_next_worker_finds_its_data(
    has_data_dir: bool,
) -> None:
    settings = Settings.local().replace(kv={"require_data_dir": False})
    site = Site([0], settings, has_data_dir=has_data_dir)

    async def scenario(cluster: Cluster) -> None:
        await site.start([0])
        await site.sessions().put("ann", "stays")
        await cluster[0].config.set("limit", 1)
        await site.stop(0)
        await cluster.sleep(13.0)
        assert site.directories[0].agent.running
        await cluster.wait_until(lambda: not site.directories[0].agent.running, 5.0)

        await site.start([0])
        assert await site.sessions().get("ann") == "stays"
        assert (await cluster[0].config.read_latest("limit")).value == 1

    site.cluster._run(scenario)  # type: ignore[arg-type]


def test_a_release_on_all_machines_at_once_replaces_one_agent_at_a_time() -> None:
    site = Site([0, 1, 2] * 2, Settings.lan())
    agents = [each.agent for each in site.directories.values()]
    sessions = {f"user {number}": "stays" for number in range(50)}

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(3))
        await cluster.ready()
        await site.sessions().put_many(sessions)
        for directory in site.directories.values():
            directory.inheritance = "next release"
        await site.start(range(3, 6))
        for number in range(3):
            cluster.start_soon(partial(site.stop, number))

        def are_all_replaced() -> bool:
            assert sum(not (each.running and each.node) for each in agents) <= 1
            return all(each.boot == 2 and each.node for each in agents)

        await cluster.wait_until(are_all_replaced, 120.0)
        await cluster.ready()
        assert await site.sessions(3).get_many(sessions) == sessions

        # The same goes for a release whose workers never start.
        site.kill(3, 4, 5)
        await cluster.sleep(60.0)
        assert sum(each.running for each in agents) == 2

    site.cluster._run(scenario)  # type: ignore[arg-type]


def test_a_new_worker_follows_its_own_agent() -> None:
    site = Site([0, 1, 2] * 2, Settings.lan())

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(3))
        await cluster.ready()
        await site.start(range(3, 6))
        await cluster.ready()
        assert [cluster.followed(number) for number in range(3, 6)] == [*site.agents.values()]

    site.cluster._run(scenario)  # type: ignore[arg-type]


def test_recycled_workers_displace_no_dead_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(updates, "TOMBSTONES_MIN", 0)  # That leaves four per live node.
    site = Site([0, 1, 2], Settings.local())

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(3))
        await cluster.ready()
        dead = cluster[site.agents[2]].id
        await site.stop(1)
        site.kill(2, site.agents[2])
        for _ in range(12):
            await site.stop(0, delay=0.3)
            await site.start([0])

        states = {str(each.node_id): each.state for each in cluster[site.agents[0]].members()}
        assert states[dead] is MemberState.DEAD

    site.cluster._run(scenario)  # type: ignore[arg-type]
