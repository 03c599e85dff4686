"""Tells which values a `.env` file would give to its variables, without loading it.

The format has no standard, so this follows python-dotenv, except that a value ends with its line.

Threads: any.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from microos._base.process.test_runs import RunOrigin

_ASSIGNMENT = re.compile(r"\s*(?:export\s+)?(\w+)\s*=\s*(.*)")
_QUOTED = re.compile(r"""(["'])((?:\\.|[^\\])*?)\1""")
_REFERENCE = re.compile(r"\$\{(\w+)(?::-([^}]*))?\}")


def env_files(run: RunOrigin) -> list[dict[str, str]]:
    """Return the variables of each `.env` file that the run has found in or above its directory.

    A fixture that creates the application may load such a file, which looks just as if it had set
    the variables itself. Only their values tell the two apart.
    """
    start = Path(run.directory)
    files = []
    for path in (directory / ".env" for directory in (start, *start.parents)):
        with suppress(OSError):
            # It may also be a virtual environment, or a pipe that would block us.
            if path.is_file() and path.stat().st_mtime < run.time:
                files.append(parse_env_file(path.read_text("utf-8-sig", "replace"), os.environ))
    return files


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
