"""Which tasks are revoked. That is stored in the Raft log, like the tasks themselves.

Every task has to ask, and a read of the log takes a request to a voter, whereas one machine reads
an in-memory key in place. So a busy process keeps a copy of the revoked IDs, and each task only
reads one in-memory key, a token, which says whether that copy is still complete:

    revoke    store the revocation ─▶ delete the token ─▶ return
    copy      read the token, or store a random one ─▶ list the revocations
    task      the copy's token is still there, and the copy lacks its ID ─▶ it isn't revoked
              otherwise ─▶ read the log

A copy that lacks a revocation has a token from before it, which is gone once `revoke` has returned.
Losing the token, to eviction or a crash, only makes tasks read the log.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

from celery import states

from microos._base import limits
from microos._base.types import unpack_position
from microos._endpoints.remote import remote
from microos.errors import LimitError, RejectedError
from microos.integrations.celery._cluster import RETENTION, bridged_apps, logger, with_node
from microos.integrations.celery._routing import SERVICE, id_stem
from microos.task._current import running_attempt

WAITING_STATES = (states.PENDING, states.RETRY)

BUCKET = "microos.celery.revoked"

TOKEN = "token"

TOKEN_TTL = 300.0
"""Seconds after which a revocation takes effect even if its sender died before it could return."""

COPY_AFTER = 16
"""How many reads of the log pass before a process considers making a new copy."""

IDS_PER_READ = 50
"""How many IDs can be copied for the cost of one read, which a copy has to save us first."""


def _revocations(node: Any) -> Any:
    return node.kv._internal_durable(BUCKET, bool, RETENTION, "celery.revoked")


def _tokens(node: Any) -> Any:
    return node.kv._internal_cache("microos.celery.token", str, TOKEN_TTL)


class _Copy(NamedTuple):
    token: str = ""
    epoch: int = -1
    """The cluster's epoch, because a restore replaces the log without touching the token."""
    ids: frozenset[str] = frozenset()


class _Lookup:
    """Threads: any. A copy is replaced in one step, and it does no harm to miscount the reads."""

    def __init__(self) -> None:
        self._copy = _Copy()
        self._reads = 0
        """How often the log has been read for lack of a complete copy."""

    def find(self, node: Any, id: str, epoch: int) -> bool | None:
        copy = self._copy
        if copy.epoch != epoch or copy.token != _tokens(node).get(TOKEN):
            self._reads += 1
            if self._reads % COPY_AFTER == 0:
                self._consider_copying(node, epoch)
        elif id not in copy.ids:
            return None
        terminate: bool | None = _revocations(node).get(id)
        return terminate

    def _consider_copying(self, node: Any, epoch: int) -> None:
        if _revocations(node).count() > self._reads * IDS_PER_READ:
            return
        token = _tokens(node).get(TOKEN)
        if token is None:
            token = uuid4().hex
            try:
                _tokens(node).put(TOKEN, token)
            except LimitError:
                return  # The store is full, which must not stop tasks.
        self._copy = _Copy(token, epoch, frozenset(_revocations(node).list_keys()))
        self._reads = 0


_lookup = _Lookup()


def revocation_of(id: str) -> bool | None:
    """In a task, return whether an ID was revoked with `terminate`, or None if it wasn't at all."""
    attempt = running_attempt.get()
    assert attempt is not None
    # Unlike our node's own view of the cluster, the attempt can't be from before a restore.
    epoch, _ = unpack_position(attempt.assignment.fence)
    return with_node(lambda node: _lookup.find(node, id, epoch))


def revoked_at(id: str) -> float:
    """Return the Unix time at which an ID was last revoked, or 0."""
    item = with_node(lambda node: _revocations(node).read(id))
    return 0.0 if item is None else time.time() - (RETENTION - item.expires)


def forget_revocation(id: str) -> None:
    with_node(lambda node: _revocations(node).delete(id))  # A copy may list too many IDs.


def remember(revocations: dict[str, bool]) -> None:
    """Store for each ID whether it is to be terminated. Every later `revocation_of` finds them."""
    ids = list(revocations)
    try:
        for start in range(0, len(ids), limits.KV_BULK_KEYS):
            batch = {id: revocations[id] for id in ids[start : start + limits.KV_BULK_KEYS]}
            with_node(partial(_store, batch))
    finally:  # Even a write that has failed may have stored some of them.
        with_node(_delete_token)


def _store(batch: dict[str, bool], node: Any) -> None:
    """Store revocations. If they don't fit, the oldest give way, as Celery's do beyond 50,000."""
    bucket = _revocations(node)
    while True:
        try:
            bucket.put_many(batch)
            return
        except LimitError as error:
            if error.reason != "quota":
                raise
        items = bucket.read_many(bucket.list_keys())
        ids = [id for id, item in items.items() if item.expires]  # The carry-over's mark stays.
        ids.sort(key=lambda each: items[each].version)
        oldest = ids[: len(ids) // 4]  # Finding them is slow, so we make room for a long time.
        bucket.delete_many(oldest)
        logger.warning("the oldest %d revocations are forgotten, to make room", len(oldest))


def _delete_token(node: Any) -> None:
    # Finding no token wouldn't show that it is gone: if one replica has evicted it, a task that
    # asks the others still finds it.
    try:
        _tokens(node).delete(TOKEN)
    except LimitError:  # A full store has no room to delete a key that doesn't exist.
        if _tokens(node).exists(TOKEN):
            raise


def revoke(ids: list[str], *, terminate: bool) -> None:
    """Keep tasks from starting, even those that haven't been sent yet, like the rest of a chain.

    We don't simply cancel a message, because Celery has more to do for it: it sends `task_revoked`,
    and fails the task's chord. So each message still goes to a child, which sees the revocation.
    """
    remember(dict.fromkeys(ids, terminate))
    for id in ids:
        # The message may wait for a long time, and a task that hasn't been sent may never be.
        for app in bridged_apps():
            if app.conf.result_backend and app.backend.get_state(id) in WAITING_STATES:
                app.backend.mark_as_revoked(id, "revoked")
        with suppress(RejectedError):  # It has no message under that ID.
            _bring_forward(id)
    if terminate:
        _terminate(set(ids))


def _bring_forward(id: str) -> None:
    with_node(lambda node: node.tasks.get(id).reschedule())


def _terminate(ids: set[str]) -> None:
    """Stop the children that run these tasks, and let another child announce that."""
    limit = limits.TASKS_LISTED_MAX
    running = with_node(lambda node: node.tasks.search(state="running", limit=limit))
    stems = set(map(id_stem, ids))
    for task in running:
        has_id = task.id in ids or task.id.rpartition(":")[0] in stems
        if has_id and task.name.startswith(f"{SERVICE}."):
            _restart(task.id, remote(task.name, returns=Any))
    if len(running) == limit:
        raise LimitError(
            f"the tasks are revoked, but only the newest {limit} that are running could be checked "
            "for termination; use `microos task cancel` for any that goes on"
        )


def _restart(id: str, function: Any) -> None:
    if with_node(lambda node: node.tasks.get(id, function).cancel()):
        with_node(lambda node: node.tasks.get(id, function).retry())
