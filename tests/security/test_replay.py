"""An eavesdropper gains nothing by replaying or altering a cluster's encrypted traffic."""

import struct
from collections import Counter

import pytest
import trio

from microos._base.types import Address, parse_address
from microos._kernel.net.diagnostics import ForeignTraffic
from microos._kernel.net.wire import Datagram
from tests.support.scenarios.keys import encrypted
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.slow
def test_replayed_and_unauthenticated_packets_are_dropped_and_counted() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        captured = cluster.capture()
        await cluster.sleep(10.0)
        node = cluster[0]
        packets = [p.data for p in captured if p.receiver == "n0" and p.kind == "datagram"]
        udp = await cluster.outside_host().udp(Address("10.0.9.9", 7))
        before = Counter(node.statistics().counters)
        members = node.members()

        to = parse_address(node.address)
        for packet in packets:
            udp.send(packet, to)
            udp.send(packet[:-1] + bytes([packet[-1] ^ 1]), to)
            udp.send(packet[:8] + bytes([packet[8] % 255 + 1]) + packet[9:], to)
        await cluster.sleep(1.0)

        counted = Counter(node.statistics().counters)
        counted.subtract(before)
        assert len(packets) > 10
        assert counted["datagrams.replayed"] == len(packets)
        assert counted["datagrams.forged"] == len(packets)
        assert counted["datagrams.unknown_key"] == len(packets)
        assert [m.state for m in node.members()] == [m.state for m in members]
        reported = [n for n in cluster.notes if n.node == 0 and isinstance(n.what, ForeignTraffic)]
        assert len(reported) == 1

    run_cluster(scenario, 3, settings=encrypted())


@pytest.mark.sim
@pytest.mark.slow
def test_restarted_node_ignores_replayed_datagrams() -> None:
    async def scenario(cluster: Cluster) -> None:
        captured = cluster.capture()
        await cluster.ready()
        await cluster.sleep(20.0)
        old = [p.data for p in captured if p.receiver == "n0" and p.kind == "datagram"]
        heads = {data[9:25]: None for data in old}
        await cluster.sleep(30.0)  # Recent packets may still be in flight.
        cluster.crash(0)
        cluster.restart(0)
        await cluster.machines[0].opened.wait()
        membership = cluster[0]._kernel.members.gossip
        accepted: list[Datagram] = []
        original = membership._handle_authenticated

        def keep(packet: Datagram, source: Address) -> None:
            accepted.append(packet)
            original(packet, source)

        membership._handle_authenticated = keep  # type: ignore[method-assign]
        udp = await cluster.outside_host().udp(Address("10.0.9.9", 7))
        for _ in range(10):
            for data in old:
                udp.send(data, parse_address(cluster[0].address))
            await cluster.sleep(0.1)
        await cluster.ready()
        await cluster.wait_until(lambda: len(accepted) > 10, 10.0)  # Fresh datagrams get through.

        replayed = [p for p in accepted if struct.pack("!QQ", p.sender, p.counter) in heads]
        assert len(old) > 50
        assert replayed == []

    run_cluster(scenario, 3, settings=encrypted())


@pytest.mark.sim
@pytest.mark.slow
def test_replayed_connection_is_not_authenticated() -> None:
    async def scenario(cluster: Cluster) -> None:
        captured = cluster.capture()
        await cluster.ready()
        hello = next(p for p in captured if p.data[:6] == b"\x16\x03\x01" + p.data[3:5] + b"\x01")
        dialled = next(m for m in cluster.machines if m.name == hello.receiver).number
        links = cluster[dialled].statistics().counters["links.accepted"]

        stream = await cluster.outside_host().dial(parse_address(cluster[dialled].address))
        link = ("segment", hello.sender, hello.receiver)
        for data in [p.data for p in captured if (p.kind, p.sender, p.receiver) == link]:
            try:
                await stream.send_all(data)
            except trio.BrokenResourceError:
                break
        await cluster.sleep(5.0)

        counters = cluster[dialled].statistics().counters
        assert counters["links.accepted"] == links + 1
        assert counters["links.unauthenticated"] == 1
        assert {m.name for m in cluster[dialled].members()} == {"n0", "n1", "n2"}

    run_cluster(scenario, 3, settings=encrypted())
