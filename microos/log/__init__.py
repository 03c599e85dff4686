"""Structured logging on top of Python's `logging` module.

    from microos import log

    logger = log.get(__name__)
    logger.info("order placed", order="o-1", total=995)

`log.setup()` sends human-readable output to standard error and, optionally, ECS JSON to a file.
"""

from typing import TYPE_CHECKING

from microos._base.python.exports import export_lazily

if TYPE_CHECKING:
    from microos.log._logger import Logger, context, get
    from microos.log._logs import LogQueryResult, Logs
    from microos.log._output import setup
    from microos.log._recent import LogLine

__all__ = ["LogLine", "LogQueryResult", "Logger", "Logs", "context", "get", "setup"]

export_lazily(globals())
