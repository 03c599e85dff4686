"""Moves the chords and the revocations of format 6 into the Raft log, once for the cluster.

They are in the ordinary buckets `celery.chords` and `celery.revoked`, which are in memory or on an
engine. There, a chord has these keys, and the shape of a nested one is a group among the results:

    GROUP          {size, added, starter}, where the starter is a task's ID
    GROUP/slots    how many numbers have been handed out
    GROUP/1 ...    {id, position, outcome} of a part, which may have several numbers

No task may run before this is done, so every process that finds it undone does it. That is safe
for several at once, because none replaces what a chord has stored since.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

from microos.errors import LimitError, UnauthorizedError
from microos.integrations.celery import _chords, _revocations
from microos.integrations.celery._backend import Backend
from microos.integrations.celery._chords import NOBODY, Chord, Head, Part, shape_of, starter_tag
from microos.integrations.celery._cluster import bridged_apps, logger, with_node

IS_DONE = "\0is carried over"
"""Follows an old bucket's name in a key among the chords, which no group has as its ID."""

BATCH = 128
"""How many of the old keys are read at a time."""


@cache  # Once it has succeeded, a process needn't ask again.
def carry_over() -> None:
    for old, copy in (("celery.revoked", _revocations.remember), ("celery.chords", _copy_chords)):
        with suppress(UnauthorizedError):  # This service has never been able to use that bucket.
            _move(old, copy)


def _move(old: str, copy: Callable[[dict[str, Any]], None]) -> None:
    def marks(node: Any) -> Any:
        return node.kv._internal_durable(_chords.BUCKET, bool)

    if with_node(lambda node: marks(node).get(old + IS_DONE)):
        return
    keys = with_node(lambda node: node.kv.existing_bucket(old).list_keys())
    if keys:  # The mark takes its room first, in case the keys fill the bucket.
        with_node(lambda node: marks(node).update(old + IS_DONE, bool, initial=False))
    try:
        for start in range(0, len(keys), BATCH):
            copy(_read(old, keys[start : start + BATCH]))
    except LimitError as error:
        logger.error("some of the keys in %r stay there, and have no effect: %s", old, error)
        keys = []
    with_node(lambda node: marks(node).put(old + IS_DONE, True))
    if keys:
        with_node(lambda node: node.kv.existing_bucket(old).delete_many(keys))


def _read(bucket: str, keys: list[str]) -> dict[str, Any]:
    values: dict[str, Any] = with_node(lambda node: node.kv.existing_bucket(bucket).get_many(keys))
    return values


def _copy_chords(values: dict[str, Any]) -> None:
    for key, value in values.items():
        group = key.rpartition("/")[0]
        if isinstance(value, int):
            _copy_shape(group)  # Its parts may have begun to finish before it got a head.
        elif "outcome" in value:
            part = Part(value["position"], value["outcome"])
            Chord(group).add_part(value["id"], part, replaces=False)
        else:
            _copy_shape(key)
            _copy_head(key, value)


def _copy_head(group: str, old: dict[str, Any]) -> None:
    starter = starter_tag(group, old["starter"]) if old.get("starter") else NOBODY
    added = frozenset(old.get("added", ()))

    def merge(head: Head) -> Head:
        size = old.get("size") if head.size is None else head.size
        first = starter if head.starter == NOBODY else head.starter
        return Head(size, head.added | added, first, head.is_abandoned)

    Chord(group).change(merge)


def _copy_shape(group: str) -> None:
    for app in bridged_apps():
        is_ours = isinstance(app.backend, Backend)
        if is_ours and (header := app.backend.restore_group(group, cache=False)) is not None:
            Chord(group).set_shape(shape_of(header.results))
