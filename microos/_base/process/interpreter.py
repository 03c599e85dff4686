"""Finds the command that starts another Python interpreter like the running one."""

import os
import subprocess
import sys
from multiprocessing.spawn import get_executable
from pathlib import Path

from microos.errors import UnavailableError


def python_command() -> list[str]:
    """Return the executable and its flags, which keep the working directory off `sys.path`.

    Raises:
        UnavailableError: If this process embeds Python, and no interpreter is installed with it.
    """
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return [_executable(), *flags, "-P"]


def _executable() -> str:
    own = os.fsdecode(get_executable() or "")
    if Path(own).name.lower().startswith(("python", "pypy")):
        return own

    # A server that embeds Python, such as uWSGI, reports its own binary.
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for prefix in (sys.exec_prefix, sys.base_exec_prefix):
        candidate = Path(prefix, "bin", name)
        if os.access(candidate, os.X_OK):
            return str(candidate)
    raise UnavailableError(
        f"cannot start another Python process, because {own!r} isn't Python and {sys.exec_prefix} "
        f"has no bin/{name}; pass the interpreter's path to `multiprocessing.set_executable`"
    )
