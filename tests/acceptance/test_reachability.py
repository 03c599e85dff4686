"""`microos doctor` names the cause of a broken path, and a node notices that it can't be dialed."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

import microos
from microos._base.codec import encode
from microos._base.types import Address, BootId, Incarnation, NodeId, untrusted_node_id
from microos._net.handshake import PathRequest
from microos._net.reachability import TcpResult, check_tcp
from microos._security.keyring import format_key
from microos._telemetry.log_record import LogRecord
from microos.errors import NoMemberError, NoQuorumError
from microos.gossip.members import GossipMember, MemberState
from microos.log._recent import recent
from microos.monitor._network_rules import diagnose_paths
from microos.monitor._reachability import TARGETS_MAX, PathResult, ReachabilityReport, read_reports
from microos.monitor._snapshot import STARTUP_GRACE
from microos.service import Service
from microos.settings import Settings
from tests.acceptance.test_admission import SETTINGS, form_cluster, is_ready
from tests.acceptance.test_untrusted_clients import join_client
from tests.log_events import is_logged
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]

INSTANCE, CALLER, NEWCOMER = 3, 4, 5
SHARED_SECRET = Settings.local(cluster="shop", secret=format_key(bytes(range(32))))
PRICE = microos.remote("shop.price", returns=int)


def services(number: int) -> list[Service]:
    shop = Service("shop")

    @shop.rpc
    async def price() -> int:
        return 7

    return [shop] * (number in (INSTANCE, NEWCOMER))


def run(scenario: Any, settings: Settings = SHARED_SECRET) -> None:
    recent._lines.clear()  # Other tests in this process have logged problems.
    run_cluster(scenario, 6, settings=settings, services=services, first=0)


async def start_members(cluster: Cluster) -> None:
    if cluster.settings.secret is None:
        await form_cluster(cluster, 1, 2)
        return
    for number in range(3):
        cluster.start(number)
    await cluster.ready()


async def start_client(cluster: Cluster, number: int, **settings: Any) -> None:
    if cluster.settings.secret is None:
        await join_client(cluster, number, *(s.name for s in services(number)), **settings)
        return
    ring = replace(cluster.settings.ring, participate=False)
    cluster.start(number, client=True, ring=ring, **settings)
    await cluster.wait_until(lambda: is_ready(cluster, number), 10.0)


async def network_problems(cluster: Cluster, number: int = 0) -> list[str]:
    """Return the findings about the network, which must arrive within the default timeout."""
    started = cluster.now
    findings = await cluster[number].monitor.findings(test_network=True)
    assert cluster.now - started < 4.5
    words = ("likely cause", "not tested", "not responding", "no live instance")
    return [each.problem for each in findings if any(w in each.problem for w in words)]


def reported(cluster: Cluster) -> list[tuple[int, Any]]:
    events = ("node.unreachable", "node.reachable")
    return [(note.node, note.what) for note in cluster.notes if is_logged(note.what, *events)]


@pytest.mark.parametrize("settings", [SHARED_SECRET, SETTINGS], ids=["secret", "tokens"])
def test_doctor_names_the_pair_the_port_and_the_cause(settings: Settings) -> None:
    async def scenario(cluster: Cluster) -> None:
        hub = cluster.hub

        async def expect(*parts: str) -> None:
            problems = await network_problems(cluster)
            assert [all(part in each for part in parts) for each in problems] == [True], problems
            for faults in (hub.rejected, hub.mtus, hub.udp_blocked, hub.forwards):
                faults.clear()
            hub.inbound_denied.pop(f"n{INSTANCE}", None)

        await start_members(cluster)
        cluster.deny_inbound(CALLER)
        await start_client(cluster, INSTANCE)
        await start_client(cluster, CALLER)
        await cluster.wait_until(lambda: bool(cluster[CALLER].discovery.instances("shop")), 5.0)
        await cluster[CALLER].call(PRICE)
        await cluster.sleep(2.0)
        for number in range(3):
            assert await network_problems(cluster, number) == []

        address = cluster[INSTANCE]._kernel.local.address
        target = f"cannot reach {cluster[INSTANCE].name} at {address} (TCP port {address.port})"
        pair = f"{cluster[CALLER].name} {target}"
        hub.rejected.add((f"n{CALLER}", f"n{INSTANCE}"))
        await expect(pair, "firewall that rejects")
        cluster.deny_inbound(INSTANCE)
        await expect(f"{cluster[CALLER].name}, n0, n1, n2 {target}", "firewall that drops")
        for direction in (1, -1):
            hub.mtus[(f"n{CALLER}", f"n{INSTANCE}")[::direction]] = 4000  # type: ignore[index]
            await expect(pair, "MTU: small frames pass")
        hub.forwards[address] = cluster[1]._kernel.local.address
        await expect(target, "NAT", "different process")
        hub.forwards.clear()
        cluster.block_udp([1], [2])
        await expect("n1 cannot reach n2 at 10.0.0.3:7946 (UDP port 7946)", "blocked UDP")

        cluster.set_fault_profile(loss=0.05)
        assert await network_problems(cluster) == []
        assert await cluster[CALLER].call(PRICE) == 7
        assert reported(cluster) == []

    run(scenario, settings)


@pytest.mark.parametrize("settings", [SHARED_SECRET, SETTINGS], ids=["secret", "tokens"])
def test_doctor_reports_calls_to_a_service_that_is_cut_off(settings: Settings) -> None:
    async def scenario(cluster: Cluster) -> None:
        async def problems_after_a_failed_call() -> list[str]:
            with pytest.raises(NoMemberError):
                await cluster[CALLER].call(PRICE)
            return await network_problems(cluster)

        await start_members(cluster)
        await start_client(cluster, CALLER)
        caller = cluster[CALLER].name
        await cluster.wait_until(lambda: caller in [m.name for m in cluster[0].members()], 5.0)
        [missing] = await problems_after_a_failed_call()
        assert all(part in missing for part in (caller, "no live instance of 'shop'"))

        await start_client(cluster, INSTANCE)
        await cluster.wait_until(lambda: bool(cluster[CALLER].discovery.instances("shop")), 5.0)
        assert await network_problems(cluster) == []

        cluster.partition([INSTANCE], [0, 1, 2, CALLER])
        await cluster.wait_until(lambda: not cluster[CALLER].discovery.instances("shop"), 30.0)
        await cluster.wait_until(lambda: bool(cluster[0].monitor.outages()), 30.0)
        assert await problems_after_a_failed_call() == []
        [down] = [e for e in await cluster[0].monitor.findings() if e.check == "service_down"]
        address = cluster[INSTANCE]._kernel.local.address
        assert f"{cluster[INSTANCE].name} at {address} is down or cut off" in down.advice

    run(scenario, settings)


def test_a_client_is_reported_only_if_it_takes_long_to_start() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def is_reported() -> bool:
            findings = await cluster[0].monitor.findings(test_network=True)
            return any(each.problem.startswith(name) for each in findings)

        await start_members(cluster)
        ring = replace(cluster.settings.ring, participate=False)
        cluster.start(CALLER, client=True, ring=ring)
        await cluster.wait_until(lambda: cluster.machines[CALLER].node is not None, 5.0)
        name, kernel = cluster[CALLER].name, cluster[CALLER]._kernel
        kernel.readiness.disk_problem = "it is stuck"
        kernel.members.health.enter = lambda phase: None  # type: ignore[method-assign]
        await cluster.sleep(1.0)
        assert not await is_reported()

        await cluster.sleep(STARTUP_GRACE + 5.0)  # The simulated clocks are skewed.
        assert await is_reported()

        del kernel.members.health.enter
        kernel.members.health.enter("draining")
        await cluster.sleep(1.0)
        assert not await is_reported()

    run(scenario)


def test_a_process_with_a_wrong_secret_is_reported_while_it_keeps_trying() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_members(cluster)
        cluster.start(NEWCOMER, secret=format_key(bytes(32)))
        await cluster.sleep(5.0)
        [problem] = await network_problems(cluster)
        assert problem.startswith("a process on 10.0.0.6 keeps failing to authenticate with n0 at")
        assert "wrong secret" in problem

        cluster.crash(NEWCOMER)
        await cluster.sleep(2 * cluster.settings.gossip.reconnect_interval)
        assert await network_problems(cluster) == []

    run(scenario)


@pytest.mark.parametrize("role", ["member", "client", "untrusted"])
def test_a_node_with_an_unroutable_address_says_so_once(role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_members(cluster)
        advertise = Address("192.168.7.7", 7946)
        if role == "member":
            cluster.start(NEWCOMER, advertise=str(advertise))
        else:
            await start_client(cluster, NEWCOMER, advertise=str(advertise))
        await cluster.wait_until(lambda: bool(reported(cluster)), 5.0)
        await cluster.sleep(15.0)

        [(number, message)] = reported(cluster)
        assert number == NEWCOMER
        assert all(
            part in message.fields["reason"] for part in (str(advertise), "10.0.0.6", "`advertise`")
        )
        [problem] = [each for each in await network_problems(cluster) if "likely cause" in each]
        assert f"at {advertise} (TCP port 7946, seen as 10.0.0.6)" in problem
        assert "NAT" in problem

        # A load balancer starts forwarding only now, so readiness can't have waited for it.
        await cluster[NEWCOMER].wait_ready(30.0)
        cluster.hub.forwards[advertise] = Address("10.0.0.6", 7946)
        await cluster.sleep(10.0)
        reachable = LogRecord("info", "node.reachable", {"address": str(advertise)})
        assert reported(cluster)[1:] == [(NEWCOMER, reachable)]
        assert await network_problems(cluster) == []

    run(scenario, SETTINGS if role == "untrusted" else SHARED_SECRET)


def test_an_unroutable_address_is_reported_before_the_node_has_a_cluster() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(2):
            cluster.start(number, advertise=f"192.168.7.{number + 1}:7946", bootstrap="join")
        await cluster.sleep(15.0)

        assert sorted(number for number, _ in reported(cluster)) == [0, 1]
        with pytest.raises(NoQuorumError, match=r"coming from 10\.0\.0\.1; set `advertise`"):
            await cluster[0].wait_ready(0.1)
        assert sum("set `advertise`" in str(note.what) for note in cluster.notes) == 2

    run(scenario)


def test_an_untrusted_client_cannot_scan_ports_with_dial_backs() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_members(cluster)
        await start_client(cluster, CALLER)
        links, member = cluster[CALLER]._kernel.transport.links, cluster[0]._kernel.local.address
        hello = links.me()

        async def claim(address: Address) -> tuple[str, int]:
            links.me, started = lambda: replace(hello, address=address), cluster.now
            result = await check_tcp(links, member, None, PathRequest(dial_back=True), 5.0)
            return result.dial_back, int(cluster.now - started)

        await cluster.hub.host("neighbor", ip=hello.address.host).listen(Address("", 22))
        assert await claim(hello.address) == ("ok", 0)
        assert await claim(Address("10.0.0.2", 7946)) == ("", 0)
        for port in (22, 23):
            assert await claim(Address(hello.address.host, port)) == ("failed", 1)

    run(scenario, SETTINGS)


def test_one_cause_gives_one_short_finding_however_large_the_cluster() -> None:
    paths = [
        PathResult(f"n{n}", Address(f"10.0.0.{n}", 7946), TcpResult("ok"), "mtu")
        for n in range(200)
    ]
    reports = {f"n{n}": ReachabilityReport(tuple(paths[n + 1 :][:TARGETS_MAX])) for n in range(200)}

    [finding] = diagnose_paths(reports)

    assert "MTU: small datagrams pass" in finding.problem
    assert len(finding.problem) < 700


def member(node_id: NodeId, name: str, host: str) -> GossipMember:
    state, address = MemberState.ALIVE, Address(host, 7946)
    return GossipMember(
        node_id, BootId(1), name, address, state, Incarnation(1), {}, b"", 0, (), 0.0, 0
    )


def test_a_node_that_leaves_while_it_is_tested_is_not_reported() -> None:
    left = replace(member(NodeId("a" * 32), "api", "10.0.0.1"), state=MemberState.LEFT)
    report = ReachabilityReport((PathResult(left.name, left.address, TcpResult("reset")),))
    encoded = {"web": encode(report)}
    assert read_reports(encoded, [left]) == {"web": ReachabilityReport()}

    for state in (MemberState.ALIVE, MemberState.DEAD):
        successor = replace(left, node_id=NodeId("b" * 32), state=state, since=1.0)
        assert read_reports(encoded, [successor, left]) == {"web": report}


def test_an_untrusted_client_can_only_report_its_own_paths_to_known_nodes() -> None:
    daemon = member(NodeId("a" * 32), "daemon", "10.0.0.1")
    client = member(untrusted_node_id("b" * 32, "c" * 16), "client", "10.0.0.2")
    path = PathResult(daemon.name, daemon.address, TcpResult("dropped"))
    invented = replace(path, address=Address("10.0.0.9", 22))
    report = ReachabilityReport((replace(path, seen_from="10.0.0.8"), invented))

    reports = read_reports(dict.fromkeys(("daemon", "client"), encode(report)), [daemon, client])
    assert reports == {"daemon": report, "client": ReachabilityReport((path,))}
