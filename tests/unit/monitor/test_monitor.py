"""Health checks, their effect on calls, and `node.monitor`, in simulated clusters."""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

import msgspec
import pytest
import trio

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.telemetry.log_record import LogRecord
from microos._kernel.membership.health import STATE_HEALTH
from microos._node.node import Node
from microos.gossip.messages import UserState, decode_datagram
from microos.service._service import Service
from tests.support.log_events import is_logged
from tests.support.scenarios.work import AGAIN, Calls, Work, fail_unavailable
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


class Shop(Work):
    """The test service, with a health check and a subscription. `faults` lists failing machines."""

    def __init__(self, *machines: int) -> None:
        super().__init__(*machines)
        self.faults: dict[int, str] = {}
        self.last: dict[int, str] = {}
        """The latest health check result of each machine."""
        self.received: list[int] = []

    def __call__(self, machine: int) -> tuple[Service, ...]:
        services = super().__call__(machine)
        for service in services:

            @service.check(every=1.0)
            async def database() -> str | None:
                fault = self.last[machine] = self.faults.get(machine, "")
                if fault.startswith("no "):
                    raise ConnectionError(fault)
                return fault or None

            @service.on("order", group="shop", durable=False)
            async def deliver(message: int) -> None:
                self.received.append(machine)

        return services

    async def set(self, cluster: Cluster, faults: dict[int, str]) -> None:
        """Change the faults, and wait until all checks have run."""
        self.faults = faults
        expected = {machine: faults.get(machine, "") for machine in self.machines}
        await cluster.wait_until(lambda: self.last == expected, 1.2, "all checks have run")

    async def wait_until_health_is_known(self, cluster: Cluster) -> None:
        """Wait up to one gossip round plus a second for all nodes to learn which machines are
        failing.
        """
        expected = {f"n{m}": "critical" if m in self.faults else "passing" for m in self.machines}
        await cluster.wait_until(
            lambda: all(health(node) == expected for node in cluster.nodes),
            cluster.bounds.G + 1.0,
            "all nodes know the health",
        )


def health(node: Node, service: str = "work") -> dict[str, str]:
    """Return the health of a service's instances by node, as seen by one node."""
    return {each.name: each.health for each in node.discovery.instances(service)}


@pytest.mark.seeds(1)
def test_no_call_fails_and_critical_instances_get_none(seed: int) -> None:
    shop, random = Shop(1, 2, 3, 4), Random(seed)
    calls, stop = Calls(), trio.Event()

    async def serve_all(cluster: Cluster, machines: set[int]) -> None:
        """Wait until exactly these machines are serving calls."""
        await cluster.sleep(0.05)  # Some calls are in flight.
        began = cluster.now
        await cluster.wait_until(
            lambda: {run.machine for run in shop.runs if run.started >= began} == machines, 5.0
        )
        await cluster.sleep(0.5)
        assert {run.machine for run in shop.runs if run.started >= began} == machines

    async def scenario(cluster: Cluster) -> None:
        everyone = {*shop.machines}
        await shop.wait_until_known(cluster)
        make = partial(calls.make, cluster, lambda: range(5), rate=100, until=stop)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(make)
            for number in range(6):
                # In every other round the calls fail too. Each call has three attempts.
                do_calls_fail = number % 2 == 1
                failing = random.sample(shop.machines, random.randint(1, 2 if do_calls_fail else 3))
                shop.declining = dict.fromkeys(failing if do_calls_fail else (), fail_unavailable)
                await shop.set(cluster, dict.fromkeys(failing, "no connection"))
                await shop.wait_until_health_is_known(cluster)
                await serve_all(cluster, everyone - {*failing})
                shop.received.clear()
                for message in range(10):
                    assert await cluster[0].publish("order", message) == 1
                await cluster.sleep(0.1)
                assert len(shop.received) == 10
                assert not {*shop.received} & {*failing}

                shop.declining = {}
                await shop.set(cluster, {})
                await shop.wait_until_health_is_known(cluster)
                await serve_all(cluster, everyone)

            await shop.set(cluster, dict.fromkeys(everyone, "no connection"))
            await shop.wait_until_health_is_known(cluster)
            await serve_all(cluster, everyone)
            stop.set()

    run_cluster(scenario, 5, seed=seed, services=shop, middleware=[shop.middleware])

    assert calls.errors == []
    assert len(calls.took) > 1000


def test_a_hung_check_delays_no_other_and_never_overlaps_itself() -> None:
    starts: dict[str, list[float]] = {"hangs": [], "quick": []}

    def services(machine: int) -> Sequence[Service]:
        shop = Service("shop")

        @shop.check(every=2.0, timeout=0.5)
        async def hangs() -> None:
            starts["hangs"].append(trio.current_time())
            with trio.CancelScope(shield=True):  # The check ignores cancellation.
                await trio.sleep(5.0)

        @shop.check(every=2.0)
        async def quick() -> None:
            starts["quick"].append(trio.current_time())

        return (shop,)

    async def scenario(cluster: Cluster) -> None:
        await cluster.machines[0].opened.wait()
        await cluster.wait_until(lambda: any(starts.values()), 5.0)  # Checks wait for the config.
        assert list(map(len, starts.values())) == [1, 1]
        await cluster.wait_until(lambda: health(cluster[0], "shop") == {"n0": "critical"}, 0.52)
        await cluster.ready()
        hangs, quick = (await cluster[0].monitor.checks()).checks
        assert (hangs.state, hangs.note) == ("critical", "timed out after 0.5 s")
        assert hangs.duration == pytest.approx(0.5, abs=0.01)
        assert quick.state == "passing"
        await cluster.sleep(60.0)

    run_cluster(scenario, 1, services=services)

    def pauses(name: str) -> list[float]:
        return [b - a for a, b in zip(starts[name], starts[name][1:], strict=False)]

    assert min(pauses("hangs")) > 4.999
    assert 1.79 < min(pauses("quick")) < 1.9
    assert 2.1 < max(pauses("quick")) < 2.21


def test_check_results_become_states_diagnostics_and_log_events() -> None:
    outcomes: list[object] = [None, OSError("down"), OSError(), "slow", OSError("down"), None, True]
    found: dict[str, list[tuple[str, str]]] = {"patient": [], "shared": []}

    def services(machine: int) -> Sequence[Service]:
        shop, turns = Service("shop"), {"patient": iter(outcomes), "shared": iter(outcomes)}

        def outcome(name: str) -> str | None:
            result = next(turns[name], None)
            if isinstance(result, Exception):
                raise result
            return result  # type: ignore[return-value]

        @shop.check(every=10.0, fail_after=2)
        async def patient() -> str | None:
            return outcome("patient")

        @shop.check(every=10.0, critical=False)
        async def shared() -> str | None:
            return outcome("shared")

        return (shop,)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        # The intervals are jittered, so either check may be the first to get through the outcomes.
        while min(map(len, found.values())) < len(outcomes):
            for result in (await cluster[0].monitor.checks(service="shop")).checks:
                history = found[result.name]
                is_new = history[-1:] != [(result.state, result.note)]
                if is_new and len(history) < len(outcomes):
                    history.append((result.state, result.note))
            await cluster.sleep(1.0)

    cluster = run_cluster(scenario, 1, services=services)

    wrong = "a health check must return None or a string, not bool"
    assert found["patient"] == [
        ("passing", ""),
        ("passing", "down"),
        ("critical", "OSError"),
        ("warning", "slow"),
        ("warning", "down"),
        ("passing", ""),
        ("passing", wrong),
    ]
    states = ["passing", "warning", "warning", "warning", "warning", "passing", "warning"]
    assert [state for state, _ in found["shared"]] == states
    checks = [
        note.what
        for note in cluster.notes
        if is_logged(note.what, "monitor.check_failed", "monitor.check_passed")
    ]
    assert [each for each in checks if each.fields["check"] == "shop.patient"] == [
        LogRecord(
            "warning",
            "monitor.check_failed",
            {"check": "shop.patient", "state": "critical", "reason": "OSError"},
        ),
        LogRecord(
            "warning",
            "monitor.check_failed",
            {"check": "shop.patient", "state": "warning", "reason": "slow"},
        ),
        LogRecord("info", "monitor.check_passed", {"check": "shop.patient"}),
    ]


def test_a_removed_check_disappears_from_all_nodes() -> None:
    shop = Shop(0, 1, 2)
    plain: list[int] = []

    def services(machine: int) -> Sequence[Service]:
        return Work(machine)(machine) if machine in plain else shop(machine)

    async def scenario(cluster: Cluster) -> None:
        async def is_known(state: str, *machines: int) -> None:
            await cluster.ready()
            expected = {"n0": "passing", "n1": state, "n2": "passing"}
            await cluster.wait_until(
                lambda: all(health(node) == expected for node in cluster.nodes), 5.0, state
            )
            for node in cluster.nodes:
                checks = (await node.monitor.checks()).checks
                assert [check.node for check in checks] == [f"n{m}" for m in machines]

        await shop.wait_until_known(cluster)
        await shop.set(cluster, {1: "no connection"})
        await is_known("critical", 0, 1, 2)
        plain.append(1)
        for machine in (1, 0, 2):
            await cluster.stop(machine)
            cluster.restart(machine)
            await is_known("passing", 0, 2)

    run_cluster(scenario, 3, services=services)


def test_all_nodes_see_how_a_node_starts_and_stops_or_dies() -> None:
    shop = Shop(1, 3)
    seen: dict[tuple[int, str], list[str]] = {}

    def record(observer: int, node: Node) -> None:
        for found in node.monitor.nodes():
            states = seen.setdefault((observer, found.name), [])
            if states[-1:] != [found.state]:
                states.append(found.state)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number, node in enumerate(cluster.nodes):
            node._kernel.members.on_change(partial(record, number, node))
        cluster.start(4)
        await cluster.ready()
        for node in cluster.nodes:
            await node.wait_ready(30.0)
        await cluster.stop(4)
        assert cluster[4]._features.health_reports.readiness().reason == "the node is stopping"
        await cluster.sleep(cluster.bounds.G)
        for observer in range(4):
            assert seen[observer, "n4"] == ["starting", "ready", "draining", "left"]

        await shop.set(cluster, {3: "slow"})
        await cluster.sleep(1.0)
        crashed, bounds = cluster.now, cluster.bounds
        cluster.crash(3, silent=True)
        await cluster.wait_until(
            lambda: all(seen[observer, "n3"][-1] == "dead" for observer in range(3)),
            bounds.S + bounds.T + bounds.G,
            "all nodes know the death",
        )
        died = cluster.now
        await cluster.sleep(60.0)
        for observer in range(3):
            assert seen[observer, "n3"][-3:] == ["ready", "suspect", "dead"]
            node = cluster[observer]
            (dead,) = (found for found in node.monitor.nodes() if found.name == "n3")
            assert dead.services == {"work": "warning"}
            clock = node._kernel.runtime.clock
            since = dead.since - clock.wall() + cluster.now
            assert crashed < since <= died + 0.01
            found = await node.monitor.checks()
            assert [check.node for check in found.checks] == ["n1"]
            assert found.missing == ("n3",)
        assert cluster.settings.gossip.reconnect_timeout > 3600.0

    run_cluster(scenario, 5, services=shop, first=4)


def test_every_node_reports_the_same_health() -> None:
    shop, others = Shop(1, 2, 3), with_checks(2)

    async def scenario(cluster: Cluster) -> None:
        await shop.wait_until_known(cluster)
        for id in range(30):
            await cluster[0].call(AGAIN, id)
        await shop.set(cluster, {1: "slow", 2: "no connection"})
        await cluster.sleep(cluster.bounds.G + 1.0)

        responses = []
        for node in cluster.nodes:
            checks = await node.monitor.checks(service="work")
            usage = await node.monitor.statistics()
            calls = {each.node: sum(h.count for h in each.handlers) for each in usage.nodes}
            states = [(check.node, check.state, check.note) for check in checks.checks]
            responses.append((node.monitor.services(), node.monitor.nodes(), states, calls))
            assert checks.missing == usage.missing == ()
        assert all(response == responses[0] for response in responses)

        (_, service), nodes, states, calls = responses[0]
        assert (service.service, service.health) == ("work", "critical")
        assert (service.passing, service.warning, service.critical) == (1, 1, 1)
        assert [(node.name, node.state) for node in nodes] == [(f"n{n}", "ready") for n in range(5)]
        assert states == [
            ("n1", "warning", "slow"),
            ("n2", "critical", "no connection"),
            ("n3", "passing", ""),
        ]
        assert sum(calls.values()) == 30
        with pytest.raises(ValueError, match="no instances of service 'wrok' are running"):
            await cluster[0].monitor.checks(service="wrok")

    run_cluster(scenario, 5, services=lambda n: (*shop(n), *others(n)))


def with_checks(count: int) -> Callable[[int], Sequence[Service]]:
    """Return a factory for a `shop` service with the given number of checks."""

    def services(machine: int) -> Sequence[Service]:
        shop = Service("shop")
        for number in range(count):

            async def check() -> None:
                pass

            check.__name__ = f"check_{number}"
            shop.check(every=1.0)(check)
        return (shop,)

    return services


@pytest.mark.system
def test_healthy_nodes_send_almost_no_health_traffic() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(60.0)
        await cluster.sleep(5.0)
        packets = cluster.capture()
        await cluster.sleep(10.0)
        gossip = [packet.data for packet in packets if packet.kind == "datagram"]
        about_health = [
            len(encode(message))
            for data in gossip
            for message in decode_datagram(data[limits.DATAGRAM_HEADER : -limits.DATAGRAM_TRAILER])[
                0
            ]
            if isinstance(message, UserState) and message.kind == STATE_HEALTH
        ]
        assert sum(about_health) < sum(map(len, gossip)) / 10

    run_cluster(scenario, 20, services=with_checks(10))


def test_an_announcement_fits_into_gossip_even_if_all_services_fail() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        own = cluster[0]._kernel.members.health
        own.set_services({f"service-{n}": "warning" if n % 2 else "critical" for n in range(256)})
        (member,) = cluster[0].members()
        assert len(dict(member.states)[STATE_HEALTH]) <= 200
        assert msgspec.msgpack.decode(encode(own._advert))[0] == "ready"

    run_cluster(scenario, 1)


def test_hedged_calls_are_not_sent_to_critical_instances() -> None:
    """Otherwise they would serve every call as soon as the only healthy instance slows down."""
    shop = Shop(1, 2, 3)

    async def is_slow(number: int) -> None:
        await trio.sleep(0.3)

    async def scenario(cluster: Cluster) -> None:
        await shop.wait_until_known(cluster)
        await shop.set(cluster, {2: "no connection", 3: "no connection"})
        await shop.wait_until_health_is_known(cluster)
        for number in range(20):
            await cluster[0].call(AGAIN, number)
        shop.behavior[1] = is_slow
        for number in range(20, 60):
            await cluster[0].call(AGAIN, number)

        assert {run.machine for run in shop.runs} == {1}

    run_cluster(scenario, 4, services=shop)
