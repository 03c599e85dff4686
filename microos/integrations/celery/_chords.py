"""What is stored about a chord, in the Raft log, until its body has been sent.

    GROUP             its size, and who is starting its body
    GROUP/parts/ID    the position and the outcome of each part that has finished
    GROUP/shape       the IDs of its parts as nested lists, if its header has groups within it

The body must start once, after all parts have finished. A part stores itself, which is its only
commit, and then counts the parts. All of this is linearizable, so of any that finish at the same
time, the last to count sees the others. One that runs twice has one key, and so counts once.

Several parts may find that they are complete, and the one that enters itself as the starter sends
the body. Every step is safe to repeat, so a task that dies, or is restored from a backup, simply
begins again. No step reads a task's result, which may have been evicted or lost by then.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Any

import msgspec
from celery.result import ResultSet
from msgspec.structs import replace

from microos.errors import ConflictError, LimitError
from microos.integrations.celery._cluster import RETENTION, logger, with_node

BUCKET = "microos.celery.chords"

ADVICE = (
    "send it again once other chords have finished, and let their parts return keys rather than "
    "large values"
)

NOBODY = "-" * 32
"""As long as a `starter_tag`, so that a chord can end while the bucket is full."""


class Head(msgspec.Struct, array_like=True):
    size: int | None = None
    """The number of parts, which Celery only knows just before it sends the last one."""
    added: frozenset[str] = frozenset()
    """The IDs of the further parts that tasks have added with `add_to_chord`."""
    starter: str = NOBODY
    """The `starter_tag` of the task that is starting the body, in any of its attempts."""
    is_abandoned: bool = False
    """Whether the chord has failed for lack of room, so that its remaining parts aren't kept."""


class Part(msgspec.Struct, array_like=True):
    position: float
    outcome: bytes
    """The state and the result, in the application's serializer."""


def starter_tag(group: str, task_id: str) -> str:
    return sha256(f"{group}/{task_id}".encode()).hexdigest()[:32]


def shape_of(results: Any) -> list[Any]:
    return [shape_of(each.results) if isinstance(each, ResultSet) else each.id for each in results]


def _group_of(key: str) -> str:
    return key.partition("/parts/")[0].removesuffix("/shape")


class Chord:
    """The keys of one chord, which are kept for `RETENTION` unless their room is needed.

    Args:
        expires: Celery's `result_expires` in seconds, or 0. A chord is kept for at least that long.
    """

    def __init__(self, group: str, expires: float = 0) -> None:
        self._group = group
        self._parts = f"{group}/parts/"
        self._shape = f"{group}/shape"
        self._expiry = expires
        self._ttl = max(RETENTION, expires)

    def _use(self, kind: Any, operation: Callable[[Any], Any]) -> Any:
        while True:
            try:
                return with_node(lambda node: operation(self._bucket(node, kind)))
            except LimitError as error:
                if error.reason != "quota":
                    raise
                if not (self._expiry and with_node(self._drop_expired_chords)):
                    problem = f"the chord {self._group} can't be stored: {error}"
                    raise LimitError(f"{problem}; {ADVICE}", reason="quota") from error

    def _bucket(self, node: Any, kind: Any) -> Any:
        return node.kv._internal_durable(BUCKET, kind, self._ttl, "celery.chords")

    def _drop_expired_chords(self, node: Any) -> bool:
        """Delete the chords that Celery would have forgotten, and return whether there were any.

        A chord never finishes if one of its parts is purged, or raises `Ignore`, and a group within
        a header has a head that nothing ends. Those would fill the bucket, and then stop all other
        chords for weeks. On Redis, a chord expires when none of its parts has finished for
        `result_expires`.
        """
        bucket = self._bucket(node, Any)

        def recent(keys: Iterable[str]) -> set[str]:
            """Return the chords in which any of these keys was written within `result_expires`."""
            items = bucket.read_many(list(keys)).items()
            oldest = self._ttl - self._expiry
            # The mark of `_carry_over.py` has no TTL, and must stay.
            return {_group_of(key) for key, item in items if (item.expires or inf) >= oldest}

        keys: dict[str, list[str]] = {}
        for key in bucket.list_keys():
            keys.setdefault(_group_of(key), []).append(key)
        # Asking about the heads first only saves us from reading the results of recent chords.
        kept = recent(keys) | {self._group}
        kept |= recent(key for group in keys if group not in kept for key in keys[group])
        expired = [group for group in keys if group not in kept]
        bucket.delete_many([key for group in expired for key in keys[group]])
        if expired:
            logger.warning(
                "%d chords have expired unfinished, such as %s", len(expired), expired[0]
            )
        return bool(expired)

    def change(self, change: Callable[[Head], Head]) -> Head:
        head: Head = self._use(Head, lambda it: it.update(self._group, change, initial=Head()))
        return head

    def set_shape(self, shape: list[Any]) -> None:
        self._use(list, lambda it: it.put(self._shape, shape))

    def shape(self) -> list[Any] | None:
        shape: list[Any] | None = self._use(list, lambda it: it.get(self._shape))
        return shape

    def add_part(self, id: str, part: Part, *, replaces: bool) -> None:
        with suppress(ConflictError):
            self._use(Part, lambda it: it.put(self._parts + id, part, if_absent=not replaces))

    def claim(self, starter: str) -> dict[str, Part] | None:
        """Return the parts by ID, in order, if they are complete and `starter` is to send them."""
        while True:
            item = self._use(Head, lambda it: it.read(self._group))
            if item is None:
                return None  # Either the last part hasn't been sent yet, or the chord is over.
            head = item.value
            if head.is_abandoned:
                self._delete()
                return None
            if head.size is None or head.starter not in (NOBODY, starter):
                return None
            size = head.size + len(head.added)
            if self._use(Part, lambda it: it.count(self._parts)) < size:
                return None  # This only saves each part from reading all the others.
            parts = self._use(Part, lambda it: it.get_many(it.list_keys(self._parts)))
            if len(parts) < size:
                return None
            if head.starter == starter or self._enter_starter(item, starter):
                in_order = sorted(parts, key=lambda key: parts[key].position)
                return {key.removeprefix(self._parts): parts[key] for key in in_order}

    def _enter_starter(self, item: Any, starter: str) -> bool:
        """Return False if the head has changed since we read `item`."""
        head = replace(item.value, starter=starter)
        with suppress(ConflictError):
            self._use(Head, lambda it: it.put(self._group, head, if_version=item.version))
            return True
        return False

    def end(self) -> None:
        self._delete(self._group)

    def abandon(self, starter: str) -> bool:
        """Give the chord's room back, and return whether `starter` is to report its failure.

        Chords that waited for room instead could wait for each other forever.
        """

        def give_up(head: Head) -> Head:
            is_ours = head.starter == NOBODY and not head.is_abandoned
            return replace(head, starter=starter, is_abandoned=True) if is_ours else head

        self._delete()
        with suppress(LimitError):  # It has no head yet, and not even that fits.
            return self.change(give_up).starter == starter
        return True

    def _delete(self, *first: str) -> None:
        self._use(
            Part, lambda it: it.delete_many([*first, self._shape, *it.list_keys(self._parts)])
        )
