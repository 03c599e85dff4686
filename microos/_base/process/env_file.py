"""Tells which values a `.env` file would give to its variables, without loading it.

The format has no standard, so this follows python-dotenv, except that a value ends with its line.

Threads: any.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

_ASSIGNMENT = re.compile(r"\s*(?:export\s+)?(\w+)\s*=\s*(.*)")
_QUOTED = re.compile(r"""(["'])((?:\\.|[^\\])*?)\1""")
_REFERENCE = re.compile(r"\$\{(\w+)(?::-([^}]*))?\}")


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
