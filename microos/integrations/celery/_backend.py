"""Celery's result backend, on the buckets `celery.results` and `celery.chords`.

A chord's body must start once, after all parts of its header have finished. Counting the parts
isn't enough, because a part that runs twice would start the body early. So the counter only hands
out sequence numbers:

    GROUP          its size, and who is starting its body
    GROUP/slots    how many numbers have been handed out
    GROUP/1 ...    a part's task ID, position and outcome

A part takes a number, stores itself under it, and then reads the counter again. Of any parts that
finish at the same time, the last to read therefore sees all the others. Once enough numbers are
taken, it reads their entries, and counts the distinct task IDs. A repeated part only wastes a
number, and so does one that dies before it has stored itself, so every step is safe to repeat.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from math import inf
from typing import Any
from uuid import uuid4

import msgspec
from celery import states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import ResultSet, allow_join_result
from kombu.exceptions import OperationalError
from kombu.utils.encoding import ensure_bytes

from microos._base import limits
from microos._base.telemetry.log_record import safe_excerpt
from microos.errors import LimitError, UnavailableError, UncertainError
from microos.integrations.celery._cluster import (
    RETENTION,
    URL,
    failed_sends,
    logger,
    require_plain_url,
    with_node,
)
from microos.task._current import running_attempt

POLL_INTERVAL = 0.005
"""The first pause of a caller that waits for a result. Later ones are a tenth of its wait."""


class _Chord(msgspec.Struct):
    size: int | None = None
    """The number of parts, which Celery only knows just before it sends the last one."""
    added: frozenset[str] = frozenset()
    """The IDs of the further parts that tasks have added with `add_to_chord`."""
    starter: str = ""
    """The microos task that is starting the body. If it dies, its next attempt does."""


class _Part(msgspec.Struct):
    id: str
    position: float
    outcome: bytes
    """The state and the result, in the application's serializer."""


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, *arguments: Any, url: str | None = None, **options: Any) -> None:
        require_plain_url("result_backend", url or URL)
        super().__init__(*arguments, url=url, **options)

    # Results.

    def _results(self, node: Any) -> Any:
        return node.kv.bucket("celery.results", bytes, ttl=self.expires or None)

    def get(self, key: bytes) -> Any:
        return with_node(lambda node: self._results(node).get(key))

    def mget(self, keys: list[bytes]) -> Any:
        return with_node(lambda node: self._results(node).get_many(keys))

    def set(self, key: bytes, value: str | bytes) -> None:
        with_node(lambda node: self._results(node).put(key, ensure_bytes(value)))

    def delete(self, key: bytes) -> None:
        with_node(lambda node: self._results(node).delete(key))

    def store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **options: Any,
    ) -> Any:
        """Store a task's state, with fewer details if they are too large.

        If a failure can't be stored, Celery doesn't call the error callbacks either, and whoever
        waits for the result waits forever.
        """
        store = partial(super().store_result, task_id, state=state, **options)
        try:
            return store(result, traceback=traceback, request=request)
        except LimitError as error:
            if error.reason != "size":
                raise
        # The request adds the IDs of all tasks that this one has sent, and perhaps its arguments.
        logger.warning("the state of %s is too large, so we omit its details", task_id)
        try:
            return store(result, request=Context())
        except LimitError as error:
            if state not in states.EXCEPTION_STATES:
                raise
            return store(error, request=Context())

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float = 0.5,
        on_message: Callable[[Any], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        callback: Callable[..., object] | None = None,
        propagate: bool = True,
        **_: Any,
    ) -> Any:
        """Wait for a result. Celery's own loop would add half a second to a quick task."""
        started = time.monotonic()
        previous = {"status": states.PENDING, "result": None}
        while True:
            meta = self.get_task_meta(result.id)
            if on_message is not None and meta != previous:
                on_message(meta)
            previous = meta
            # This raises the error of an earlier task in the chain, so it has to come first. The
            # caller would otherwise get either that or a `ChordError`, depending on the timing.
            if on_interval is not None and meta["status"] != states.SUCCESS:
                on_interval()
            if meta["status"] in states.READY_STATES:
                return result.maybe_throw(propagate=propagate, callback=callback)
            waited = time.monotonic() - started
            time_left = inf if timeout is None else timeout - waited
            if time_left <= 0:
                raise ResultTimeout(f"the task {result.id} hasn't finished after {timeout:g} s")
            time.sleep(min(max(POLL_INTERVAL, waited / 10), interval, time_left))

    def iter_native(self, result: Any, interval: float = 0.5, **options: Any) -> Iterator[Any]:
        """Wait for a group's results, polling ten times as often as Celery would."""
        results: Iterator[Any] = super().iter_native(result, interval=interval / 10, **options)
        return results

    # Chords.

    def _chords(self, node: Any, kind: type) -> Any:
        return node.kv.bucket("celery.chords", kind, ttl=max(RETENTION, self.expires or 0))

    def _change_chord(self, group: str, change: Callable[[_Chord], _Chord]) -> _Chord:
        chord: _Chord = with_node(
            lambda node: self._chords(node, _Chord).update(group, change, initial=_Chord())
        )
        return chord

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        """Store a header that has groups within it, because its body gets lists within a list."""
        _, results = header_result_args
        is_generated = type(results) not in (list, tuple)  # Looking at it would run the generator.
        if not is_generated and any(isinstance(each, ResultSet) for each in results):
            self.app.GroupResult(*header_result_args).save(backend=self)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._change_chord(group_id, lambda chord: _Chord(chord_size, chord.added))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._change_chord(chord_id, lambda chord: _Chord(chord.size, chord.added | {result.id}))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Record a part's outcome, and start the body if that was the last one."""
        group = request.group
        if not (group and request.id):
            return
        outcome = ensure_bytes(self.encode([state, self.encode_result(result, state)]))
        if state in states.EXCEPTION_STATES and len(outcome) > limits.TASK_VALUE_MAX // 2:
            # Unlike a result that is too large, a failure has no other way to reach its chord.
            excerpt = LimitError(f"the error is too large: {safe_excerpt(result, 1000)}")
            outcome = ensure_bytes(self.encode([state, self.encode_result(excerpt, state)]))
        position = inf if request.group_index is None else request.group_index
        part = _Part(str(request.id), position, outcome)
        counter = f"{group}/slots"
        sequence = with_node(lambda node: self._chords(node, int).incr(counter))
        with_node(lambda node: self._chords(node, _Part).put(f"{group}/{sequence}", part))

        chord = with_node(lambda node: self._chords(node, _Chord).get(group))
        if chord is None or chord.size is None:
            return  # Either the last part hasn't been sent yet, or the chord is over.
        size = chord.size + len(chord.added)
        issued = with_node(lambda node: self._chords(node, int).get(counter)) or 0
        if issued < size:
            return
        keys = [f"{group}/{number}" for number in range(1, issued + 1)]
        filled = with_node(lambda node: self._chords(node, _Part).get_many(keys))
        parts = {filled[key].id: filled[key] for key in keys if key in filled}
        if len(parts) < size:
            return

        # Several parts may get this far. If the chord is over by now, it has no size.
        attempt = running_attempt.get()
        us = uuid4().hex if attempt is None else attempt.task.id
        chord = self._change_chord(group, lambda it: _Chord(it.size, it.added, it.starter or us))
        if chord.size is None:
            with_node(lambda node: self._chords(node, _Chord).delete(group))
        elif chord.starter == us:
            in_order = sorted(parts.values(), key=lambda each: each.position)
            if not self._start_body(request, in_order, us):
                return
            with_node(lambda node: self._chords(node, _Chord).delete(group))
            with_node(lambda node: self._chords(node, _Part).delete_many([counter, *keys]))

    def _start_body(self, request: Any, parts: list[_Part], starter: str) -> bool:
        """Send the body with the parts' results, or fail it and call its error callbacks.

        Returns:
            False if the body can't be sent yet, so that the parts are still needed.
        """
        body = self.app.signature(request.chord)
        try:
            results = [self._result_of(part) for part in parts]
            if (header := self.restore_group(request.group, cache=False)) is not None:
                with allow_join_result():
                    results = header.join_native(timeout=self.app.conf.result_chord_join_timeout)
            # If we die now, our next attempt sends the body again. The transport takes a message
            # with the same ID and tag for the same message.
            tag = sha256(f"{request.group}/{starter}".encode()).hexdigest()[:32]
            body.apply_async((results,), delivery_tag=tag)
        except Exception as error:
            # Raising would make Celery report this part as failed, and so fail the chord. Instead,
            # `run_message` keeps the part's task as a failure, whose retry gets here again.
            lacks_room = isinstance(error, LimitError) and error.reason == "quota"
            is_outage = isinstance(error, UnavailableError | UncertainError | OperationalError)
            if (lacks_room or is_outage) and (failures := failed_sends.get()) is not None:
                failures.has_any = True
                failures.chord_problem = str(error)
                return False
            logger.error("the chord %s has failed: %s", request.group, error)
            failure = error
            if not isinstance(error, ChordError):
                failure = ChordError(f"Callback error: {error!r}")
                failure.__cause__ = error
            self.chord_error_from_stack(body, failure)
        return True

    def _result_of(self, part: _Part) -> Any:
        state, result = self.decode(part.outcome)
        if state not in states.PROPAGATE_STATES:
            return result
        error = self.exception_to_python(result)
        raise ChordError(f"Dependency {part.id} raised {error!r}") from error
