"""Keeps a library that configures `logging` from undoing what `setup` has done.

Alembic's `env.py` calls `fileConfig`, which by default disables every existing logger, replaces the
root logger's handlers and raises its level. An application that migrates its database at startup
would never log another line. `logging` has no hook for this, so we wrap the three functions.
"""

from __future__ import annotations

import logging
import logging.config
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from microos._base.python.internals import read_internal
from microos.log._handlers import all_loggers


@cache
def guard_configuration(restore_outputs: Callable[[int], None]) -> None:
    """From now on, repair the logging after each configuration.

    Args:
        restore_outputs: Called afterward, with the level that the root logger had before.
    """

    def guarded(configure: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(configure)
        def configure_and_repair(*arguments: Any, **options: Any) -> Any:
            level = logging.root.level
            enabled = [logger for logger in all_loggers() if not logger.disabled]
            try:
                return configure(*arguments, **options)
            finally:
                for logger in enabled:
                    logger.disabled = False
                restore_outputs(level)

        return configure_and_repair

    # Modules import `fileConfig` and `dictConfig` by name, perhaps before we get here, so we wrap
    # what those call.
    for owner, name in (
        (logging.config, "_install_loggers"),
        (logging.config.DictConfigurator, "configure"),
        (logging, "basicConfig"),
    ):
        effect = "a library that configures logging may end it"
        if configure := read_internal(owner, name, None, project="Python", effect=effect):
            setattr(owner, name, guarded(configure))
