"""Keeps the nodes that a test opens out of the cluster of an application that is running.

A developer's shell exports MICROOS_DATA_DIR, and the project has a `microos.toml`, so a test that
starts the application would join the development server, or production, or overwrite its keys on an
external engine. In a process that is running tests, a setting that leads to a cluster or an engine
is therefore ignored if its value was inherited. That includes what the project's `.env` file says,
whenever it is loaded, and under pytest, any variable that was set on import. Whatever a test or
fixture sets up itself still applies: arguments, variables, files and subprocesses. A node that is
left without a data directory accepts tasks and other durable work all the same, unless
`kv.require_data_dir` is set.

The environment is left as it is, and so are the servers that a test starts as subprocesses.
"""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from microos._base.process import platform
from microos._base.process.env_file import env_files
from microos._base.process.test_runs import RunOrigin, current_test_run
from microos._base.python.fields import (
    FieldValidationError,
    convert_field,
    get_field,
    setting_types,
)
from microos.errors import SettingsError
from microos.settings import Settings
from microos.settings._settings import was_argument
from microos.settings._sources import DEFAULT_FILE, read_environment, read_file

LEADS_TO_A_CLUSTER = (
    *("node", "seeds", "data_dir"),
    # These only make sense together with the above, or would compete for the application's port.
    *("client", "bootstrap", "bootstrap_expect", "bind", "advertise"),
)

LEADS_TO_AN_ENGINE = ("kv.backend", "event.backend")

_BACKENDS = "kv.backends"
_REQUIRE_DATA_DIR = "kv.require_data_dir"

_TYPES = setting_types(Settings)


def without_application(settings: Settings, keep: Collection[str] = ()) -> Settings:
    """Return the settings unchanged or, in a test, without those that lead to an application.

    Args:
        keep: The settings that were passed as arguments.

    Raises:
        SettingsError: In a test, if a `.env` file can't be read as text.
    """
    run = current_test_run()
    if run is None:
        return settings

    # Values are compared, because the application may have loaded its settings on import, before
    # any test was running.
    at_start = _values_at_start(run)
    inherited = [name for name, value in at_start if value == get_field(settings, name)]
    ignored = {name for name in LEADS_TO_A_CLUSTER if name in inherited and name not in keep}

    # A path may lead to the application without being inherited, for example if it is written in
    # the source code. If the directory is in use, we therefore go by who is using it.
    user_pids = set() if settings.data_dir is None else _users_of(settings.data_dir)
    if not all(is_part_of(run, pid) for pid in user_pids):
        ignored.add("data_dir")
    elif user_pids:
        ignored.discard("data_dir")

    defaults = Settings()
    changes: dict[str, Any] = {name: getattr(defaults, name) for name in sorted(ignored)}

    # A test may add a bucket of its own to `kv.backends`, so its items are judged one by one.
    theirs = [item for name, items in at_start if name == _BACKENDS for item in items]
    theirs = [item for item in theirs if not was_argument(settings, _BACKENDS, item)]
    changes["kv"] = {"backends": tuple(each for each in settings.kv.backends if each not in theirs)}
    for name in LEADS_TO_AN_ENGINE:
        if name in inherited and not was_argument(settings, name, get_field(settings, name)):
            section, field = name.split(".")
            changes.setdefault(section, {})[field] = ""

    # Nothing that a test stores has to outlive it, so it needs no data directory unless it says so.
    # The application's own requirement doesn't count if we have taken its directory away.
    is_unset = settings.kv.require_data_dir is None
    if "data_dir" in ignored:
        is_waived = is_unset or _REQUIRE_DATA_DIR in inherited
    else:
        is_waived = is_unset and settings.data_dir is None
    if is_waived:
        changes["kv"]["require_data_dir"] = False
    if "seeds" in ignored:
        changes["raft"] = {"observer": False}  # An observer can't create a cluster of its own.
    return settings.replace(**changes)


def is_part_of(run: RunOrigin, pid: int) -> bool:
    """Return whether a process is the test runner, or one of its descendants."""
    while pid != run.pid:
        process = platform.process_info(pid) if pid > 1 else None
        if process is None:
            return False
        pid = process.parent_pid
    return True


def _values_at_start(run: RunOrigin) -> list[tuple[str, Any]]:
    """Return the relevant settings with which this process was started, from each source."""
    errors: list[str] = []  # `Settings.load` reports them.
    try:
        environments = (run.environment, run.imported_environment, *env_files(run))
    except ValueError as error:
        reason = "a test needs the .env file to stay out of the application's cluster and engines"
        raise SettingsError([f"{reason}, but {error}"]) from None
    sources = [read_environment(each, _TYPES) for each in environments]
    if os.path.isfile(DEFAULT_FILE) and DEFAULT_FILE.stat().st_mtime < run.time:
        sources.append(read_file(None, errors))
    values = []
    for source in sources:
        for name in (*LEADS_TO_A_CLUSTER, *LEADS_TO_AN_ENGINE, _BACKENDS, _REQUIRE_DATA_DIR):
            if name not in source:
                continue
            with suppress(FieldValidationError):
                values.append((name, convert_field(name, _TYPES[name], source[name])))
    return values


def _users_of(directory: Path) -> set[int]:
    from microos._hosting.workers.siblings import live_processes
    from microos._kernel.net.local import NAME, listener_pid

    # An agent may have outlived its parent, so it only counts if it is alone.
    live = live_processes(directory)
    users = {each.pid for each in live if not each.is_companion} or {each.pid for each in live}
    if users:
        return users
    daemon_pid = listener_pid(directory / NAME)
    return {daemon_pid} if daemon_pid else set()
