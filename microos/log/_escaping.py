"""Escapes what microos itself logs, for handlers that print text as it is, such as Python's own.

Our messages and tracebacks quote keys, task IDs and the errors of other nodes. A record without
special characters stays as it is, so that error trackers still get its template, and an
application's formatter still formats its exception.
"""

import logging

from microos._base.telemetry.log_record import escape_for_terminal
from microos._base.telemetry.tracebacks import is_plain_text
from microos.log._formats import NODE_LOGGER, TRACEBACK, message_of, tracebacks_of

LOGGERS = [
    NODE_LOGGER,
    *(f"microos.{part}" for part in ("celery", "channels", "http", "kv", "metrics", "router")),
]
"""Each logger is listed, because a filter doesn't see the records of its logger's children."""


def escape_own_logs() -> None:
    for name in LOGGERS:
        logging.getLogger(name).addFilter(_escape)


def _escape(record: logging.LogRecord) -> bool:
    message = message_of(record)
    if not message.text.isprintable():
        record.msg, record.args = message, ()  # It is escaped when it is converted to a string.
    error = record.exc_info[1] if record.exc_info else None
    if error is not None and not record.exc_text and not is_plain_text(error):
        traceback = tracebacks_of(record)[0]
        setattr(record, TRACEBACK, traceback)
        record.exc_text = escape_for_terminal(traceback)
    return True
