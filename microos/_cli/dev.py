"""`microos dev`, which runs a project's services and web applications, and reloads them.

    supervisor ─┬─ cluster    the agent: the data, the only vote and the console; never reloaded
                ├─ services   one process each ┐ its clients, so that restarting
                └─ apps       web servers      ┘ all of them at once loses nothing

A process imports its code immediately, but starts only once the cluster is ready and the previous
generation has exited. Apps stop before the services and start after them, and the supervisor owns
their sockets, so requests that arrive during a reload wait for the new code. Services and apps are
forked from a process that has already imported the common libraries (`preload.py`).
"""

import argparse
import fcntl
import logging
import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from importlib.util import cache_from_source, find_spec
from pathlib import Path
from queue import SimpleQueue
from typing import Annotated, Any

import msgspec

from microos._admin.web.listener import BACKLOG
from microos._base import limits
from microos._base.encoding.text import bare_secret, read_bytes, read_text
from microos._base.python.extras import missing_extra
from microos._base.security.paths import is_foreign, why_untrusted
from microos._base.types import Address
from microos._cli.dev_app import serve_app
from microos._cli.exits import USAGE, report_error
from microos._cli.importing import split_target
from microos._cli.run import WORKERS_MAX, ServiceProcess
from microos._cli.supervisor import Supervisor, Worker, WorkerLink, describe_exit, exit_soon
from microos._cli.usage import OptionParser
from microos._hosting.servers.app_server import AppServer
from microos._hosting.servers.detection import declare_server
from microos._kernel.formats.secured import UNSECURED
from microos._kernel.net.local import DEV_ADDRESS_FILE
from microos.auth._new_secret import generate_secret
from microos.errors import MicroosError, SettingsError, UnavailableError
from microos.log._formats import NODE_LOGGER
from microos.log._output import setup
from microos.settings import Settings
from microos.settings._settings import tune

PROGRAM = "microos dev"
DATA_DIRECTORY = DEV_ADDRESS_FILE.with_name("data")
SECRET_FILE = DEV_ADDRESS_FILE.with_name("secret")
HOST = "127.0.0.1"
CONSOLE_PORT = 7980

GRACE_PERIOD = 0.5
"""The default `shutdown.grace_period`, in seconds, because nobody wants to wait for a reload."""

STOP_TIMEOUT = 1.0
"""Seconds after Ctrl-C at which services and applications are killed. They hold no data."""

RELOAD_TIMEOUT = 3.0
"""Seconds after which a reload kills the processes that it replaces."""

CONFIG_FILES = ("pyproject.toml", "microos.toml")

COLORS = (36, 32, 35, 34, 33)

EXAMPLES = """\
pyproject.toml:
  [tool.microos.dev]
  services = ["shop.orders:service", "shop.stock:service"]
  apps = [{ app = "shop.gateway:app", port = 8000, workers = 2 }]
  secret = true  # generate a cluster secret, which logins require

The data is kept in .microos, next to pyproject.toml. To start afresh, delete
that directory, and take over any outbox with `microos db adopt`. Other microos
commands in the project use this cluster.
"""

Port = Annotated[int, msgspec.Meta(ge=0, le=65_535)]


class DevApp(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry of `apps` in `[tool.microos.dev]`."""

    app: str
    port: Port = 8000
    workers: Annotated[int, msgspec.Meta(ge=1, le=WORKERS_MAX)] = 1


class DevProject(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `[tool.microos.dev]` table."""

    services: tuple[str, ...] = ()
    apps: tuple[DevApp, ...] = ()
    secret: bool = False
    """Whether to generate a cluster secret, which accounts and config secrets require."""


def parser() -> argparse.ArgumentParser:
    """Return the argument parser of `microos dev`."""
    parser = OptionParser(
        prog=PROGRAM,
        description="Run the services and web applications in pyproject.toml, with live reload.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--console-port",
        metavar="PORT",
        type=int,
        help=f"port of the web console (default: {CONSOLE_PORT} if it is free)",
    )
    parser.add_argument("--no-reload", action="store_true", help="don't watch for changes")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run `microos dev` and return its exit code."""
    options = parser().parse_args(arguments)
    try:
        _check_options(options)
        os.chdir(find_project(Path.cwd()))
        read_project()  # Report mistakes before anything is set up.
        _lock_project()
        supervisor = _DevSupervisor(options.console_port)
    except MicroosError as error:
        return report_error(PROGRAM, error)

    if options.no_reload:
        return supervisor.run()

    # The supervisor occupies this thread, so another one watches the files for changes.
    stop = threading.Event()
    watcher = threading.Thread(target=supervisor.watch, args=(stop,), name="microos-watch")
    watcher.start()
    try:
        return supervisor.run()
    finally:
        stop.set()
        watcher.join()


def _check_options(options: argparse.Namespace) -> None:
    """Raise `SettingsError` if an option is invalid, or if a package that is needed is missing."""
    if not 0 <= (options.console_port or 0) <= 65_535:
        raise SettingsError(["--console-port: expected a port between 0 and 65535"])
    extra_of_module = {"uvicorn": "http"}
    if not options.no_reload:
        extra_of_module["watchfiles"] = "dev"
    missing = [extra for module, extra in extra_of_module.items() if not find_spec(module)]
    if missing:
        raise SettingsError([missing_extra("this command", extra) for extra in missing])


def find_project(start: Path) -> Path:
    """Return the nearest directory whose `pyproject.toml` configures `microos dev`."""
    for directory in (start, *start.parents):
        file = directory / "pyproject.toml"
        if os.path.exists(file) and _read_table(file) is not None:
            _require_own_project(file, start)
            return directory
    raise SettingsError(
        [
            f"no pyproject.toml in or above {start} has a [tool.microos.dev] table; add one, with "
            'a line such as services = ["shop.orders:service"]'
        ]
    )


def _require_own_project(file: Path, start: Path) -> None:
    """Raise `SettingsError` if the search from `start` has led to another user's project."""
    project = file.parent
    # Trust the owner of `start`, which the user chose to enter, but not one of a directory above.
    for entry in (project, file, file.resolve()):
        owner = entry.lstat().st_uid
        if owner != start.stat().st_uid and is_foreign(entry):
            problem = f"{entry} belongs to another user (UID {owner})"
            remedy = f"add a [tool.microos.dev] table to a pyproject.toml of your own in {start}"
            raise SettingsError([f"{problem}; {remedy}"])
    # Nor may another user be able to plant code to import, or the address of a cluster.
    for directory in (project, project / "src", project / DEV_ADDRESS_FILE.parent):
        if problem := why_untrusted(directory):
            raise SettingsError([problem])


def _read_table(path: Path) -> Any:
    if problem := why_untrusted(path):
        raise SettingsError([problem])
    try:
        return tomllib.loads(read_text(path, limits.TEXT_FILE_MAX, "it"))["tool"]["microos"]["dev"]
    except FileNotFoundError, KeyError, TypeError:
        return None
    except (OSError, ValueError) as error:
        raise SettingsError([f"cannot read {path}: {error}"]) from error


def read_project() -> DevProject:
    """Return the validated configuration of the project in the working directory."""
    where = "[tool.microos.dev] in pyproject.toml"
    try:
        project = msgspec.convert(_read_table(Path("pyproject.toml")) or {}, DevProject)
    except msgspec.ValidationError as error:
        raise SettingsError([f"{where}: {error}; see `microos dev --help`"]) from error
    if not (project.services or project.apps):
        raise SettingsError([f"{where} lists no services or apps; see `microos dev --help`"])
    for target in (*project.services, *(each.app for each in project.apps)):
        split_target(target)
    ports = [each.port for each in project.apps if each.port]
    if len(set(ports)) < len(ports):
        raise SettingsError([f"{where}: several apps have the same port; give each its own"])
    return project


def _lock_project() -> None:
    """Create the project's state directory, and lock it until this process exits."""
    directory = DEV_ADDRESS_FILE.parent.absolute()
    try:
        directory.mkdir(exist_ok=True)
        (directory / ".gitignore").write_text("*\n")
        lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        message = f"another `{PROGRAM}` is running in {directory.parent}; stop it first"
        raise UnavailableError(message, reason="taken") from None
    except OSError as error:
        raise SettingsError([f"cannot keep the cluster's data in {directory}: {error}"]) from error


def _project_secret() -> str:
    """Return the project's cluster secret, which is generated once because it encrypts the data."""
    path = SECRET_FILE
    try:
        path.touch(0o600)
        if not path.stat().st_size:
            path.write_text(generate_secret())
        return bare_secret(read_bytes(path, limits.SECRET_INPUT_MAX, "it"), "it")
    except (OSError, ValueError) as error:
        raise SettingsError([f"cannot keep the cluster secret in {path}: {error}"]) from error


def _give_up_project_secret() -> None:
    """Let the data open without the generated secret, since the project no longer asks for it."""
    if SECRET_FILE.exists():
        with suppress(OSError):  # Either there is no data, or the node reports the problem.
            (DATA_DIRECTORY / UNSECURED).touch(0o600)


def _free_port(preferred: int) -> int:
    """Return `preferred` if it is free for both TCP and UDP, and otherwise a port that is."""
    # Port 0 picks one that is free for TCP, but it may be taken for UDP, hence the retries.
    candidates = [preferred] + [0] * 20
    for port in candidates:
        with (
            suppress(OSError, OverflowError),
            socket.create_server((HOST, port)) as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
        ):
            udp.bind(tcp.getsockname())
            return int(udp.getsockname()[1])
    raise UnavailableError(f"cannot find a free port on {HOST}; stop some other servers")


def _choose_console_port(requested: int | None) -> int:
    """Return the console's port, given the value of `--console-port`."""
    if requested is None:
        return _free_port(CONSOLE_PORT)
    if requested == 0:  # Any port will do.
        return _free_port(0)
    return requested


def _previous_port() -> int:
    """Return the port that the project's cluster had the last time, or 0 if that is unknown."""
    try:
        return int(DEV_ADDRESS_FILE.read_text().rpartition(":")[2])
    except OSError, ValueError:
        return 0


def _start_logging() -> None:
    setup()
    # Otherwise, every process would report every other process that joins or leaves.
    for name in (NODE_LOGGER, "uvicorn.error"):
        logging.getLogger(name).setLevel(logging.WARNING)


def _serve_node(process: ServiceProcess, link: WorkerLink) -> int:
    link.on_orphaned = exit_soon
    return process(link)


def _serve_cluster(process: ServiceProcess, link: WorkerLink) -> int:
    link.may_start.set()  # The supervisor can't respond while it waits for the fork server.
    return _serve_node(process, link)


def _serve_app(target: str, listener: socket.socket, settings: Settings, link: WorkerLink) -> int:
    link.on_orphaned = exit_soon
    declare_server(AppServer(os.getpid()))  # A reload should also end the old code's tasks.
    _start_logging()
    return serve_app(target, listener, settings, link)


class _AppWorker(Worker):
    """A worker that serves a web application, and therefore depends on the services."""


def _service_worker(label: str, target: str, settings: Settings) -> Worker:
    process = ServiceProcess([target], settings, _start_logging, waits_for_schedules=True)
    return Worker(label, partial(_serve_node, process), "forkserver")


def _app_workers(
    label: str, app: DevApp, listener: socket.socket, settings: Settings
) -> list[Worker]:
    """Return an app's workers, which all accept connections from the same socket."""
    if app.workers == 1:
        names = [label]
    else:
        names = [f"{label}.{number}" for number in range(1, app.workers + 1)]
    serve = partial(_serve_app, app.app, listener, settings)
    return [_AppWorker(name, serve, "forkserver") for name in names]


class _DevSupervisor(Supervisor):
    """Runs the cluster's process and one generation of the project's processes after another."""

    captures_output = True

    def __init__(self, console_port: int | None) -> None:
        self._started_at = time.monotonic()
        self._has_colors = os.isatty(1) and not os.environ.get("NO_COLOR")
        self._listeners: dict[int | str, socket.socket] = {}
        """The apps' listening sockets, by port or, for an app that asks for port 0, by target."""
        self._urls: dict[str, str] = {}
        """The URL of each app, by its label."""
        self._changes = SimpleQueue[set[str]]()
        """The paths of changed files, as the watcher's thread reports them."""
        self._waiting: list[Worker] = []
        """The workers that have imported their code, and wait for permission to start."""
        self._current: list[Worker] = []
        """The newest generation of workers. The cluster's worker belongs to none."""
        self._is_announced = False
        """Whether the user has been told that the newest generation is ready."""
        self._has_cluster = False
        """Whether the cluster has ever been ready."""

        # The cluster keeps the address of its previous run, unless that port has been taken.
        self._address = f"{HOST}:{_free_port(_previous_port())}"
        self._console = Address(HOST, _choose_console_port(console_port))

        self._set_environment()  # This comes first, because all settings are loaded from it.
        self._cluster = self._new_cluster_worker()
        multiprocessing.set_forkserver_preload(["microos._cli.preload"])
        super().__init__([self._cluster])
        self._begin_generation()

    def _new_cluster_worker(self) -> Worker:
        settings = Settings.load(
            name="dev",
            bind=self._address,
            seeds=(),
            bootstrap="solo",
            data_dir=DATA_DIRECTORY,
            client=False,
            raft={"voters": 1},
            ring={"participate": True},
        )
        settings = tune(
            settings,
            gossip={"leave_timeout": 0.05},  # It stops last, so there is nobody to tell.
            ring={"batch_window": 0.01, "batch_window_max": 0.01},
        )
        process = ServiceProcess((), settings, _start_logging, http=self._console, may_share=False)
        return Worker("cluster", partial(_serve_cluster, process))

    def _set_environment(self) -> None:
        """Make the project's nodes join this cluster, whatever `microos.toml` says."""
        overrides = {
            **dict.fromkeys(("NAME", "ADVERTISE", "DATA_DIR"), ""),
            **dict.fromkeys(("AGENT", "LEAVE_ON_STOP", "RAFT__OBSERVER"), "false"),
            **dict.fromkeys(("SEEDS", "NODE"), self._address),
            "BIND": f"{HOST}:0",
            "BOOTSTRAP": "join",
            "BOOTSTRAP_EXPECT": "0",
            "PRESET": "local",
            "CLIENT": "true",
        }
        os.environ.update({f"MICROOS_{name}": value for name, value in overrides.items()})
        os.environ.setdefault("MICROOS_CLUSTER", "local")  # The other commands' default.
        os.environ.setdefault("MICROOS_SHUTDOWN__GRACE_PERIOD", str(GRACE_PERIOD))
        os.environ["PYTHONUNBUFFERED"] = "1"
        if Settings.load().secret is None:
            if read_project().secret:
                os.environ["MICROOS_SECRET"] = _project_secret()
            else:
                _give_up_project_secret()
        if Path("src").is_dir():
            sys.path.append(str(Path("src").absolute()))  # Spawned processes inherit the path.

    def _begin_generation(self) -> None:
        """Read the configuration, and replace the current workers with those that it describes."""
        project = read_project()
        settings = Settings.load()
        labels = _labels([*project.services, *(app.app for app in project.apps)])

        workers = [_service_worker(labels[target], target, settings) for target in project.services]
        listeners: dict[int | str, socket.socket] = {}
        urls = {}
        for app in project.apps:
            # An app keeps its socket across reloads, so that requests wait instead of being
            # refused. Several apps may ask for port 0, so those are told apart by their target.
            key: int | str = app.app if app.port == 0 else app.port
            listener = self._listeners.get(key) or _listen(app)
            listeners[key] = listener

            label = labels[app.app]
            urls[label] = f"http://{HOST}:{listener.getsockname()[1]}"
            workers += _app_workers(label, app, listener, settings)

        # Nothing is changed until here, so that an error above leaves the running apps intact.
        self._replace_listeners(listeners)
        self._urls = urls
        self._replace_workers(workers)

    def _replace_listeners(self, listeners: dict[int | str, socket.socket]) -> None:
        """Adopt the new generation's sockets, and close those that it no longer uses."""
        for key, listener in self._listeners.items():
            if key not in listeners:
                listener.close()
        self._listeners = listeners

    def _replace_workers(self, workers: list[Worker]) -> None:
        """Adopt the new generation. The older workers are supervised until their processes exit."""
        kept = [worker for worker in self.workers if worker.process or worker is self._cluster]
        self.workers = [*kept, *workers]
        self._current = workers
        self._is_announced = False

    def watch(self, stop: threading.Event) -> None:
        """Report changed files until `stop` is set. This method runs in a thread of its own."""
        import watchfiles  # Imported here, so that it doesn't delay the workers.

        root = Path.cwd()

        try:
            # Irrelevant changes, such as the cluster's writes, also prolong the debouncing.
            for changes in watchfiles.watch(
                root,
                watch_filter=lambda change, name: _needs_reload(root, name, change.name == "added"),
                debounce=300,
                stop_event=stop,
                ignore_permission_denied=True,
            ):
                self._changes.put({os.path.relpath(name, root) for _, name in changes})
                self.wake()
        except Exception as error:
            self._say(f"cannot watch for changes: {error}; set WATCHFILES_FORCE_POLLING=true")

    def _reload(self, paths: set[str]) -> None:
        more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
        self._say(f"{min(paths)}{more} changed; reloading")
        for path in paths:
            # Python would reuse the bytecode if the size and the time in seconds are unchanged.
            with suppress(OSError):
                Path(cache_from_source(path)).unlink()
        self._started_at = time.monotonic()
        try:
            self._begin_generation()
        except MicroosError as error:
            self._say(f"not reloaded: {error}")

    def on_turn(self) -> None:
        paths: set[str] = set()
        while not self._changes.empty():
            paths |= self._changes.get()
        if paths and not self.is_stopping:
            self._reload(paths)

        running = [each for each in self.workers if each.process and each is not self._cluster]
        outdated = [each for each in running if each not in self._current]
        if self.is_stopping:
            # The cluster stops last, because the others need it while they shut down.
            if not running and not self._cluster.is_stopping:
                self._cluster.stop()
        elif outdated:
            self._stop_outdated(outdated)
        elif self._cluster.is_ready:
            # Only now may the new generation start, so two versions of the code never run at once.
            self._start_waiting(running)
            self._announce_if_ready()

    def _stop_outdated(self, outdated: list[Worker]) -> None:
        """Stop the apps or, once they are gone, the services that their requests may still call."""
        apps = [worker for worker in outdated if isinstance(worker, _AppWorker)]
        for worker in apps or outdated:
            if not worker.is_stopping:
                worker.stop(timeout=RELOAD_TIMEOUT)

    def _start_waiting(self, running: list[Worker]) -> None:
        """Let the waiting services start, and the apps too once the services are ready."""
        services = [worker for worker in running if not isinstance(worker, _AppWorker)]
        # A service that has crashed may never become ready, so it doesn't hold up the apps.
        may_start_apps = all(service.is_ready or service.restarts for service in services)
        for worker in list(self._waiting):
            if may_start_apps or not isinstance(worker, _AppWorker):
                self._waiting.remove(worker)
                worker.send("start")

    def _announce_if_ready(self) -> None:
        if not self._is_announced and all(worker.is_ready for worker in self._current):
            self._is_announced = True
            self._say(f"ready in {time.monotonic() - self._started_at:.1f} s")

    def on_signal(self, number: int) -> None:
        if self.is_stopping:
            for worker in self.workers:
                worker.stop(timeout=0.0)
        else:
            self._say("stopping")
            self._stop()

    def _stop(self) -> None:
        self.is_stopping = True
        for worker in self.workers:
            # `on_turn` stops a running cluster later. One that is down just must not restart.
            if worker is not self._cluster or worker.process is None:
                worker.stop(timeout=STOP_TIMEOUT)

    def on_report(self, worker: Worker, event: str, detail: str) -> None:
        if event == "imported" and worker is not self._cluster:
            self._waiting.append(worker)
        elif event == "broken" and not worker.is_stopping:
            for line in detail.splitlines():
                self._print(worker.name, line.encode(errors="replace"))
            self._say(f"{worker.name} failed to start; waiting for a change")
        elif event == "ready" and worker is self._cluster and not self._has_cluster:
            self._has_cluster = True
            with suppress(OSError):
                DEV_ADDRESS_FILE.write_text(self._address)
            self._say(f"cluster: MICROOS_NODE={self._address}")
            self._say(f"console: http://{self._console}/#token={detail}")
            # Logs are kept and shared, so the URL that can make changes isn't printed here.
            self._say("to make changes there, open the URL that `microos console` prints")
            for name, url in self._urls.items():
                self._say(f"{name}: {url}")

    def on_exit(self, worker: Worker, code: int) -> None:
        if worker in self._waiting:
            self._waiting.remove(worker)
        if self.is_stopping or worker not in (self._cluster, *self._current):
            if code == -signal.SIGKILL:
                self._say(f"{worker.name} did not stop in time and was killed")
        elif worker is self._cluster and not self._has_cluster:
            self._say("the cluster failed to start")
            self.exit_code = max(code, 1)
            self._stop()
        elif code == USAGE and worker is not self._cluster:
            self._say(f"{worker.name} failed to start; waiting for a change")
        else:
            self._is_announced = False
            self._started_at = time.monotonic()
            reason = describe_exit(code)
            delay = worker.restart()
            self._say(f"{worker.name} ended with {reason}; restarting in {delay:g} s")

    def on_line(self, worker: Worker, line: bytes) -> None:
        self._print(worker.name, line)

    def _say(self, text: str) -> None:
        self._print("dev", text.encode(errors="replace"))

    def _print(self, name: str, line: bytes) -> None:
        names = [worker.name for worker in (self._cluster, *self._current)]
        prefix = f"{name:<{max(map(len, names))}} |"
        if self._has_colors:
            color = COLORS[names.index(name) % len(COLORS)] if name in names else 1
            prefix = f"\x1b[{color}m{prefix}\x1b[0m"
        data = b"%s %s\n" % (prefix.encode(), line)
        with suppress(OSError):  # The workers must still be stopped if the terminal has closed.
            while data:
                data = data[os.write(1, data) :]


def _needs_reload(root: Path, name: str, is_new: bool) -> bool:
    path = Path(os.path.relpath(name, root))
    # Editors' lock files and virtual environments are hidden or contain `site-packages`.
    if any(part[0] == "." or part == "site-packages" for part in path.parts):
        return False
    if path.suffix == ".py" or str(path) in CONFIG_FILES:
        return True
    # When a package is moved or renamed, only its directory is reported.
    if is_new:
        for _, _, files in os.walk(name):
            if any(file.endswith(".py") for file in files):
                return True
    return False


def _labels(targets: Sequence[str]) -> dict[str, str]:
    """Return the prefix of each target's output, such as `orders` for `shop.orders:service`."""
    short = {target: _short_name(target) for target in targets}
    names = list(short.values())
    return {target: name if names.count(name) == 1 else target for target, name in short.items()}


def _short_name(target: str) -> str:
    generic = ("service", "app", "application", "main", "asgi", "wsgi")
    names = target.replace(":", ".").split(".")
    return next((name for name in reversed(names) if name not in generic), names[0])


def _listen(app: DevApp) -> socket.socket:
    try:
        return socket.create_server((HOST, app.port), backlog=BACKLOG)
    except OSError as error:
        raise UnavailableError(
            f"cannot listen on {HOST}:{app.port} for {app.app}: {os.strerror(error.errno or 0)}; "
            "stop the process that uses this port, or change `port` in pyproject.toml",
            reason="bind",
        ) from error
