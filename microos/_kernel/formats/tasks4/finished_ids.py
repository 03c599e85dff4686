"""The IDs and outcomes of finished tasks whose records had to make room, in formats 3 and 4."""

from hashlib import blake2b
from math import ceil, inf
from struct import Struct

import msgspec

from microos.errors import RemoteProtocolError

BUCKETS = 4096

NAMES_MAX = 1 << 16
"""The number of functions that the entries can refer to."""

DIGEST_SIZE = 16

_entry = Struct("<16sH?I")
"""The hash of a key, its function's number, whether it succeeded, and when it finished."""

_bucket_number = Struct("<H")


class FinishedIdsState(msgspec.Struct, array_like=True):
    buckets: dict[int, bytearray] = {}
    order: bytearray = msgspec.field(default_factory=bytearray)
    names: list[str] = []
    uses: list[int] = []
    """The number of entries that refer to each name. A name without any may be overwritten."""


class FinishedIds:
    """A queue of finished tasks that can be searched by key."""

    def __init__(self, state: FinishedIdsState) -> None:
        self.state = state
        stored = sum(map(len, state.buckets.values()))
        if stored != len(self) * _entry.size or len(state.names) != len(state.uses):
            raise RemoteProtocolError("malformed table of finished tasks: the sizes don't match")
        self.numbers = {
            name: number for number, name in enumerate(state.names) if state.uses[number]
        }
        """The number of each function that has entries."""

    def __len__(self) -> int:
        return len(self.state.order) // _bucket_number.size

    def find(self, key: str) -> tuple[str, bool] | None:
        """Return a task's function and whether it succeeded, or None if it is unknown."""
        location = self._locate(key)
        if location is None:
            return None
        bucket, offset = location
        _, number, has_succeeded, _ = _entry.unpack_from(bucket, offset)
        return self.state.names[number], has_succeeded

    def add(self, key: str, name: str, has_succeeded: bool, time: float) -> bool:
        """Remember a task, or return False if there are too many different functions."""
        state = self.state
        number = self._number_for(name)
        if number is None:
            return False
        state.uses[number] += 1
        digest, bucket_number = _hash(key)
        bucket = state.buckets.setdefault(bucket_number, bytearray())
        bucket += _entry.pack(digest, number, has_succeeded, min(ceil(time), 0xFFFFFFFF))
        state.order += _bucket_number.pack(bucket_number)
        return True

    def erase(self, key: str) -> None:
        """Make a key unknown. Its entry keeps its place, because `order` counts on it."""
        if (location := self._locate(key)) is not None:
            bucket, offset = location
            bucket[offset : offset + DIGEST_SIZE] = bytes(DIGEST_SIZE)

    @property
    def oldest_time(self) -> float:
        """When the task of the oldest entry finished, or infinity if there is none."""
        if not self.state.order:
            return inf
        (bucket_number,) = _bucket_number.unpack_from(self.state.order)
        *_, finished_at = _entry.unpack_from(self.state.buckets[bucket_number])
        return float(finished_at)

    def remove_oldest(self) -> None:
        state = self.state
        (bucket_number,) = _bucket_number.unpack_from(state.order)
        del state.order[: _bucket_number.size]
        bucket = state.buckets[bucket_number]
        _, number, _, _ = _entry.unpack_from(bucket)
        del bucket[: _entry.size]
        if not bucket:
            del state.buckets[bucket_number]
        state.uses[number] -= 1
        if not state.uses[number]:
            del self.numbers[state.names[number]]

    def _number_for(self, name: str) -> int | None:
        """Return a function's number, assigning it the lowest unused one if it has none."""
        state = self.state
        if name in self.numbers:
            return self.numbers[name]
        if len(self.numbers) == NAMES_MAX:
            return None
        if len(self.numbers) == len(state.names):
            state.names.append(name)
            state.uses.append(0)
        number = state.uses.index(0)
        state.names[number] = name
        self.numbers[name] = number
        return number

    def _locate(self, key: str) -> tuple[bytearray, int] | None:
        """Return the bucket that holds a key's entry, and the entry's offset in it."""
        if not self.state.order:
            return None
        digest, bucket_number = _hash(key)
        bucket = self.state.buckets.get(bucket_number)
        if bucket is None:
            return None
        offset = bucket.find(digest)
        while offset > 0 and offset % _entry.size:  # The match straddles two entries.
            offset = bucket.find(digest, offset + 1)
        return None if offset < 0 else (bucket, offset)


def _hash(key: str) -> tuple[bytes, int]:
    digest = blake2b(key.encode(), digest_size=DIGEST_SIZE).digest()
    return digest, _bucket_number.unpack_from(digest)[0] % BUCKETS
