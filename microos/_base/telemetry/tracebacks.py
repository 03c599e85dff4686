"""Formats tracebacks, for failed spans and for terminals.

`traceback.format_exception` takes up to a millisecond, which is too slow to run for every request
of an error storm. A storm repeats the same few stacks, however, so each stack is formatted once,
and the spans share the resulting string. No frame outlives the call, and locals are never read.

Threads: any.
"""

import sys
from collections import deque
from functools import lru_cache
from itertools import dropwhile
from traceback import StackSummary, format_exception, walk_tb
from types import FrameType

from microos._base import limits
from microos._base.failures.exceptions import is_microos_module
from microos._base.telemetry.log_record import (
    describe_error,
    escape_for_terminal,
    safe_excerpt,
    safe_str,
)
from microos.errors import MicroosError

EXCEPTIONS_SHOWN = 8
"""A longer chain or a larger group loses the exceptions in its middle."""

EXCEPTIONS_VISITED = 100
FRAMES_MAX = 100

CAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n\n"
OMITTED = "\n[more exceptions omitted]\n"

_Frame = tuple[str, int, str]
"""A file name, a line number and a function name."""


def capture_traceback(error: BaseException) -> tuple[str, ...]:
    """Return the parts of a traceback, which together are at most `TRACEBACK_LENGTH` long.

    Each exception of a chain or a group contributes three parts: a heading, its stack and its
    message. It gets an equal share of the limit, and loses its outermost frames first. The result
    is empty for a microos error that never passed through application code.
    """
    linked = _omit_middle(_flatten(error, "", []))
    parts: list[str] = []
    for heading, exception in linked:
        frames = _application_frames(exception)
        if not frames and len(linked) == 1 and isinstance(exception, MicroosError):
            return ()
        room = limits.TRACEBACK_LENGTH // len(linked) - len(heading)
        message_length = min(room // 2, limits.SPAN_TEXT_MAX)
        message = _message(exception)[:message_length] + "\n"
        # Round down, so that messages of different lengths share a cache entry.
        stack_length = (room - len(message)) // 128 * 128
        parts += [heading, _format_stack(frames, stack_length), message]
    return tuple(parts)


def stacks_of(parts: tuple[str, ...]) -> tuple[str, ...]:
    """Return just the stacks from the result of `capture_traceback`."""
    return parts[1::3]


def is_plain_text(error: BaseException) -> bool:
    """Return whether each message and note in an exception's traceback is one printable line."""
    linked = [each for _, each in _flatten(error, "", [])]
    texts: list[object] = [*linked]
    for each in linked:
        notes = getattr(each, "__notes__", None)
        texts += notes if isinstance(notes, list) else [notes]
    return len(linked) < EXCEPTIONS_VISITED and all(safe_str(each).isprintable() for each in texts)


def printable_traceback(error: BaseException) -> str:
    """Return Python's own traceback, escaped if its messages could control a terminal."""
    text = "".join(format_exception(error))
    return text if is_plain_text(error) else escape_for_terminal(text.rstrip("\n")) + "\n"


def print_traceback(error: BaseException) -> None:
    sys.stderr.write(printable_traceback(error))


def _omit_middle(linked: list[tuple[str, BaseException]]) -> list[tuple[str, BaseException]]:
    """Shorten the result of `_flatten` to `EXCEPTIONS_SHOWN` entries, and mark the gap."""
    if len(linked) <= EXCEPTIONS_SHOWN:
        return linked
    half = EXCEPTIONS_SHOWN // 2
    (heading, exception), *rest = linked[-half:]
    return [*linked[:half], (OMITTED + heading, exception), *rest]


def _flatten(
    error: BaseException, heading: str, seen: list[BaseException]
) -> list[tuple[str, BaseException]]:
    """List an exception's causes, itself and its group members, each with its heading.

    Args:
        heading: The text to print before the earliest exception of this chain.
        seen: The exceptions visited so far, to which this adds, because a chain may be circular.
    """
    if len(seen) >= EXCEPTIONS_VISITED or any(each is error for each in seen):
        return []
    seen.append(error)

    # As in Python's own tracebacks, an explicit cause takes precedence over the context. Either may
    # have been visited already, which makes this exception the earliest of its chain.
    if error.__cause__ is not None:
        earlier = _flatten(error.__cause__, heading, seen)
        own_heading = CAUSE if earlier else heading
    elif error.__context__ is not None and not error.__suppress_context__:
        earlier = _flatten(error.__context__, heading, seen)
        own_heading = CONTEXT if earlier else heading
    else:
        earlier = []
        own_heading = heading
    linked = [*earlier, (own_heading, error)]

    if isinstance(error, BaseExceptionGroup):
        for number, member in enumerate(error.exceptions[:EXCEPTIONS_VISITED], 1):
            title = f"\nException {number} of {len(error.exceptions)} in the group:\n\n"
            linked += _flatten(member, title, seen)
    return linked


def _application_frames(error: BaseException) -> tuple[_Frame, ...]:
    """Return the innermost frames, without those through which microos called the application."""
    stack = dropwhile(_is_microos_frame, walk_tb(error.__traceback__))
    innermost = deque(stack, maxlen=FRAMES_MAX)
    return tuple(
        (frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in innermost
    )


def _is_microos_frame(entry: tuple[FrameType, int]) -> bool:
    frame, _ = entry
    return is_microos_module(str(frame.f_globals.get("__name__")))


def _message(error: BaseException) -> str:
    notes = getattr(error, "__notes__", None)
    lines = [describe_error(error, limits.SPAN_TEXT_MAX)]
    if isinstance(notes, list):
        lines += [safe_excerpt(note, limits.SPAN_TEXT_MAX) for note in notes[:EXCEPTIONS_SHOWN]]
    return "\n".join(lines)


@lru_cache(maxsize=256)
def _format_stack(frames: tuple[_Frame, ...], length: int) -> str:
    """Format as many of the innermost frames as fit into `length` characters."""
    if not frames:
        return ""
    title = "Traceback (most recent call last):\n"
    entries = StackSummary.from_list([(*frame, None) for frame in frames]).format()
    text = safe_str("".join(entries))
    if len(title) + len(text) > length or len(frames) == FRAMES_MAX:
        title += "  [outer frames omitted]\n"
        # Keep the end of the text, and then drop the frame that was cut in two.
        room = length - len(title)
        text = text[-room:]
        text = text[max(0, text.find('  File "')) :]
    return title + text
