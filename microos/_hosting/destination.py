"""Decides which cluster a process opens its node in, and in which role.

Servers, clients, scripts and task children all come through `find_cluster`. The first of these
that applies names the cluster:

    seeds                    join through them; `node` must not contradict them
    node (MICROOS_NODE)      join that running node as a client, unless it is this one
    data_dir                 share the directory (`shared_directory.py`); a client joins the node
                             that is running there, as does a script that can't share it
    nothing                  a server or a script starts a cluster; a client looks for a local node

A process that names a cluster joins it or fails. It never moves on to a later row, where it would
find a private cluster or another project's. The command line (`_cli/target.py`) reads the same
settings in a different order: it addresses one node rather than a cluster, so `node` comes first,
and `data_dir` precedes the seeds because the socket there needs no secret.

Threads: any.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from microos._base.encoding.text import check_location
from microos._base.process.test_runs import current_test_run
from microos._base.types import is_loopback_host, parse_address
from microos._hosting.isolation import without_application
from microos._hosting.servers.detection import is_serving_web
from microos.errors import SettingsError
from microos.settings import Settings
from microos.settings._settings import port_ranges


@dataclass(frozen=True)
class Destination:
    """The outcome of `find_cluster`."""

    settings: Settings
    """The settings to open the node with, in which `client` may have been turned on."""
    nodes: tuple[str, ...] | None = None
    """The addresses and directories of the nodes that a client without seeds must join.

    It is empty if the client should look for a local node, and None if it needs no such node.
    """
    nodes_to_check: tuple[str, ...] = ()
    """The nodes that `node` names beside the seeds, which must belong to the same cluster."""
    is_stray: Callable[[], bool] = lambda: False
    """Returns whether this is a script in a cluster that no application has ever served."""

    @property
    def needs_lookup(self) -> bool:
        """Whether the seeds are only known once a local node has been asked for its address."""
        return self.nodes is not None and (not self.nodes or any(map(is_directory, self.nodes)))


def find_cluster(settings: Settings, *, has_services: bool, is_daemon: bool) -> Destination:
    """Choose the cluster and this process's role, by the table in the module docstring.

    Raises:
        SettingsError: If the settings name two clusters, or `node` is malformed.
    """
    nodes = _named_nodes(settings)
    is_script = not has_services and not is_daemon
    # A daemon, or a process with a data directory, is meant to store a cluster's data.
    is_meant_as_member = is_daemon or settings.data_dir is not None

    # The seeds name the cluster.
    if settings.seeds:
        may_share = is_script and not settings.client
        if may_share and settings.data_dir is not None and _can_only_be_joined(settings.data_dir):
            return Destination(settings.replace(client=True))
        if is_meant_as_member and not settings.client:
            return Destination(settings)  # Such a member ignores `node`.
        # `node` must not contradict them, so its nodes are later asked which cluster they are in.
        nodes_to_check = tuple(node for node in nodes if node not in settings.seeds)
        return Destination(settings, nodes_to_check=nodes_to_check)

    # A client joins what `node` names, or else the node in its data directory. The environment
    # comes last, because explicit settings take precedence over it.
    if settings.client:
        targets = nodes or _directory(settings) or _named_by_environment()
        return Destination(settings, nodes=targets)

    # If `node` names another process, this one can only join it as a client.
    names_another_process = bool(nodes) and not _is_among(settings, nodes)
    if names_another_process:
        # A server that is meant to store data must not silently become a client, which stores none.
        is_storing_server = is_meant_as_member and not is_script
        if is_storing_server:
            raise SettingsError(
                [
                    f"node: MICROOS_NODE names {settings.node}, but this process would hold the "
                    "data of a separate cluster; unset MICROOS_NODE, or join that node's cluster "
                    "with client=True or with its address in `seeds`"
                ]
            )
        return Destination(settings.replace(client=True), nodes=nodes)

    # No other node is named, so the data directory decides, if there is one.
    if settings.data_dir is not None:
        _check_relative_path(settings.data_dir)
    return _destination_of_script(settings) if is_script else Destination(settings)


def _destination_of_script(settings: Settings) -> Destination:
    """Apply the table's last two rows to a process that has no services and isn't a daemon."""
    if settings.data_dir is not None and _can_only_be_joined(settings.data_dir):
        return Destination(settings.replace(client=True), _directory(settings))

    # A test often only checks what is queued.
    if _expects_others(settings) or current_test_run() is not None:
        return Destination(settings)
    # The path may be misspelled, or relative to the wrong directory, as under cron.
    directory = settings.data_dir and settings.data_dir.absolute()
    return Destination(settings, is_stray=lambda: not _has_been_served(directory))


def _expects_others(settings: Settings) -> bool:
    """Return whether other nodes may be about to join, as a fixed port suggests."""
    bind, _ = port_ranges(settings)
    return bind.first != 0 or settings.bootstrap != "seeds"


def application_check(settings: Settings, *, is_script: bool) -> Callable[[], bool]:
    """Return a function that tells whether this process is in the application's real cluster.

    Only then may it relay an outbox, or everyone's rows would move into a script's private cluster
    and be lost. `Destination.is_stray` is more lenient, as it only guards a script's own tasks.
    """
    if not is_script or current_test_run() is not None:
        return lambda: True
    has_cluster = settings.data_dir or settings.seeds or settings.client
    if not has_cluster and not _expects_others(settings):
        return lambda: False  # Even under a web server, the rows would end with this process.
    # A client's data directory needn't be that of the cluster which it has joined.
    data_dir = None if settings.client else settings.data_dir
    directory = data_dir and data_dir.absolute()
    # A script qualifies if an application has run in its directory, or if it is a web server.
    # Both can change later. For example, `flask run` imports the application before it serves.
    return lambda: _has_been_served(directory) or is_serving_web()


def _has_been_served(directory: Path | None) -> bool:
    """Return whether an application has ever run in a data directory."""
    if directory is None:
        return False
    from microos._hosting.workers.siblings import SERVED

    return (directory / SERVED).exists()


def is_directory(node: str) -> bool:
    """Return whether an entry of `Destination.nodes` is a path rather than an address."""
    return node.startswith("/")


def _named_nodes(settings: Settings) -> tuple[str, ...]:
    """Return the entries of `node`, with absolute paths that survive a change of directory."""
    nodes = []
    for entry in filter(None, map(str.strip, settings.node.split(","))):
        try:
            check_location(entry, "an entry")  # The settings only see the ends of the whole list.
        except ValueError as error:
            raise SettingsError([f"MICROOS_NODE: {error}"]) from None
        if "/" in entry or os.path.isdir(entry) or Path(entry) == settings.data_dir:
            nodes.append(str(Path(entry).absolute()))
            continue
        try:
            parse_address(entry)
        except ValueError as error:
            raise SettingsError(
                [f"MICROOS_NODE: {error}; the value is not an existing data directory either"]
            ) from error
        nodes.append(entry)
    return tuple(nodes)


def _directory(settings: Settings) -> tuple[str, ...]:
    return () if settings.data_dir is None else (str(settings.data_dir.absolute()),)


def _named_by_environment() -> tuple[str, ...]:
    """Return what the environment names, for a client whose settings weren't loaded from it."""
    path = os.environ.get("MICROOS_DATA_DIR")
    data_dir = Path(path) if path else None
    named = Settings(node=os.environ.get("MICROOS_NODE", ""), data_dir=data_dir)
    named = without_application(named)
    return _named_nodes(named) or _directory(named)


def _is_among(settings: Settings, nodes: tuple[str, ...]) -> bool:
    """Return whether a member is itself one of the nodes that MICROOS_NODE names."""
    if settings.bootstrap == "solo":
        return True  # It has been told to start a cluster.
    return any(_is_own(settings, node) for node in nodes)


def _is_own(settings: Settings, node: str) -> bool:
    """Return whether `node` is the data directory or the address in these settings."""
    if is_directory(node):
        data_dir = settings.data_dir
        return data_dir is not None and Path(node).resolve() == data_dir.resolve()
    bind, advertise = port_ranges(settings)
    address = parse_address(node)
    is_own_host = address.host in (bind.host, advertise.host) or is_loopback_host(address.host)
    return is_own_host and address.port in (bind.first, advertise.first)


def _can_only_be_joined(directory: Path) -> bool:
    """Return whether a daemon, or another user's application, is running in a data directory."""
    # Clients with seeds don't need these modules.
    from microos._hosting.workers.siblings import live_processes
    from microos._kernel.net.local import NAME, WORKERS_DIRECTORY, listener_pid

    if live_processes(directory):
        return (directory / WORKERS_DIRECTORY).stat().st_uid != os.geteuid()
    # A daemon doesn't register as a worker does, but it listens on the control socket.
    return listener_pid(directory / NAME) not in (None, os.getpid())


def _check_relative_path(data_dir: Path) -> None:
    """Reject a relative path that would create a second cluster below a running application."""
    if data_dir.is_absolute() or os.path.exists(data_dir):
        return
    from microos._kernel.net.local import NAME, is_project, listener_pid

    here = Path.cwd()
    for child, parent in zip((here, *here.parents), here.parents, strict=False):
        if is_project(child):
            return  # What lies above belongs to another project.
        if listener_pid(parent / data_dir / NAME) is not None:
            raise SettingsError(
                [
                    f"data_dir: {here / data_dir} doesn't exist, but a node is running in "
                    f"{parent / data_dir}; to join it, run this process in {parent} or use that "
                    "absolute path, and to start a separate cluster, create the directory first"
                ]
            )
