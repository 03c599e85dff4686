"""Tells an operator which events are lost with a chunk."""

from datetime import UTC, datetime

from microos.event._log.closed import ClosedChunk
from microos.event._log.state_machine import SECOND


def describe_chunk(closed: ClosedChunk) -> str:
    return (
        f"the events on {', '.join(sorted(closed.topics))} from {_format_time(closed.earliest)} "
        f"to {_format_time(closed.latest)} ({closed.file})"
    )


def _format_time(microseconds: int) -> str:
    seconds = min(max(microseconds / SECOND, 0), 1e11)  # A publisher's clock may show anything.
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"
