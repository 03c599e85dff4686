"""Gossip and handshakes with the additions that a later release may make."""

import msgspec
import pytest

from microos import Node, Service
from microos._base.encoding.codec import encode
from microos.discovery import Address
from tests.support.simulator.scenario import Cluster, run_cluster


def orders(number: int) -> list[Service]:
    return [Service("orders", version=str(number))]


pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_a_node_of_a_newer_version_works_with_older_ones() -> None:
    def upgrade(node: Node) -> None:
        """Make a node act like a newer release, with extra fields, messages and a higher
        version.
        """
        membership, links = node._kernel.members.gossip, node._kernel.transport.links
        send, hello = membership.send_datagram, links.me

        def send_more(payload: bytes, to: Address, *, is_contact: bool = False) -> None:
            if not is_contact:
                messages = msgspec.msgpack.decode(payload)
                payload = encode([[99, "new kind"], *([*message, "new"] for message in messages)])
            send(payload, to, is_contact=is_contact)

        membership.send_datagram = send_more  # type: ignore[method-assign]
        links.me = lambda: msgspec.structs.replace(hello(), version=2)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        upgrade(cluster[0])
        cluster.crash(1)
        await cluster.sleep(1.0)
        cluster.restart(1)
        await cluster.ready()
        cluster[0].discovery.announce("new")
        await cluster[0].config.set("new", 1)

        await cluster.wait_until(lambda: "new" in cluster[1].discovery.services(), 2.0)
        assert (await cluster[1].config.read_latest("new")).value == 1
        for node in cluster.nodes[1:]:
            counters = node.statistics().counters
            assert counters["datagrams.skipped_messages"] > 0
            assert not counters.get("datagrams.foreign")

    run_cluster(scenario, 3, services=orders)
