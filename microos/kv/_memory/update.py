"""The read and write steps of an atomic update on the ring.

Updates from different nodes are serialized at the key's coordinator. The coordinator queues each
update's read behind earlier updates. After serving the read, it delays other conditional writes to
the key until the corresponding write arrives (`ring/conditional_write.py`).

Threads: one at a time, whichever runs the update's data path.
"""

from contextlib import suppress
from math import inf

import msgspec

from microos._base.types import Version
from microos.errors import MicroosError
from microos.kv._memory.coordinator import StoreCoordinator
from microos.ring.conditional_write import UPDATE_HOLD
from microos.ring.core import StoreCore
from microos.ring.entry import expiry_of, is_tombstone, value_of, version_to_int, visible_version_of


def write_of_update(before: bytes | None, after: bytes) -> tuple[bytes | None, int, Version, bool]:
    """Return the conditional write that replaces the entry `before` with `after`.

    Returns:
        The value or None to delete the key, the TTL in ms, the version that the key must still
        have, and whether to keep its expiry instead of using that TTL.
    """
    value = None if is_tombstone(after) else value_of(after)
    ttl_ms = expiry_of(after)
    if before is None or is_tombstone(before):
        return value, ttl_ms, Version(0), False  # The key must still be absent.
    # Rewriting an unchanged TTL would extend it by the time that the update took.
    keeps_expiry = value is not None and ttl_ms == expiry_of(before)
    return value, ttl_ms, version_to_int(visible_version_of(before)), keeps_expiry


class RingUpdateTarget(msgspec.Struct, frozen=True):
    """Adapts one key to the `UpdateCombiner`, with its entry as state."""

    coordinator: StoreCoordinator
    """What runs the operations on this data path, as opposed to the key's coordinator."""
    span_name: str
    slot: int
    name: bytes
    flags: int

    async def read(self, deadline: float) -> bytes | None:
        def begin(core: StoreCore, now: float) -> int:
            return core.begin_update(self.slot, self.name, deadline=deadline, now=now)

        entry = await self.coordinator.run(self.span_name, begin, deadline)
        assert entry is None or isinstance(entry, bytes)
        return entry

    async def write(self, before: bytes | None, after: bytes | None, deadline: float) -> None:
        """Store the entry `after`, unless the key has changed since `before` was read."""
        assert after is not None
        value, ttl_ms, condition, keeps_expiry = write_of_update(before, after)

        def begin(core: StoreCore, now: float) -> int:
            return core.write_if(
                self.slot,
                self.name,
                value,
                ttl_ms=ttl_ms,
                condition=condition,
                deadline=deadline,
                now=now,
                is_update=True,
                keeps_expiry=keeps_expiry,
                flags=self.flags,
            )

        await self.coordinator.run(self.span_name, begin, deadline, len(value or b""))

    async def confirm(self, before: bytes | None, deadline: float) -> None:
        """Do nothing, because `read` is never stale."""

    async def release(self) -> None:
        def begin(core: StoreCore, now: float) -> int:
            return core.end_update(self.slot, self.name, deadline=now + UPDATE_HOLD, now=now)

        with suppress(MicroosError):  # If this fails, the reservation simply times out.
            await self.coordinator.run(self.span_name, begin, inf)
