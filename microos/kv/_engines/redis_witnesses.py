"""Names a key in each hash slot of a Redis Cluster, which is lost if the slot's data is.

A bucket's keys are spread over all shards, but its marker (`markers.py`) is on only one. A key per
shard wouldn't do either: a shard that resharding has added lacks it, just like one that has been
emptied. A slot's witness, however, goes wherever the slot's other keys go.

All buckets under a prefix share the witnesses, so a new bucket writes the missing ones again. That
must not hide a loss from the others. So the value of a witness is a random token, and each marker
lists the tokens that the witnesses had when its bucket was first used.

Source: the Redis Cluster specification, "Key distribution model" and "Hash tags".
"""

from binascii import crc_hqx
from itertools import count

from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

_BUCKET = b"microos.slots:"


def slot_probes(prefix: bytes) -> tuple[bytes, ...]:
    """Return a key that never exists for each slot that the keys under `prefix` can be in."""
    start = prefix + b"microos.absent:"
    return tuple(start + name for name in witness_names(start)) or (start,)


def witness_names(prefix: bytes) -> tuple[bytes, ...]:
    """Return the name of each slot's witness, or none if all keys under `prefix` share a slot.

    It ends with the lowest number that puts it into that slot.
    """
    if key_slot(prefix + b"0") == key_slot(prefix + b"1"):  # The prefix has a hash tag.
        return ()
    start = crc_hqx(prefix + _BUCKET, 0)
    numbers: dict[int, int] = {}
    for number in count():
        numbers.setdefault(crc_hqx(b"%d" % number, start) % REDIS_CLUSTER_HASH_SLOTS, number)
        if len(numbers) == REDIS_CLUSTER_HASH_SLOTS:
            break
    return tuple(b"%b%d" % (_BUCKET, number) for _, number in sorted(numbers.items()))
