"""Spans of one process, without a node."""

import gc
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import sqrt
from random import Random

import msgspec
import pydantic
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

import microos
from microos._base import limits
from microos._base.telemetry.recorded_span import BLOCK_SIZE, current_span
from microos._base.telemetry.span import Span
from microos._base.telemetry.span_recorder import SpanRecorder, recorders
from microos._base.telemetry.trace_context import RemoteParent
from microos.errors import RejectedError
from microos.trace._tree import span_tree
from tests.support.spans import new_recorder, trace_id_of


@pytest.mark.parametrize("share", [0.0, 0.01, 0.5, 1.0])
def test_traces_are_sampled_at_the_configured_rate(share: float) -> None:
    recorder, count = new_recorder(sample=share), 20_000

    spans = [recorder.span("span", "work") for _ in range(count)]

    sampled = sum(span.trace.is_sampled for span in spans)
    assert abs(sampled - share * count) <= 3 * sqrt(count * share * (1 - share))


def end_within(recorder: SpanRecorder, *, is_sampled: bool, error: Exception | None = None) -> None:
    """Finish a handler whose caller has already made the sampling decision."""
    caller = RemoteParent(bytes(15) + b"\1", 1, is_sampled)
    recorder.received("handler", "shop.order", caller).end(error)


def test_the_caller_decides_on_sampling_and_failures_are_always_kept() -> None:
    never, always = new_recorder(sample=0.0, slow=1e9), new_recorder(sample=1.0, slow=1e9)

    end_within(always, is_sampled=False)
    end_within(never, is_sampled=False)
    end_within(never, is_sampled=False, error=RejectedError("wrong arguments"))
    assert (list(always.retained), list(never.retained)) == ([], [])

    end_within(never, is_sampled=False, error=OSError("the disk is full"))
    assert len(never.retained) == 1
    forced = new_recorder(sample=0.0, slow=1e9)
    end_within(forced, is_sampled=True)
    assert len(forced.retained) == 1


def test_spans_and_traces_to_store_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = new_recorder(sample=1.0, rate=1)
    monkeypatch.setattr(recorder, "now", lambda: 0.0)
    recorder._bucket._refilled_at = 0.0

    for _ in range(limits.SPANS_MAX + 10):
        recorder.span("span", "work").end()

    assert limits.SPANS_MAX - BLOCK_SIZE <= len(recorder.spans) <= limits.SPANS_MAX
    assert len(recorder.retained) == 5  # The other half is reserved for failures.
    for _ in range(10):
        recorder.span("span", "work").end(OSError("the disk is full"))
    assert len(recorder.retained) == 10
    monkeypatch.setattr(recorder, "now", lambda: 1.0)
    recorder._bucket._tokens = 1e9
    for _ in range(limits.TRACES_WAITING):
        recorder.span("span", "work").end(OSError("the disk is full"))
        recorder._bucket._tokens = 1e9
    assert len(recorder.retained) == limits.TRACES_WAITING


def fail_in_span(recorder: SpanRecorder, function: Callable[[], object]) -> Span:
    with suppress(Exception), recorder.span("span", "work") as span:
        function()
    return recorder.read([trace_id_of(span)])[0]


def test_a_noisy_error_leaves_room_for_a_rare_one(monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = new_recorder(sample=0.0)
    monkeypatch.setattr(recorder, "now", lambda: recorder._bucket._refilled_at)
    empty: dict[str, int] = {}
    for _ in range(100):
        fail_in_span(recorder, lambda: empty["noisy"])

    rare = fail_in_span(recorder, lambda: empty["rare"])

    assert len(recorder.retained) == 11
    assert rare.trace in recorder.retained


def test_a_traceback_keeps_the_innermost_frames_of_every_linked_exception() -> None:
    def ping(depth: int) -> None:
        pong(depth)

    def pong(depth: int) -> None:
        if depth:
            ping(depth - 1)
        raise OSError("postgres://ann:hunter2@db is down " + "x" * 100_000)

    def validate() -> None:
        pydantic.TypeAdapter(int).validate_python("hunter" + "2")

    def work() -> None:
        errors = []
        steps: list[Callable[[], None]] = [partial(ping, 200), *[validate] * 500]
        for step in steps:
            try:
                step()
            except Exception as error:
                errors.append(error)
        raise ExceptionGroup("steps", errors[1:]) from errors[0]

    text = fail_in_span(new_recorder(), work).traceback

    assert len(text) <= limits.TRACEBACK_LENGTH
    for expected in ("[outer frames omitted]", "raise OSError(", "direct cause", "in validate\n"):
        assert expected in text
    assert "ExceptionGroup: steps" in text
    assert "Exception 1 of 500" in text
    assert "hunter2" not in text


def test_a_rejection_has_no_traceback() -> None:
    def reject() -> None:
        raise RejectedError("out of stock")

    span = fail_in_span(new_recorder(), reject)

    assert (span.rejected, span.failed, span.traceback) == (True, False, "")


def test_a_failure_after_the_end_of_the_request_is_retained() -> None:
    recorder = new_recorder(sample=0.0)
    with recorder.span("span", "request"):
        background = recorder.span("span", "background")

    background.end(OSError("the disk is full"))

    assert len(recorder.retained) == 1


def test_a_commit_of_the_node_itself_stores_no_trace() -> None:
    recorder = new_recorder(sample=1.0)

    recorder.span("commit", "commit").end(OSError("there is no leader"))
    assert recorder.retained == {}
    with recorder.span("span", "work"):
        recorder.span("commit", "commit").end(OSError("there is no leader"))
    assert len(recorder.retained) == 1


@pytest.mark.slow
async def test_tasks_inherit_the_span_and_never_mix_spans_up(
    autojump_clock: trio.abc.Clock,
) -> None:
    recorder, random = new_recorder(), Random(3)
    recorders.append(recorder)

    async def step(number: int) -> None:
        with microos.span("step", number=number):
            await trio.sleep(random.random())

    async def work(number: int) -> None:
        with microos.span("work", number=number):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(step, number)
                await trio.sleep(random.random())
                nursery.start_soon(step, number)

    try:
        async with trio.open_nursery() as nursery:
            for number in range(1000):
                nursery.start_soon(work, number)
    finally:
        recorders.remove(recorder)

    works = {span.id: span for span in recorder.spans if span.name == "work"}
    steps = [span for span in recorder.spans if span.name == "step"]
    assert Counter(step.parent for step in steps) == dict.fromkeys(works, 2)
    assert all(works[step.parent].fields == step.fields for step in steps)
    assert len({span.trace.id for span in works.values()}) == 1000
    assert current_span() is None


def test_fields_and_events_are_plain_and_bounded() -> None:
    recorder = new_recorder()
    recorders.append(recorder)
    try:
        with pytest.raises(KeyError), microos.span("work", items=["book"], big=1 << 70) as span:
            span["note"] = "x" * 5000
            for number in range(100):
                span.event(f"step {number}")
            raise KeyError("book")
    finally:
        recorders.remove(recorder)

    recorder.node, recorder.service = "shop-1", "shop"
    (found,) = recorder.read([trace_id_of(span)])
    assert found.fields == {"items": "['book']", "big": str(1 << 70), "note": "x" * 1000}
    assert len(found.events) == limits.SPAN_EVENTS_MAX
    assert (found.error, found.node, found.service) == ("KeyError: 'book'", "shop-1", "shop")


def made(id: str, parent: str, node: str, begin: float, duration: float) -> Span:
    return Span("t", id, "span", id, node, "", begin, duration, parent)


@given(
    ahead=st.floats(-2.0, 2.0),
    begin=st.floats(0.0, 0.5),
    duration=st.floats(0.0, 0.5),
)
def test_spans_are_shown_within_their_callers(ahead: float, begin: float, duration: float) -> None:
    spans = [
        made("call", "", "a", 100.0, 1.0),
        made("handler", "call", "b", 100.0 + begin + ahead, duration),
        made("step", "handler", "b", 100.0 + begin + ahead + duration / 4, duration / 2),
    ]

    call, handler, step = span_tree(spans)

    assert [row.depth for row in (call, handler, step)] == [0, 1, 2]
    assert [row.span for row in (call, handler, step)] == spans
    assert -1e-9 <= handler.start <= 1.0 - duration + 1e-9
    assert step.start - handler.start == pytest.approx(duration / 4, abs=1e-6)


@given(
    ahead=st.just(0.0) | st.floats(-60.0, 60.0),
    delay=st.floats(0.0, 30.0),
    duration=st.floats(0.0, 2.0),
)
def test_a_task_is_shown_when_it_ran_and_never_before_it_was_enqueued(
    ahead: float, delay: float, duration: float
) -> None:
    spans = [
        msgspec.structs.replace(made("enqueue", "", "a", 100.0, 0.1), kind="publish"),
        made("first", "enqueue", "b", 100.0 + ahead + delay, duration),
        made("retry", "enqueue", "b", 105.0 + ahead + delay, duration),
    ]

    _, first, retry = span_tree(spans)

    assert first.start == pytest.approx(max(0.0, delay + ahead), abs=1e-6)
    assert retry.start - first.start == pytest.approx(5.0)


def test_a_handler_that_outlasts_its_call_starts_within_it() -> None:
    spans = [made("call", "", "a", 100.0, 1.0), made("handler", "call", "b", 100.5, 9.0)]

    assert [row.start for row in span_tree(spans)] == [0.0, 0.5]


def test_deep_and_impossible_trees_are_shown() -> None:
    deep = [made(str(n), str(n - 1), "a", float(n), 1.0) for n in range(1, 5000)]
    cycle = [made("x", "y", "a", 1.0, 1.0), made("y", "x", "a", 1.0, 1.0)]

    assert [row.depth for row in span_tree([made("0", "", "a", 0.0, 1.0), *deep])] == [*range(5000)]
    assert span_tree(cycle) == []


def test_the_most_important_spans_of_a_long_trace_are_read() -> None:
    recorder = new_recorder()
    with recorder.span("span", "work") as first:
        for _ in range(limits.TRACE_SPANS_MAX + 100):
            recorder.span("span", "step").end()
        recorder.span("span", "last").end(OSError("the disk is full"))

    found = recorder.read([trace_id_of(first)])

    assert len(found) == limits.TRACE_SPANS_MAX
    assert {"work", "last"} < {span.name for span in found}


def test_names_with_invalid_characters_can_be_sent() -> None:
    recorder = new_recorder()
    recorders.append(recorder)
    try:
        with microos.span("read \udc80") as span:
            span["\udc81"] = 2
    finally:
        recorders.remove(recorder)

    msgspec.msgpack.encode(recorder.read([trace_id_of(span)]))


def test_a_trace_without_its_root_span_is_shown() -> None:
    orphans = [made("b", "gone", "b", 2.0, 1.0), made("c", "gone", "c", 1.0, 1.0)]

    assert [(row.span.id, row.depth) for row in span_tree(orphans)] == [("c", 0), ("b", 0)]
    assert span_tree([]) == []


def test_a_block_may_end_in_another_context() -> None:
    span = microos.span("work")
    copy_context().run(span.__enter__)

    span.__exit__(None, None, None)

    assert current_span() is None


@pytest.mark.slow
def test_a_stopped_node_frees_its_spans() -> None:
    recorder = new_recorder()
    recorder.span("span", "work").end()
    freed = weakref.ref(recorder)

    recorder.close()
    del recorder
    gc.collect()

    assert freed() is None
