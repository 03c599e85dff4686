"""Reads the settings file and the environment.

Each source produces values keyed by dotted name, which `Settings.load` validates in one place.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, get_origin

from microos._base.fields import TABLES, SourcedValue, flatten

DEFAULT_FILE = Path("microos.toml")
"""The default settings file, read from the working directory if it exists."""

VARIABLE_PREFIX = "MICROOS_"
_CLI_VARIABLES = ("MICROOS_TIMEOUT", "MICROOS_TOKEN", "MICROOS_FENCING_TOKEN")
"""Environment variables that configure the CLI, and are therefore ignored when loading settings."""

_LINK_VARIABLE = (
    r"(MICROOS[^=]*?)_(?:SERVICE_HOST=.*|SERVICE_PORT(?:_\w+)?=\d+|PORT=(?:tcp|udp|sctp)://.*"
    r"|PORT_\d+_(?:TCP|UDP|SCTP)(?:_[A-Z_]+)?=.*|NAME=/[\w.-]+/[\w.-]+|ENV_[^=]+=(?s:.*))"
)
"""Matches the `NAME=VALUE` pairs that Kubernetes injects for each service, and Docker for each
linked container. The group is the service's name.
"""


def read_file(path: Path | str | None, errors: list[str]) -> dict[str, SourcedValue]:
    """Return the values in a TOML file, and append the problems with the file to `errors`."""
    file = DEFAULT_FILE if path is None else Path(path)
    if path is None and not file.is_file():
        return {}
    import tomllib  # Keeps the command line fast where there is no settings file.

    try:
        found = flatten(tomllib.loads(file.read_text(encoding="utf-8")), str(file))
        mode = file.stat().st_mode & 0o777
        if "secret" in found and mode & 0o077:
            errors.append(
                f"secret in {file}: other users can access the file (mode {mode:04o}); "
                f"run chmod 600 {file}"
            )
        return found
    except OSError as error:
        errors.append(f"settings file {file}: cannot be read: {error.strerror}")
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, RecursionError) as error:
        errors.append(f"settings file {file}: invalid TOML: {error}")
    return {}


def read_environment(
    environment: Mapping[str, str], types: Mapping[str, Any]
) -> dict[str, SourcedValue]:
    """Return the values of the `MICROOS_*` variables, given each setting's type by its name."""
    given: dict[str, SourcedValue] = {}
    assignments: list[str] = []
    for variable in sorted(environment):
        if variable.startswith(VARIABLE_PREFIX) and variable not in _CLI_VARIABLES:
            if _is_injected(variable, environment):
                continue
            name = variable.removeprefix(VARIABLE_PREFIX).lower().replace("__", ".", 1)
            value: Any = environment[variable]
            if name.startswith("config.") and "__" in name:
                # `ConfigSettings` has no nested fields, so this variable must be setting a config
                # value.
                path = name.removeprefix("config.").replace("__", ".")
                assignments.append(f"{path}={value}")
                continue
            if name in TABLES or get_origin(types.get(name)) is tuple:
                value = tuple(seed for part in value.split(",") if (seed := part.strip()))
            elif name in ("data_dir", "secret", "join_token", "shutdown.drain_timeout"):
                value = value or None
            given[name] = SourcedValue(value, variable, strict=False)
    if assignments:
        given["config.values"] = SourcedValue(
            tuple(assignments), f"{VARIABLE_PREFIX}CONFIG__*", strict=False
        )
    return given


def _is_injected(variable: str, environment: Mapping[str, str]) -> bool:
    """Return whether a container platform set a variable for a service named `microos…`."""
    match = re.fullmatch(_LINK_VARIABLE, f"{variable}={environment[variable]}")
    if match is None or not variable.startswith(f"{VARIABLE_PREFIX}CONFIG__"):
        return match is not None
    # Config values can have any name, so require a variable that only a platform would set.
    proof = rf"{re.escape(match[1])}_PORT_\d+_[A-Z]+_PROTO"
    return any(re.fullmatch(proof, other) for other in environment)


def variable_name(name: str) -> str:
    """Return the name of the environment variable that sets a field."""
    return VARIABLE_PREFIX + name.upper().replace(".", "__")
