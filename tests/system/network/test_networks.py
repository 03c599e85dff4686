"""Real processes behind firewalls, NAT and DNS, as `docs/operations/networking.md` describes them.

Each scenario runs in a sample of the topologies, and in all of them with `--scale 2`.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from microos.errors import UnavailableError
from microos.settings import Settings
from tests.support.servers.programs import program
from tests.system.chaos.isolation import reason_to_skip
from tests.system.network.deployment import PORTS, Deployment, Topology, eventually
from tests.system.network.hosts import KERNEL_TRIAL, Lan, open_lan

pytestmark = pytest.mark.system


def topologies(*names: Topology) -> pytest.MarkDecorator:
    """Run a test in the first topology, and in the second too if the scale is at least 2."""
    return pytest.mark.sampled("topology", names, 2)


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    program("nft")
    program("dnsmasq")
    if reason := reason_to_skip(KERNEL_TRIAL):
        pytest.skip(reason)
    with open_lan(tmp_path) as lan:
        yield lan


@topologies("embedded", "dedicated")
def test_a_default_deny_firewall_needs_only_the_documented_ports(
    lan: Lan, topology: Topology
) -> None:
    cluster = Deployment(lan, topology)
    for host in cluster.listeners:
        host.allow_only("7946-7947" if host is cluster.api else "7946")
    cluster.web.allow_only()

    cluster.start(workers=2)
    cluster.check_health()

    blocked = cluster.start_server(cluster.api)
    assert blocked.address == f"{cluster.api.ip}:7948"
    cluster.check_unreachable(blocked, "firewall")
    assert cluster.api.dropped()

    cluster.api.allow_only(PORTS)
    cluster.check_health()


@topologies("dedicated", "embedded")
def test_nodes_behind_nat_use_their_published_ports(lan: Lan, topology: Topology) -> None:
    cluster = Deployment(lan, topology, nat=True)  # The caller's gateway publishes nothing.
    for host in cluster.listeners:
        host.publish({17946 + offset: 7946 + offset for offset in range(4)})
        cluster.settings[host]["advertise"] = f"{host.ip}:17946-17949"
    cluster.seeds = [f"{host.ip}:17946" for host in cluster.members]

    cluster.start(workers=2)
    cluster.check_health()
    published = {f"{cluster.api.ip}:17946", f"{cluster.api.ip}:17947"}
    assert published <= {server.address for server in cluster.servers}

    host = lan.add_host("hidden", nat=True)
    hidden = cluster.start_server(host, bind="0.0.0.0:7946")
    assert hidden.address == f"{host.private_ip}:7946"
    with lan.bridge.dropping(f"ip daddr {host.private_ip}"):  # These packets are lost anyway.
        cluster.check_unreachable(hidden, "NAT")
        assert lan.dropped()
    eventually(lambda: "`advertise`" in hidden.log.read_text(), "the node names the setting")

    cluster.stop_server(hidden)
    cluster.check_health()


@topologies("embedded", "dedicated")
def test_a_cluster_forms_from_dual_stack_names(lan: Lan, topology: Topology) -> None:
    cluster = Deployment(lan, topology, ipv6=True)
    a, b, c = cluster.members
    cluster.seeds = [f"{host.fqdn}:7946" for host in cluster.members]
    for host in cluster.listeners:
        cluster.settings[host]["bind"] = f"[::]:{PORTS}"
    cluster.settings[cluster.api]["advertise"] = f"[{cluster.api.addresses[1]}]"  # Others use IPv4.
    lan.start_dns()
    lan.register(a, b)
    assert {*b.addresses} <= {*a.run(f"getent ahosts {b.fqdn}").split()}

    cluster.start()
    with pytest.raises(UnavailableError):  # The third name doesn't resolve yet.
        cluster.caller.ask("lock", "formed", 5)
    lan.register(c)
    cluster.check_health()

    # A common mistake is to open a port for IPv4 only.
    with lan.bridge.dropping(f"iifname web meta protocol ip6 tcp dport {PORTS}"):
        cluster.check_unreachable(cluster.server_on(cluster.api), "firewall")
        assert lan.dropped()


@topologies("dedicated", "embedded")
def test_nodes_start_during_a_dns_outage(lan: Lan, topology: Topology) -> None:
    cluster = Deployment(lan, topology)
    a, _, c = cluster.members
    cluster.seeds = [f"{host.fqdn}:7946" for host in cluster.members]
    lan.start_dns()
    lan.register(*cluster.members)
    cluster.start()
    cluster.check_health()

    with lan.bridge.dropping("meta l4proto { tcp, udp } th dport 53"):
        cluster.crash(c)
        cluster.start_member(c)  # It has only the peers that it remembers.
        if topology == "dedicated":
            eventually(lambda: cluster.is_live(c), "/health/live responds")
        cluster.caller.stop()
        seeds = ",".join([*cluster.seeds, f"{a.ip}:7946"])
        cluster.caller = cluster.start_app(cluster.web, seeds=seeds)
        stranded = cluster.start_app(cluster.web)  # It has only names.
        cluster.check_health()
        assert lan.dropped()
        cluster.caller.stop()  # Its pending lookups don't keep it from exiting.
        with pytest.raises(UnavailableError, match=a.fqdn):
            stranded.ask("ready")

    stranded.insist("call", cluster.server_on(cluster.api).name, 100)


@pytest.mark.guarantee("calls", "Dropped connections")
@topologies("embedded", "dedicated")
def test_locks_and_calls_survive_silently_dropped_connections(lan: Lan, topology: Topology) -> None:
    cluster = Deployment(lan, topology)
    cluster.start(workers=2)
    cluster.check_health()
    tokens = {app: app.insist("hold", app.name) for app in [*cluster.servers, cluster.caller]}

    for host in lan.hosts:
        host.forget_connections()

    # The rival outwaits any lease that is no longer being renewed.
    rival = cluster.start_app(lan.add_host("rival"))
    rival.insist("ready")
    with pytest.raises(UnavailableError, match="still held"):
        rival.ask("lock", cluster.caller.name, Settings().sync.ttl + 2)
    assert {app: app.ask("token") for app in tokens} == tokens
    assert all(host.dropped() for host in [*cluster.listeners, cluster.web])
    cluster.check_health()


@topologies("embedded", "dedicated")
def test_changes_spread_although_udp_is_blocked(lan: Lan, topology: Topology) -> None:
    cluster = Deployment(lan, topology)
    a, b, _ = cluster.members

    with lan.bridge.dropping("meta l4proto udp"):
        cluster.start()
        cluster.check_operations()
        late = cluster.start_server(cluster.api)
        cluster.check_operations()
        cluster.stop_server(late)
        cluster.check_operations()
        cluster.check_diagnosis(a.name, b.name, "7946", "UDP")
        assert lan.dropped()

    cluster.check_health()


@topologies("dedicated", "embedded")
def test_doctor_finds_an_mtu_black_hole(lan: Lan, topology: Topology) -> None:
    cluster = Deployment(lan, topology)
    cluster.start()
    cluster.check_health()
    server = cluster.server_on(cluster.api)
    path = f"iifname . oifname {{ web . {cluster.api.name}, {cluster.api.name} . web }}"

    # A tunnel with a smaller MTU drops full-sized packets, and its ICMP errors are filtered.
    with lan.bridge.dropping(f"{path} meta length > 1400"):
        cluster.caller.insist("call", server.name, 100)
        cluster.check_unreachable(server, "MTU")
        assert lan.dropped()

        for host in (cluster.web, cluster.api):
            host.run("ip link set eth0 mtu 1400")
        cluster.check_health()
