"""`microos run`, which serves an application's services until it is stopped.

The options, the logging and the node's main loop are those of `microos-node` (`daemon.py`). That
loop runs in the node's thread for every front end, so a blocked event loop can't delay a drain.
"""

import argparse
import atexit
import gc
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, replace
from functools import partial
from inspect import unwrap
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from microos._admin.web.listener import listen
from microos._base.concurrency.callbacks import do_nothing
from microos._base.process import platform
from microos._base.python.new_types import LazyImport, lazy_package
from microos._base.telemetry.log_record import record
from microos._base.types import Address
from microos._cli import daemon
from microos._cli.exits import INTERRUPTED, USAGE, report_error
from microos._cli.importing import TargetImportError, format_failure, import_target, split_target
from microos._cli.signals import STOP_SIGNALS, handling_stop_signals, signal_handlers
from microos._cli.supervisor import (
    EXIT_TIMEOUT,
    Supervisor,
    Worker,
    WorkerLink,
    describe_exit,
    exit_soon,
)
from microos._cli.usage import OptionParser
from microos._hosting.servers.app_server import AppServer
from microos._hosting.servers.detection import declare_server
from microos._hosting.servers.reloading import HELD_SIGNALS, Invocation
from microos._hosting.servers.stop_requests import (
    TRANSITIONS,
    CommandPhase,
    StopRequests,
    meaning_of,
)
from microos._node.internals import features_of, wait_running
from microos.errors import MicroosError, SettingsError
from microos.log._output import log_node_event, uninstall
from microos.log._reconfiguration import application_may_configure
from microos.settings import Settings

if TYPE_CHECKING:
    from microos._kernel.execution.portal.front_ends import AdapterFactory
    from microos._node.node import Node
    from microos.service._service import Service

PROGRAM = "microos run"

WORKERS_MAX = 256

EXAMPLES = """\
examples:
  microos run shop.orders:service
  microos run shop.orders:service shop.stock:service --data-dir data
  microos run shop.orders:service --client --join 10.0.0.1:7946 --workers 4

On SIGTERM or SIGINT the node finishes its calls, hands its data over and exits.
A second signal aborts the shutdown. SIGHUP reloads the code and the settings,
and lets running `def` tasks finish.

exit codes:
  0  clean shutdown
  1  failed startup, incomplete handover, or any other error
  2  invalid usage or settings, or a module that can't be imported
  3  address already in use, or no cluster found
"""


def parser() -> argparse.ArgumentParser:
    """Return the argument parser of `microos run`."""
    parser = OptionParser(
        prog=PROGRAM,
        usage="%(prog)s MODULE:SERVICE... [OPTIONS]",
        description="Serve your services until the process is stopped.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument_group("application options").add_argument
    add(
        "targets",
        metavar="MODULE:SERVICE",
        nargs="+",
        help="a `microos.Service` or a Celery application to import, such as shop.orders:service",
    )
    add(
        "--workers",
        metavar="N",
        type=_parse_workers,
        help="run N worker processes, and restart those that exit (default: serve in this process)",
    )
    add(
        "--tasks",
        dest="task",  # An option that is named after a section of the settings overrides it.
        metavar="NAME,...",
        type=lambda names: {"only": [name.strip() for name in names.split(",")]},
        help="run only these task functions or Celery queues (default: all)",
    )
    add(
        "--client",
        action="store_const",  # With `store_true`, its absence would override the settings file.
        const=True,
        help="store no data and never vote",
    )
    add(
        "--front-end",
        choices=("asyncio", "threads", "trio"),
        help="how to run the handlers (default: threads if none is `async def`, trio if their "
        "modules import trio but not asyncio, and otherwise asyncio)",
    )
    add(
        "--middleware",
        metavar="MODULE:FUNCTION",
        action="append",
        default=[],
        help="wrap calls and handlers in this middleware, outermost first (repeatable)",
    )
    daemon.add_http_option(add)
    daemon.add_node_options(parser, default_port="a free port")
    return parser


def _parse_workers(text: str) -> int:
    if not (text.isdecimal() and 1 <= int(text) <= WORKERS_MAX):
        raise argparse.ArgumentTypeError(f"expected 1 to {WORKERS_MAX} workers, got {text!r}")
    return int(text)


def main(arguments: Sequence[str]) -> int:
    """Run `microos run` and return its exit code."""
    invocation = Invocation()
    options = parser().parse_intermixed_args(arguments)
    try:
        for target in (*options.targets, *options.middleware):
            split_target(target)  # Reject a malformed target now, rather than in every worker.
        process = _load_process(options)
    except MicroosError as error:
        return report_error(PROGRAM, error)
    if options.print_settings:
        return daemon.print_settings(PROGRAM, process.settings)

    # Skip the garbage collection at exit, which would take longer than stopping the node.
    atexit.register(gc.freeze)
    if options.workers is None:
        return _serve_here(process, invocation)
    return _supervise(process, options, invocation)


def _load_process(options: argparse.Namespace) -> ServiceProcess:
    """Read the settings, and return the main function of a process that uses them."""
    settings = Settings.load(options.settings, **daemon._settings_from(options))
    start_logging = partial(
        daemon.start_logging,
        settings,
        options.log_file,
        as_json=options.json_log,
        level=logging.INFO,
    )
    return ServiceProcess(
        options.targets,
        settings,
        start_logging=start_logging,
        front_end=options.front_end,
        middleware=options.middleware,
        http=options.http,
    )


def _serve_here(process: ServiceProcess, invocation: Invocation) -> int:
    """Serve in this process, without a supervisor, and start over on SIGHUP."""
    requests = invocation.requests

    def on_imported(services: Sequence[Service]) -> None:
        from microos._hosting.companions.dedicated import declare_dedicated_worker
        from microos.service._service import has_process_tasks

        # Without `def` tasks, the companions would only cost memory.
        if has_process_tasks(services, process.settings.task):
            declare_dedicated_worker(
                services[0].name,
                is_stopping=invocation.decide,
                has_process_tasks=True,
            )
        invocation.collect_children()
        handlers.enter_context(handling_stop_signals(requests))  # They have to outlast the node.

    process = replace(
        process,
        requests=requests,
        on_imported=on_imported,
        cancels_open=not invocation.is_repeated,
        stayed_since=invocation.stayed_since,
    )
    with signal_handlers({signal.SIGHUP: requests.on_signal}), ExitStack() as handlers:
        if invocation.is_repeated:
            handlers.enter_context(handling_stop_signals(requests))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, HELD_SIGNALS)
        code = process(link=None)
        if code != INTERRUPTED:
            invocation.repeat_if_reloading()
    return code


def _supervise(process: ServiceProcess, options: argparse.Namespace, invocation: Invocation) -> int:
    """Run `process` in each of the `--workers`, and return the exit code once they have stopped."""
    # All workers accept from one socket, so the health endpoints respond while any of them runs.
    try:
        listener = None if options.http is None else listen(options.http)
    except MicroosError as error:
        return report_error(PROGRAM, error)

    def workers_for(process: ServiceProcess) -> list[Worker]:
        main = partial(_run_worker, replace(process, http=listener), os.getpid())
        return [Worker(str(number), main) for number in range(1, options.workers + 1)]

    def next_workers() -> list[Worker]:
        invocation.enter_release()
        return workers_for(replace(_load_process(options), stayed_since=invocation.stayed_since))

    # Only the workers write to the log file.
    daemon.start_logging(
        process.settings, daemon.NO_FILE, as_json=options.json_log, level=logging.INFO
    )
    try:
        return _WorkerPool(workers_for(process), next_workers, invocation.has_lost_terminal).run()
    finally:
        uninstall()


def _run_worker(process: ServiceProcess, supervisor_pid: int, link: WorkerLink) -> int:
    declare_server(AppServer(supervisor_pid, is_stopping=lambda _: link.is_dismissed, is_web=False))
    return process(link)


@dataclass(frozen=True)
class ServiceProcess:
    """The main function of a process that imports services and serves them."""

    targets: Sequence[str]
    settings: Settings
    start_logging: Callable[[], object]
    front_end: str | None = None
    middleware: Sequence[str] = ()
    http: Address | socket.socket | None = None
    may_share: bool = True
    """Whether sibling processes may be workers that share the data directory."""
    waits_for_schedules: bool = False
    """Whether the process is only ready once its schedules are in force (see `wait_running`)."""
    requests: StopRequests | None = None
    """Where the requests to stop arrive if there is no supervisor."""
    on_imported: Callable[[Sequence[Service]], object] | None = None
    cancels_open: bool = True
    """Whether a request to stop interrupts the node's startup."""
    stayed_since: float | None = None
    """See `Invocation.stayed_since`."""

    def __call__(self, link: WorkerLink | None) -> int:
        self.start_logging()
        try:
            return self._serve(link)
        except TargetImportError as error:
            sys.stderr.write(f"{PROGRAM}: {error}")
            return USAGE
        except KeyboardInterrupt:
            return INTERRUPTED
        except Exception as error:
            # An error with notes, such as one from a lifespan hook, needs its full traceback.
            if isinstance(error, MicroosError) and not hasattr(error, "__notes__"):
                return report_error(PROGRAM, error)
            sys.stderr.write(format_failure(error))
            return 1
        finally:
            uninstall()

    def _serve(self, link: WorkerLink | None) -> int:
        """Import the services, serve them until the node stops, and return the exit code."""
        # Imported here because a supervisor needs neither trio nor the node.
        from microos._hosting.deployment_checks import warn_if_release_is_unchanged
        from microos._hosting.open import opener

        # `exit_soon` starts a timer that kills the process if application code keeps it alive. It
        # starts on an abort, and otherwise once the node has stopped.
        stop_requests = (self.requests or StopRequests()) if link is None else link.requests
        stop_requests.callbacks.append(partial(_exit_soon_if_aborted, stop_requests))

        with application_may_configure():
            services, settings = self._import_services()
        middleware = [import_target(target, "a function", callable) for target in self.middleware]
        front_end = self.front_end or choose_front_end(services, middleware)
        if self.stayed_since is not None:
            warn_if_release_is_unchanged(self.stayed_since)
        if self.on_imported is not None:
            self.on_imported(services)
        reloader = AppServer(
            os.getpid(), lambda _: not stop_requests.is_reload, reloads_itself=True
        )
        open_node = opener(
            services,
            seeds=(),
            settings=settings,
            middleware=middleware,
            observe=None,
            client=False,
            may_share=self.may_share,
            is_dedicated_worker=True,
            reloader=reloader if link is None else None,
        )
        server = daemon.http_server(self.http)
        reporter = _StartupReporter(services, front_end, link, self.waits_for_schedules)

        async def run_node(make_adapter: AdapterFactory) -> int:
            try:
                node_manager = open_node(make_adapter)
                return await daemon.serve(
                    node_manager,
                    stop_requests,
                    server,
                    reporter.on_open,
                    cancels_open=self.cancels_open,
                )
            finally:
                if not stop_requests.is_aborted:  # That has started the timer, so don't reset it.
                    exit_soon()

        if link is not None:
            # The supervisor decides when a worker may open its node.
            link.report("imported")
            link.may_start.wait()
        return _run_with_front_end(front_end, run_node, stop_requests)

    def _import_services(self) -> tuple[list[Service], Settings]:
        """Return the services, and the settings, to which a Celery application may add."""
        # Deferred for the reason that `_serve` gives.
        from microos.service._service import Service
        from microos.trace._instrumentation import instrument

        if self.targets:
            instrument(self.settings.trace)  # The modules may connect to a database on import.

        def can_serve(value: object) -> bool:
            celery = sys.modules.get("celery")
            return isinstance(value, (Service, celery.Celery) if celery else Service)

        services = []
        settings = self.settings
        for target in self.targets:
            value = import_target(target, "a microos.Service", can_serve)
            if isinstance(value, Service):
                services.append(value)
            else:
                from microos.integrations.celery import _services as bridge

                settings = bridge.with_worker_settings(target, settings)
                services += bridge.celery_services(target, settings)
        names = [service.name for service in services]
        for name in names:
            if names.count(name) > 1:
                raise SettingsError([f"the service {name!r} is listed twice; list it only once"])
        return services, settings


def _exit_soon_if_aborted(stop_requests: StopRequests) -> None:
    if stop_requests.is_aborted:
        exit_soon()


@dataclass(frozen=True)
class _StartupReporter:
    """Reports the progress of a `ServiceProcess` to the log and to its supervisor, if any."""

    services: Sequence[Service]
    front_end: str
    link: WorkerLink | None
    waits_for_schedules: bool

    async def on_open(self, node: Node) -> None:
        """Report that the node is open, and leave the later reports to a background task."""
        link = self.link
        if link is not None:
            # Any worker may get a health request, so each must know about its siblings.
            features_of(node).health_endpoints.unready_workers = lambda: link.unready_workers
            link.report("opened")
        # Waiting here instead would keep a node that never becomes ready from being stopped.
        features_of(node).kernel.tasks.spawn(partial(self._report_ready_and_left, node))

    async def _report_ready_and_left(self, node: Node) -> None:
        if self.waits_for_schedules:
            await wait_running(node)
        else:
            await node.wait_ready()

        if self.services:
            names = ",".join(service.name for service in self.services)
            # The directory shows which release a reload has arrived at.
            directory = platform.working_directory()
            fields = {"services": names, "front_end": self.front_end, "directory": directory}
            log_node_event(record("info", "service.ready", fields))

        if self.link is not None:
            self.link.report("ready", node.http_token)
            # After `microos leave`, the supervisor must stop instead of restarting us.
            await node.wait_left()
            self.link.report("left")


def choose_front_end(services: Sequence[Service], middleware: Sequence[Any] = ()) -> str:
    """Return the front end that suits the services' functions.

    Nothing distinguishes a trio coroutine from an asyncio one, so this relies on the imports of the
    modules that define them.
    """
    from microos._endpoints.types import is_async
    from microos.service._service import declared_functions

    functions = [*middleware, *declared_functions(services)]
    coroutines = [unwrap(function) for function in functions if is_async(function)]
    if not coroutines:
        return "threads"
    imported = set()
    for function in coroutines:
        for value in getattr(function, "__globals__", {}).values():
            # Lazy proxies, such as Flask's `request`, raise when an attribute is accessed.
            if issubclass(type(value), ModuleType):
                imported.add(value.__name__.partition(".")[0])
            elif type(value) is LazyImport:
                imported.add(lazy_package(value))
            elif issubclass(type(value), (type, FunctionType)):
                imported.add(str(value.__module__).partition(".")[0])
    return "trio" if "trio" in imported and "asyncio" not in imported else "asyncio"


def _run_with_front_end(
    front_end: str, serve: Callable[[AdapterFactory], Awaitable[int]], requests: StopRequests
) -> int:
    """Run `serve` on trio, and pass it the adapter that runs the handlers on `front_end`."""
    # Deferred for the reason that `ServiceProcess._serve` gives.
    import trio

    from microos._kernel.execution.portal.front_ends import same_loop_adapter

    if front_end == "asyncio":
        return _run_with_asyncio(serve, requests)
    with handling_stop_signals(requests):
        if front_end == "trio":
            return trio.run(serve, same_loop_adapter)
        # What remains is "threads", whose front end is its own adapter.
        return trio.run(serve, lambda portal, threads: threads)


def _run_with_asyncio(
    serve: Callable[[AdapterFactory], Awaitable[int]], requests: StopRequests
) -> int:
    """Run an asyncio event loop in this thread, and the node in another."""
    # Only this front end needs asyncio.
    from microos._kernel.execution.portal.event_loop import run_beside_asyncio

    def receiving_signals(loop: Any) -> AbstractContextManager[object]:
        # This only makes signals wake the loop. Its own handlers wouldn't run while it is blocked.
        for number in STOP_SIGNALS:
            loop.add_signal_handler(number, do_nothing)
        return handling_stop_signals(requests)

    return run_beside_asyncio(serve, receiving_signals)


class _WorkerPool(Supervisor):
    """Keeps workers running, once one of them has shown that the application starts.

    Args:
        next_workers: Returns the workers that replace the current ones in a reload.
    """

    reloads = True

    def __init__(
        self,
        workers: Sequence[Worker],
        next_workers: Callable[[], list[Worker]] = list,
        has_lost_terminal: Callable[[], bool] = bool,
    ) -> None:
        super().__init__(workers)
        self._next_workers = next_workers
        self._has_lost_terminal = has_lost_terminal
        self._serving = list(workers)
        self._incoming: list[Worker] = []
        """During a reload, the workers that replace `_serving` once all of them are ready."""
        self._is_known_to_start = False
        """Whether any worker has ever opened its node."""
        self._unready_workers = 0

    def on_signal(self, number: int) -> None:
        # The old workers serve throughout a reload, so the pool never stays in that phase.
        phase = CommandPhase.STOPPING if self.is_stopping else CommandPhase.SERVING
        match TRANSITIONS.get((phase, meaning_of(number, self._has_lost_terminal))):
            case CommandPhase.RELOADING:
                self._reload()
            case CommandPhase.STOPPING:
                self._stop()
            case CommandPhase.ABORTING:
                for worker in self.workers:
                    worker.stop(command="abort", timeout=EXIT_TIMEOUT + 1.0)

    def _reload(self) -> None:
        """Start new workers beside the old ones, which keep serving if the release is broken."""
        try:
            workers = self._next_workers()
        except MicroosError as error:
            log_node_event(record("error", "worker.failed_to_start", {"reason": str(error)}))
            return
        for worker in self._incoming:  # They have the code of an earlier reload.
            worker.stop()
        self._incoming = workers
        self.workers += workers

    def on_report(self, worker: Worker, event: str, detail: str) -> None:
        if event == "opened":
            self._is_known_to_start = True
            worker.send(self._unready_workers)
        elif event == "imported":
            worker.send("start")
        elif event == "left":  # A restarted worker would undo `microos leave`.
            self._stop()

    def on_exit(self, worker: Worker, code: int) -> None:
        """Handle a worker's exit. `code` is -N if signal N killed it."""
        if self.is_stopping:
            self._update_exit_code(code)
        elif worker.is_stopping:
            pass  # A reload has replaced it.
        elif self._is_known_to_start:
            self._restart(worker, code)
        else:
            # No worker has opened its node yet, so a restart would most likely fail the same way.
            fields = {"worker": worker.name, "reason": describe_exit(code)}
            log_node_event(record("error", "worker.failed_to_start", fields))
            self.exit_code = max(code, 1)  # Even a signal or a clean exit is a failure here.
            self._stop()

    def _update_exit_code(self, code: int) -> None:
        """Let the first worker that fails during the shutdown determine our own exit code."""
        if self.exit_code != 0:
            return
        if code >= 0:
            self.exit_code = code
        elif -code in STOP_SIGNALS:
            pass  # Not a failure: a worker that is still starting doesn't handle these signals yet.
        else:
            self.exit_code = 1

    def _restart(self, worker: Worker, code: int) -> None:
        """Schedule a worker's restart, and report why it exited."""
        fields: dict[str, Any] = {"worker": worker.name, "reason": describe_exit(code)}
        delay = worker.restart()
        log_node_event(record("warning", "worker.exited", fields | {"delay": delay}))
        if not worker.is_ready:
            # The cluster never saw this worker's services, so a sibling must report the failure.
            sibling = next((each for each in self.workers if each.is_ready), None)
            if sibling is not None:
                sibling.send(record("error", "worker.failed_to_start", fields))

    def on_turn(self) -> None:
        if self._incoming and all(worker.is_ready for worker in self._incoming):
            for worker in self._serving:
                worker.stop()
            self._serving, self._incoming = self._incoming, []
        self.workers = [each for each in self.workers if each.process or not each.is_stopping]

        unready = sum(not worker.is_ready for worker in self._serving)
        if unready != self._unready_workers:
            self._unready_workers = unready
            for worker in self.workers:
                worker.send(unready)

    def _stop(self) -> None:
        self.is_stopping = True
        for worker in self.workers:
            worker.stop()
