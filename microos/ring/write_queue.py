"""The queues in which a coordinator runs each key's conditional writes, one at a time.

Paxos would be safe without them, but concurrent operations on one key would keep preempting each
other's ballots (`conditional_write.py`). Only the operation at the front of a queue is running.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from collections import deque
from collections.abc import Callable, KeysView

from microos.ring.conditional_write import ConditionalWrite

_Key = tuple[int, bytes]
"""A key's slot and name."""


class ConditionalWriteQueues:
    """A queue of conditional operations for each key that has any.

    Args:
        begin: Starts an operation that has moved up to the front of its queue.
    """

    def __init__(self, begin: Callable[[ConditionalWrite], None]) -> None:
        self._begin = begin
        self._queues: dict[_Key, deque[ConditionalWrite]] = {}
        self._keys: dict[int, _Key] = {}
        """The key of each queued operation, by operation number."""
        self._ready_keys: deque[_Key] = deque()
        """The keys whose next operation is ready to start."""

    def __len__(self) -> int:
        """Return the number of keys that have a queue."""
        return len(self._queues)

    @property
    def numbers(self) -> KeysView[int]:
        """The numbers of all queued operations, including the running ones."""
        return self._keys.keys()

    def names(self) -> list[bytes]:
        """Return the names of the keys that have a queue."""
        return [name for _, name in self._queues]

    def front(self, slot: int, name: bytes) -> ConditionalWrite | None:
        """Return the key's running operation, if it has one."""
        queue = self._queues.get((slot, name))
        return queue[0] if queue else None

    def waiting(self, slot: int, name: bytes) -> list[ConditionalWrite]:
        """Return the operations behind the key's running one."""
        return list(self._queues[slot, name])[1:]

    def append(self, operation: ConditionalWrite) -> bool:
        """Queue an operation. Return True if it is the only one, and the caller must start it."""
        key = (operation.slot, operation.name)
        self._keys[operation.number] = key
        queue = self._queues.setdefault(key, deque())
        queue.append(operation)
        return len(queue) == 1

    def insert_next(self, operation: ConditionalWrite) -> None:
        """Queue an operation directly behind the key's running one."""
        key = (operation.slot, operation.name)
        self._keys[operation.number] = key
        self._queues[key].insert(1, operation)

    def remove(self, number: int) -> None:
        """Remove an operation if it is queued and, if it was running, start its successor."""
        key = self._keys.pop(number, None)
        if key is None:
            return
        queue = self._queues[key]
        position = next(index for index, queued in enumerate(queue) if queued.number == number)
        del queue[position]
        if not queue:
            del self._queues[key]
        elif position == 0:
            self._begin_next(key)

    def _begin_next(self, key: _Key) -> None:
        # An operation can finish as soon as it begins, for example if the other owners are down,
        # which brings us back here. Recursing through a long queue would overflow the stack, so
        # only the outermost call starts operations. A key stays in `_ready_keys` until its
        # operation has begun, which is how a nested call can tell that it is one.
        self._ready_keys.append(key)
        if len(self._ready_keys) > 1:
            return
        while self._ready_keys:
            queue = self._queues[self._ready_keys[0]]
            self._begin(queue[0])
            self._ready_keys.popleft()

    def check(self) -> None:
        """Assert all invariants."""
        assert not self._ready_keys
        assert all(self._queues.values())
        keys = {queued.number: key for key, queue in self._queues.items() for queued in queue}
        assert keys == self._keys
