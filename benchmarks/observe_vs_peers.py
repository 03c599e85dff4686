"""The overhead of metrics, logging and tracing, compared with the standard Python libraries.

    python benchmarks/observe_vs_peers.py [--save]

| claim | measured | goal |
|---|---|---|
| `metrics.counter` | increment a counter | at most 0.9 of the peer's time |
| `metrics.counter.labels` | look up a series by its labels and increment it | at most 0.6 |
| `metrics.histogram` | observe a value | at most 0.9 |
| `log.line` | log a JSON line with three fields | at most 0.7 |
| `trace.span` | enter and exit a sampled span with one field | at most 0.4 |
| `rpc.echo.64` | a 64-byte call, compared with one without spans or metrics | at most 1.1 |

The peers are prometheus_client, structlog and the OpenTelemetry SDK. The two sides take turns in a
single thread, and `ratio` is our time divided by the peer's. Background threads write the log lines
and export the spans; their work only counts to the extent that it delays the caller.

For `rpc.echo.64`, both nodes run in this process and their combined CPU time is measured.
"""

import argparse
import logging
import math
import os
import platform
import random
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from importlib.metadata import version
from pathlib import Path
from timeit import Timer
from types import SimpleNamespace
from typing import Any, Self

import _chart
import _goals
import _previous
import _regressions
import msgspec
import orjson  # type: ignore[import-not-found, unused-ignore]
import prometheus_client as peer
import structlog  # type: ignore[import-not-found, unused-ignore]
import trio
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

import microos
from microos import log, metrics
from microos._base.telemetry.span_recorder import SpanRecorder, recorders

RESULT = Path(__file__).parent / "results" / "observe_vs_peers.txt"
ROUNDS = 15
DRAIN_DELAY = 0.2
"""Seconds to wait after each round, so that the log writer can drain its queue."""
REPEATS = 5_000
"""Must not exceed the capacity of the log queue, or lines would be dropped."""

Step = Callable[[], object]


class Discard(SpanExporter):
    """An exporter that drops all spans."""

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        return SpanExportResult.SUCCESS


class Claim(msgspec.Struct, frozen=True):
    name: str
    ours: Step
    peer: Step
    goal: float


def claims() -> list[Claim]:
    our_counter = metrics.Counter("orders", "Orders placed.", ["shop", "kind"])
    their_counter = peer.Counter("orders", "Orders placed.", ["shop", "kind"])
    our_series, their_series = our_counter.labels("a", "b"), their_counter.labels("a", "b")
    our_histogram = metrics.Histogram("order_seconds", "Duration.", ["shop"]).labels("a")
    their_histogram = peer.Histogram("order_seconds", "Duration.", ["shop"]).labels("a")
    log.setup(console=False, file=os.devnull, fields={"service.name": "shop"}, rate_max=math.inf)
    our_log = log.get("ours").bind(shop="berlin")
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.CallsiteParameterAdder(
                {structlog.processors.CallsiteParameter.LINENO}
            ),
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.JSONRenderer(serializer=orjson.dumps),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        logger_factory=structlog.BytesLoggerFactory(open(os.devnull, "wb")),  # noqa: SIM115
        cache_logger_on_first_use=True,
    )
    their_log = structlog.get_logger().bind(shop="berlin")
    recorders.append(
        SpanRecorder(
            time.perf_counter, time.time, random.Random(), sample=1.0, slow=1.0, rate=2, ttl=3600.0
        )
    )
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(Discard()))
    tracer = provider.get_tracer("shop")

    def span() -> None:
        with microos.span("checkout", order="o-1"):
            pass

    def their_span() -> None:
        with tracer.start_as_current_span("checkout", attributes={"order": "o-1"}):
            pass

    return [
        Claim(
            "log.line",
            lambda: our_log.info("order placed", order="o-1", total=995),
            lambda: their_log.info("order placed", order="o-1", total=995),
            0.7,
        ),
        Claim("trace.span", span, their_span, 0.4),
        Claim("metrics.counter", our_series.inc, their_series.inc, 0.9),
        Claim(
            "metrics.counter.labels",
            lambda: our_counter.labels("berlin", "book").inc(),
            lambda: their_counter.labels("berlin", "book").inc(),
            0.6,
        ),
        Claim(
            "metrics.histogram",
            lambda: our_histogram.observe(0.0123),
            lambda: their_histogram.observe(0.0123),
            0.9,
        ),
    ]


def measure(claim: Claim) -> str:
    """Time both sides and return the table row."""
    ours: list[float] = []
    theirs: list[float] = []
    for _ in range(ROUNDS):
        for found, step in ((ours, claim.ours), (theirs, claim.peer)):
            found.append(Timer(step).timeit(REPEATS) / REPEATS * 1e9)
            time.sleep(DRAIN_DELAY)
    return row(claim.name, ours, theirs, claim.goal)


def row(name: str, ours: list[float], theirs: list[float], goal: float) -> str:
    one, other = statistics.median(ours), statistics.median(theirs)
    return f"{name:<24} {one:>7.0f} ns {other:>7.0f} ns {one / other:>6.2f} {goal:>6}"


# Calls with and without spans and metrics.

bench = microos.Service("bench")
CALLS = 4_000
IN_FLIGHT = 8


@bench.rpc
async def echo(data: bytes) -> bytes:
    return data


class NoSpan:
    """A no-op stand-in for a span."""

    trace = SimpleNamespace(propagated={})
    node = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None: ...
    def end(self, error: BaseException | None = None) -> None: ...
    def set_error(self, error: BaseException) -> None: ...
    def record_attempt(self, number: int, node: str, took: float, error: object) -> None: ...

    def encode_context(self, attempt: int) -> bytes:
        return b""

    def encode_event_context(self) -> bytes:
        return b""


def record(nodes: list[microos.Node], *, is_on: bool) -> None:
    """Turn the recording of spans and durations on or off."""
    nothing = NoSpan()
    for node in nodes:
        recorder: Any = node._kernel.telemetry.recorder
        for method in ("span", "handler"):
            if is_on:
                vars(recorder).pop(method, None)
            else:
                setattr(recorder, method, lambda *_, **__: nothing)


async def measure_calls() -> str:
    """Measure calls with and without telemetry, and return the table row."""
    settings = microos.Settings.local()
    times: dict[bool, list[float]] = {True: [], False: []}

    async def call(node: microos.Node) -> None:
        for _ in range(CALLS // IN_FLIGHT):
            await node.call(echo, bytes(64))

    async with (
        microos.open(bench, settings=settings) as callee,
        microos.open(settings=settings, seeds=[callee.address]) as caller,
    ):
        await caller.wait_ready()
        for number in range(2 * ROUNDS + 2):
            is_on = number % 2 == 1
            record([callee, caller], is_on=is_on)
            started = time.process_time()
            async with trio.open_nursery() as nursery:
                for _ in range(IN_FLIGHT):
                    nursery.start_soon(call, caller)
            if number >= 2:
                times[is_on].append((time.process_time() - started) / CALLS * 1e9)
        record([callee, caller], is_on=True)
    return row("rpc.echo.64", times[True], times[False], 1.1)


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the cost of logs, metrics and spans.")
    parser.add_argument("--save", action="store_true", help=f"save the table in {RESULT.name}")
    options = parser.parse_args()
    about = (
        f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, "
        f"load {os.getloadavg()[0]:.1f} at the start, Python {platform.python_version()}, "
        f"prometheus_client {version('prometheus-client')}, structlog {version('structlog')}, "
        f"opentelemetry-sdk {version('opentelemetry-sdk')}"
    )
    head = f"{'claim':<24} {'ours':>10} {'peer':>10} {'ratio':>6} {'goal':>6}"
    text = "\n".join([about, "", head, *map(measure, claims()), trio.run(measure_calls), ""])
    print(text)
    _goals.report(RESULT.stem, text)
    _regressions.compare_runs(text, _previous.run_previous(), _regressions.speeds_against_peers)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
        _chart.save()
    return 0


if __name__ == "__main__":
    sys.exit(main())
