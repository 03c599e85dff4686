"""Log lines with fields, through the `logging` module of Python.

    from microos import log

    logger = log.get(__name__)
    logger.info("order placed", order="o-1", total=995)

`log.setup()` writes them for people to standard error, or as ECS JSON to a file.
"""

from microos.log._logger import Logger, context, get
from microos.log._output import setup

__all__ = ["Logger", "context", "get", "setup"]
