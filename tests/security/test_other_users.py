"""A cluster without a secret admits only its own user, whatever others send, forward or replay."""

from collections import Counter
from contextlib import suppress

import pytest
import trio

from microos._base.encoding.hashing import label_hash
from microos._base.security.user_credential import NONCE_SIZE, PROOF_SIZE
from microos._base.types import Address, BootId, parse_address
from microos._kernel.net import wire
from microos._kernel.net.network import ByteStream
from tests.support.scenarios.other_users import start_as_ann
from tests.support.simulator.scenario import Cluster, run_cluster

STRANGER = Address("10.0.9.9", 7946)


def counters(cluster: Cluster) -> Counter[str]:
    return Counter(cluster[0].statistics().counters)


async def receive_more(stream: ByteStream) -> bytes:
    """Return the next bytes of a response, which may arrive in several segments."""
    data = await stream.receive_some(1000)
    assert data, "the connection has ended before the expected response"
    return data


@pytest.mark.parametrize("flags", [0, wire.FLAG_CONTROL, wire.FLAG_REACHABILITY])
def test_no_kind_of_connection_can_skip_the_proof(flags: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_as_ann(cluster, 1)
        stream = await cluster.outside_host().dial(parse_address(cluster[0].address))

        await stream.send_all(wire.pack_preface(label_hash(cluster.settings.cluster), flags))

        response = b""
        while not response.endswith(b"other_user"):
            response += await receive_more(stream)

    run_cluster(scenario, 1, first=0)


def test_a_node_rejects_its_own_proof() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_as_ann(cluster, 1)
        stream = await cluster.outside_host().dial(parse_address(cluster[0].address))
        preface = wire.pack_preface(label_hash(cluster.settings.cluster), wire.FLAG_USER)
        await stream.send_all(preface + bytes(NONCE_SIZE))

        challenge = b""
        while len(challenge) < len(preface) + NONCE_SIZE + PROOF_SIZE:
            challenge += await receive_more(stream)
        assert len(challenge) == len(preface) + NONCE_SIZE + PROOF_SIZE
        await stream.send_all(challenge[-PROOF_SIZE:])
        await cluster.sleep(0.5)

        assert counters(cluster)["links.other_user"] == 1

    run_cluster(scenario, 1, first=0)


@pytest.mark.guarantee("other-users", "Admission")
def test_whoever_holds_a_seeds_port_cannot_forward_the_handshake() -> None:
    async def forward(source: ByteStream, destination: ByteStream) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while data := await source.receive_some(1000):
                await destination.send_all(data)

    async def scenario(cluster: Cluster) -> None:
        await start_as_ann(cluster, 1)
        stranger = cluster.outside_host()
        listener = await stranger.listen(STRANGER)
        cluster.machines[1].user_key = b"ann"
        cluster.start(1, seeds=(str(STRANGER),), bootstrap="join")
        victim = await listener.accept()
        node = await stranger.dial(parse_address(cluster[0].address))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(forward, victim, node)
            nursery.start_soon(forward, node, victim)
            await cluster.sleep(5.0)
            nursery.cancel_scope.cancel()

        assert counters(cluster)["links.other_user"] == 1
        assert len(cluster[0].members()) == 1

    run_cluster(scenario, 2, seeds=1, first=0)


@pytest.mark.slow
@pytest.mark.guarantee("other-users", "Admission")
def test_datagrams_cannot_be_forged_forwarded_or_replayed() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start_as_ann(cluster, 3)
        captured = cluster.capture()
        await cluster.sleep(5.0)
        cluster.crash(1)
        await cluster.sleep(1.0)
        sent = [each for each in captured if (each.kind, each.sender) == ("datagram", "n1")]
        received = [each.data for each in sent if each.receiver == "n0"]
        for_another_node = [each.data for each in sent if each.receiver == "n2"]
        forged = wire.pack_datagram(label_hash(cluster.settings.cluster), BootId(7), 1, b"\x90")
        own_port = await cluster.outside_host().udp(STRANGER)
        vacated = Address(cluster.machines[1].ip, 7946)
        vacated_port = await cluster.hub.host("squatter", ip=vacated.host).udp(vacated)
        target = parse_address(cluster[0].address)
        before = counters(cluster)

        for packet in (forged, *received):
            own_port.send(packet, target)
        for packet in (*received, *for_another_node):
            vacated_port.send(packet, target)
        await cluster.sleep(1.0)

        dropped = counters(cluster) - before
        assert min(len(received), len(for_another_node)) > 0
        assert dropped["datagrams.other_user"] == 1 + len(received) + len(for_another_node)
        assert dropped["datagrams.replayed"] == len(received)

    run_cluster(scenario, 3, first=0)
