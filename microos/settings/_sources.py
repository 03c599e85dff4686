"""Reads the settings file and the environment.

Each source produces values keyed by dotted name, which `Settings.load` validates in one place.
"""

import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeGuard, get_origin

from microos._base import limits
from microos._base.encoding.text import read_text
from microos._base.python.fields import LOCATION, TABLES, SourcedValue, flat_items, has_mark

DEFAULT_FILE = Path("microos.toml")
"""The default settings file, read from the working directory if it exists."""

VARIABLE_PREFIX = "MICROOS_"
_CLI_VARIABLES = ("MICROOS_TIMEOUT", "MICROOS_TOKEN", "MICROOS_FENCING_TOKEN")
"""Environment variables that configure the CLI, and are therefore ignored when loading settings."""

_CONFIG_VALUES = "config.values"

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
    # `Path.is_file` would raise if we may not look into the working directory.
    if path is None and not os.path.isfile(file):
        return {}  # The default file is optional, unlike one that was asked for.
    import tomllib  # Keeps the command line fast where there is no settings file.

    from microos._base.security.paths import why_untrusted

    if problem := why_untrusted(file):
        errors.append(f"settings file {file}: {problem}")
        return {}

    try:
        text = read_text(file, limits.TEXT_FILE_MAX, "it")
        items = [*flat_items(tomllib.loads(text), str(file))]
        mode = file.stat().st_mode & 0o777
    except OSError as error:
        errors.append(f"settings file {file}: cannot be read: {error.strerror}")
        return {}
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        errors.append(f"settings file {file}: invalid TOML: {error}")
        return {}
    except ValueError as error:
        errors.append(f"settings file {file}: {error}")
        return {}

    values = dict(items)
    # TOML rejects a repeated key, but takes "rpc.timeout" and `timeout` in `[rpc]` for two.
    names = [name for name, _ in items]
    if _has_items(assignments := values.get(_CONFIG_VALUES)):
        # A malformed assignment is reported later, and may be all secret.
        pairs = (str(assignment).partition("=") for assignment in assignments.value)
        names += (f"{path} in {_CONFIG_VALUES}" for path, equals, _ in pairs if equals)
    errors += (f"{name} ({file}): is set twice; remove one" for name in _repeated(names))

    # Whoever can read the cluster secret can join the cluster.
    is_private = not mode & 0o077  # Neither the group nor others have any permission.
    if "secret" in values and not is_private:
        errors.append(
            f"secret in {file}: other users can access the file (mode {mode:04o}); "
            f"run chmod 600 {file}"
        )
    return values


def read_environment(
    environment: Mapping[str, str], types: Mapping[str, Any]
) -> dict[str, SourcedValue]:
    """Return the values of the `MICROOS_*` variables, given each setting's type by its name."""
    values: dict[str, SourcedValue] = {}
    config_assignments: list[str] = []
    for variable in _setting_variables(environment):
        text = environment[variable]
        # The first `__` ends the section's name: MICROOS_RPC__TIMEOUT sets `rpc.timeout`.
        name = variable.removeprefix(VARIABLE_PREFIX).lower().replace("__", ".", 1)
        # No setting has a second `__`, so in the `config` section, one marks a config value:
        # MICROOS_CONFIG__LIMITS__RATE=5 becomes `limits.rate=5`.
        is_config_value = name.startswith("config.") and "__" in name
        if is_config_value:
            path = name.removeprefix("config.").replace("__", ".")
            config_assignments.append(f"{path}={text}")
        else:
            # Variables are always text, so their conversion to numbers and booleans is not strict.
            value = _parse_variable(name, text, types)
            values[name] = SourcedValue(value, variable, strict=False)

    # All of the config values together make up one setting.
    if not config_assignments:
        return values
    item = SourcedValue(tuple(config_assignments), f"{VARIABLE_PREFIX}CONFIG__*", strict=False)
    return combine_sources(values, {_CONFIG_VALUES: item})


def variable_errors(environment: Mapping[str, str]) -> list[str]:
    """Return the problems with the names of variables that `read_environment` would hide."""
    variables = _setting_variables(environment)
    repeated = _repeated(variable.upper() for variable in variables)
    return [
        *(f"{name}: is set twice, in different letter case; remove one" for name in repeated),
        *(
            f"{name}: a name between double underscores is empty; remove the extra ones"
            for name in variables
            if "" in name.split("__")
        ),
    ]


def combine_sources(*sources: Mapping[str, SourcedValue]) -> dict[str, SourcedValue]:
    """Let later sources override earlier ones, but in `config.values` only path by path."""
    values: dict[str, SourcedValue] = {}
    for source in sources:
        earlier, later = values.get(_CONFIG_VALUES), source.get(_CONFIG_VALUES)
        values |= source
        if earlier is None or not earlier.value or not _has_items(later):
            continue
        if not _has_items(earlier):
            values[_CONFIG_VALUES] = earlier  # It isn't a list, which validation must report.
        else:
            # The assignments are applied in order, so a later one wins.
            both = (*earlier.value, *later.value)
            values[_CONFIG_VALUES] = SourcedValue(both, f"{earlier.source}, {later.source}")
    return values


def _has_items(item: SourcedValue | None) -> TypeGuard[SourcedValue]:
    return item is not None and isinstance(item.value, list | tuple) and bool(item.value)


def _repeated(names: Iterable[str]) -> list[str]:
    return [name for name, count in Counter(names).items() if count > 1]


def _setting_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the names of the variables that are meant as settings, in sorted order."""
    return [
        variable
        for variable in sorted(environment)
        if variable.startswith(VARIABLE_PREFIX)
        and variable not in _CLI_VARIABLES
        and not _is_injected(variable, environment)
    ]


def _parse_variable(name: str, text: str, types: Mapping[str, Any]) -> Any:
    """Split a list at its commas, and read an empty optional setting as unset."""
    if name in (*TABLES, _CONFIG_VALUES) or get_origin(types.get(name)) is tuple:
        # A path or an address keeps its control characters, so that it is refused.
        blanks = " " if has_mark(types.get(name), LOCATION) else None
        items = [item.strip(blanks) for item in text.split(",")]
        return tuple(item for item in items if item)
    if name in ("data_dir", "shutdown.drain_timeout", "shutdown.grace_period"):
        return text or None
    return text


def _is_injected(variable: str, environment: Mapping[str, str]) -> bool:
    """Return whether a container platform set a variable for a service named `microos…`."""
    match = re.fullmatch(_LINK_VARIABLE, f"{variable}={environment[variable]}")
    if match is None:
        return False
    if not variable.startswith(f"{VARIABLE_PREFIX}CONFIG__"):
        return True
    # Config values can have any name, so require a variable that only a platform would set.
    proof = rf"{re.escape(match[1])}_PORT_\d+_[A-Z]+_PROTO"
    return any(re.fullmatch(proof, other) for other in environment)


def variable_name(name: str) -> str:
    """Return the name of the environment variable that sets a field."""
    return VARIABLE_PREFIX + name.upper().replace(".", "__")
