"""A member list on `microos.gossip`. Each process prints who is alive, whenever that changes.

pip install .
python examples/gossip_members.py 7001
python examples/gossip_members.py 7002 7001       its own port first, then that of any member
python examples/gossip_members.py 7003 7002

Kill one, and the others declare it dead. Start it again, and they take it back.
"""

import asyncio
import socket
import sys
from contextlib import closing, suppress
from random import Random, randrange
from time import monotonic, time

from msgspec import DecodeError
from msgspec.msgpack import decode, encode

from microos import gossip
from microos.settings import GossipSettings


def address_of(node_id: str) -> gossip.Address:
    """Here a node's ID is its port, which saves us an address book."""
    return gossip.Address("127.0.0.1", int(node_id))


class Member:
    """Drives one gossip core, over UDP and TCP on the same port."""

    def __init__(self, node_id: gossip.NodeId, *seeds: gossip.NodeId) -> None:
        boot = gossip.BootId(randrange(1, 1 << 64))
        address = address_of(node_id)
        self.me = gossip.GossipSender(boot, address, node_id)
        self.core = gossip.Gossip(
            gossip.LocalMember(node_id, boot, name=node_id, address=address, labels={}),
            settings=GossipSettings(),
            random=Random(),
            now=monotonic(),
            wall_ms=int(time() * 1000),
        )
        self.core.join([address_of(seed) for seed in seeds], monotonic())
        self.udp = socket.socket(type=socket.SOCK_DGRAM)
        self.udp.setblocking(False)
        self.udp.bind((address.host, address.port))
        self.has_input = asyncio.Event()
        self.printed = ""

    async def run(self) -> None:
        asyncio.get_running_loop().add_reader(self.udp, self.receive_datagram)
        server = await asyncio.start_server(self.accept, *self.udp.getsockname())
        async with server, asyncio.TaskGroup() as tasks:
            while True:
                self.has_input.clear()
                self.core.wake(monotonic())
                self.perform(self.core.take(), tasks)
                self.print_changes()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.has_input.wait(), self.core.deadline - monotonic())

    def perform(self, effects: gossip.GossipEffects, tasks: asyncio.TaskGroup) -> None:
        for address, payload in effects.datagrams:
            with suppress(OSError):  # The protocol expects datagrams to get lost.
                self.udp.sendto(encode([self.me.boot, payload]), (address.host, address.port))
        for node_id, message in effects.streams:
            tasks.create_task(self.connect(address_of(node_id), 5.0, encode(message)))
        for request in effects.dials:
            tasks.create_task(self.dial(request))

    def print_changes(self) -> None:
        line = ", ".join(f"{member.name} {member.state.name}" for member in self.core.members())
        if line != self.printed:
            self.printed = line
            print(line, flush=True)

    def receive_datagram(self) -> None:
        datagram, source = self.udp.recvfrom(65_535)
        boot, payload = decode(datagram)
        messages, _skipped = gossip.decode_datagram(payload)
        sender = gossip.GossipSender(boot, gossip.Address(*source))
        self.core.receive_batch(messages, sender, monotonic())
        self.has_input.set()

    async def dial(self, request: gossip.DialRequest) -> None:
        result = await self.connect(request.address, request.timeout, message=b"")
        self.core.receive(result, None, monotonic())
        self.has_input.set()

    async def connect(
        self, address: gossip.Address, timeout: float, message: bytes
    ) -> gossip.DialCompleted:
        """Exchange identities over a new connection, which also carries up to one message."""
        try:
            async with asyncio.timeout(timeout):
                reader, writer = await asyncio.open_connection(address.host, address.port)
                with closing(writer):
                    writer.write(encode([self.me, message]))
                    writer.write_eof()
                    peer = decode(await reader.read(), type=gossip.GossipSender)
            return gossip.DialCompleted(address, peer.node_id, peer.boot, "ok")
        except ConnectionRefusedError:
            return gossip.DialCompleted(address, None, None, "refused")
        except TimeoutError:
            return gossip.DialCompleted(address, None, None, "timeout")
        except OSError, DecodeError:
            return gossip.DialCompleted(address, None, None, "failed")

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            sender, message = decode(await reader.read(), type=tuple[gossip.GossipSender, bytes])
            writer.write(encode(self.me))
        if message:
            self.core.receive(gossip.decode_link(message), sender, monotonic())
            self.has_input.set()


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        asyncio.run(Member(*map(gossip.NodeId, sys.argv[1:])).run())
