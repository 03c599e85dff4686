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
        value = None if is_tombstone(after) else value_of(after)
        ttl_ms = expiry_of(after)
        if before is None or is_tombstone(before):
            condition = Version(0)  # The key must still be absent.
            keeps_expiry = False
        else:
            condition = version_to_int(visible_version_of(before))
            # Rewriting an unchanged TTL would extend it by the time that the update took.
            keeps_expiry = value is not None and ttl_ms == expiry_of(before)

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
