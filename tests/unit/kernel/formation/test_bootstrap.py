"""Three acceptors bootstrap one cluster over a lossy network, persisting promises first."""

import random

import pytest
import trio
import trio.testing

from microos._base.encoding.codec import Decoder, encode
from microos._base.timing.clock import SystemClock
from microos._base.types import Address, NodeId
from microos._kernel.formation.bootstrap import FILE, INBOX, Bootstrapper
from microos._kernel.local.runtime import Runtime
from microos._kernel.net.wire import Channel
from microos._kernel.storage.files import read_small
from microos._kernel.storage.memory import MemoryDisk
from microos.errors import RemoteProtocolError
from microos.raft.bootstrap import (
    Bootstrap,
    BootstrapPrepare,
    BootstrapPromise,
    BootstrapState,
    PaxosBallot,
    SeedList,
    decode_bootstrap_message,
)
from microos.raft.entry import InitialCluster
from microos.raft.seed_census import SeedCensus, SeedSurvey
from microos.settings import Settings
from microos.testing._sim.memory_network import MemoryNetwork
from tests.support.seeds import current_seed
from tests.unit.kernel.net.rules import PlainRules

ADDRESSES = tuple(Address("10.0.0.1", port) for port in (1, 2, 3))
NODES = tuple(NodeId(letter * 32) for letter in "abc")
SEEDS = SeedList(tuple(map(str, ADDRESSES)))
SURVEY = SeedSurvey(
    {str(address): [address] for address in ADDRESSES},
    dict(zip(ADDRESSES, NODES, strict=True)),
    dict(zip(NODES, ADDRESSES, strict=True)),
)
decode_state: Decoder[BootstrapState] = Decoder(BootstrapState)


class Acceptors:
    """Three bootstrapping nodes and their messages."""

    def __init__(self, *, loss: float = 0.0) -> None:
        seed = current_seed()
        self.chance = random.Random(seed)
        self.loss = loss
        self.disks = [MemoryDisk().attach() for _ in ADDRESSES]
        self.bootstrappers = [self._create(number, seed) for number in range(3)]
        self.said = 0

    def _create(self, number: int, seed: int) -> Bootstrapper:
        clock = SystemClock()
        runtime = Runtime(
            clock=clock,
            random=random.Random,
            entropy=lambda size: bytes(size),
            network=MemoryNetwork(PlainRules()).host(str(number)),
            disk=self.disks[number],
            observe=lambda source, diagnostic: None,
        )

        def send(node_id: NodeId, channel: Channel, body: bytes) -> bool:
            assert channel is Channel.BOOTSTRAP
            self.said += 1
            if self.chance.random() >= self.loss:
                self.bootstrappers[NODES.index(node_id)].receive(body, NODES[number])
            return True

        return Bootstrapper(
            runtime=runtime,
            core=Bootstrap(
                NODES[number],
                SEEDS,
                None,
                settings=Settings.local().raft,
                random=random.Random(f"{seed}/{number}"),
                cluster_id=bytes([number + 1]) * 16,
                now=clock.now(),
            ),
            census=SeedCensus(SEEDS),
            survey=lambda: SURVEY,
            eligible=lambda acceptors: NODES,
            witnesses=lambda: (),
            send=send,
            on_diagnostic=lambda diagnostic: None,
        )

    async def run(self) -> list[InitialCluster]:
        found: list[InitialCluster] = []

        async def one(bootstrapper: Bootstrapper) -> None:
            found.append(await bootstrapper.run())
            for other in self.bootstrappers:  # As gossip would report it.
                other.cluster_found(found[-1])

        with trio.fail_after(120.0):
            async with trio.open_nursery() as nursery:
                for bootstrapper in self.bootstrappers:
                    nursery.start_soon(one, bootstrapper)
        return found


@pytest.mark.seeds(5)
@pytest.mark.parametrize("loss", [0.0, 0.3])
async def test_three_acceptors_create_one_cluster_and_remember_what_they_accepted(
    loss: float, seed: int, autojump_clock: trio.testing.MockClock
) -> None:
    acceptors = Acceptors(loss=loss)

    found = await acceptors.run()

    assert len({cluster.id for cluster in found}) == 1
    kept = [await read_small(disk, FILE) for disk in acceptors.disks]
    values = [decode_state(data).value for data in kept if data is not None]
    assert sum(value == found[0] for value in values) == 3
    assert found[0].voters == NODES


@pytest.mark.parametrize("hangs", [False, True])
async def test_an_acceptor_responds_only_after_its_promise_is_on_disk(
    hangs: bool, autojump_clock: trio.testing.MockClock
) -> None:
    acceptors = Acceptors()
    responses: list[bytes] = []

    async def before(operation: str, name: str) -> None:
        if hangs and operation == "syncdir":
            await trio.sleep_forever()

    def send(node_id: NodeId, channel: Channel, body: bytes) -> bool:
        if isinstance(decode_bootstrap_message(body), BootstrapPromise):
            responses.append(body)
        return True

    acceptors.disks[1]._memory_disk.before = before
    bootstrapper = acceptors.bootstrappers[1]
    bootstrapper._send = send
    bootstrapper.receive(encode(BootstrapPrepare(PaxosBallot(1, NODES[0]), SEEDS)), NODES[0])
    with trio.move_on_after(0.5):
        await bootstrapper.run()

    assert len(responses) == (0 if hangs else 1)


async def test_the_inbox_is_bounded_and_malformed_messages_are_rejected() -> None:
    bootstrapper = Acceptors().bootstrappers[0]
    with pytest.raises(RemoteProtocolError):
        bootstrapper.receive(b"\xff", NODES[1])
    for number in range(INBOX + 10):
        bootstrapper.receive(
            encode(BootstrapPrepare(PaxosBallot(number, NODES[1]), SEEDS)), NODES[1]
        )

    (queue,) = bootstrapper.queues()
    assert (queue.size, queue.bound, queue.drops) == (INBOX, INBOX, 10)
