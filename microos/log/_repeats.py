"""Folds the repetitions of microos's own warnings and errors into one line with a count.

    service.handler_failed endpoint=stock.take id=3c6d error="KeyError: 'a'"     and its traceback
    service.handler_failed endpoint=stock.take id=77e0 error="KeyError: 'c'" suppressed=2 ids=…

Under overload every request fails in the same way, and a traceback costs more than a request. So
only the first record of each kind reaches the handlers. The others are counted, and `summarize`
logs the latest with that count. It also lists their IDs, because a caller that was given an error
ID must be able to find it in the log.

The rate limit in `_logger.py` can't do this, because it goes by call site. The failures of all
handlers share one, so a frequent error would hide a rare one.
"""

import atexit
import logging
import os
import re
import sys
import threading
from copy import copy
from dataclasses import dataclass
from time import monotonic
from traceback import walk_tb

from microos._base import limits
from microos._base.failures.exceptions import is_load_symptom, unwrap_group
from microos._base.telemetry.log_record import describe_error, escape_line, safe_str
from microos._base.telemetry.tracebacks import capture_traceback, stacks_of
from microos.errors import NoMemberError, RemoteError
from microos.log._formats import NODE_LOGGER, TRACEBACK, message_of
from microos.log._logger import StructuredMessage

LOGGERS = (NODE_LOGGER, "microos.http", "microos.kv", "microos.channels")
"""The loggers to which microos may write for every request."""

SUMMARY_INTERVAL = 10.0
"""Seconds between the counts."""

FORGET_AFTER = 60.0
"""Seconds without a repetition after which a record is logged in full again."""

KINDS_MAX = 1000
"""Any further kind takes the place of the oldest one."""

IDS_LENGTH = 4000
"""A count is logged early once its IDs have this many characters, so that no output cuts them."""

_OCCURRENCE_FIELDS = ("id", "trace", "attempt")
_PROSE_FIELDS = ("error", "reason")
_RUNTIME_PACKAGES = sys.stdlib_module_names | {"microos", "trio", "outcome"}
_NUMBER = re.compile(r"\b[0-9a-f]{12,}\b|(?<!status )(?<!HTTP )(?<!\d)\d[\d.]*")
"""Matches the IDs and numbers in which repetitions differ, but no HTTP status."""


@dataclass
class _Repetitions:
    """The records of one kind that have been suppressed since its last line."""

    seen_at: float
    latest: logging.LogRecord | None = None
    count: int = 0
    ids: str = ""

    def add(self, record: logging.LogRecord, message: StructuredMessage) -> None:
        self.count += 1
        if "id" in message.fields:
            self.ids += f"{message.fields['id']},"
        # Keep no exception, because its frames would keep the whole request alive.
        if record.exc_info and (error := record.exc_info[1]) and "error" not in message.fields:
            described = describe_error(error, limits.LOG_TEXT_MAX)
            message = StructuredMessage(message.text, {**message.fields, "error": described})
        self.latest = copy(record)
        vars(self.latest).update(msg=message, args=(), exc_info=None, exc_text="", stack_info=None)
        vars(self.latest).pop(TRACEBACK, None)

    def take_summary(self) -> logging.LogRecord | None:
        """Return the latest suppressed record with the count added, if any, and start over."""
        summary = self.latest
        if summary is not None:
            message = message_of(summary)
            fields = {**message.fields, "suppressed": self.count}
            if self.ids:
                fields["ids"] = self.ids.removesuffix(",")
            summary.msg = StructuredMessage(message.text, fields)
        self.latest = None
        self.count = 0
        self.ids = ""
        return summary


class RepeatFilter:
    """A thread-safe `logging` filter that passes the first warning or error of each kind."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.RLock()  # A signal handler may log too.
        self._kinds: dict[tuple[object, ...], _Repetitions] = {}
        self._summarized_at = monotonic()

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING:
            return True
        message = message_of(record)
        if "suppressed" in message.fields:
            return True  # This is a count.
        now = monotonic()
        if now > self._summarized_at + 2 * SUMMARY_INTERVAL:
            self.summarize()  # No node is open to do it for us.

        kind = _kind_of(record, message)
        # A summary is logged early if its kind must make room, or its list of IDs grows too long.
        summary = None
        with self._lock:
            repetitions = self._kinds.get(kind)
            if repetitions is None:
                if len(self._kinds) >= KINDS_MAX:
                    summary = self._kinds.pop(next(iter(self._kinds))).take_summary()
                self._kinds[kind] = _Repetitions(now)
                _shorten_traceback(record)
            else:
                repetitions.seen_at = now
                repetitions.add(record, message)
                if len(repetitions.ids) > IDS_LENGTH:
                    summary = repetitions.take_summary()
        if summary is not None:
            logging.getLogger(summary.name).handle(summary)
        return repetitions is None

    def summarize(self, forget_after: float = FORGET_AFTER) -> None:
        """Log one line for each kind that has been repeated since its last line."""
        with self._lock:
            self._summarized_at = monotonic()
            cutoff = self._summarized_at - forget_after
            kinds = list(self._kinds.items())
            summaries = [each.take_summary() for _, each in kinds]
            self._kinds = {kind: each for kind, each in kinds if each.seen_at > cutoff}
        for summary in filter(None, summaries):
            logging.getLogger(summary.name).handle(summary)


def _shorten_traceback(record: logging.LogRecord) -> None:
    """Print only the message of a timeout, rather than some 70 lines of a web framework's frames.

    Error trackers still get the exception. A handler's traceback is already formatted, and stays.
    """
    error = record.exc_info[1] if record.exc_info else None
    if error is not None and is_load_symptom(error) and not record.exc_text:
        record.exc_text = escape_line(describe_error(error, limits.LOG_TEXT_MAX))


def _kind_of(record: logging.LogRecord, message: StructuredMessage) -> tuple[object, ...]:
    """Return what a record shares with its repetitions, whose IDs and durations may differ."""
    kind: list[object] = [record.name, record.levelno]
    prose = [record.stack_info or ""]
    for name, value in message.fields.items():
        if name in _PROSE_FIELDS:
            prose.append(safe_str(value))
        elif name not in _OCCURRENCE_FIELDS and not isinstance(value, float):
            kind.append(safe_str(value))

    error = record.exc_info[1] if record.exc_info else None
    if error is None:
        return (*kind, _NUMBER.sub("", " ".join([message.text, *prose])))

    # An exception's message often quotes the request, so go by where it was raised instead.
    template = record.msg if record.args else message.text
    if is_load_symptom(error):
        # It makes no difference at which step the time ran out, but a missing service is news.
        is_missing = isinstance(unwrap_group(error), NoMemberError)
        return (*kind, template, is_missing, _failed_function(error))
    remote_class = error.facts.get("type") if isinstance(error, RemoteError) else None
    stacks = stacks_of(capture_traceback(error))
    return (*kind, template, type(error).__qualname__, remote_class, *stacks)


def _failed_function(error: BaseException) -> str:
    """Return the application's innermost function in a traceback, which tells routes apart."""
    function = ""
    for frame, _ in walk_tb(error.__traceback__):
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in _RUNTIME_PACKAGES:
            function = f"{module}.{frame.f_code.co_qualname}"
    return function


repeats = RepeatFilter()
for _name in LOGGERS:
    logging.getLogger(_name).addFilter(repeats)
atexit.register(repeats.summarize)  # A process may exit without closing a node.
os.register_at_fork(after_in_child=repeats.reset)
