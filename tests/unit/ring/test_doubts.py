"""An uncertain update must not surface after a put or an expiry that it has overlooked."""

import pytest

from microos._base.encoding.codec import Decoder, encode
from microos._base.types import Version
from microos.errors import UncertainError
from microos.ring.effects import RingChanged, SendRingRequest
from microos.ring.entry import version_bytes
from microos.ring.messages import (
    MultiReadRequest,
    MultiReadResponse,
    PaxosAccept,
    PaxosPrepare,
    StoreTombstonesRequest,
)
from microos.ring.mirror import LoadedReplicas, SavedReplicas
from microos.ring.promises import SLOT_PROMISES_MAX
from microos.ring.replica import ABSTAINS, ABSTENTION_HEAD, Replica
from microos.ring.ring import SLOTS
from tests.unit.ring.cluster import Cluster
from tests.unit.ring.harness import NAME, Harness, asks_for_clock
from tests.unit.ring.log import Log, owner
from tests.unit.ring.simulation import value

FIRST, PUT, UPDATE = 1, 2, 3


class Migration(Cluster):
    """One slot of a, c and b, whose owners the test replaces. Node e is the client."""

    def __init__(self, ttl_ms: int = 0) -> None:
        super().__init__()
        self.log = Log().propose("abc")
        row = tuple(map(owner, "acb"))
        self.slot = next(slot for slot in range(SLOTS) if self["a"].order(slot) == row)
        for node in self.nodes.values():
            node.slot = self.slot
            node.core.check = lambda: None  # type: ignore[method-assign]  # It is slow.
        self.first = self.put(FIRST, ttl_ms=ttl_ms)

    def strand_a_put_and_an_update(self, data: int | None = PUT) -> None:
        """Leave the put on a alone, and the update on c alone, with a promise from b."""
        put = self["e"].put(None if data is None else encode(data), clocks=False)
        self.deliver(lambda sender, ask: asks_for_clock(ask) or ask.owner.node_id == "a")
        self.strand_an_update()
        assert isinstance(self["e"].done[put], UncertainError)

    def strand_an_update(self) -> None:
        self.wait(0.01)
        self["c"].up("bc")
        update = self["c"].write_if(Version(self.first), encode(UPDATE))
        self.deliver(lambda sender, ask: isinstance(ask.request, PaxosPrepare))
        self.wait(3.0)
        for node in self.nodes.values():
            while node.asks:
                node.silent(node.asks[0].owner.node_id)
        assert isinstance(self["c"].done[update], UncertainError)

    def raise_floor(self, name: str) -> None:
        """Have an owner make so many promises for other keys that it drops the oldest."""
        node = self[name]
        for number in range(SLOT_PROMISES_MAX + 1):
            stamp = node.core.stamps.next(node.now)
            key, ballot = b"b\0%d" % number, version_bytes(stamp, 1)
            prepare = PaxosPrepare(
                owner(name).boot, node.core.ring.revision, stamp, self.slot, key, ballot
            )
            node.core.replica.serve(prepare, node.now)

    def move_to(self, owners: str, *, up: str) -> None:
        """Complete a migration among the nodes that are up, without any Paxos round."""
        self.log.propose(owners)
        self.announce(up)
        for _ in range(30):
            self.deliver(lambda sender, ask: not is_round(ask))
            self.wait(0.25)
        assert all(self.slot in self[name].core.replica.ready for name in owners if name in up)
        self.log.settle()
        self.announce(up)

    def announce(self, up: str) -> None:
        ring = self.log.state.ring()
        for name in up:
            core = self[name].core
            self[name].up(up)
            core.receive(RingChanged(ring), self[name].now)
            fills = core.anti_entropy._fills  # The other slots would only take time.
            core.anti_entropy._fills = {slot: fills[slot] for slot in fills if slot == self.slot}

    def read(self, *, up: str) -> object:
        """Read the key from these nodes, before any round that they have started can finish."""
        self.announce(up + "e")
        number = self["e"].get()
        for _ in range(8):
            self.deliver(lambda sender, ask: sender == "e" or not is_round(ask))
            self.wait(0.05)
        return value(self["e"].done[number])

    def bring_back_c(self, *, up: str) -> None:
        self.announce(up)
        self.settle(lambda sender, ask: sender == "c" and not is_round(ask))
        assert self.slot in self["c"].core.replica.synced


def successor_of(node: Harness) -> Replica:
    """Return the replica that a graceful restart would leave."""
    replica = node.core.replica
    successor = Replica(replica.me, replica.store, replica.stamps)
    saved = Decoder(SavedReplicas)(encode(replica.describe_for_saving(node.now)))
    successor.loaded = LoadedReplicas(replica.store, saved)
    successor.change_ring(replica.ring)
    return successor


def is_round(ask: SendRingRequest) -> bool:
    return isinstance(ask.request, PaxosPrepare | PaxosAccept)


def left_in_doubt() -> Migration:
    cluster = Migration()
    cluster.strand_a_put_and_an_update()
    cluster.raise_floor("b")
    cluster.move_to("acd", up="abde")
    return cluster


@pytest.mark.parametrize("data", [PUT, None], ids=["put", "delete"])
@pytest.mark.parametrize("promise", ["open", "floor"])
def test_update_does_not_follow_a_write_that_it_overlooked(promise: str, data: int | None) -> None:
    cluster = Migration()
    cluster.strand_a_put_and_an_update(data)
    if promise == "floor":
        cluster.raise_floor("b")
    cluster.move_to("acd", up="abde")

    assert cluster.read(up="ad") == data
    cluster.bring_back_c(up="acd")

    assert cluster.read(up="cd") == data


def test_next_owner_inherits_a_doubt_although_its_sources_store_the_same_entry() -> None:
    cluster = left_in_doubt()
    cluster.move_to("bce", up="abde")

    assert cluster.read(up="b") == PUT
    cluster.bring_back_c(up="bce")

    assert cluster.read(up="c") == PUT


def test_entry_in_doubt_is_no_vote_in_any_read_even_after_a_restart() -> None:
    cluster = left_in_doubt()
    node, slot, ring = cluster["d"], cluster.slot, cluster.log.state.ring()
    replica = node.core.replica
    read = MultiReadRequest(replica.me.boot, ring.revision, 1, ((slot, NAME),), entries=0)

    for each in (replica, successor_of(node)):
        assert slot in each.synced
        assert each.peek(slot, NAME, ring.revision, node.now) is ABSTAINS
        response = each.serve(read, node.now)
        assert isinstance(response, MultiReadResponse)
        assert response.heads == (ABSTENTION_HEAD,)
        assert each.purge_status(slot, ring.revision) != 0


def test_doubt_ends_without_a_reader() -> None:
    cluster = left_in_doubt()
    assert cluster["d"].core.replica.promises.doubts

    for _ in range(3):
        cluster.settle()

    assert not cluster["d"].core.replica.promises.doubts
    cluster.served.clear()
    assert cluster.read(up="ad") == PUT
    assert cluster.count(PaxosPrepare) == 0


def test_key_on_which_the_sources_agree_needs_no_round() -> None:
    cluster = Migration()
    cluster.raise_floor("a")
    cluster.raise_floor("b")
    cluster.move_to("acd", up="abde")

    assert cluster.read(up="ad") == FIRST
    assert cluster.count(PaxosPrepare) == 0
    assert not any(node.asks for node in cluster.nodes.values())


@pytest.mark.parametrize("has_moved", [False, True])
def test_update_does_not_follow_an_expiry_once_its_promise_is_a_floor(has_moved: bool) -> None:
    cluster = Migration(ttl_ms=20_000)
    cluster.strand_an_update()
    cluster.raise_floor("b")
    if has_moved:
        cluster.move_to("acd", up="abde")
    cluster.wait(20.0)

    assert cluster.read(up="ad" if has_moved else "ab") is None
    cluster.bring_back_c(up="acd" if has_moved else "abc")

    assert cluster.read(up="ac") is None


def test_expiry_under_a_promise_stays_in_doubt_after_a_restart() -> None:
    cluster = Migration(ttl_ms=20_000)
    cluster.strand_an_update()
    node = cluster["b"]
    successor = successor_of(node)
    revision = successor.ring.revision

    assert value(successor.peek(cluster.slot, NAME, revision, node.now)) == FIRST
    assert successor.peek(cluster.slot, NAME, revision, node.now + 20.0) is ABSTAINS


def test_tombstone_is_not_purged_while_an_owner_has_its_possible_successor() -> None:
    cluster = Migration(ttl_ms=20_000)
    cluster.strand_an_update()
    cluster.wait(20.0)
    expired = cluster["a"].core.local_entry(cluster.slot, NAME)
    assert expired is not None
    revision = cluster["a"].core.ring.revision
    request = StoreTombstonesRequest(owner("c").boot, revision, 1, cluster.slot, ((NAME, expired),))

    assert cluster["c"].core.replica.serve(request, cluster["c"].now).code != 0
