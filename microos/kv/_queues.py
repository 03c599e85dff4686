"""Small queues of expiring messages in a bucket, which any node can write to and read from.

    NAME      ─▶ [(ID, expiry time), …]   the index, which is changed atomically
    NAME/ID   ─▶ a message                a key of its own, because each may be as large as a value

Whoever removes an ID from the index owns that message, so it is delivered at most once. Every key
has a TTL, so a queue that nobody reads leaves nothing behind.
"""

from contextlib import aclosing

from microos._kernel.local.runtime import Runtime
from microos._kernel.writes.queue import never_refused
from microos.kv._kv import Kv

_Index = list[tuple[str, float]]


class _QueueFullError(Exception):
    """Aborts an update of the index."""


class BucketQueues:
    """The queues in one bucket. The methods run in the node's thread, and raise a bucket's errors.

    Args:
        expiry: Seconds after which an unread message is dropped.
    """

    def __init__(self, kv: Kv, runtime: Runtime, bucket: str, expiry: float) -> None:
        self._runtime = runtime
        self._expiry = expiry
        self._indexes = kv.bucket(bucket, _Index)
        self._messages = kv.bucket(bucket, bytes)

    async def put(self, name: str, message: bytes, capacity: int) -> bool:
        """Append a message, or return False if the queue holds `capacity` messages already."""
        message_id = self._runtime.entropy(12).hex()

        def append(index: _Index) -> _Index:
            now = self._runtime.clock.wall()
            live = [(other, expires_at) for other, expires_at in index if expires_at > now]
            if len(live) >= capacity:
                raise _QueueFullError
            return [*live, (message_id, now + self._expiry)]

        # Store the message first, or a reader could take its ID and find nothing.
        await self._messages.put(f"{name}/{message_id}", message, ttl=self._expiry)
        try:
            await self._indexes.update(name, append, initial=[], ttl=self._expiry)
        except _QueueFullError:
            await self._messages.delete(f"{name}/{message_id}")
            return False
        return True

    async def wait(self, name: str) -> None:
        """Wait until a queue isn't empty."""
        async with aclosing(self._indexes.watch(name)) as states:
            async for index in states:
                if index is not None and index.value:
                    return

    async def take(self, name: str) -> bytes | None:
        """Remove the oldest message. Return None if there is none, or if it has expired."""
        taken: _Index = []

        def pop(index: _Index) -> _Index:
            taken[:] = index[:1]  # After a conflict this runs again, and the last run counts.
            return index[1:]

        await self._indexes.update(name, pop, initial=[], ttl=self._expiry)
        if not taken:
            return None
        [(message_id, _)] = taken
        message = await self._messages.get(f"{name}/{message_id}")
        with never_refused():  # The message has left the index, so an error would lose it.
            await self._messages.delete(f"{name}/{message_id}")
        return message

    async def clear(self) -> None:
        """Empty all queues."""
        await self._messages.delete_many(await self._messages.list_keys())  # And the indexes.
