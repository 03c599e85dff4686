"""A sharded store on `microos.ring`, which gains a server and then loses a whole zone.

pip install .
python examples/ring_shards.py

Each server is a dictionary here. It could as well be a memcached process or a directory.
"""

from collections import defaultdict

from microos.ring import NodeId, RingMember, placement_table, seed_of, slot_of

REPLICAS = 2
KEYS = [f"user:{number}" for number in range(10_000)]
SEED = seed_of("profiles")


class Store:
    """Keeps each key on the owners of its slot."""

    def __init__(self, members: list[RingMember]) -> None:
        self.table = placement_table(members, REPLICAS)
        self.shards: dict[tuple[NodeId, int], dict[str, str]] = defaultdict(dict)
        """The keys and values that each server has for each slot."""
        self.down: set[NodeId] = set()

    def put(self, key: str, value: str) -> None:
        slot = slot_of(SEED, key.encode())
        for owner in self.live_owners(slot):
            self.shards[owner, slot][key] = value

    def get(self, key: str) -> str | None:
        slot = slot_of(SEED, key.encode())
        owner = self.live_owners(slot)[0]
        return self.shards[owner, slot].get(key)

    def live_owners(self, slot: int) -> list[NodeId]:
        owners = [owner for owner in self.table[slot] if owner not in self.down]
        if not owners:
            raise ConnectionError(f"every owner of slot {slot} is down")
        return owners

    def rebalance(self, members: list[RingMember]) -> int:
        """Move each slot to its owners among `members`, and return the number of keys copied."""
        table = placement_table(members, REPLICAS)
        copied = 0
        for slot, new_owners in enumerate(table):
            old_owners = self.table[slot]
            source = self.shards[self.live_owners(slot)[0], slot]
            for owner in set(new_owners) - set(old_owners):
                self.shards[owner, slot] = source.copy()
                copied += len(source)
            for owner in set(old_owners) - set(new_owners):
                self.shards.pop((owner, slot), None)
        self.table = table
        return copied


def report(event: str, store: Store) -> None:
    readable = sum(store.get(key) == key.upper() for key in KEYS)
    counts: dict[NodeId, int] = defaultdict(int)
    for (owner, _), shard in sorted(store.shards.items()):
        counts[owner] += len(shard)
    print(f"{event}: {readable} keys are readable, {dict(counts)}")


def main() -> None:
    members = [
        RingMember(NodeId(f"{zone}{number}"), zone=zone) for zone in "abc" for number in (1, 2)
    ]
    store = Store(members)
    for key in KEYS:
        store.put(key, key.upper())
    report("six servers", store)

    # With `hash(key) % len(members)`, most keys would move now.
    members.append(RingMember(NodeId("c3"), zone="c"))
    copied = store.rebalance(members)
    report(f"c3 joined, and {copied / (REPLICAS * len(KEYS)):.0%} of the replicas moved", store)

    # No slot has both of its replicas in one zone.
    store.down = {member.node_id for member in members if member.zone == "a"}
    report("zone a is down", store)

    store.rebalance([member for member in members if member.node_id not in store.down])
    report("zone a is replaced", store)


if __name__ == "__main__":
    main()
