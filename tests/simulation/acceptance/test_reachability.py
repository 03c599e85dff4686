"""`microos doctor` names the cause of a broken path, and a node notices that it can't be dialed."""

from base64 import b64encode

import pytest

import microos
from microos.discovery import Address
from microos.errors import NoMemberError, NoQuorumError
from tests.support.scenarios.reachability import (
    CALLER,
    INSTANCE,
    NEWCOMER,
    reported,
    run,
    start_client,
    start_members,
)
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]
PRICE = microos.remote("shop.price", returns=int)


async def network_problems(cluster: Cluster, number: int = 0) -> list[str]:
    """Return the findings about the network, which must arrive within the default timeout."""
    started = cluster.now
    findings = await cluster[number].monitor.findings(test_network=True)
    assert cluster.now - started < 4.5
    words = ("likely cause", "not tested", "not responding", "no live instance")
    return [each.problem for each in findings if any(w in each.problem for w in words)]


def address_of(cluster: Cluster, number: int) -> Address:
    host, _, port = cluster[number].address.rpartition(":")
    return Address(host, int(port))


def test_doctor_names_the_pair_the_port_and_the_cause() -> None:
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

        address = address_of(cluster, INSTANCE)
        target = f"cannot reach {cluster[INSTANCE].name} at {address} (TCP port {address.port})"
        pair = f"{cluster[CALLER].name} {target}"
        hub.rejected.add((f"n{CALLER}", f"n{INSTANCE}"))
        await expect(pair, "firewall that rejects")
        cluster.deny_inbound(INSTANCE)
        await expect(f"{cluster[CALLER].name}, n0, n1, n2 {target}", "firewall that drops")
        for direction in (1, -1):
            hub.mtus[(f"n{CALLER}", f"n{INSTANCE}")[::direction]] = 4000  # type: ignore[index]
            await expect(pair, "MTU: small frames pass")
        hub.forwards[address] = address_of(cluster, 1)
        await expect(target, "NAT", "different process")
        hub.forwards.clear()
        cluster.block_udp([1], [2])
        await expect("n1 cannot reach n2 at 10.0.0.3:7946 (UDP port 7946)", "blocked UDP")

        cluster.set_fault_profile(loss=0.05)
        assert await network_problems(cluster) == []
        assert await cluster[CALLER].call(PRICE) == 7
        assert reported(cluster) == []

    run(scenario)


def test_doctor_reports_calls_to_a_service_that_is_cut_off() -> None:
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
        address = address_of(cluster, INSTANCE)
        assert f"{cluster[INSTANCE].name} at {address} is down or cut off" in down.advice

    run(scenario)


def test_a_process_with_a_wrong_secret_is_reported_while_it_keeps_trying() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_members(cluster)
        cluster.start(NEWCOMER, secret=b64encode(bytes(32)).decode())
        await cluster.sleep(5.0)
        [problem] = await network_problems(cluster)
        assert problem.startswith("a process on 10.0.0.6 keeps failing to authenticate with n0 at")
        assert "wrong secret" in problem

        cluster.crash(NEWCOMER)
        await cluster.sleep(2 * cluster.settings.gossip.reconnect_interval)
        assert await network_problems(cluster) == []

    run(scenario)


@pytest.mark.parametrize("role", ["member", "client"])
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

        [message] = reported(cluster)
        assert message.node == f"n{NEWCOMER}"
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
        [reachable] = reported(cluster)[1:]
        assert (reachable.node, reachable.level) == (message.node, "info")
        assert (reachable.text, reachable.fields) == ("node.reachable", {"address": str(advertise)})
        assert await network_problems(cluster) == []

    run(scenario)


def test_an_unroutable_address_is_reported_before_the_node_has_a_cluster() -> None:
    async def scenario(cluster: Cluster) -> None:
        for number in range(2):
            cluster.start(number, advertise=f"192.168.7.{number + 1}:7946", bootstrap="join")
        await cluster.sleep(15.0)

        assert sorted(line.node for line in reported(cluster)) == ["n0", "n1"]
        with pytest.raises(NoQuorumError, match=r"coming from 10\.0\.0\.1; set `advertise`"):
            await cluster[0].wait_ready(0.1)
        assert sum("set `advertise`" in str(note.what) for note in cluster.notes) == 2

    run(scenario)
