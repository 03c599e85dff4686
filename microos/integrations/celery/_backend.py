"""Celery's result backend.

Results are in the bucket `celery.results`, and give way when the store is full. Chords must not, so
they are kept elsewhere (`_chords.py`).
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Any
from uuid import uuid4

from celery import states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import ResultSet, allow_join_result
from kombu.exceptions import OperationalError
from kombu.utils.encoding import ensure_bytes
from msgspec.structs import replace

from microos._base import limits
from microos._base.python.internals import read_internal
from microos._base.telemetry.log_record import safe_excerpt
from microos.errors import LimitError, UnavailableError, UncertainError
from microos.integrations.celery._chords import NOBODY, Chord, Head, Part, shape_of, starter_tag
from microos.integrations.celery._cluster import (
    URL,
    failed_sends,
    logger,
    require_plain_url,
    with_node,
)
from microos.integrations.celery._unpickling import replace_unpickler
from microos.ring.entry import CELERY_RESULTS
from microos.task._functions.current import running_attempt

POLL_INTERVAL = 0.005
"""The first pause of a caller that waits for a result. Later ones are a tenth of its wait."""


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, *arguments: Any, url: str | None = None, **options: Any) -> None:
        require_plain_url("result_backend", url or URL)
        super().__init__(*arguments, url=url, **options)
        replace_unpickler()
        effect = "a late retry may hide a failure"
        read_internal(
            KeyValueStoreBackend, "_set_with_state", None, project="Celery", effect=effect
        )

    # Results.

    def _results(self, node: Any) -> Any:
        return node.kv.bucket(CELERY_RESULTS, bytes, ttl=self.expires or None, evict=True)

    def get(self, key: bytes) -> Any:
        return with_node(lambda node: self._results(node).get(key))

    def mget(self, keys: list[bytes]) -> Any:
        return with_node(lambda node: self._results(node).get_many(keys))

    def set(self, key: bytes, value: str | bytes) -> None:
        with_node(lambda node: self._results(node).put(key, ensure_bytes(value)))

    def _set_with_state(self, key: bytes, value: str | bytes, state: str) -> None:
        """Store a state, but never an error in place of a success, or `RETRY` of a final state.

        Celery sends a retry before it stores that state. By then the retry may have failed, and
        whoever waits for the result would wait forever. Likewise, a task that is taken for lost or
        is revoked may be succeeding at that moment.
        """
        if state not in states.EXCEPTION_STATES:
            self.set(key, value)
            return
        final = states.READY_STATES if state == states.RETRY else {states.SUCCESS}

        def change(stored: bytes) -> bytes:
            is_final = stored and self.decode(stored)["status"] in final
            return stored if is_final else ensure_bytes(value)

        ttl = self.expires or inf
        with_node(lambda node: self._results(node).update(key, change, initial=b"", ttl=ttl))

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
        """Store a task's state, with fewer details if they are too large, or not at all.

        If this raises, Celery neither tells the task's chord nor calls its error callbacks.
        """
        store_or_raise = partial(super().store_result, task_id, state=state, **options)

        def store(value: Any, **details: Any) -> Any:
            try:
                return store_or_raise(value, **details)
            except LimitError as error:
                if error.reason != "quota":
                    raise
                # All other results have been evicted already, so this one gives way too.
                logger.warning("the state %s of %s is lost: %s", state, task_id, error)
                return value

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

    def _chord(self, group: str) -> Chord:
        return Chord(group, self.expires or 0)

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        """Store the shape of a nested header, because its body gets lists within a list."""
        group, results = header_result_args
        is_generated = type(results) not in (list, tuple)  # Looking at it would run the generator.
        if not is_generated and any(isinstance(each, ResultSet) for each in results):
            self._chord(group).set_shape(shape_of(results))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        def resize(head: Head) -> Head:
            # Before Celery 5.7, a group within the header has the header's ID, and reports its own
            # size later. The same group may also be sent again, and then needs a new starter.
            return replace(head, size=max(head.size or 0, chord_size), starter=NOBODY)

        self._chord(group_id).change(resize)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._chord(chord_id).change(lambda head: replace(head, added=head.added | {result.id}))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Record a part's outcome, and start the body if that was the last one."""
        group = request.group
        if not (group and request.id):
            return
        if state == states.SUCCESS and _ignores_results(request.chord):
            result = None  # It would only take room.
        outcome = ensure_bytes(self.encode([state, self.encode_result(result, state)]))
        if state in states.EXCEPTION_STATES and len(outcome) > limits.TASK_VALUE_MAX // 2:
            # Unlike a result that is too large, a failure has no other way to reach its chord.
            excerpt = LimitError(f"the error is too large: {safe_excerpt(result, 1000)}")
            outcome = ensure_bytes(self.encode([state, self.encode_result(excerpt, state)]))
        part = Part(inf if request.group_index is None else request.group_index, outcome)

        chord, attempt = self._chord(group), running_attempt.get()
        us = starter_tag(group, uuid4().hex if attempt is None else attempt.task.id)
        try:
            # A task that is lost after it has succeeded is reported as a failure, but its work is
            # done. So only a success replaces an earlier outcome.
            chord.add_part(str(request.id), part, replaces=state == states.SUCCESS)
        except LimitError as error:
            if error.reason != "quota":
                raise
            if chord.abandon(us):
                self._fail_chord(request, error)
            return
        parts = chord.claim(us)
        if parts is not None and self._start_body(request, parts, chord.shape(), us):
            chord.end()

    def _start_body(
        self, request: Any, parts: dict[str, Part], shape: list[Any] | None, tag: str
    ) -> bool:
        """Send the body with the parts' results, or fail it and call its error callbacks.

        Returns:
            False if the body can't be sent yet, so that the parts are still needed.
        """
        try:
            results = {id: self._result_of(id, part) for id, part in parts.items()}
            arranged = self._arrange(results, list(results) if shape is None else shape)
            # If we die now, our next attempt sends the body again. The transport takes a message
            # with the same ID and tag for the same message.
            self.app.signature(request.chord).apply_async((arranged,), delivery_tag=tag)
        except Exception as error:
            # Raising would make Celery report this part as failed, and so fail the chord. Instead,
            # `run_message` keeps the part's task as a failure, whose retry gets here again.
            lacks_room = isinstance(error, LimitError) and error.reason == "quota"
            is_outage = isinstance(error, UnavailableError | UncertainError | OperationalError)
            if (lacks_room or is_outage) and (failures := failed_sends.get()) is not None:
                failures.has_any = True
                failures.chord_problem = str(error)
                return False
            self._fail_chord(request, error)
        return True

    def _fail_chord(self, request: Any, error: Exception) -> None:
        """Call this while handling `error`, because Celery takes the traceback from the stack."""
        logger.error("the chord %s has failed: %s", request.group, error)
        failure = error
        if not isinstance(error, ChordError):
            failure = ChordError(f"Callback error: {error!r}")
            failure.__cause__ = error
        self.chord_error_from_stack(self.app.signature(request.chord), failure)

    def _result_of(self, id: str, part: Part) -> Any:
        state, result = self.decode(part.outcome)
        if state not in states.PROPAGATE_STATES:
            return result
        error = self.exception_to_python(result)
        raise ChordError(f"Dependency {id} raised {error!r}") from error

    def _arrange(self, results: dict[str, Any], shape: Any) -> Any:
        """Replace each ID in a shape with its result."""
        if isinstance(shape, list):
            return [self._arrange(results, each) for each in shape]
        if shape in results:
            return results[shape]
        # The header names a task that isn't one of its parts, so we wait for it as Celery would.
        with allow_join_result():
            result = self.app.AsyncResult(shape, backend=self)
            return result.get(timeout=self.app.conf.result_chord_join_timeout)


def _ignores_results(body: Any) -> bool:
    """Return whether a signature, given as a dictionary, surely drops further arguments."""
    kind = body.get("subtask_type")
    if kind is None:
        return bool(body.get("immutable"))
    tasks = body["kwargs"].get("tasks")
    if kind not in ("chain", "group") or type(tasks) not in (list, tuple):
        return False
    return all(map(_ignores_results, tasks[:1] if kind == "chain" else tasks))
