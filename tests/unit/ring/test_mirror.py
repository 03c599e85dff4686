"""A mirror gives back the store that it was made from, however that changed during the copy."""

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from microos.ring import mirror
from microos.ring.entry import (
    EVICTABLE,
    name_of,
    pack_entry,
    slot_of_name,
    tombstone,
    version_bytes,
)
from microos.ring.messages import KeyWriteRequest, ReplicaCode
from microos.ring.replica import ABSTAINS
from microos.ring.store import EntryStore
from tests.unit.ring.harness import NAME, Harness, entry

NAMES = [name_of("bucket", b"%d" % number) for number in range(6)]
ACTIONS = st.lists(
    st.tuples(st.sampled_from(["put", "delete", "purge", "copy"]), st.sampled_from(NAMES))
)


@given(before=ACTIONS, during=ACTIONS)
def test_a_copy_and_the_changes_add_up_to_the_store(
    before: list[tuple[str, bytes]], during: list[tuple[str, bytes]]
) -> None:
    store = EntryStore(2**20)
    table: dict[bytes, bytes | None] = {}
    batches = mirror.contents_of(store)

    with patch.object(mirror, "BATCH_NAMES", 2):
        for stamp, (action, name) in enumerate(before + during, start=1):
            if stamp > len(before):
                store.unpublished = {}
            slot = slot_of_name(name)
            version = version_bytes(stamp, 0)
            if action == "put":
                store.apply(slot, name, pack_entry(version, expiry=0, flags=0, value=name))
            elif action == "delete":
                store.apply(slot, name, tombstone(version))
            elif action == "purge":
                store.purge(slot, store.old_tombstones(slot, version))
            if store.unpublished is not None:
                table.update(next(batches, {}) if action == "copy" else mirror.changes_in(store))
        for batch in batches:
            table.update(batch)

    restored = EntryStore(2**20)
    contents = {name: value for name, value in table.items() if value is not None}
    list(mirror.fill(restored, contents, owner_now=0.0, now=0.0))
    restored.check()
    for slot in map(slot_of_name, NAMES):
        assert restored.entries_by_name(slot) == store.entries_by_name(slot)
        assert restored.gc_watermark(slot) == store.gc_watermark(slot)


def test_only_cached_values_give_way_to_a_lower_limit() -> None:
    contents = {
        name_of(bucket, b"%d" % number): pack_entry(
            version_bytes(1, 0), expiry=0, flags=flags, value=bytes(100_000)
        )
        for bucket, flags in [("pages", EVICTABLE), ("sessions", 0)]
        for number in range(20)
    }
    store = EntryStore(2**20)

    list(mirror.fill(store, contents, owner_now=0.0, now=0.0))

    assert (store.count_values(b"pages"), store.count_values(b"sessions")) == (0, 20)


def write(harness: Harness, stamp: int) -> int:
    replica = harness.core.replica
    request = KeyWriteRequest(replica.me.boot, 1, stamp, harness.slot, NAME, entry(stamp))
    return replica.serve(request, harness.now).code


def test_a_frozen_replica_acknowledges_no_write() -> None:
    harness = Harness("a")
    replica = harness.core.replica
    assert write(harness, 1) == ReplicaCode.OK

    replica.is_frozen = True

    assert write(harness, 2) != ReplicaCode.OK
    # The node's own writes bypass `serve`.
    assert replica.write_entry(harness.slot, NAME, entry(3), harness.now)


def test_other_threads_see_a_change_only_once_it_is_published() -> None:
    harness = Harness("a")
    replica = harness.core.replica
    replica.store.unpublished = {}

    write(harness, 1)

    assert replica.peek(harness.slot, NAME, 1, harness.now) is ABSTAINS
    replica.store.unpublished.clear()
    assert replica.peek(harness.slot, NAME, 1, harness.now) == entry(1)


def test_one_owner_among_several_is_not_the_sole_owner() -> None:
    """Another owner may have been the only one to store a delete at level `one`."""
    assert mirror.only_current_owner(Harness("a").core.ring) is None
