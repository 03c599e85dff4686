"""`microos-node`, which runs a standalone node.

Settings come from a file, the environment and the command line, and all invalid settings are
reported together. SIGTERM and SIGINT shut the node down gracefully, a second signal aborts the
handover, and `microos leave` decommissions the node. After a shutdown, the exit code is 0 unless
the node failed to hand over data that another node could have accepted. The subcommands are in
`recover.py` and `old_secret.py`, and `microos run` (`run.py`) shares the options and the main loop.
"""

import argparse
import atexit
import gc
import logging
import os
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from microos._base import limits
from microos._base.encoding.text import check_location
from microos._base.python.extras import missing_extra
from microos._base.telemetry.log_record import record
from microos._base.types import Address, parse_address
from microos._base.version import microos_version
from microos._cli.exits import report_error, report_write_error
from microos._cli.secrets import read_secret
from microos._cli.signals import handling_stop_signals, make_terminable
from microos._cli.usage import OptionParser
from microos._hosting.servers.stop_requests import CommandPhase, StopRequests
from microos._node.internals import features_of
from microos.errors import MicroosError, RejectedError, SettingsError, UnavailableError
from microos.log._file import RotatingLogFile
from microos.log._formats import NODE_LOGGER, ConsoleFormatter, EcsFormatter
from microos.log._output import DAY, LogOutput, StandardStream, install, log_node_event, uninstall
from microos.settings import Settings
from microos.settings._presets import PRESETS

if TYPE_CHECKING:
    from microos._kernel.observability.statistics import QueueStatistics
    from microos._node.node import Node
    from microos.http._server import HttpServer
    from microos.service._service import Service

LOG_FILE = "log.json"
"""The name of the log file in the data directory."""

LOG_FILE_SIZE = 1_000_000
"""The size in bytes at which the log file is rotated, kept low for hosts with small disks."""

NO_FILE = "none"

DEFAULT_BIND = ":7946"

EXAMPLES = """\
commands:
  recover               recover a cluster that has lost a majority of its voters
  secret                print the secret of a cluster that had join tokens

examples:
  microos-node                                    # start a single-node cluster
  microos-node --bind 127.0.0.1:0 --join 127.0.0.1:7946     # add a node to it
  microos-node --service orders=1.2 --data-dir /var/lib/microos
  microos-node --print-settings > microos.toml    # generate a settings file

On SIGTERM or SIGINT the node hands its data over to the other nodes and exits.
A second signal aborts the handover.

exit codes:
  0  clean shutdown
  1  incomplete handover, or any other error
  2  invalid usage or settings
  3  address already in use
"""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `microos-node` and exit with one of the codes in `_cli/exits.py`."""
    make_terminable()
    if arguments is None:
        arguments = sys.argv[1:]

    # A subcommand has a parser of its own, which gets all arguments but the subcommand itself.
    if list(arguments[:1]) == ["secret"]:
        from microos._cli import old_secret

        if code := old_secret.main(arguments[1:]):
            sys.exit(code)
        return
    index = _find_subcommand(arguments, "recover")
    if index is not None:
        from microos._cli import recover  # Deferred because importing trio is slow.

        other_arguments = [*arguments[:index], *arguments[index + 1 :]]
        sys.exit(recover.main(other_arguments))

    options = parser().parse_args(arguments)
    try:
        overrides = _settings_from(options)
        settings = Settings.load(options.settings, defaults={"bind": DEFAULT_BIND}, **overrides)
    except MicroosError as error:
        sys.exit(report_error("microos-node", error))
    if options.print_settings:
        code = print_settings("microos-node", settings)
        if code != 0:
            sys.exit(code)
        return

    stdout_log = start_logging(
        settings,
        options.log_file,
        as_json=options.json_log,
        level=logging.WARNING,  # Database drivers log every request at `info`.
        fields={"service.name": "microos-node", "service.version": microos_version()},
    )
    try:
        code = _run(
            settings,
            services=options.service,
            databases=options.db,
            http=options.http,
            stdout_log=stdout_log,
        )
    finally:
        uninstall()  # Undo `start_logging`.
    # Skip the garbage collection at exit, which would take longer than stopping the node.
    atexit.register(gc.freeze)
    sys.exit(code)


def _find_subcommand(arguments: Sequence[str], name: str) -> int | None:
    """Return the index of the subcommand `name` in `arguments`, ignoring option values."""
    for index, (previous, word) in enumerate(pairwise(["", *arguments])):
        is_flag = previous in ("--yes", "--dry-run", "--help")
        is_option_value = previous.startswith("--") and "=" not in previous and not is_flag
        if word == name and not is_option_value:
            return index
    return None


def print_settings(program: str, settings: Settings) -> int:
    """Print the settings for `--print-settings`, and return the exit code."""
    try:
        sys.stdout.write(settings.explain())
        sys.stdout.flush()
    except OSError as error:
        return report_write_error(program, error)
    return 0


def start_logging(
    settings: Settings,
    file: str | None,
    *,
    as_json: bool,
    level: int,
    fields: dict[str, str] | None = None,
) -> LogOutput:
    """Start logging to standard output and the log file, and return the stdout `LogOutput`."""
    fields = fields or {}
    stream = StandardStream(None if sys.stdout is None else 1, "standard output")
    text = ConsoleFormatter(has_colors=os.isatty(1), has_date=True)
    stdout = LogOutput(EcsFormatter(fields) if as_json else text, stream)
    outputs = [stdout]
    if file != NO_FILE and (file is not None or settings.data_dir is not None):
        path = Path(file) if file else Path(settings.data_dir or "") / LOG_FILE
        outputs.append(LogOutput(EcsFormatter(fields), RotatingLogFile(path, LOG_FILE_SIZE, DAY)))
    install(outputs, level)
    logging.getLogger(NODE_LOGGER).setLevel(logging.INFO)
    return stdout


def parser() -> argparse.ArgumentParser:
    """Return the argument parser of `microos-node`."""
    parser = OptionParser(
        prog="microos-node",
        usage="%(prog)s [OPTIONS]\n"
        "       %(prog)s recover [OPTIONS]\n"
        "       %(prog)s secret DIRECTORY",
        description="Run a microos cluster node until it is stopped.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"microos {microos_version()}")

    add = parser.add_argument_group("service options").add_argument
    add(
        "--service",
        metavar="NAME[=VERSION|=URL[,HEALTH]]",
        type=_parse_service,
        action="append",
        default=[],
        help="register a service that runs alongside this node, or an HTTP service at URL whose "
        "HEALTH path is checked every 10 seconds (repeatable)",
    )
    add(
        "--db",
        metavar="NAME=URL",
        type=_parse_database,
        action="append",
        default=[],
        help="serve a database to the cluster as NAME, such as shop=sqlite:///shop.db; a {path} in "
        "the URL is replaced with that config value (repeatable)",
    )
    add_http_option(add)
    add_node_options(parser, default_port="port 7946")
    return parser


def add_http_option(add: Callable[..., object]) -> None:
    add(
        "--http",
        metavar="HOST:PORT",
        type=_parse_http_address,
        help="serve the console, the HTTP API, health checks and metrics at this address; requires "
        "the `http` extra",
    )


def add_node_options(parser: argparse.ArgumentParser, *, default_port: str) -> None:
    """Add the options that `microos run` shares.

    Args:
        default_port: How the help text describes the default port, such as "a free port".
    """
    _add_local_options(parser, default_port)
    _add_cluster_options(parser)
    _add_settings_options(parser)
    _add_logging_options(parser)


def _add_local_options(parser: argparse.ArgumentParser, default_port: str) -> None:
    add = parser.add_argument_group("node options").add_argument
    add("--name", help="human-readable node name, which must be unique in the cluster")
    add(
        "--bind",
        metavar="HOST:PORT",
        help="IP address and port, or range FIRST-LAST, to listen on; port 0 picks a free one "
        f"(default: {default_port} on the address that routes to the seeds, or else on 127.0.0.1)",
    )
    add(
        "--advertise",
        metavar="HOST[:PORT]",
        help="IP address and port that other nodes use to reach this node "
        "(default: --bind, or the address that routes to the seeds if that is a wildcard)",
    )
    add(
        "--data-dir",
        metavar="DIRECTORY",
        help="directory for the node's identity and Raft log (default: keep them in memory)",
    )
    add(
        "--leave-on-stop",
        action="store_const",  # With `store_true`, its absence would override the settings file.
        const=True,
        help="leave the cluster permanently on shutdown; use this on ephemeral machines",
    )


def _add_cluster_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("cluster options").add_argument
    add(
        "--join",
        metavar="HOST:PORT[,...]",
        action="append",
        default=[],
        help="seed nodes to join through; use the same list on every node (repeatable)",
    )
    add("--cluster", metavar="LABEL", help="cluster label; nodes with other labels are ignored")
    add(
        "--secret-file",
        metavar="FILE",
        help="read the cluster secret from FILE instead of $MICROOS_SECRET",
    )
    add(
        "--bootstrap",
        metavar="{seeds,solo,join}",
        help="how to bootstrap a new cluster: `seeds` (the default) waits for all of the "
        "seed nodes, `solo` bootstraps on this node alone, and `join` only joins an existing "
        "cluster",
    )
    add(
        "--bootstrap-expect",
        metavar="N",
        type=int,
        help="bootstrap a new cluster once N nodes have found each other; required if a seed is a "
        "name that reaches several nodes",
    )


def _add_settings_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("settings options").add_argument
    add("--settings", metavar="FILE", help="TOML settings file (default: microos.toml, if any)")
    add(
        "--preset",
        choices=tuple(PRESETS),
        help="tune the defaults for one machine, one network or distant sites (default: local when "
        "bound to loopback, otherwise lan)",
    )
    add("--print-settings", action="store_true", help="print all settings with comments and exit")


def _add_logging_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("logging options").add_argument
    add("--json-log", action="store_true", help="log to standard output as ECS JSON")
    add(
        "--log-file",
        type=_parse_path,
        metavar="FILE",
        help=f"also log to FILE as ECS JSON, or `{NO_FILE}` to disable the log file (default: "
        f"{LOG_FILE} in the data directory)",
    )


def _parse_path(text: str) -> str:
    try:
        check_location(text, "the path")
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    return text


def _parse_http_address(text: str) -> Address:
    """Parse the argument of `--http`."""
    try:
        return parse_address(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _parse_service(text: str) -> tuple[str, str]:
    """Parse the argument of `--service` into a name and a version or URL."""
    name, _, release = text.partition("=")
    if not 0 < len(name) <= limits.SERVICE_NAME_LENGTH:
        raise argparse.ArgumentTypeError(
            f"expected NAME or NAME=VERSION with a name of 1 to {limits.SERVICE_NAME_LENGTH} "
            f"characters, got {name!r}"
        )
    return name, release


def _parse_database(text: str) -> tuple[str, str]:
    """Parse the argument of `--db` into a name and a URL."""
    name, _, url = text.partition("=")
    if not name or "://" not in url:
        raise argparse.ArgumentTypeError("expected NAME=URL, such as shop=sqlite:///shop.db")
    return name, url


def _settings_from(options: argparse.Namespace) -> dict[str, Any]:
    """Return the settings that were given as command-line options.

    Raises:
        SettingsError: If the secret file can't be used.
    """
    fields = {*Settings.__struct_fields__, "preset"} - {"http"}  # `--http` isn't that section.
    overrides = {
        key: value for key, value in vars(options).items() if key in fields and value is not None
    }
    if options.join:
        seeds = [seed.strip(" ") for seed in ",".join(options.join).split(",")]
        overrides["seeds"] = tuple(seed for seed in seeds if seed)
    if options.secret_file is not None:
        overrides["secret"] = read_secret(options.secret_file)
    return overrides


def _run(
    settings: Settings,
    services: Sequence[tuple[str, str]],
    databases: Sequence[tuple[str, str]],
    http: Address | None,
    stdout_log: LogOutput,
) -> int:
    """Run the node with what `--service`, `--db` and `--http` ask for, and return the exit code."""
    # Imported here because trio and the node are slow to import, and `--help`, `--version` and
    # settings validation don't need them.
    import trio

    from microos._hosting.open import opener
    from microos._kernel.execution.portal.front_ends import same_loop_adapter

    async def on_open(node: Node) -> None:
        features_of(node).kernel.telemetry.add_queues(lambda: (_describe_queue(stdout_log),))
        _announce_services(node, services)
        for name, url in databases:
            await _serve_database(node, name, url)

    stop_requests = StopRequests()
    try:
        external = _external_services(services)
        server = http_server(http)
        with handling_stop_signals(stop_requests):
            open_node = opener(
                external,
                seeds=(),
                settings=settings,
                middleware=(),
                observe=None,
                client=False,
                may_share=False,
            )
            node_manager = open_node(same_loop_adapter)  # `serve` opens the node by entering it.
            return trio.run(serve, node_manager, stop_requests, server, on_open)
    except MicroosError as error:
        return report_error("microos-node", error)


def _describe_queue(output: LogOutput) -> QueueStatistics:
    """Describe an output's queue of log lines, for the node's statistics."""
    from microos._kernel.observability.statistics import QueueStatistics

    sender = output.sender
    return QueueStatistics("log", sender.queued, sender.capacity, "drop_newest", sender.dropped)


def _announce_services(node: Node, services: Sequence[tuple[str, str]]) -> None:
    """Announce each `--service` without a URL. `_external_services` handles the others."""
    for name, version_or_url in services:
        if "://" not in version_or_url:
            node.discovery.announce(name, version=version_or_url)


def _external_services(services: Sequence[tuple[str, str]]) -> list[Service]:
    """Return a `Service` for each `--service` that has a URL rather than a version."""
    from microos.service._service import Service  # Deferred for the reason that `_run` gives.

    external = []
    for name, release in services:
        url, _, health = release.partition(",")
        if "://" in url:
            try:
                external.append(Service.external(name, url, health=health))
            except ValueError as error:
                raise SettingsError([f"--service: {error}"]) from error
    return external


async def _serve_database(node: Node, name: str, url: str) -> None:
    """Serve the database of a `--db` option, and name that option in any error."""
    try:
        await node.db.serve(name, url)
    except UnavailableError as error:
        raise UnavailableError(f"--db {name}: {error}") from error
    except (ValueError, ImportError, RejectedError) as error:
        raise SettingsError([f"--db {name}: {error}"]) from error


def http_server(address: Address | socket.socket | None) -> HttpServer | None:
    """Return the server for `--http`, which binds its socket immediately."""
    if address is None:
        return None
    try:
        from microos.http._server import HttpServer
    except ImportError as error:
        raise SettingsError([missing_extra("--http", "http")]) from error
    return HttpServer(address)


async def serve(
    node_manager: AbstractAsyncContextManager[Node],
    stop_requests: StopRequests,
    server: HttpServer | None,
    on_open: Callable[[Node], Awaitable[None]],
    *,
    cancels_open: bool = False,
) -> int:
    """Run a node until it is asked to stop, leaves the cluster or fails, and return the exit code.

    Args:
        node_manager: Opens the node on entry, and closes it on exit.
        cancels_open: Whether a request to stop interrupts the startup, in case a hook is stuck.
    """
    stopper = _NodeStopper(stop_requests, cancels_open=cancels_open)
    stopper.follow_requests()
    with stopper.startup_scope:
        async with node_manager as node:
            stopper.node = node
            await on_open(node)
            # A request to abort that came during the startup found no node to act on, so repeat it.
            stopper.apply_requests()

            # Keep the HTTP server running during the handover, so that liveness requests continue
            # to succeed.
            async with _serving_http(server, node):
                await stopper.wait_and_shut_down(node)

    if stopper.has_failed:
        return 1
    log_node_event(record("info", "node.left", {}))
    return 0


class _NodeStopper:
    """Shuts a node down on request, or once it has failed or left the cluster."""

    def __init__(self, requests: StopRequests, *, cancels_open: bool) -> None:
        import trio

        self._requests = requests
        self._cancels_open = cancels_open
        self._logged_events: set[str] = set()
        self._should_stop = trio.Event()
        self.startup_scope = trio.CancelScope()
        """With `cancels_open`, a request that arrives before the node is open cancels this."""
        self.node: Node | None = None
        """The node, once it is open."""
        self.has_failed = False

    def follow_requests(self) -> None:
        """Apply the requests that have already arrived, and every later one."""
        import trio

        token = trio.lowlevel.current_trio_token()

        def on_request() -> None:
            # This runs in a signal handler or in another thread, so it may only schedule the work.
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self.apply_requests)

        self._requests.callbacks.append(on_request)
        on_request()

    def apply_requests(self) -> None:
        """Act on all requests so far. It is safe to call this repeatedly."""
        for phase, signal_name in self._requests.signal_names.copy().items():
            event = "node.aborting" if phase is CommandPhase.ABORTING else "node.leaving"
            self._log_once(event, signal_name)
        if self._requests.phase is not CommandPhase.SERVING:
            self._should_stop.set()
            if self._cancels_open and self.node is None:
                self.startup_scope.cancel()
        if self._requests.is_aborted and self.node is not None:
            self.node.abort_shutdown()

    def _log_once(self, event: str, signal_name: str) -> None:
        if signal_name and event not in self._logged_events:
            self._logged_events.add(event)
            log_node_event(record("info", event, {"signal": signal_name}))

    async def wait_and_shut_down(self, node: Node) -> None:
        """Wait for a reason to stop, and then shut the node down gracefully."""
        import trio

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_on_failure, node)
            nursery.start_soon(self._stop_on_leave, node)
            await self._should_stop.wait()

            await features_of(node).kernel.shutdown.stop()
            nursery.cancel_scope.cancel()

    async def _stop_on_failure(self, node: Node) -> None:
        reason = await node.wait_failed()
        self.has_failed = True
        log_node_event(record("error", "node.failed", {"reason": reason}))
        self._should_stop.set()

    async def _stop_on_leave(self, node: Node) -> None:
        await node.wait_left()
        self._should_stop.set()


@asynccontextmanager
async def _serving_http(server: Any, node: Any) -> AsyncIterator[None]:
    """Run the HTTP server, if there is one, for the duration of the block."""
    if server is None:
        yield
        return
    import trio

    from microos._admin.console_logins import console_of
    from microos._kernel.execution.portal.front_ends import front_ends_of

    kernel = features_of(node).kernel
    kernel.http_address = str(server.address)
    if not server.is_shared:
        console_of(node).address = kernel.http_address
    server.start(front_ends_of(node).node_for_threads)
    log_node_event(record("info", "http.listening", {"address": str(server.address)}))
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):  # `stop` has its own timeout.
            await trio.to_thread.run_sync(server.stop)


if __name__ == "__main__":
    main()
