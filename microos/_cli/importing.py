"""Imports the objects that `microos run` and `microos dev` name as `MODULE:ATTRIBUTE`."""

import os
import sys
from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any

from microos._base.security.paths import why_untrusted
from microos._base.telemetry.tracebacks import printable_traceback
from microos.errors import SettingsError

LAUNCHERS = ("microos", "trio", "asyncio", "importlib", "contextlib", "concurrent")
"""The packages through which application code is reached."""


class TargetImportError(Exception):
    """A target's module raised an exception. The message is the traceback."""


def format_failure(error: BaseException) -> str:
    """Return an exception's traceback, without the frames that lead up to the application's."""
    frames = error.__traceback__
    while frames is not None:
        module_name = str(frames.tb_frame.f_globals.get("__name__"))
        if module_name.partition(".")[0] not in LAUNCHERS:
            break
        frames = frames.tb_next
    # If no frame is the application's, show them all. A `SyntaxError` names its own location.
    if frames is None and not isinstance(error, SyntaxError):
        frames = error.__traceback__
    return printable_traceback(error.with_traceback(frames))


def split_target(target: str) -> tuple[str, str]:
    """Return the module and the attribute that a target names.

    Raises:
        SettingsError: If the target is malformed.
    """
    module, _, attribute = target.partition(":")
    dotted = module.removesuffix(".py").removeprefix("./").replace("/", ".")
    names = [*module.split("."), *attribute.split(".")]
    if module != dotted or not all(name.isidentifier() for name in names):
        is_plausible = all(name.isidentifier() for name in dotted.split("."))
        example = f"{dotted if is_plausible else 'shop.orders'}:{attribute or 'service'}"
        raise SettingsError([f"{target}: expected MODULE:ATTRIBUTE, such as {example}"])
    return module, attribute


def import_target(target: str, kind: str, is_valid: Callable[[Any], bool]) -> Any:
    """Import a target, looking in the working directory first.

    Args:
        kind: What the target must be, for error messages.

    Raises:
        SettingsError: If the target doesn't exist or isn't valid.
        TargetImportError: If its module raised an exception.
    """
    name, attribute = split_target(target)
    module = _import_module(name, target)
    try:
        value = attrgetter(attribute)(module)
    except AttributeError:
        problem = f"module {name} has no attribute {attribute!r}"
    else:
        if is_valid(value):
            return value
        problem = f"expected {kind}, got {type(value).__name__}"
    choices = [f"{name}:{key}" for key, other in vars(module).items() if is_valid(other)]
    remedy = f"did you mean {' or '.join(choices)}?" if choices else f"define {kind} in {name}"
    raise SettingsError([f"{target}: {problem}; {remedy}"])


def _import_module(name: str, target: str) -> ModuleType:
    directory = os.getcwd()
    # A planted file could stand in for the target, or for any module that it imports.
    distrust = why_untrusted(Path(directory))
    if not distrust and directory not in sys.path:
        sys.path.insert(0, directory)
    try:
        return import_module(name)
    except (Exception, SystemExit) as error:
        # The target is only wrong if the missing module is this one or one of its parent packages.
        # Any other is a failed import in the application, which deserves a traceback.
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            if distrust:
                problem = f"cannot import from the working directory: {distrust}"
                raise SettingsError([f"{target}: {problem}"]) from None
            problem = f"there is no module named {error.name!r} in {directory} or on Python's path"
            remedy = "check the spelling, change the directory, or install the package"
            raise SettingsError([f"{target}: {problem}; {remedy}"]) from None
        raise TargetImportError(f"cannot import {name}:\n{format_failure(error)}") from None
