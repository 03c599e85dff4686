"""Keeps a library that configures `logging` from ending our logs.

Alembic calls `fileConfig`, which by default disables every existing logger, replaces the
root logger's handlers and raises its level. An application that migrates its database at startup
would never log another line. `logging` has no hook for this, so we wrap the three functions.

If the root logger has a `LastingHandler`, the process's logging is ours, and all of it is repaired.
Otherwise it is the application's, and only microos's own loggers stay enabled. It may also become
the application's while `microos run` imports that, but not by running a migration.
"""

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from microos._base.python.internals import read_internal
from microos.log._formats import NODE_LOGGER


class LastingHandler(logging.Handler):
    """A handler of the root logger that outlasts later configurations. By itself, it does nothing.

    Args:
        prints: Whether the records reach the console, so that another handler would repeat them.
    """

    def __init__(self, *, prints: bool) -> None:
        super().__init__()
        self.prints = prints
        self.is_replaceable = False
        """Whether the application may configure something else in its place."""

    def emit(self, record: logging.LogRecord) -> None:
        pass


def remove_console_handlers() -> None:
    for handler in list(logging.root.handlers):
        if type(handler) is logging.StreamHandler:
            logging.root.removeHandler(handler)


@contextmanager
def application_may_configure() -> Iterator[None]:
    """Within the block, only repair what Alembic does to the present outputs."""
    guard_configuration()
    handlers = [each for each in logging.root.handlers if isinstance(each, LastingHandler)]
    for handler in handlers:
        handler.is_replaceable = True
    try:
        yield
    finally:
        for handler in handlers:
            handler.is_replaceable = False


@cache
def guard_configuration() -> None:
    """From now on, repair the logging after each configuration."""
    import logging.config  # This is slow, and a process that only logs doesn't need it.

    for logger in _loggers(only_ours=True):
        logger.disabled = False  # The migration may have run already.

    # Modules import `fileConfig` and `dictConfig` by name, perhaps before we get here, so we wrap
    # what those call.
    for owner, name in (
        (logging.config, "_install_loggers"),
        (logging.config.DictConfigurator, "configure"),
        (logging, "basicConfig"),
    ):
        effect = "a library that configures logging may end it"
        if configure := read_internal(owner, name, None, project="Python", effect=effect):
            setattr(owner, name, _repairing()(configure))


@contextmanager
def _repairing() -> Iterator[None]:
    root = logging.root
    level = root.level
    lasting = [each for each in root.handlers if isinstance(each, LastingHandler)]
    # Alembic calls `fileConfig` just as an application would, so only the stack tells.
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    if not any(name.startswith("alembic.") for name in modules):
        lasting = [each for each in lasting if not each.is_replaceable]
    enabled = [each for each in _loggers(only_ours=not lasting) if not each.disabled]
    try:
        yield
    finally:
        for logger in enabled:
            logger.disabled = False
        for handler in lasting:
            if handler not in root.handlers:
                if handler.prints:
                    remove_console_handlers()
                root.addHandler(handler)
                root.setLevel(min(level, root.level))


def _loggers(*, only_ours: bool) -> list[logging.Logger]:
    from microos.log._handlers import all_loggers  # This loads `logging.handlers`.

    loggers = all_loggers()
    return [each for each in loggers if not only_ours or each.name.split(".")[0] == NODE_LOGGER]
