"""Tells which values a `.env` file would give to its variables, without loading it.

The format has no standard, so this follows python-dotenv, except that a value ends with its line.
We can't call that library instead, because a loader such as django-environ doesn't install it.

Threads: any.
"""

import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from types import ModuleType

from microos._base import limits
from microos._base.encoding.text import decode_text, read_bytes
from microos._base.process.test_runs import RunOrigin

_COMMENT_LINE = re.compile(rb"(?<![^\r\n])[ \t]*#[^\r\n]*")
_ASSIGNMENT = re.compile(r"^\s*(?:export\s+)?(\w+)\s*=\s*(.*)")
_QUOTED = re.compile(r"""(["'])((?:\\.|[^\\])*?)\1""")
_REFERENCE = re.compile(r"\$\{(\w+)(?::-([^}]*))?\}")


def env_files(run: RunOrigin) -> list[dict[str, str]]:
    """Return the variables of each `.env` file that the project had when the run started.

    A fixture that creates the application may load such a file, which looks just as if it had set
    the variables itself. Only their values tell the two apart.

    Raises:
        ValueError: If a file is too large, or isn't UTF-8 outside its comment lines.
    """
    files = []
    for directory in _searched_directories(run.directory):
        path = os.path.join(directory, ".env")
        with suppress(OSError):  # No loader in this process can open it either.
            # It may also be a virtual environment, or a pipe that would block us.
            if os.path.isfile(path) and os.path.getmtime(path) < run.time:
                with open(path, "rb") as file:
                    data = read_bytes(file, limits.TEXT_FILE_MAX, path)
                # The file's own loader may accept Latin-1, which does no harm in a comment.
                text = decode_text(_COMMENT_LINE.sub(b"", data), path)
                files.append(parse_env_file(text, os.environ))
    return files


def _searched_directories(start: str) -> list[str]:
    """Return where loaders look: in and above the working directory, or their caller's."""
    # `getattr` would run the code of a module that is loaded lazily.
    modules = [each for each in [*sys.modules.values()] if type(each) is ModuleType]
    names = [str(vars(each).get("__file__")) for each in modules]
    inside = os.path.join(start, "")
    own = {os.path.dirname(n) for n in names if n.startswith(inside) and "site-packages" not in n}
    found: set[str] = set()
    for directory in (start, *sorted(own)):
        while directory not in found:
            found.add(directory)
            directory = os.path.dirname(directory)
    return sorted(found)


def parse_env_file(text: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables in a file's text, and skip any line that isn't an assignment.

    Args:
        environment: Resolves `${NAME}` and `${NAME:-default}`, ahead of the file's earlier lines.
    """
    variables: dict[str, str] = {}

    def resolve(reference: re.Match[str]) -> str:
        name, default = reference.groups("")
        return environment.get(name, variables.get(name, default))

    for assignment in filter(None, map(_ASSIGNMENT.match, text.splitlines())):
        name, value = assignment.groups()
        if quoted := _QUOTED.match(value):
            value = re.sub(rf"\\([\\{quoted[1]}])", r"\1", quoted[2])
        else:
            value = re.split(r"\s#", value)[0].rstrip()
        variables[name] = _REFERENCE.sub(resolve, value)
    return variables
