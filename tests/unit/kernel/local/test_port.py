"""The address that a node listens on and advertises, and the name that it generates."""

from collections.abc import Sequence
from typing import Any

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from microos._base.limits import NAME_LENGTH
from microos._base.types import Address
from microos._hosting.open import opener
from microos._kernel.local import port
from microos._kernel.local.local_node import LocalNode, open_local_node
from microos._kernel.net.system import SystemNetwork, source_address
from microos._kernel.storage.memory import MemoryDisk
from microos.errors import SettingsError, UnavailableError
from microos.settings import Settings
from microos.settings._settings import client_settings, port_ranges
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

SECURE: dict[str, Any] = {"secret": "A" * 43 + "=", "cluster": "shop"}

ROUTES = {
    "10.0.0.6": "10.0.0.5",
    "10.0.0.9": "10.0.0.9",
    "172.16.0.6": "172.16.0.5",
    "fd00::6": "fd00::5",
    port.ANYWHERE[0]: "192.168.1.5",
}
"""The routing table of a host with several interfaces, from destination to source."""

NAMES = {
    "dual": ["fd00::6", "10.0.0.6"],
    "six": ["fd00::6"],
    "here": ["127.0.0.1"],
    "myself": ["127.0.1.1"],
}


def choose(
    monkeypatch: pytest.MonkeyPatch,
    hosts: str,
    *,
    peers: Sequence[str] = (),
    routes: dict[str, str] = ROUTES,
    interfaces: Sequence[str] = (),
    **changes: Any,
) -> str:
    """Return the host that a node with these seeds advertises, with "?" appended to a guess."""

    async def resolve(self: SystemNetwork, host: str, number: int) -> list[Address]:
        if host not in NAMES:
            await trio.sleep_forever()
        return [Address(each, number) for each in NAMES[host]]

    async def known_peers() -> list[Address]:
        return [Address(host, 1) for host in peers]

    monkeypatch.setattr(SystemNetwork, "resolve", resolve)
    monkeypatch.setattr(port, "source_address", lambda to: routes.get(to, ""))
    monkeypatch.setattr(port, "interface_addresses", lambda: interfaces)
    seeds = [str(Address(host, 7946)) for host in hosts.split()]
    settings = Settings.load(None, {}, **{**SECURE, "seeds": seeds, **changes})
    events: list[object] = []
    chosen = trio.run(
        port.choose_host,
        settings,
        known_peers,
        lambda source, event: events.append(event),
        clock=trio.testing.MockClock(autojump_threshold=0),
    )
    chosen.validate()
    bind, advertise = port_ranges(chosen)
    return (advertise.host or bind.host) + "?" * any(
        is_logged(e, "node.address_guessed") for e in events
    )


@pytest.mark.parametrize(
    ("seeds", "changes", "expected"),
    [
        ("", {}, "127.0.0.1"),
        ("127.0.0.1 localhost here", {}, "127.0.0.1"),
        ("dual", {"secret": None}, "127.0.0.1"),
        ("127.0.0.1 silent 10.0.0.6", {}, "10.0.0.5"),
        ("10.0.0.6 10.0.0.9", {}, "10.0.0.9"),
        ("silent myself dual", {}, "10.0.0.5"),
        ("six", {}, "fd00::5"),
        ("dual", {"bind": "[::]:7946"}, "fd00::5"),
        ("172.16.0.6", {"bind": "0.0.0.0:7950-7959"}, "172.16.0.5"),
        ("127.0.0.1", {"bind": "0.0.0.0:7950"}, "127.0.0.1"),
        ("10.0.0.6", {"bind": "172.16.0.5:0"}, "172.16.0.5"),
        ("silent", {"peers": ["172.16.0.6"]}, "172.16.0.5"),
        ("silent here", {}, "192.168.1.5?"),
        ("myself", {}, "192.168.1.5?"),
        ("silent", {"routes": {"10.0.0.9": "10.0.0.9"}, "interfaces": ["10.0.0.9"]}, "10.0.0.9?"),
    ],
)
def test_node_advertises_the_address_that_routes_to_its_seeds(
    monkeypatch: pytest.MonkeyPatch, seeds: str, changes: dict[str, Any], expected: str
) -> None:
    assert choose(monkeypatch, seeds, **changes) == expected


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"bind": "127.0.0.1:0"}, "bind: other machines can't reach this node at 127.0.0.1"),
        ({"bind": "0.0.0.0:0", "advertise": "::1"}, "advertise: other machines can't reach"),
        ({"secret": None}, "joining the non-loopback seed 10.0.0.6 requires a cluster secret"),
        ({"routes": {}}, "no address that routes to the seed 10.0.0.6"),
    ],
)
def test_node_with_a_remote_seed_never_starts_on_loopback(
    monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any], message: str
) -> None:
    with pytest.raises((SettingsError, UnavailableError), match=message):
        choose(monkeypatch, "10.0.0.6", **changes)


def test_node_on_loopback_does_not_join_a_cluster_on_the_network() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, advertise="127.0.0.1")
        await cluster.sleep(10)

        assert cluster[0].statistics().members_alive == 1
        assert "advertises a loopback address" in cluster[1].statistics().reason

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.parametrize("seeds", [(), ("n0:7946",)])
@pytest.mark.slow
def test_member_that_restarts_on_loopback_does_not_rejoin(seeds: tuple[str, ...]) -> None:
    async def resolve(name: str) -> list[str]:
        return ["10.0.0.1"]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(10)
        await cluster.stop(2)
        cluster.hub.resolvers["n2"] = resolve
        cluster.start(2, advertise="127.0.0.1", seeds=seeds)
        await cluster.sleep(10)

        assert not any("127.0.0.1" in str(member.address) for member in cluster[0].members())
        assert "advertises a loopback address" in cluster[2].statistics().reason

    run_cluster(scenario, 3)


def test_node_says_what_keeps_it_on_loopback() -> None:
    async def resolve(name: str) -> list[str]:
        return ["10.0.0.2"]

    async def scenario(cluster: Cluster) -> None:
        cluster.hub.resolvers["n0"] = resolve
        cluster.start(0, advertise="127.0.0.1", seeds=("n1:7946",), secret=None)
        await cluster.sleep(10)

        assert "set MICROOS_SECRET" in cluster[0].statistics().reason
        assert "same node" not in cluster[0].statistics().reason

    run_cluster(scenario, 2, first=0)


def test_source_address_consults_the_routing_table() -> None:
    assert source_address("127.0.0.1") == "127.0.0.1"


def test_seeds_given_to_open_select_the_lan_preset() -> None:
    settings = Settings.load(None, {}, rpc={"timeout": 3.0}, **SECURE)
    open_node: Any = opener((), ["10.0.0.6:7946"], settings, (), None, False)

    expected = Settings.lan(rpc={"timeout": 3.0}, seeds=["10.0.0.6:7946"], **SECURE)
    expected = expected.replace(kv={"require_data_dir": False})  # As in every test run.
    assert open_node.args[0].settings == expected


def test_processes_share_a_port_range_until_it_is_exhausted() -> None:
    async def scenario(cluster: Cluster) -> None:
        machine = cluster.machines[0]
        events: list[object] = []
        runtime = machine.runtime(machine.begin(cluster.hub), lambda _, event: events.append(event))
        runtime = replace(runtime, host_name="web1.example.com")
        shared = Settings(
            bind=f"{machine.ip}:7946-7949",
            advertise="203.0.113.1:17946-17949",
            seeds=("203.0.113.1:17946",),
        )
        client = port.avoid_seed_port(client_settings(shared), needs_port=True)

        async def start(settings: Settings, service: str = "") -> LocalNode:
            own = replace(runtime, disk=MemoryDisk().attach())
            return await open_local_node(own, settings, service)

        await runtime.network.udp(Address(machine.ip, 7948))
        first = await start(client, "stock")
        second = await start(client.replace(name="é" * 64), "stock")
        with pytest.raises(
            UnavailableError, match="every port is in use; widen the range in `bind`"
        ):
            await start(client, "stock")
        script, daemon = await start(client), await start(shared)

        assert [node.address.port for node in (daemon, first, second)] == [17946, 17947, 17949]
        assert first.address.host == "203.0.113.1"
        assert [e.fields["port"] for e in events if is_logged(e, "node.random_port")] == [
            script.address.port
        ]
        assert first.name == f"stock-web1-{first.node_id[:8]}"
        assert script.name == f"client-web1-{script.node_id[:8]}"
        assert daemon.name == f"node-web1-{daemon.node_id[:8]}"
        assert second.name.endswith(f"é-web1-{second.node_id[:8]}")
        assert len(second.name.encode()) <= NAME_LENGTH

    run_cluster(scenario, 1, first=0)


def test_worker_waits_for_the_port_of_its_predecessor() -> None:
    async def scenario(cluster: Cluster) -> None:
        machine = cluster.machines[0]
        runtime = machine.runtime(machine.begin(cluster.hub), lambda source, event: None)
        worker, settings = replace(runtime, is_worker=True), Settings(bind=f"{machine.ip}:7950")
        listener, udp, address = await port.bind(worker, settings, needs_port=True)

        async def exit_slowly() -> None:
            await cluster.sleep(port.PORT_TIMEOUT / 2)
            listener.close()
            udp.close()

        cluster.start_soon(exit_slowly)
        with pytest.raises(UnavailableError, match="the port is in use"):
            await port.bind(runtime, settings, needs_port=True)
        assert (await port.bind(worker, settings, needs_port=True))[2] == address
        with pytest.raises(UnavailableError, match="the port is in use"):
            await port.bind(worker, settings, needs_port=True)

    run_cluster(scenario, 1, first=0)


@pytest.mark.parametrize(
    ("bind", "expected"),
    [(":7946-7949", ":7947-7949"), (":7950-7959", ":7950-7959"), (":7946", ":7946")],
)
def test_client_skips_the_port_of_a_named_seed_if_it_has_others(bind: str, expected: str) -> None:
    settings = Settings(bind=bind, seeds=("db1:7946",))

    assert port.avoid_seed_port(settings, needs_port=True).bind == expected


def test_client_leaves_the_port_of_a_seed_alone() -> None:
    settings = Settings(bind="127.0.0.1:7946", seeds=("127.0.0.1:7946",))

    assert port.avoid_seed_port(settings, needs_port=False).bind == "127.0.0.1:0"
    with pytest.raises(SettingsError, match=r"bind: 127.0.0.1:7946 is the address of a seed"):
        port.avoid_seed_port(settings, needs_port=True)
