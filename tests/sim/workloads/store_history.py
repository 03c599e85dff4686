"""The histories of store operations and calls, which both layers record and the checkers judge.

Each written value is the number of its operation. So a read shows which write it has found. An
operation without a definite result keeps an unknown outcome.
"""

from __future__ import annotations

import msgspec

from microos.errors import ConflictError, MicroosError, UnavailableError
from microos.ring.ring import seed_of, slot_of
from microos.ring.store import name_of
from tests.sim.swarm import Store

BUCKET = "sim"

SUFFICIENT_TIMEOUT = 0.5
"""In the quiet tail, every operation and call with at least this timeout must succeed [s]."""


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
    """Consistency level `one` instead of `quorum`."""
    condition: int | None = None
    """The version that the write requires; 0: no value may exist; None: no condition."""
    ttl_ms: int = 0
    """Time to live of the written value; 0: it does not expire."""
    for_update: bool = False
    """Reads only: the client replaces the value that it reads."""
    completes_update: bool = False
    """Writes only: the write replaces the value of a read `for_update`."""
    ended_ns: int | None = None
    """None: no result yet."""
    outcome: str = ""
    """`ok`, `conflict`, `unavailable` (no effect) or `uncertain`; empty: no result yet."""
    error: str = ""
    version: int = 0
    """The internal version that was written or found, which orders copies; 0: none."""
    shown: int = 0
    """The version that the user sees."""
    found: int | None = None
    """Reads only: the number of the operation that wrote the value."""
    is_gone: bool = False
    """Reads only: the key had no value, or a tombstone."""

    @property
    def slot(self) -> int:
        return place_of(self.key)[0]

    def fail(self, error: MicroosError) -> None:
        """Record the error with which the operation has ended."""
        self.outcome, self.error = outcome_of(error), f"{type(error).__name__}: {error}"
        if isinstance(error, ConflictError):
            found = error.facts.get("version", 0)
            assert isinstance(found, int)
            self.shown = found


class CallOperation(msgspec.Struct):
    """A call in the history."""

    number: int
    caller: str
    """Node and boot."""
    callee: str
    """The called node; empty if the router selects the instance."""
    begun_ns: int
    timeout: float
    cancelled: bool = False
    ended_ns: int | None = None
    outcome: str = ""
    """`ok`, `unavailable`, `uncertain` or `refused`; empty: no result yet."""
    error: str = ""
    begun: int = 0
    """How often a handler has started for this call."""
    begun_max: int = 1
    """How often a handler may start for this call; above 1 only if it is idempotent."""


def outcome_of(error: MicroosError) -> str:
    """Return what an error says about the effect of an operation."""
    if isinstance(error, ConflictError):
        return "conflict"
    return "unavailable" if isinstance(error, UnavailableError) else "uncertain"


def place_of(key: bytes) -> tuple[int, bytes]:
    """Return the slot and the internal name of a key."""
    return slot_of(seed_of(BUCKET), key), name_of(BUCKET, key)


def keys_of(store: Store) -> list[bytes]:
    """Return all keys that the workload of a world uses."""
    return [b"%c%d" % (kind, n) for kind in b"pao" for n in range(store.keys)]
