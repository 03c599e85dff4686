"""Keeps a task's arguments out of the log, and its success too unless the application asks for it.

Applications pass tokens and reset links to their tasks, because Celery's worker doesn't print them.
It does attach them to its records, though, and microos prints and stores whatever is attached.
"""

import logging
from typing import Any

from celery import signals
from celery.app import trace

from microos.integrations.celery._stored import remove_arguments
from microos.task._functions.current import running_attempt

TRACE_LOGGERS = tuple(map(logging.getLogger, ("celery.app.trace", "celery.app", "celery")))


def filter_task_log() -> None:
    """Install the filters in this process. Calling this again changes nothing."""
    TRACE_LOGGERS[0].addFilter(_filter_record)
    signals.task_failure.connect(_on_failure)


def _filter_record(record: logging.LogRecord) -> bool:
    # Celery's worker logs at WARNING by default, whereas ours logs at INFO. So a root logger at
    # INFO doesn't show that anyone wants a line for each task. We look at the levels every time,
    # because an operator can change them while the worker runs.
    if record.msg == trace.LOG_SUCCESS:
        has_own_level = any(each.level for each in TRACE_LOGGERS)
        if not has_own_level and logging.root.level > logging.DEBUG:
            return False

    # The message's parameters and `extra["data"]` are one dictionary. An application that has put
    # the arguments into one of Celery's formats, such as `LOG_SUCCESS`, has asked for them.
    data = getattr(record, "data", None)
    if isinstance(data, dict):
        for name in ("args", "kwargs", "traceback"):  # The record has its traceback already.
            if f"%({name})" not in str(record.msg):
                data.pop(name, None)
    return True


def _on_failure(exception: BaseException, **_: Any) -> None:
    # Celery sends this signal once it has stored the error, and before it logs it.
    if running_attempt.get() is not None:
        remove_arguments(exception)
