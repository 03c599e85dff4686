"""The history of KV operations and calls, which both layers record for the checkers.

Each write stores its own operation number, so a read identifies the write that it observed. An
operation without a definite result has an unknown outcome.
"""

import msgspec

from microos.errors import ConflictError, MicroosError, RejectedError, UnavailableError
from microos.ring.entry import name_of
from microos.ring.ring import seed_of, slot_of
from tests.support.simulator.swarm import StoreWorkloadConfig

BUCKET = "sim"

SUFFICIENT_TIMEOUT = 0.5
"""In the quiet tail, any operation with a timeout of at least this many seconds must succeed."""


class KvOperation(msgspec.Struct):
    """A store operation in the history."""

    number: int
    kind: str
    """`get`, `put`, `delete`."""
    key: bytes
    client: str
    begun_ns: int
    timeout: float
    one: bool = False
    """Whether the consistency level is `one` rather than `quorum`."""
    condition: int | None = None
    """The version that the write requires: 0 if the key must be absent, None if unconditional."""
    ttl_ms: int = 0
    """TTL of the written value, or 0 if it never expires."""
    for_update: bool = False
    """For reads, whether the client goes on to replace the value."""
    completes_update: bool = False
    """For writes, whether this replaces the value of a `for_update` read."""
    ended_ns: int | None = None
    """None while there is no result."""
    outcome: str = ""
    """`ok`, `conflict`, `unavailable` (no effect) or `uncertain`. Empty while there is no
    result.
    """
    error: str = ""
    version: int = 0
    """The internal version written or read, which orders replicas, or 0 if there is none."""
    visible_version: int = 0
    """The version that the user sees."""
    found: int | None = None
    """For reads, the number of the operation that wrote the value."""
    is_absent: bool = False
    """For reads, whether the key was absent or had a tombstone."""

    @property
    def slot(self) -> int:
        return place_of(self.key)[0]

    def fail(self, error: MicroosError) -> None:
        """Record the error that the operation failed with."""
        self.outcome, self.error = outcome_of(error), f"{type(error).__name__}: {error}"
        if isinstance(error, ConflictError):
            found = error.facts.get("version", 0)
            assert isinstance(found, int)
            self.visible_version = found


class CallOperation(msgspec.Struct):
    """A call in the history."""

    number: int
    caller: str
    """The calling node and its boot."""
    callee: str
    """The target node, or empty if the router selects the instance."""
    begun_ns: int
    timeout: float
    cancelled: bool = False
    ended_ns: int | None = None
    outcome: str = ""
    """`ok`, `unavailable`, `uncertain` or `rejected`. Empty while there is no result."""
    error: str = ""
    begun: int = 0
    """How many times a handler has started for this call."""
    begun_max: int = 1
    """How many times a handler may start, which exceeds 1 only for idempotent calls."""


def outcome_of(error: MicroosError) -> str:
    """Classify an error by what it implies about the operation's effect."""
    if isinstance(error, ConflictError):
        return "conflict"
    return "unavailable" if isinstance(error, UnavailableError | RejectedError) else "uncertain"


def place_of(key: bytes) -> tuple[int, bytes]:
    """Return the slot and the internal name of a key."""
    return slot_of(seed_of(BUCKET), key), name_of(BUCKET, key)


def keys_of(store: StoreWorkloadConfig) -> list[bytes]:
    """Return all keys that the workload of a run uses."""
    return [b"%c%d" % (kind, n) for kind in b"pamo" for n in range(store.keys)]
