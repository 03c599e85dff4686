"""Replay protection: each packet is accepted at most once, and only from a live sender."""

import random
from itertools import count

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from microos._base.types import Address, BootId
from microos._kernel.membership.replay_guard import (
    BUFFERED_MAX,
    CHALLENGES_MAX,
    REORDER_WINDOW,
    PacketVerdict,
    ReplayGuard,
)
from microos._kernel.net.wire import Datagram
from tests.support.seeds import current_seed

HERE = Address("10.0.0.1", 7)


class Node:
    """One process of a node, and the packets that it accepted."""

    def __init__(self, boot: int, seed: int | None = None) -> None:
        seed = current_seed() if seed is None else seed
        self.boot = BootId(boot)
        self.contacts = ReplayGuard(self.boot, random.Random(seed * 1000 + boot).randbytes)
        self.counter = 0
        self.accepted: list[tuple[int, int]] = []
        """Pairs of (sender, counter)."""

    def say(self, payload: bytes = b"ping", *, is_contact: bool = False) -> Datagram:
        self.counter += 1
        return Datagram(self.boot, self.counter, payload, is_contact)

    def receive(self, packet: Datagram) -> PacketVerdict:
        verdict = self.contacts.receive(packet, HERE)
        self.contacts.check()
        self.accepted += [(taken.sender, taken.counter) for taken, _ in verdict.accepted]
        return verdict

    def respond(self, packet: Datagram) -> Datagram:
        """Receive a packet and return the contact sent in response."""
        return self.say(self.receive(packet).contact, is_contact=True)


def introduce(a: Node, b: Node) -> None:
    """Complete the challenge-response handshake in both directions."""
    packet: Datagram | None = a.say()
    for receiver in (b, a, b, a):
        contact = receiver.receive(packet).contact if packet is not None else b""
        packet = receiver.say(contact, is_contact=True) if contact else None
    assert packet is None


def test_packets_of_a_new_sender_are_accepted_after_its_response() -> None:
    a, b = Node(1), Node(2)

    question = b.respond(a.say())
    assert b.accepted == []
    response = a.respond(question)
    last = b.respond(response)
    assert b.accepted == [(1, 1)]

    assert a.receive(last) == PacketVerdict()
    a.receive(b.say())
    assert a.accepted == [(2, b.counter)]


def test_waiting_packets_are_accepted_once_and_in_order() -> None:
    a, b = Node(1), Node(2)
    packets = [a.say() for _ in range(BUFFERED_MAX + 2)]

    for packet in (packets[1], packets[0], packets[1], packets[2]):
        question = b.respond(packet)
    b.receive(a.respond(question))

    assert b.accepted == [(1, 1), (1, 2), (1, 3)]
    assert b.receive(packets[2]).is_replay
    assert b.receive(packets[3]).accepted, "a packet in flight was dropped"


def test_few_packets_are_buffered_for_an_unresponsive_sender() -> None:
    b = Node(2)

    for boot in range(10, 10 + 2 * CHALLENGES_MAX):
        a = Node(boot)
        for _ in range(2 * BUFFERED_MAX):
            assert b.receive(a.say()).contact

    assert b.accepted == []


def test_a_packet_of_a_known_sender_is_accepted_once() -> None:
    a, b = Node(1), Node(2)
    introduce(a, b)
    packet = a.say()

    assert b.receive(packet).accepted
    assert b.receive(packet).is_replay


def test_a_recorded_response_is_useless_after_a_restart() -> None:
    a, b = Node(1), Node(2)
    first = a.say()
    response = a.respond(b.respond(first))
    again = Node(2, seed=current_seed() + 1)

    again.receive(first)
    again.receive(response)

    assert again.accepted == []


def test_old_packets_of_a_live_sender_are_not_accepted_with_its_response() -> None:
    a, b = Node(1), Node(2)
    recorded = a.say()
    for _ in range(REORDER_WINDOW):
        a.say()

    b.receive(a.respond(b.respond(recorded)))

    assert b.accepted == []
    assert b.receive(recorded).is_replay


@pytest.mark.parametrize("payload", [b"", b"x" * 23, b"\0" * 24, b"\xff" * 25])
def test_a_malformed_contact_is_ignored(payload: bytes) -> None:
    a, b = Node(1), Node(2)

    assert b.receive(a.say(payload, is_contact=True)) == PacketVerdict()


@given(st.lists(st.tuples(st.sampled_from(["say", "replay", "restart"]), st.integers(0, 500))))
@example([("say", 0), ("say", 0), ("restart", 1), ("say", 0), ("restart", 0), ("replay", 4)])
def test_no_packet_is_accepted_twice_or_from_an_earlier_process(
    steps: list[tuple[str, int]],
) -> None:
    """An attacker replays recorded packets to every node in any order.

    A process may accept a first copy of a packet whose sender has exited since their handshake,
    because it can't tell that from a delayed packet. It never accepts one from a sender that had
    exited before it started.
    """
    seeds = count(2)
    nodes = [Node(1), Node(2)]
    peers = [{nodes[1].boot}, {nodes[0].boot}]  # The processes that each node has overlapped with.
    wires: list[Datagram] = []

    def deliver(packet: Datagram, at: int) -> None:
        wires.append(packet)
        contact = nodes[at].receive(packet).contact
        if contact:
            deliver(nodes[at].say(contact, is_contact=True), 1 - at)

    for step, number in steps:
        at = number % 2
        match step:
            case "say":
                deliver(nodes[at].say(), 1 - at)
                assert nodes[1 - at].accepted, "a packet between live nodes was dropped"
            case "replay" if wires:
                nodes[at].receive(wires[number % len(wires)])
            case "restart":
                seed = next(seeds)
                nodes[at] = Node(10 * seed + at, seed)
                peers[at] = {nodes[1 - at].boot}
                peers[1 - at].add(nodes[at].boot)

        for node, boots in zip(nodes, peers, strict=True):
            assert len(set(node.accepted)) == len(node.accepted)
            assert {sender for sender, _ in node.accepted} <= boots


def test_a_challenge_for_another_node_is_ignored() -> None:
    a, b, c = Node(1), Node(2), Node(3)
    question = b.respond(a.say())

    assert c.receive(question) == PacketVerdict()
    assert a.receive(question).contact


def test_a_nodes_own_packets_are_replays() -> None:
    a = Node(1)

    assert a.receive(a.say()).is_replay
