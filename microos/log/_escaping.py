"""Escapes what microos itself logs, for handlers that print text as it is, such as Python's own.

Our messages and tracebacks quote keys, task IDs and the errors of other nodes. A record without
special characters or URLs stays as it is, so that error trackers still get its template.
"""

import logging

from microos._base.addresses.urls import redact_strictly
from microos._base.telemetry.log_record import escape_for_terminal
from microos._base.telemetry.tracebacks import is_plain_text
from microos.log._formats import NODE_LOGGER, TRACEBACK, message_of
from microos.log._logger import StructuredMessage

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
    text = redact_strictly(message.text)
    if text != message.text or not text.isprintable():
        # It is escaped when it is converted to a string.
        record.msg, record.args = StructuredMessage(text, message.fields), ()
    error = record.exc_info[1] if record.exc_info else None
    if record.exc_info and error is not None and not record.exc_text and not is_plain_text(error):
        formatter = _exception_formatter(logging.getLogger(record.name))
        try:
            traceback = formatter.formatException(record.exc_info)
        except Exception:  # A filter mustn't raise. The handler reports this in the usual way.
            return True
        setattr(record, TRACEBACK, traceback)
        record.exc_text = escape_for_terminal(traceback)
    return True


def _exception_formatter(logger: logging.Logger | None) -> logging.Formatter:
    """Return the formatter that decides how a logger's exceptions look.

    Every formatter prints the `exc_text` that we set, in place of its own. An application may
    override `formatException` to redact something, so the text has to come from there.
    """
    while logger is not None:
        for handler in logger.handlers:
            formatter = handler.formatter
            method = getattr(formatter, "formatException", None)
            is_default = getattr(method, "__func__", None) is logging.Formatter.formatException
            if formatter is not None and method is not None and not is_default:
                return formatter
        logger = logger.parent if logger.propagate else None
    return logging.Formatter()
