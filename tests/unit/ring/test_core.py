"""Store cores in a small cluster: no acknowledged write is lost, whatever happens to the ring."""

import random
from collections.abc import Callable, Sequence
from math import inf

import pytest
from msgspec.structs import replace

from microos._base.types import BootId, NodeId, Version
from microos.errors import ConflictError, MicroosError, NoQuorumError, UncertainError
from microos.ring.core import StoreCore
from microos.ring.effects import LiveMembersChanged, RingChanged, RingResponseReceived
from microos.ring.entry import is_tombstone
from microos.ring.messages import KeyWriteRequest, MultiWriteResponse, ReplicaCode, ReplicaResponse
from microos.ring.ring import ReplicaOwner
from tests.support.seeds import current_seed
from tests.unit.ring.log import Log
from tests.unit.ring.simulation import (
    SETTINGS,
    Operation,
    Simulation,
    find_expiry_violations,
    find_violations,
    inject_faults,
    value,
    version,
)

pytestmark = [pytest.mark.prop, pytest.mark.system]


def formed(nodes: int = 5) -> Simulation:
    """Return a fault-free cluster in which every node has applied the first ring epoch."""
    sim = Simulation(current_seed(), nodes, fault_free=True)
    sim.run(4.0)
    assert all(node.core is not None and node.core.ring.number == 1 for node in sim.nodes)
    return sim


def done(sim: Simulation, operation: Operation | None, within: float = 3.0) -> object:
    assert operation is not None
    sim.run(sim.now + within)
    assert operation.ended <= sim.now, "the operation has no outcome"
    return operation.result


@pytest.mark.parametrize("one", [False, True])
def test_value_put_at_one_node_is_read_at_every_node(one: bool) -> None:
    sim = formed()

    put = done(sim, sim.do(0, "put", b"k", 7, one=one))

    for number in range(5):
        found = done(sim, sim.do(number, "get", b"k", one=one))
        assert (version(found), value(found)) == (put, 7)


def test_deleted_key_is_gone_everywhere() -> None:
    sim = formed()
    done(sim, sim.do(0, "put", b"k", 7))

    done(sim, sim.do(3, "delete", b"k"))

    assert [value(done(sim, sim.do(n, "get", b"k"))) for n in range(5)] == [None] * 5
    assert all(e is not None and is_tombstone(e) for e in sim.entries(b"k"))


def test_unknown_key_is_none() -> None:
    sim = formed()

    assert done(sim, sim.do(2, "get", b"never")) is None


def test_only_one_conditional_put_of_an_absent_key_succeeds() -> None:
    sim = formed()

    tries = [sim.do(n % 5, "put", b"k", n, condition=Version(0)) for n in range(20)]
    results = [done(sim, one) for one in tries]

    won = [r for r in results if isinstance(r, int)]
    lost = [r for r in results if isinstance(r, ConflictError)]
    assert (len(won), len(lost)) == (1, 19)
    assert {r.reason for r in lost} == {"exists"}


def test_only_one_conditional_put_over_a_version_succeeds() -> None:
    sim = formed()
    first = done(sim, sim.do(1, "put", b"k", 0, condition=Version(0)))
    assert isinstance(first, int)

    tries = [sim.do(n, "put", b"k", n, condition=Version(first)) for n in range(5)]
    results = [done(sim, one) for one in tries]

    assert sum(isinstance(r, int) for r in results) == 1
    assert sum(isinstance(r, ConflictError) and r.reason == "version" for r in results) == 4


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_counting_by_compare_and_set_loses_nothing_and_no_read_fails(seed: int) -> None:
    """Readers and the writer once rejected each other's ballots until the deadline."""
    sim = formed()
    count = [0]

    def again(number: int, left: int) -> None:
        if left == 0:
            return
        read = sim.do(number, "get", b"count")

        def write() -> None:
            assert read is not None
            if read.ended > sim.now:
                sim.at(sim.now + 0.01, write)
                return
            known = value(read.result) or 0
            put = sim.do(
                number, "put", b"count", known + 1, condition=Version(version(read.result))
            )

            def look() -> None:
                assert put is not None
                if put.ended > sim.now:
                    sim.at(sim.now + 0.01, look)
                elif isinstance(put.result, int):
                    count[0] += 1
                    again(number, left - 1)
                else:
                    assert isinstance(put.result, ConflictError), put.result
                    again(number, left)

            look()

        write()

    for number in range(5):
        again(number, 5)
    sim.run(30.0)

    assert count[0] == 25
    assert value(done(sim, sim.do(0, "get", b"count"))) == 25


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_one_crash_right_after_the_acknowledgement_loses_nothing(seed: int) -> None:
    sim = formed()
    put = sim.do(0, "put", b"k", 7)
    assert put is not None
    while put.ended > sim.now:
        sim.run(sim.now + 0.001)
    owners = [int(o.node_id, 16) - 1 for o in sim.states[-1].current[_slot()]]

    sim.crash(owners[seed % 3])

    for number in range(5):
        if sim.nodes[number].core is not None:
            assert value(done(sim, sim.do(number, "get", b"k"))) == 7


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_two_simultaneous_crashes_give_the_value_or_no_quorum_but_never_a_miss(seed: int) -> None:
    sim = formed()
    put = done(sim, sim.do(0, "put", b"k", 7))
    owners = [int(o.node_id, 16) - 1 for o in sim.states[-1].current[_slot()]]
    for owner in owners[:2]:
        sim.crash(owner)

    for _ in range(10):
        for number in range(5):
            found = sim.do(number, "get", b"k")
            if found is not None:
                result = done(sim, found, 2.5)
                assert isinstance(result, NoQuorumError) or version(result) == put
    survivor = done(sim, sim.do(owners[2], "get", b"k", one=True))
    assert value(survivor) == 7

    # Both return as new boots, and the survivor's data is replicated to three owners again.
    for owner in owners[:2]:
        sim.start(owner)
    sim.run(sim.now + 20.0)
    assert version(done(sim, sim.do(0, "get", b"k"))) == put
    assert [version(entry) for entry in sim.entries(b"k")] == [put] * 3


def _slot() -> int:
    from microos.ring.ring import seed_of, slot_of

    return slot_of(seed_of("b"), b"k")


def test_joining_node_takes_its_share_and_nothing_is_lost() -> None:
    sim = Simulation(current_seed(), 6, fault_free=True)
    sim.crash(5)
    sim.run(4.0)
    puts = {b"%d" % n: sim.do(n % 5, "put", b"%d" % n, n) for n in range(200)}
    sim.run(8.0)

    sim.start(5)
    sim.run(30.0)

    ring = sim.states[-1]
    assert not ring.joint()
    assert any(ring.current[slot][0] == sim.nodes[5].owner for slot in range(1024))
    for n, (key, put) in enumerate(puts.items()):
        assert put is not None
        assert [version(entry) for entry in sim.entries(key)] == [put.result] * 3
        assert value(done(sim, sim.do(n % 6, "get", key), 0.2)) == n
    # Nodes have dropped the slots that they no longer own.
    cores = [node.core for node in sim.nodes if node.core is not None]
    assert len(cores) == 6
    assert all(core.in_sync_epoch and not core.anti_entropy.foreign for core in cores)
    sim.check()


def test_leaving_node_hands_over_everything() -> None:
    sim = formed(2)
    puts = {b"%d" % n: sim.do(0, "put", b"%d" % n, n) for n in range(100)}
    sim.run(8.0)

    sim.nodes[0].participates = False
    sim.run(20.0)
    assert sim.nodes[0].core is not None
    assert sim.nodes[0].core.ring.slots_of(sim.nodes[0].owner) == ()
    assert len(sim.nodes[0].core.replica.store) == 0
    sim.crash(0)

    # Only node 1 is left, with one replica of each key.
    for key, put in puts.items():
        assert put is not None
        assert version(done(sim, sim.do(1, "get", key), 0.2)) == put.result


def test_value_expires_everywhere_and_leaves_a_tombstone() -> None:
    sim = formed()
    started_at = sim.now
    put = sim.do(0, "put", b"k", 7, left=1000)
    read: list[tuple[float, int | None]] = []
    for _ in range(30):
        found = sim.do(len(read) % 5, "get", b"k")
        assert found is not None
        asked = sim.now
        sim.run(sim.now + 0.05)
        read.append((asked - started_at, value(found.result)))

    assert put is not None
    assert all(v == 7 for at, v in read if 0.05 < at < 0.95)
    assert all(v is None for at, v in read if at > 1.05)
    sim.run(sim.now + 0.1)
    assert all(e is not None and is_tombstone(e) for e in sim.entries(b"k"))


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_both_sides_of_a_partition_write_and_converge_after_it(seed: int) -> None:
    sim = formed()
    sim.split([3, 4])
    sim.run(sim.now + 2.5)
    puts = [
        sim.do(n, "put", b"key%d" % k, 10 * n + k, one=True) for n in range(5) for k in range(20)
    ]
    sim.run(sim.now + 1.0 + 10.0 * (seed % 3 == 2))
    sim.heal()
    sim.run(sim.now + 30.0)

    for k in range(20):
        written = [
            p for p in puts if p is not None and p.key == b"key%d" % k and isinstance(p.result, int)
        ]
        newest = max(written, key=lambda p: p.result)  # type: ignore[arg-type, return-value]
        entries = sim.entries(b"key%d" % k)
        assert [(version(e), value(e)) for e in entries] == [(newest.result, newest.value)] * 3


def test_write_stored_before_a_ring_change_is_uncertain_if_its_owners_are_gone() -> None:
    """Found by simulation run moving/1: the write was reported as failed, and then read."""
    log = Log().propose("bcd")
    core = StoreCore(
        ReplicaOwner(NodeId("000000000000000a"), BootId(1)),
        SETTINGS,
        random=random.Random(1),
        now=0.0,
        wall=1e9,
    )
    core.receive(RingChanged(log.state.ring()), 0.0)
    core.receive(LiveMembersChanged({NodeId(name): BootId(1) for name in "abcd"}), 0.0)
    core.put(7, b"k", b"v", ttl_ms=0, consistency_one=False, version=None, deadline=1.0, now=0.0)
    clocks = core.take().requests
    for asked in clocks:
        core.receive(
            RingResponseReceived(
                asked.token, MultiWriteResponse(ReplicaCode.OK, log.state.revision, 1, b"")
            ),
            0.0,
        )
    ask = core.take().requests[0]
    log.propose("be")
    assert log.state.next[7]

    newer, codes = log.state.revision, bytes((ReplicaCode.NEWER_SLOT,))
    core.receive(
        RingResponseReceived(ask.token, MultiWriteResponse(ReplicaCode.OK, newer, 1, codes)), 0.1
    )
    again = next(ask for ask in core.take().requests if isinstance(ask.request, KeyWriteRequest))
    core.receive(
        RingResponseReceived(again.token, ReplicaResponse(ReplicaCode.NEWER_SLOT, newer, 1)), 0.1
    )
    core.receive(LiveMembersChanged({NodeId("a"): BootId(1)}), 0.1)
    core.receive(RingChanged(log.state.ring()), 0.1)

    ((_, result),) = core.take().done
    assert isinstance(result, UncertainError)


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_no_acknowledged_write_is_lost_and_reads_are_monotonic(seed: int) -> None:
    """At most one process dies between two fault-free periods."""
    sim = Simulation(seed, 5)
    chance = random.Random(seed)
    sim.run(4.0)

    def user(number: int) -> None:
        key = b"k%d" % chance.randrange(4)
        kind = chance.choice(["get", "get", "put", "put", "delete"])
        sim.do(number, kind, key, len(sim.history))
        atomic = b"a%d" % chance.randrange(2)
        known = (o.result for o in reversed(sim.history) if o.key == atomic)
        condition = Version(next((v for v in known if isinstance(v, int)), 0))
        if chance.random() < 0.5:
            sim.do(number, "put", atomic, len(sim.history), condition=condition)
        else:
            sim.do(number, "get", atomic)
        sim.at(sim.now + 0.2 * chance.random(), lambda: user(number))

    for number in range(5):
        sim.at(sim.now, lambda number=number: user(number))  # type: ignore[misc]
    for _ in range(2):
        victim = chance.randrange(5)
        match chance.randrange(3):
            case 0:
                sim.crash(victim)
                sim.run(sim.now + 8.0 * chance.random())
                sim.start(victim)
            case 1:
                sim.split(sorted({victim, chance.randrange(5)}))
                sim.run(sim.now + 10.0 * chance.random())
                sim.heal()
            case _:
                sim.nodes[victim].participates ^= True
                sim.run(sim.now + 3.0)
        sim.run(sim.now + 8.0)
        sim.check()
    sim.run(sim.now + 10.0)

    assert find_violations(sim.history) == []
    assert sum(isinstance(o.result, int) for o in sim.history) > 100


def users(
    sim: Simulation,
    chance: random.Random,
    *,
    keys: int = 4,
    lefts: Sequence[int] = (0,),
    cancels: bool = False,
    one: bool = False,
) -> Callable[[], None]:
    """Run random client operations on every node, and return a function that stops them."""
    runs = [True]

    def user(number: int) -> None:
        if not runs[0]:
            return
        key = b"k%d" % chance.randrange(keys)
        kind = chance.choice(["get", "get", "put", "put", "delete"])
        left = chance.choice(lefts)
        did = [sim.do(number, kind, key, len(sim.history), left=left)]
        if one:
            sim.do(number, "get", key, one=True)
        atomic = b"a%d" % chance.randrange(2)
        known = [o for o in sim.history[-200:] if o.key == atomic and isinstance(o.result, int)]
        condition = Version(known[-1].result if known else 0)  # type: ignore[arg-type]
        if chance.random() < 0.5:
            value = len(sim.history)
            did.append(sim.do(number, "put", atomic, value, condition=condition, left=left))
        else:
            did.append(sim.do(number, "get", atomic))
        for operation in did:
            if cancels and operation is not None and chance.random() < 0.4:
                sim.at(sim.now + 0.05 * chance.random() ** 3, operation.cancel)
        sim.at(sim.now + 0.2 * chance.random(), lambda: user(number))

    for number in range(len(sim.nodes)):
        sim.at(sim.now, lambda number=number: user(number))  # type: ignore[misc]

    def stop() -> None:
        runs[0] = False

    return stop


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_cancelled_operations_leave_no_state_and_lose_no_write(seed: int) -> None:
    sim = Simulation(seed, 5)
    chance = random.Random(seed)
    sim.run(4.0)
    stop = users(sim, chance, cancels=True)
    inject_faults(sim, chance, 3)

    stop()
    sim.fault_free, sim.loss = True, 0.0
    sim.run(sim.now + 15.0)

    assert find_violations(sim.history) == []
    assert any(o.ended == inf for o in sim.history)
    for _ in range(3):
        if sim.leftovers():  # A comparison may be in progress.
            sim.run(sim.now + 0.5)
    assert sim.leftovers() == []


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_no_read_returns_an_expired_value(seed: int) -> None:
    sim = Simulation(seed, 5)
    sim.late = 0.0
    chance = random.Random(seed)
    sim.run(4.0)
    users(sim, chance, lefts=(0, 200, 1000, 5000), one=True)
    inject_faults(sim, chance, 3)

    assert find_expiry_violations(sim.history) == []
    assert find_violations([o for o in sim.history if not o.one]) == []
    ended = [o for o in sim.history if o.kind == "get" and isinstance(o.result, bytes)]
    assert sum(value(o.result) is None for o in ended) > 100


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_writes_are_lost_only_with_a_majority_of_owners(seed: int) -> None:
    sim = Simulation(seed, 6)
    chance = random.Random(seed)
    sim.run(4.0)
    users(sim, chance)
    for _ in range(4):
        victims = chance.sample(range(6), chance.choice([1, 2, 2, 3]))
        for victim in victims:
            sim.crash(victim)
            sim.run(sim.now + 0.3 * chance.random())
        sim.run(sim.now + 3.0 * chance.random())
        for victim in victims:
            sim.start(victim)
        sim.run(sim.now + 12.0)
        sim.check()

    assert sim.losses
    assert find_violations(sim.history, sim.losses) == []


@pytest.mark.guarantee("ttls-durability-and-memory", "Deleted values")
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_late_messages_resurrect_no_deleted_key_after_a_purge(seed: int) -> None:
    """Tombstones are purged immediately, messages are up to 2 s late, and outages last even
    longer.
    """
    brief = replace(SETTINGS, tombstone_window=0.05, compare_interval=1.0)
    sim = Simulation(seed, 5, settings=brief)
    sim.late = 0.1
    chance = random.Random(seed)
    sim.run(4.0)
    # Use many keys, because a late write is harmful only if no other write follows the delete.
    stop = users(sim, chance, keys=50, lefts=(0, 200))
    inject_faults(sim, chance, 2)
    stop()
    sim.run(sim.now + 10.0)

    assert find_violations(sim.history) == []


@pytest.mark.slow
@pytest.mark.seeds(1)
def test_tombstones_of_deleted_keys_are_purged_everywhere(seed: int) -> None:
    brief = replace(SETTINGS, tombstone_window=0.1, compare_interval=1.0)
    sim = Simulation(seed, 5, settings=brief)
    chance = random.Random(seed)
    sim.run(4.0)
    keys = [b"d%d" % n for n in range(40)]
    for n, key in enumerate(keys):
        sim.do(n % 5, "put", key, n)
    sim.run(sim.now + 3.0)
    deleted = {key: sim.do(n % 5, "delete", key) for n, key in enumerate(keys)}
    sim.run(sim.now + 1.0)
    stop = users(sim, chance)
    inject_faults(sim, chance)
    stop()
    sim.fault_free, sim.loss = True, 0.0
    sim.run(sim.now + 20.0)

    removed = [key for key, done in deleted.items() if done and isinstance(done.result, int)]
    assert len(removed) > 20
    for key in removed:
        assert value(done(sim, sim.do(chance.randrange(5), "get", key))) is None
        assert sim.entries(key) == [None] * 3


@pytest.mark.guarantee("ttls-durability-and-memory", "Deleted values")
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_node_offline_for_longer_than_tombstones_last_resurrects_no_deleted_key(seed: int) -> None:
    brief = replace(SETTINGS, tombstone_window=4.0, compare_interval=1.0)
    sim = Simulation(seed, 5, fault_free=True, settings=brief)
    sim.run(4.0)
    keys = [b"d%d" % n for n in range(40)]
    for n, key in enumerate(keys):
        sim.do(n % 5, "put", key, n)
    sim.run(sim.now + 2.0)
    sim.split([4])
    sim.run(sim.now + 6.0)
    for n, key in enumerate(keys[:20]):
        sim.do(n % 4, "delete", key)
    sim.run(sim.now + 12.0)
    assert [sim.entries(key) for key in keys[:20]] == [[None] * 3] * 20

    sim.heal()
    reads: list[tuple[int, Operation | None]] = []
    while len(reads) < 2000:
        reads += [(n, sim.do(len(reads) % 5, "get", key)) for n, key in enumerate(keys)]
        sim.run(sim.now + 0.3)
    sim.run(sim.now + 3.0)

    assert any(sim.nodes[4].owner in sim.states[-1].current[slot] for slot in range(1024))
    for n, read in reads:
        assert read is not None
        if not isinstance(read.result, MicroosError):
            assert value(read.result) == (None if n < 20 else n)
    for n, key in enumerate(keys):
        assert [value(entry) for entry in sim.entries(key)] == [None if n < 20 else n] * 3
