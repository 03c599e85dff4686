"""Acceptance tests for changes to the service catalog on simulated clusters."""

import random
from itertools import chain

import pytest

from microos import Service
from microos.discovery import Address, Instance
from tests.support.simulator.scenario import Cluster, FaultProfile, run_cluster


def orders(number: int) -> list[Service]:
    return [Service("orders", version=str(number))]


pytestmark = [pytest.mark.sim, pytest.mark.slow]


def states(cluster: Cluster, number: int) -> dict[str, str]:
    """Return the state of each `orders` instance by node, as machine `number` sees it."""
    return {i.name: i.state for i in cluster[number].discovery.instances("orders")}


def all_alive(cluster: Cluster) -> bool:
    """Return whether every running node sees live instances on exactly the running nodes."""
    running = {m.name: "alive" for m in cluster.machines if m.running}
    return all(states(cluster, m.number) == running for m in cluster.machines if m.running)


class Follower:
    """Tracks `orders` by applying the changes that one node reports."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.number = number
        self.node = cluster[number]
        self.instances: dict[str, Instance] = {}
        self.kinds: dict[str, list[str]] = {}
        """The kinds of change reported for each instance name, excluding the initial listing."""
        cluster.start_soon(self._run)

    async def _run(self) -> None:
        async with self.node.discovery.subscribe("orders") as changes:
            async for change in changes:
                if not change.initial:
                    self.kinds.setdefault(change.name, []).append(change.kind)
                known = change.before or change.after
                assert known is not None
                assert self.instances.get(known.node) == change.before
                self.instances.pop(known.node, None)
                if change.after is not None:
                    self.instances[known.node] = change.after


@pytest.mark.seeds(1)
def test_instances_stay_listed_while_most_members_are_missing(seed: int) -> None:
    cut = {f"n{number}": "unreachable" for number in range(4, 10)}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: all_alive(cluster), 5.0)
        everyone = states(cluster, 0)
        followers = [Follower(cluster, number) for number in (0, 3, 9)]
        await cluster.sleep(1.0)

        # The minority keeps all instances listed, while the majority removes the missing four.
        cluster.partition(range(4), range(4, 10))
        await cluster.sleep(cluster.bounds.S + cluster.bounds.T)
        for number in range(4):
            assert states(cluster, number) == everyone | cut
            assert cluster[number].discovery.is_stale
        for number in range(4, 10):
            assert states(cluster, number) == dict.fromkeys(cut, "alive")
            assert not cluster[number].discovery.is_stale
        cluster.heal()
        await cluster.wait_until(lambda: all_alive(cluster), 10 * cluster.bounds.T)
        assert not any(node.discovery.is_stale for node in cluster.nodes)
        await cluster.sleep(1.0)
        for follower in followers[:2]:
            assert {*chain.from_iterable(follower.kinds.values())} == {"changed"}, follower.kinds
        assert followers[2].kinds["n0"][-2:] == ["removed", "created"]

    run_cluster(scenario, 10, seed=seed, services=orders)


@pytest.mark.prop
@pytest.mark.seeds(1)
def test_applying_all_changes_gives_the_list_after_any_faults(seed: int) -> None:
    chance = random.Random(seed)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        followers = [Follower(cluster, number) for number in range(5)]
        is_split = False
        for _ in range(7):
            number = chance.randrange(1, 5)
            machine = cluster.machines[number]
            match chance.choice(("crash", "silence", "leave", "label", "partition", "heal")):
                case _ if not machine.running:
                    cluster.restart(number)
                case "crash" | "silence" as how:
                    cluster.crash(number, silent=how == "silence")
                case "leave" if machine.node is not None and not is_split:
                    await cluster.stop(number)
                case "label" if machine.node is not None:
                    machine.node.discovery.announce("orders", labels={"n": str(cluster.now)})
                case "partition":
                    cluster.partition(range(number), range(number, 5))
                    is_split = True
                case _ if is_split:
                    cluster.heal()
                    # A node that leaves any sooner might be reported as dead.
                    await cluster.sleep(10.0)
                    is_split = False
            await cluster.sleep(chance.choice((0.1, 1.0, 12.0)))
        cluster.heal()
        for machine in cluster.machines:
            if not machine.running:
                cluster.restart(machine.number)
        await cluster.ready(120.0)
        await cluster.wait_until(lambda: all_alive(cluster), 30.0)
        await cluster.sleep(1.0)

        found = cluster[0].discovery.instances("orders")
        assert all(node.discovery.instances("orders") == found for node in cluster.nodes)
        for follower in followers:
            if follower.node in cluster.nodes:
                assert sorted(follower.instances.values(), key=lambda i: i.node) == [*found]

        # Every other node reports a crash as a single removal.
        before = {
            node.id: len(node.discovery.history("orders", limit=9999)) for node in cluster.nodes
        }
        cluster.crash(4, silent=bool(seed % 2))
        bounds = cluster.bounds
        await cluster.wait_until(lambda: all_alive(cluster), bounds.S + bounds.T + bounds.G)
        await cluster.sleep(10.0)
        for node in cluster.nodes:
            changes = node.discovery.history("orders", limit=9999)
            new = changes[: len(changes) - before[node.id]]
            assert [(c.kind, c.name) for c in new if c.kind != "changed"] == [("removed", "n4")]

    run_cluster(scenario, 5, seed=seed, services=orders)


@pytest.mark.prop
@pytest.mark.seeds(1)
def test_an_old_label_never_returns(seed: int) -> None:
    fault_profile = FaultProfile(
        latency_mean_ns=20_000_000, duplication_ppm=250_000, loss_ppm=20_000
    )
    seen: list[list[int]] = [[] for _ in range(6)]

    async def follow(cluster: Cluster, number: int) -> None:
        async with cluster[number].discovery.watch("orders") as found:
            async for instances in found:
                seen[number] += [int(i.labels["n"]) for i in instances]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(6):
            cluster.start_soon(lambda number=number: follow(cluster, number))  # type: ignore[misc]
        for value in range(30):
            cluster[0].discovery.announce("orders", labels={"n": str(value)})
            await cluster.sleep(0.03 * (value % 4))
        await cluster.wait_until(
            lambda: all(values[-1:] == [29] for values in seen), cluster.bounds.G + 1.0
        )
        await cluster.sleep(10.0)

    run_cluster(scenario, 6, seed=seed, fault_profile=fault_profile)
    for values in seen:
        assert values == sorted(values)
        assert values[-1] == 29


def test_versions_withdrawn_services_and_restarts_leave_no_old_instance() -> None:
    async def scenario(cluster: Cluster) -> None:
        def versions() -> list[dict[str, str]]:
            return [
                {i.name: i.version for i in n.discovery.instances("orders")} for n in cluster.nodes
            ]

        await cluster.ready()
        spread = cluster.bounds.G + 1.0
        for number, version in enumerate("112"):
            cluster[number].discovery.announce("orders", version=version)
            cluster[number].discovery.announce("stock")
        both = {"n0": "1", "n1": "1", "n2": "2"}
        await cluster.wait_until(lambda: versions() == [both] * 3, spread)

        cluster[1].discovery.announce("orders", version="2")
        await cluster.wait_until(lambda: versions() == [both | {"n1": "2"}] * 3, spread)

        cluster[0].discovery.withdraw("orders")
        await cluster.wait_until(lambda: versions() == [{"n1": "2", "n2": "2"}] * 3, spread)
        assert all(len(node.discovery.instances("stock")) == 3 for node in cluster.nodes)

        # The restarted process keeps its node ID but announces different services.
        id = cluster[2].id
        cluster.crash(2, silent=True)
        cluster.restart(2)
        await cluster.ready()
        assert cluster[2].id == id
        cluster[2].discovery.announce("orders", version="3")
        await cluster.wait_until(lambda: versions() == [{"n1": "2", "n2": "3"}] * 3, spread)
        assert all(len(node.discovery.instances("stock")) == 2 for node in cluster.nodes)

    run_cluster(scenario, 3)


def test_large_records_and_values_reach_every_node_without_oversized_packets() -> None:
    schema = b'{"$defs": {"Line": {"properties": {"sku": {"type": "string"}}}}, "arguments": %s}'
    nested = schema % (b'[{"items": {"$ref": "#/$defs/Line"}}%s]' % (b" " * 240))
    names = tuple(f"endpoint-{number:03}" for number in range(200))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        packets = cluster.capture()
        cluster[1].discovery.announce(
            "orders", endpoints=names, schemas=dict.fromkeys(names, nested)
        )
        assert max(len(m.record) for m in cluster[1].members()) > 64 * 1024
        await cluster.wait_until(
            lambda: all(n.discovery.endpoints("orders") == names for n in cluster.nodes), 2.0
        )
        assert all(n.discovery.schema("orders", names[7]) for n in cluster.nodes)

        value = "x" * (1024 * 1024 - 100)
        await cluster[2].config.set("long", value)
        await cluster.wait_until(
            lambda: all(n.config.read("long").value == value for n in cluster.nodes), 5.0
        )
        assert max(len(p.data) for p in packets if p.kind == "datagram") <= 1400

    run_cluster(scenario, 5)


def test_every_node_reports_endpoints_heartbeats_and_history() -> None:
    def services(number: int) -> list[Service]:
        service = Service("orders", version=str(number % 2))

        async def place() -> None: ...
        async def cancel() -> None: ...

        service.rpc(place if number % 2 else cancel)
        return [service]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: all_alive(cluster), 5.0)
        crashed = [cluster.wall_clock(number) for number in range(5)]
        cluster.crash(4)
        await cluster.sleep(10 * cluster.bounds.T)

        for number in range(4):
            discovery = cluster[number].discovery
            assert discovery.endpoints("orders") == ("cancel", "place")
            assert discovery.endpoints("orders", "0") == ("cancel",)
            assert discovery.endpoints("orders", limit=1, offset=1) == ("place",)

            received = discovery.heartbeats()
            assert len(received) == 4
            assert (received[-1].name, received[-1].state) == ("n4", "dead")
            latency = 0.01  # Allow for network latency, in seconds.
            assert received[-1].time <= crashed[number] + latency < received[-2].time
            assert discovery.heartbeats(after=received[-1].time) == received[:-1]
            assert discovery.heartbeats(limit=2, offset=1) == received[1:3]

            newest, *others = discovery.history("orders")
            assert (newest.kind, newest.name) == ("removed", "n4")
            assert discovery.history("orders", limit=2, offset=1) == others[:2]
            cluster.shift_wall_clock(number, 3600.0)
            assert discovery.history("orders") == []

    run_cluster(scenario, 5, services=services)


def test_a_broken_path_between_two_nodes_kills_neither() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.rules.cut("n0", "n4")  # In one direction only.
        cluster.partition([1], [2])
        await cluster.sleep(3 * cluster.bounds.S)
        assert all_alive(cluster)

    cluster = run_cluster(scenario, 5, services=orders)
    # Without indirect probes, both would be suspected and would then refute the suspicion.
    names = {type(note.what).__name__ for note in cluster.notes}
    assert not names & {"MemberDied", "MemberSuspected"}, names


def test_other_nodes_use_the_advertised_address() -> None:
    async def scenario(cluster: Cluster) -> None:
        router = Address("198.51.100.1", 7000)
        cluster.hub.forwards[router] = Address("10.0.0.3", 7946)
        cluster.start(2, bind="0.0.0.0:7946", advertise=str(router))
        await cluster.ready()
        assert cluster[2].address == str(router)
        assert str(router) in {i.address for i in cluster[0].discovery.instances("orders")}

    run_cluster(scenario, 3, first=2, services=orders)
