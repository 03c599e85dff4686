"""Random well-formed messages cause no exception and break no invariant."""

import random
from time import process_time

import pytest
from msgspec.structs import replace

from microos._base import limits
from microos._base.types import Address, BootId, Incarnation, NodeId
from microos.gossip.core import Gossip
from microos.gossip.diagnostics import SelfAccused
from microos.gossip.members import CLIENT, LEAF, MEMBERS_MAX, LocalMember, MemberState
from microos.gossip.messages import (
    PAGE_BYTES,
    AliveUpdate,
    BucketDigests,
    BucketRecords,
    DatagramMessage,
    DeadNotice,
    DeadUpdate,
    DialCompleted,
    DigestMessage,
    EvidenceKind,
    GossipSender,
    JoinRejection,
    LeftUpdate,
    LinkClosed,
    LinkMessage,
    LinkPacket,
    Message,
    NackReason,
    OpenLink,
    Ping,
    PingAck,
    PingNack,
    PingReq,
    PushPull,
    Record,
    RecordPart,
    RecordPull,
    SuspectUpdate,
    UserState,
    decode_datagram,
)
from microos.gossip.records import record_hash
from microos.settings import GossipSettings
from tests.support.simulator.fuzzer import MessageFuzzer
from tests.unit.gossip.network import Simulation, address, member, present

MOST = 2**62
"""The highest incarnation that a message can carry."""

ME = LocalMember(NodeId("me"), BootId(1), "me", Address("h", 1), {})


class RandomMessages:
    """Generates random messages about a few nodes, so that the messages affect each other."""

    def __init__(self, rng: random.Random, core: Gossip) -> None:
        self._random = rng
        self._core = core
        self._seqs = [0]

    def add_seqs(self, seqs: list[int]) -> None:
        """Record the sequence numbers of real pings, for use in forged responses."""
        self._seqs = (self._seqs + seqs)[-20:]

    def node(self) -> NodeId:
        return NodeId(self._random.choice(["me", "a", "b", "c", "d"]))

    def boot(self) -> BootId:
        return BootId(self._random.randrange(1, 8))

    def incarnation(self) -> Incarnation:
        return Incarnation(self._random.choice([0, 1, 2, 3, 1000, 1001, 1005, MOST]))

    def address(self) -> Address:
        return Address("h", self._random.randrange(1, 6))

    def number(self) -> int:
        return self._random.choice([0, 1, 2, 2**32 - 1])

    def seq(self) -> int:
        return self._random.choice(self._seqs)

    def record(self) -> Record:
        rng, at = self._random, self.address()
        size = rng.choice([0, 0, 5])
        match rng.randrange(5):
            case 0:
                inline_record = rng.choice([b"", b"brief"])
                hash = rng.choice([0, 7, 8])
                return AliveUpdate(
                    self.node(),
                    self.boot(),
                    self.incarnation(),
                    rng.choice(["me", "a", "b"]),
                    at.host,
                    at.port,
                    rng.choice([{}, {}, {CLIENT: LEAF}]),
                    hash,
                    size,
                    inline_record,
                )
            case 1:
                kind = EvidenceKind(rng.randrange(2))
                return SuspectUpdate(self.node(), self.incarnation(), self.node(), kind)
            case 2:
                age = rng.choice([0.0, 5.0, 50_000.0, 1e9])
                return DeadUpdate(self.node(), self.incarnation(), (), EvidenceKind.SILENCE, age)
            case 3:
                age = rng.choice([0.0, 50_000.0])
                return LeftUpdate(self.node(), self.incarnation(), age, None, "x", at.host, at.port)
            case _:
                return UserState(self.boot(), rng.randrange(64), self.number(), b"")

    def datagram(self) -> DatagramMessage:
        rng, n = self._random, self.number
        match rng.randrange(8):
            case 0:
                return Ping(n(), self.boot(), self.incarnation(), n() & 255, n(), n(), n())
            case 1:
                return PingAck(self.seq(), self.incarnation(), n() & 255, n(), n(), n())
            case 2:
                return PingNack(self.seq(), NackReason(rng.randrange(1, 3)))
            case 3:
                at = self.address()
                return PingReq(n(), self.boot(), at.host, at.port, rng.choice([0, 500, n()]))
            case 4:
                return DeadNotice(self.incarnation(), rng.choice([2, 3]))
            case 5:
                return DigestMessage(n(), n())
            case _:
                return self.record()

    def link(self) -> LinkMessage:
        rng, n = self._random, self.number
        records = [self.record() for _ in range(rng.randrange(5))]
        match rng.randrange(8):
            case 0:
                return PushPull(n(), rng.random() < 0.5, rng.random() < 0.5, records)
            case 1:
                return BucketDigests(n(), tuple(n() for _ in range(16)))
            case 2:
                return BucketRecords(n(), n() & 0xFFFF, rng.random() < 0.5, records)
            case 3:
                return RecordPull(self.node(), rng.choice([0, 7]), rng.choice([0, 3, 9]))
            case 4:
                body = rng.choice([b"", b"abc", b"abcde"])
                return RecordPart(self.node(), 7, rng.choice([0, 3]), n() & 7, body)
            case 5:
                return OpenLink()
            case 6:
                return LinkPacket([self.datagram() for _ in range(3)])
            case _:
                return JoinRejection("name")

    def result(self) -> Message:
        rng = self._random
        if rng.random() < 0.3:
            return LinkClosed(self.node(), self.boot(), rng.random() < 0.5)
        outcome = rng.choice(["ok", "refused", "reset", "timeout", "failed", "rejected:label"])
        known = outcome == "ok"
        node, boot = (self.node(), self.boot()) if known else (None, None)
        return DialCompleted(self.address(), node, boot, outcome)

    def step(self, now: float) -> None:
        """Make one random call to the core."""
        rng, core = self._random, self._core
        sender = GossipSender(self.boot(), self.address())
        match rng.randrange(12):
            case 0 | 1 | 2:
                messages = [self.datagram() for _ in range(rng.randrange(1, 5))]
                core.receive_batch(messages, sender, now)
            case 3 | 4 | 5:
                linked = GossipSender(sender.boot, sender.address, self.node())
                core.receive(self.link(), linked, now)
            case 6 | 7:
                core.receive(self.result(), None, now)
            case 8:
                core.join([self.address()], now)
            case 9 if rng.random() < 0.2:
                core.leave(now)
            case 10:
                core.set_cluster(self.number(), now)
            case _:
                core.wake(now)


@pytest.mark.prop
@pytest.mark.fuzz
@pytest.mark.seeds(40)
def test_no_message_breaks_an_invariant(seed: int) -> None:
    rng = random.Random(seed)
    me = replace(ME, labels=rng.choice([{}, {CLIENT: LEAF}]))
    core = Gossip(me, settings=GossipSettings(), random=rng, now=0.0, wall_ms=1000)
    generator, now = RandomMessages(rng, core), 0.0

    for _ in range(60):
        now += rng.choice([0.0, 0.001, 0.05, 0.4, 3.0])
        while core.deadline < now:
            core.wake(core.deadline)
        generator.step(now)
        core.check()
        payloads = [payload for _, payload in core.take().datagrams]
        assert all(len(payload) <= 1200 - 29 for payload in payloads)
        decoded = [decode_datagram(payload) for payload in payloads]
        assert all(skipped == 0 for _, skipped in decoded), (
            "other nodes would reject what this one sends"
        )
        sent = [message for messages, _ in decoded for message in messages]
        generator.add_seqs([message.seq for message in sent if isinstance(message, Ping)])


@pytest.mark.fuzz
@pytest.mark.seeds(3)
def test_members_converge_after_bogus_updates_about_them(seed: int) -> None:
    """A member sends arbitrary updates about itself and the others, then falls silent."""
    sim, rng = Simulation(seed), random.Random(seed)
    processes = sim.cluster(4)
    for process in processes:
        sim.do(process, lambda core, now: core.set_cluster(1, now))
    sim.run(2.0)
    faulty = processes[3]
    nodes = [process.me.node_id for process in processes] + [NodeId("invented")]
    boots = [process.me.boot for process in processes] + [BootId(7)]
    fuzzer = MessageFuzzer(
        rng,
        lambda: [int(member(processes[0], process).incarnation) for process in processes],
        {
            "node_id": lambda: rng.choice(nodes),
            "boot": lambda: rng.choice(boots),
            "host": lambda: "h",
        },
    )
    for _ in range(60):
        target = processes[rng.randrange(3)]
        sender = GossipSender(faulty.me.boot, faulty.me.address, faulty.me.node_id)
        message = fuzzer.of(rng.choice([DatagramMessage, LinkMessage]))
        target.core.receive(message, sender, sim.now)
        sim.do(target, lambda core, now: None)
        sim.run(rng.choice([0.0, 0.1]))

    sim.run_until(sim.agree, within=120.0)


def test_an_absurd_incarnation_does_not_evict_a_live_member() -> None:
    sim = Simulation()
    one, two, victim = sim.cluster(3)
    sim.run(2.0)
    dead = DeadUpdate(victim.me.node_id, Incarnation(MOST), (), EvidenceKind.SILENCE, 0.0)
    sender = GossipSender(BootId(7), address(99))
    for process in (one, two, victim):
        sim.do(process, lambda core, now: core.receive(dead, sender, now))
    sim.run_until(sim.agree, within=5.0)
    assert member(one, victim).incarnation < MOST // 2


def test_a_flood_of_accusations_counts_as_one() -> None:
    sim = Simulation()
    one, _, victim = sim.cluster(3)
    sim.run(2.0)
    for _ in range(100):
        known = member(victim, victim).incarnation
        accusation = SuspectUpdate(victim.me.node_id, known, one.me.node_id, EvidenceKind.SILENCE)
        sender = GossipSender(one.me.boot, one.me.address)
        sim.do(victim, lambda core, now: core.receive(accusation, sender, now))  # noqa: B023
        assert member(victim, victim).incarnation == known + 1
    assert len(sim.diagnostics(SelfAccused)) == 1
    sim.run_until(sim.agree, within=5.0)


@pytest.mark.slow
def test_a_flood_of_absurd_incarnations_does_not_exhaust_the_range() -> None:
    sim = Simulation()
    one, _, victim = sim.cluster(3)
    sim.run(2.0)
    dead = DeadUpdate(victim.me.node_id, Incarnation(MOST), (), EvidenceKind.SILENCE, 0.0)
    flood = PushPull(0, True, False, [dead] * 1000)
    sender = GossipSender(BootId(7), address(99), NodeId("x"))
    for _ in range(10):
        for process in (one, victim):
            sim.do(process, lambda core, now: core.receive(flood, sender, now))
        sim.run(0.1)
    assert member(victim, victim).incarnation < MOST // 1000
    sim.run_until(sim.agree, within=20.0)


def test_a_second_older_death_cancels_the_timers_of_the_first() -> None:
    rng, settings = random.Random(1), GossipSettings(reconnect_timeout=20.0)
    core = Gossip(ME, settings=settings, random=rng, now=0.0, wall_ms=1000)
    for incarnation, age in ((1, 0.0), (2, 19.0)):
        dead = DeadUpdate(NodeId("x"), Incarnation(incarnation), (), EvidenceKind.SILENCE, age)
        core.receive(dead, GossipSender(BootId(7), address(99)), 0.0)
    while core.deadline < 30.0:
        core.wake(core.deadline)
    assert [member.node_id for member in core.members()] == [ME.node_id]


def test_a_flood_of_forged_user_states_is_replaced_soon() -> None:
    sim = Simulation()
    one, _, victim = sim.cluster(3)
    sim.do(victim, lambda core, now: core.set_state(3, b"real", now))
    sim.run(2.0)
    flood = PushPull(0, True, False, [UserState(victim.me.boot, 3, MOST, b"invented")] * 1000)
    sender = GossipSender(BootId(7), address(99), NodeId("x"))
    sim.do(one, lambda core, now: core.receive(flood, sender, now))
    assert member(one, victim).states == ((3, b"invented"),)
    sim.run(5.0)
    assert member(one, victim).states == ((3, b"real"),)


def test_a_forged_member_with_the_boot_id_of_a_new_process_does_not_evict_it() -> None:
    sim = Simulation()
    one, two, victim = sim.cluster(3)
    sim.run(2.0)
    sim.crash(victim)
    boot = sim.restart(victim).me.boot
    invented = AliveUpdate(NodeId("x"), boot, Incarnation(1), "x", "h", 99, {}, 0, 0, b"")
    for process in (one, two):
        process.core.receive(invented, GossipSender(BootId(7), address(99)), sim.now)
    sim.run_until(sim.agree, within=20.0)


@pytest.mark.seeds(10)
@pytest.mark.parametrize("names_a_real_member", [False, True])
def test_a_forgery_that_only_one_peer_has_accepted_is_exposed(
    seed: int, names_a_real_member: bool
) -> None:
    """The deceived peer has a wrong address for the boot ID's owner, so another must tell it."""
    sim = Simulation(seed)
    deceived, bystander, _, owner, gone = sim.cluster(5)
    sim.run(2.0)
    sim.crash(gone, host_down=True)  # At its address, no refused connection exposes a forgery.
    sim.run_until(sim.agree, within=60.0)
    sim.sever(deceived, owner)  # Or the forgery would reach the owner with the next ack.
    forger = GossipSender(BootId(7), address(99))

    # Make `deceived` believe that the owner restarted elsewhere and died, which frees its boot ID
    # there. The owner refutes its death to everyone else.
    later = Incarnation(member(owner, owner).incarnation + 1)
    moved = AliveUpdate(owner.me.node_id, BootId(8), later, "moved", "h", 98, {}, 0, 0, b"")
    death = DeadUpdate(owner.me.node_id, later, (), EvidenceKind.REFUSED, 0.0)
    sim.do(owner, lambda core, now: core.receive(death, forger, now))
    deceived.core.receive(moved, forger, sim.now)
    deceived.core.receive(death, forger, sim.now)

    # A forgery that names the bystander is stale to the others, which know its incarnation.
    sim.do(bystander, lambda core, now: core.announce(b"new", now))
    incarnation = member(bystander, bystander).incarnation
    node_id = bystander.me.node_id if names_a_real_member else NodeId("x")
    host, port = gone.me.address.host, gone.me.address.port
    forgery = AliveUpdate(node_id, owner.me.boot, incarnation, "x", host, port, {}, 0, 0, b"")
    deceived.core.receive(forgery, forger, sim.now)
    assert node_id in present(deceived)
    assert owner.me.node_id not in present(deceived)

    sim.run(3.0)
    sim.heal()
    sim.run_until(lambda: sim.agree() and sim.same(), within=20.0)


def test_a_flood_of_forgeries_is_forwarded_to_the_owner_of_the_boot_id_once() -> None:
    sim = Simulation()
    one, owner = sim.cluster(2)
    sim.run(2.0)
    forgery = AliveUpdate(NodeId("x"), owner.me.boot, Incarnation(1), "x", "h", 99, {}, 0, 0, b"")
    too_large = replace(forgery, labels={"padding": "x" * sim.settings.datagram_size})
    for update in [too_large, forgery] * 50:
        one.core.receive(update, GossipSender(BootId(7), address(99)), sim.now)

    [(to, payload)] = one.core.take().datagrams
    assert to == owner.me.address
    assert decode_datagram(payload)[0].count(forgery) == 1


def test_a_repeatedly_forged_member_does_not_keep_out_a_new_process() -> None:
    sim = Simulation()
    sim.cluster(6)
    sim.run(5.0)
    new = sim.start(6, seeds=(0,))
    others = sim.running[:-1]
    for number in range(1, 11):
        boot, at = new.me.boot, new.me.address
        invented = AliveUpdate(
            NodeId("x"), boot, Incarnation(number), "x", at.host, at.port, {}, 0, 0, b""
        )
        for process in others:
            process.core.receive(invented, GossipSender(BootId(7), address(99)), sim.now)
        sim.run(2.0)
        if number >= 5:  # The forged member holds the boot ID until a probe has exposed it.
            assert all(new.me.node_id in present(process) for process in others)


def test_a_member_replaces_a_user_state_that_another_node_set_in_its_name() -> None:
    sim = Simulation()
    one, two, victim = sim.cluster(3)
    sim.do(victim, lambda core, now: core.set_state(3, b"real", now))
    sim.run(2.0)
    invented = UserState(victim.me.boot, 3, MOST, b"invented")
    sim.do(one, lambda core, now: core.receive(invented, GossipSender(BootId(7), address(99)), now))
    sim.run(3.0)
    assert {member(process, victim).states for process in (one, two)} == {((3, b"real"),)}


@pytest.mark.slow
def test_thousands_of_forged_members_do_not_displace_real_ones() -> None:
    sim = Simulation()
    sim.checked = False
    one, two = sim.cluster(2)
    sim.run(2.0)
    records: list[Record] = [
        AliveUpdate(NodeId(f"{n}"), BootId(n + 100), Incarnation(1), "same", "h", n, {}, 0, 0, b"")
        for n in range(2 * MEMBERS_MAX)
    ]
    push = PushPull(0, False, False, records)
    sender = GossipSender(BootId(7), address(99), NodeId("x"))
    sim.do(one, lambda core, now: core.receive(push, sender, now))
    assert len(one.core.members()) == MEMBERS_MAX
    assert member(one, two).state is MemberState.ALIVE


def test_the_records_of_all_members_are_bounded() -> None:
    sim = Simulation()
    sim.checked = False
    (one,) = sim.cluster(1)
    record = bytes(limits.RECORD_MAX)
    hash = record_hash(record)
    sender = GossipSender(BootId(7), address(99), NodeId("x"))
    for n in range(2 * limits.RECORDS_TOTAL // limits.RECORD_MAX):
        node = NodeId(f"{n}")
        news = AliveUpdate(
            node, BootId(n + 100), Incarnation(1), "n", "h", n, {}, hash, len(record), b""
        )
        one.core.receive(news, sender, sim.now)
        one.core.wake(sim.now + 0.05)
        for offset in range(0, len(record), PAGE_BYTES):
            part = RecordPart(node, hash, offset, len(record), record[offset : offset + PAGE_BYTES])
            one.core.receive(part, sender, sim.now + 0.05)
    kept = sum(len(member.record) for member in one.core.members())
    assert limits.RECORDS_TOTAL // 2 < kept <= limits.RECORDS_TOTAL


@pytest.mark.slow
def test_thousands_of_records_that_wait_for_memory_do_not_keep_a_node_busy() -> None:
    sim = Simulation()
    sim.checked = False
    (one,) = sim.cluster(1)
    sender = GossipSender(BootId(7), address(99), NodeId("x"))
    for n in range(MEMBERS_MAX - 1):
        boot, size = BootId(n + 100), limits.RECORD_MAX
        news = AliveUpdate(NodeId(f"{n}"), boot, Incarnation(1), "n", "h", n, {}, 5, size, b"")
        one.core.receive(news, sender, sim.now)
    started_at = process_time()
    one.core.wake(sim.now + 0.05)
    assert process_time() - started_at < 1.0  # This normally takes 0.04 s.
