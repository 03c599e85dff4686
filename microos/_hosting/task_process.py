"""The programs of the children that run `def` tasks, and of their fork server.

A child inherits the application from the fork server, or else imports it. It runs the attempts that
the parent sends (`task/_children/process_pool.py`), one at a time, until the parent closes the
socket.

Its node is a client with the parent's front end, middleware and lifespan hooks, which announces no
service, and holds only the locks that tasks acquire. Opening it touches so much code that the child
stops sharing most of its memory with the fork server, so that is put off until the node is needed.
"""

import os
import pickle
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from functools import partial
from importlib import import_module
from multiprocessing import spawn
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, NoReturn

import trio

from microos._base import limits
from microos._base.failures.exceptions import release_frames, unwrap_group
from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.process.test_runs import join_test_run
from microos._base.python.internals import run_exit_hooks
from microos._base.security.authorizer import Authorizer
from microos._base.telemetry import recorded_span, sentry, span_recorder
from microos._base.telemetry.durations import outcome_labels
from microos._base.telemetry.identity import identify
from microos._base.telemetry.log_record import describe_error, safe_excerpt
from microos._base.timing.clock import SystemClock, next_second
from microos._base.types import Address, BootId
from microos._endpoints.remote import DECLARATION
from microos._hosting.host import make_observer
from microos._hosting.open import CONNECT_TIMEOUT, OpenNode, opener
from microos._hosting.servers.app_server import SERVER_SIGNALS
from microos._hosting.workers.pacing import ReadPacer
from microos._hosting.workers.siblings import live_processes
from microos._kernel.execution.current_node import (
    deferred_node,
    hosting_node,
    lazy_nodes,
    lazy_substitutes,
    unregister_node,
)
from microos._kernel.execution.portal.front_ends import (
    AdapterFactory,
    front_ends_of,
    same_loop_adapter,
)
from microos._kernel.execution.portal.node_thread import NodeThread
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.portal.threads import BlockingFrontEnd, ThreadBlock
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.kernel import Kernel
from microos._kernel.workers.registry import ProcessRecord, ProcessRecords
from microos._kernel.workers.secret_keys import check_secret_keys
from microos._node.internals import features_of
from microos._node.node import Node
from microos.log._forwarding import LogShipper, pack_exception
from microos.log._handlers import appending_to_logs, resume_handlers, share_log_files
from microos.log._levels import apply_overrides
from microos.log._output import pause_logging, resume_logging
from microos.metrics._process import has_application_metrics
from microos.service._handler_runner import HandlerRunner
from microos.service._host import traced_subscriber
from microos.service._service import Service, tasks_of, unannounced_service
from microos.service._serving import serve_endpoints
from microos.task._celery.worker_hooks import hooks_of
from microos.task._children.fork_server import OPENS_NODE, obstacle_to_forking, serve_forks
from microos.task._children.importability import MAIN_MODULES, resolve
from microos.task._children.keeper import fork_under_keeper
from microos.task._children.main_thread import MainThread, flush_output
from microos.task._children.messages import (
    LENGTH,
    ChildApplication,
    ChildAssignment,
    ChildFailed,
    ChildFinished,
    ChildFlushing,
    ChildLog,
    ChildLogLevels,
    ChildOpened,
    ChildPreparing,
    ChildProgress,
    ChildReady,
    ChildRegistered,
    ChildReturned,
    ChildSetup,
    ChildTelemetry,
    ChildTimeLimit,
    ForkServerLoaded,
    ImportPath,
    frame,
)
from microos.task._client.assignments import Assignment
from microos.task._functions.context import AppOrigin, task_caller
from microos.task._functions.current import running_attempt
from microos.task._functions.function import BoundTask, task_modules
from microos.task._functions.loaded_code import only_importing, pin_later_imports, require_unchanged
from microos.task._workers.attempt import AttemptEnd, AttemptHost, LocalAttempt
from microos.trace._instrumentation import instrument

AGENT_POLL_INTERVAL = 0.5
"""Seconds between checks of whether the agent has been replaced."""

SHORT_TIMEOUT = 10.0
"""A task whose timeout is shorter than this many seconds has no time to wait for a node to open."""


class LoadedApplication(NamedTuple):
    services: list[Service]
    middleware: list[Any]
    web_apps: list[object]
    """What the factories have returned, to which nothing else may refer."""


def run_fork_server(channel: int) -> NoReturn:
    """Load the application, and fork children from it if that is safe."""
    platform.leave_terminal()
    parent = _Parent(channel)
    application = parent.receive()
    if application is None:
        exit_now(0)

    def give_up() -> NoReturn:
        parent.send(ForkServerLoaded(OPENS_NODE))
        exit_now(0)

    own_descriptors = platform.stateful_descriptors()  # Any later ones are the application's.
    try:
        loaded = load_application(application, node_for_lazy=give_up)
        pause_logging()
        obstacle = obstacle_to_forking(own_descriptors)
        if not obstacle:
            initialize_worker(loaded)
    except BaseException as error:  # This includes a `sys.exit` in the application's imports.
        parent.send(describe_failure(error))
        exit_now(1)
    parent.send(ForkServerLoaded(obstacle))
    if not obstacle:
        fork_children(parent.socket, loaded, application.name)
    exit_now(0)


def initialize_worker(loaded: LoadedApplication) -> None:
    """Let a framework set up what its children are to inherit, just before we fork.

    That may well start a thread, for example to serve metrics. It is no obstacle to forking, since
    the framework's own worker forks regardless, and each spawned child would start another.
    """
    if hooks := hooks_of(tasks_of(loaded.services)):
        resume_logging()
        hooks.on_init(has_children=True)
        pause_logging()


def fork_children(requests: socket.socket, loaded: LoadedApplication, name: str) -> None:
    """Be the fork server until the pool is gone."""
    platform.set_process_title("forker", name)
    if descriptors := serve_forks(requests):
        fork_under_keeper(lifeline=descriptors[1], application=name)
        run_child(descriptors, loaded)


def run_child(descriptors: list[int], loaded: LoadedApplication | None = None) -> NoReturn:
    """Run attempts until the parent has no more.

    Args:
        descriptors: The channel to the parent, followed by those whose closing tells others that
            this process is gone: the keeper's lifeline, and the worker's process record.
    """
    channel, *held = descriptors
    for descriptor in held:
        _hold_until_exit(descriptor)
    platform.leave_terminal()
    _leave_signals_to_parent()
    parent = _Parent(channel)
    setup = parent.receive()
    if setup is None:
        exit_now(0)  # The parent has closed the socket without a word.
    try:
        _TaskProcess(parent, setup).run(loaded)
    except BaseException as error:
        parent.send(describe_failure(unwrap_group(error)))
        exit_now(1)
    exit_now(0)


def describe_failure(error: BaseException) -> ChildFailed:
    text = safe_excerpt("".join(traceback.format_exception(error)), 4 * limits.TRACEBACK_LENGTH)
    problem = describe_error(error, limits.HANDLER_ERROR_LENGTH)
    return ChildFailed(problem, text[-limits.TRACEBACK_LENGTH :])


def _hold_until_exit(descriptor: int) -> None:
    """Keep a descriptor from the processes that tasks start, which may outlive this one."""
    os.set_inheritable(descriptor, False)
    unclosed = [descriptor]

    def close() -> None:
        if unclosed:  # A fork of a fork may have reused the number.
            os.close(unclosed.pop())

    os.register_at_fork(after_in_child=close)


def exit_now(status: int) -> NoReturn:
    """Exit without waiting for the threads that tasks have left behind."""
    resume_handlers()  # In a fork server, a hook would fail to stop a paused `QueueListener`.
    run_exit_hooks()
    flush_output()
    os._exit(status)


def _leave_signals_to_parent() -> None:
    """Survive a SIGTERM to every process of a service, so that the grace period applies."""
    # Unlike `SIG_IGN`, a handler isn't inherited by the programs that a task runs.
    for number in SERVER_SIGNALS:
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def restore() -> None:
        for number in SERVER_SIGNALS:
            signal.signal(number, signal.SIG_DFL)

    os.register_at_fork(after_in_child=restore)


class _Parent:
    """The child's end of the socket, and the `AttemptListener` of its attempts."""

    def __init__(self, descriptor: int) -> None:
        self.socket = socket.socket(fileno=descriptor)
        self.socket.set_inheritable(False)
        self.socket.setblocking(True)  # The application may have set a default timeout.
        self._sending = threading.RLock()  # The garbage collector may log in the middle of a send.
        self._is_forked = False
        close_in_children(self, _Parent._detach)

    def _detach(self) -> None:
        self._is_forked = True
        self.socket.close()

    def send(self, *messages: object) -> None:
        """Send messages from any thread."""
        if not self._is_forked:
            data = b"".join(map(frame, messages))
            with self._sending, suppress(OSError):  # This process is about to die with its parent.
                self.socket.sendall(data)

    def receive(self) -> Any:
        """Return the next message, or None if the parent has no more."""
        header = self._read(LENGTH.size)
        if not header:
            return None
        (length,) = LENGTH.unpack(header)
        data = self._read(length)
        return pickle.loads(data) if data else None

    def _read(self, size: int) -> bytes:
        """Return exactly `size` bytes, or none at all if the socket closes first."""
        data = bytearray()
        with suppress(OSError):
            while len(data) < size:
                chunk = self.socket.recv(size - len(data))
                if not chunk:
                    break
                data += chunk
        return bytes(data) if len(data) == size else b""

    def on_progress(self, fraction: float, message: str, data: bytes) -> None:
        self.send(ChildProgress(fraction, message, data))

    def on_time_limit(self, seconds: float) -> None:
        self.send(ChildTimeLimit(seconds))

    def on_preparing(self, is_preparing: bool) -> None:
        self.send(ChildPreparing(is_preparing))

    def on_return(self) -> None:
        self.send(ChildReturned())

    def on_overdue(self) -> None:
        pass  # The parent kills this process.


class ChildNodes:
    """Opens a child's nodes, and provides the one that stands in for the application's lazy one."""

    def __init__(self, setup: ChildSetup, cleanup: ExitStack) -> None:
        self._setup = setup
        self.node: Node | None = None
        """The node that runs the attempts, once it is open."""
        self._early_client: Any = None
        """A second node, for an application that uses one while it is imported, or in a fork."""
        self.early_boots: list[BootId] = []
        """The boot ID of `_early_client`, if there is one."""
        self._cleanup = cleanup
        cleanup.callback(_close_lazy_nodes)
        self._is_fork = False
        """Whether a task has forked this process, for example with `multiprocessing.Pool`."""
        os.register_at_fork(after_in_child=self._forget_nodes)

    def _forget_nodes(self) -> None:
        self._is_fork = True
        self._early_client = None

    def opener(
        self, services: list[Service], middleware: list[Any]
    ) -> Callable[[AdapterFactory], AbstractAsyncContextManager[Node]]:
        setup = self._setup
        return opener(
            services,
            setup.settings.seeds,
            setup.settings,
            middleware,
            observe=None,
            client=True,
            member_dir=setup.credential_dir,
            agent_dir=setup.agent_dir,
            inherited_config=setup.inherited_config,
        )

    def empty_services(self) -> list[Service]:
        """Return services that have the application's names, but none of its tasks or hooks."""
        return [
            unannounced_service(service.name, service.version, tasks=(), resources=())
            for service in self._setup.application.services
        ]

    def follow_agent(self, kernel: Kernel) -> None:
        """Have a node join whichever agent replaces the current one, on whatever port."""
        if self._setup.agent_dir is not None:
            kernel.transport.links.watchdogs.has_siblings = True
            kernel.tasks.spawn(partial(_follow_agent, kernel, self._setup.agent_dir))

    def node_for_lazy(self) -> Any:
        """Return the node that stands in for the application's `blocking.lazy` node."""
        for open_now in deferred_node:  # Empty unless the child has started without a node.
            open_now()
        node = self.node or hosting_node.get()  # Lifespan hooks run before `node` is set.
        if node is not None and not self._is_fork:
            return front_ends_of(node).node_for_threads
        # Either the application is still being imported, so the node for its tasks can't exist
        # yet, or this is a fork, which doesn't have that node's thread.
        if self._early_client is None:
            self._open_early_client()
        return self._early_client

    def _open_early_client(self) -> None:
        open_node = self.opener(self.empty_services(), middleware=[])
        manager = open_node(lambda portal, threads: threads)

        def for_threads(node: Node) -> Any:
            # The parent needs the boot ID to free this node's locks if the process dies.
            kernel = features_of(node).kernel
            self.early_boots.append(kernel.local.boot)
            kernel.tasks.portal.post(partial(self.follow_agent, kernel))
            return front_ends_of(node).node_for_threads

        block = ThreadBlock(lambda entered, done: NodeThread(manager, entered, done), for_threads)
        self._early_client = self._cleanup.enter_context(block)
        # It stays open for the handles that the application has kept, and would otherwise make
        # `current_node()` ambiguous in the threads that tasks start.
        unregister_node(front_ends_of(self._early_client).node_for_application)


async def _follow_agent(kernel: Kernel, directory: Path) -> None:
    """Keep the address of the directory's member as a seed, so as to find a restarted agent."""
    known: list[Address] = []
    live: list[ProcessRecord] = []
    pacer = ReadPacer(kernel)
    while True:
        # While there is no member, poll often (None), and let requests wait (`restarts_voter`).
        await pacer.pause(ProcessRecords(live, {}) if known else None, AGENT_POLL_INTERVAL)
        live = await trio.to_thread.run_sync(live_processes, directory, abandon_on_cancel=True)
        current = [each.address for each in live if each.is_member and each.address]
        kernel.quorum_check.restarts_voter = not current
        if current != known:
            kernel.members.update_seeds(current, known)
            known = current


class _ForwardedTelemetry:
    """Collects the spans and durations of attempts that began without a node, for the parent."""

    def __init__(self, setup: ChildSetup) -> None:
        trace = setup.settings.trace
        # The rate is zero because the parent decides which traces to retain.
        self.recorder = span_recorder.SpanRecorder(
            SystemClock.timer,
            SystemClock.wall,
            Random(),
            sample=trace.sample,
            slow=trace.slow,
            rate=0,
            ttl=trace.ttl,
        )
        self._durations: list[tuple[str, str, str, float]] = []

    def add(self, name: str, error: BaseException | None, duration: float) -> None:
        self._durations.append((name, *outcome_labels(error), duration))

    def take(self) -> ChildTelemetry:
        self.recorder.synchronize()
        durations, self._durations = self._durations, []
        return ChildTelemetry(self.recorder.hand_over(), durations)


class _TaskProcess:
    _host: AttemptHost
    _functions: dict[str, BoundTask]
    """What the next attempt runs with. Both are replaced when the node opens."""

    def __init__(self, parent: _Parent, setup: ChildSetup) -> None:
        self._parent = parent
        self._setup = setup
        self._cleanup = ExitStack()
        self._nodes = ChildNodes(setup, self._cleanup)
        self._main_thread = MainThread(setup.application.directory)
        self._telemetry = _ForwardedTelemetry(setup)
        self._logs = LogShipper(lambda data: parent.send(ChildLog(data)))
        self._observe = make_observer(None)
        self._is_busy = False

        # The stages of opening the node, in order.
        self._node_wanted = trio.Event()
        self._registered = trio.Event()
        self._seeds: list[Address] = []
        self._is_node_usable = False
        self._opening_ended = threading.Event()
        """Set once tasks may use the node, or once it is clear that they never will."""
        self._node_scope = trio.CancelScope()
        """Cancelling this closes the node, without interrupting its lifespan hooks."""

    def run(self, loaded: LoadedApplication | None) -> None:
        application = self._setup.application
        with self._cleanup:
            if loaded is None:
                loaded = load_application(application, self._nodes.node_for_lazy)
            else:
                _substitute_lazy_nodes(application, self._nodes.node_for_lazy)
            self._logs.install(self._setup.log_levels, self._setup.log_handlers)
            check_secret_keys(application.secret_keys, self._observe)
            open_node = self._nodes.opener(loaded.services, loaded.middleware)
            serve = partial(self._serve, loaded, open_node)
            self._main_thread.serve_during(
                partial(_run_with_front_end, application.front_end, serve)
            )

    async def _serve(
        self, loaded: LoadedApplication, open_node: OpenNode, make_adapter: AdapterFactory
    ) -> None:
        """Run the parent's assignments until it closes the socket."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._receive_all)
                nursery.start_soon(self._logs.relay_forks)
                if not self._needs_node_from_start(loaded):
                    self._start_without_node(loaded.services, nursery)
                    nursery.start_soon(self._forward_telemetry)
                    await self._node_wanted.wait()
                if not self._node_scope.cancel_called:
                    async with open_node(make_adapter) as node:
                        with self._node_scope:
                            await self._start_using(node)
                            await trio.sleep_forever()
                nursery.cancel_scope.cancel()
        finally:
            self._opening_ended.set()

    def _needs_node_from_start(self, loaded: LoadedApplication) -> bool:
        """Return whether the node must open before the first task, rather than on first use."""
        if loaded.middleware or any(each.lifespans for each in self._setup.application.services):
            return True  # The node runs middleware and lifespan hooks.
        if has_application_metrics() or recorded_span.external_tracer is not None:
            return True
        if self._nodes.early_boots:
            return True  # An import has opened a client, whose locks the parent must know of.
        # Opening the node during a task could use up a short timeout, or fail the only attempt.
        options = [task.options for task in tasks_of(loaded.services)]
        return any(each.at_most_once or each.timeout < SHORT_TIMEOUT for each in options)

    def _start_without_node(self, services: list[Service], nursery: trio.Nursery) -> None:
        """Get ready to run tasks without a node, which opens only once a task asks for it."""

        def spawn_task(function: Callable[[], Any]) -> bool:
            with suppress(RuntimeError):  # The nursery has closed.
                nursery.start_soon(function)
                return True
            return False

        # Build stand-ins for the node's `_functions` and `_host`, which `_start_using` replaces.
        setup = self._setup
        clock = SystemClock()
        clock.now()  # This binds it to our loop, so that the tasks' threads can read it too.
        portal = Portal(spawn_task)
        runner = HandlerRunner(BlockingFrontEnd(portal, 1, self._observe), node=None)
        handlers = serve_endpoints(
            services,
            application=runner,
            threads=runner,
            clock=TrioScheduler(clock),
            observe=self._observe,
            entropy=os.urandom,
            settings=setup.settings.rpc,
            access=Authorizer("", lambda denial: None),  # An attempt has no caller to authorize.
        )
        recorder = self._telemetry.recorder
        self._functions = {}
        for task in tasks_of(services):
            name = task.name
            handler = traced_subscriber(name, handlers[name], recorder, self._telemetry, clock)
            self._functions[name] = BoundTask(
                task, handler, uses_process=True, discard=runner.adapter.discard
            )
        self._host = AttemptHost(
            setup.parent_id,
            clock,
            self._observe,
            portal,
            lambda: features_of(self._wait_for_node()).task_store,
        )

        identify(setup.parent_name, (services[0].name, services[0].version))
        span_recorder.recorders.append(recorder)
        deferred_node.append(self._node_for_task)
        self._parent.send(ChildReady(os.getpid()))

    def _wait_for_node(self) -> Node:
        """Open the node if necessary. This is called in the application's threads."""
        portal = self._host.portal
        # `_serve` opens it in the node's thread, which therefore mustn't block here.
        if not self._is_node_usable and not portal.is_in_node_thread():
            portal.check_process()
            portal.post(self._node_wanted.set)
            self._opening_ended.wait()
        if self._nodes.node is None or not self._is_node_usable:
            raise RuntimeError("the node of this task's process is not open")
        return self._nodes.node

    def _node_for_task(self) -> Any:
        node = self._wait_for_node()
        return None if running_attempt.get() is None else front_ends_of(node).node_for_threads

    async def _start_using(self, node: Node) -> None:
        """Register the node with the parent, and hand it to the tasks once it has its state."""
        features = features_of(node)
        kernel = features.kernel
        self._nodes.node = node
        self._nodes.follow_agent(kernel)
        # The parent needs the boot IDs of our nodes to free their locks if this process dies.
        self._parent.send(ChildOpened(node.id, (kernel.local.boot, *self._nodes.early_boots)))
        await self._registered.wait()
        if not features.host.serving.is_set():
            # The parent's response has its current seeds, as ours may all have been replaced.
            kernel.members.update_seeds(self._seeds, [])
        await features.host.serving.wait()
        outbox = sys.modules.get("microos.integrations.django._outbox")
        if outbox is not None and self._setup.application.uses_django:
            await outbox.open_in_child(node)

        self._host = AttemptHost.of(features.task_store)
        self._functions = {task.endpoint.name: task for task in features.host.tasks()}
        self._is_node_usable = True
        self._opening_ended.set()
        if deferred_node:  # `_start_without_node` has added this recorder, and sent `ChildReady`.
            span_recorder.recorders.remove(self._telemetry.recorder)
        else:
            self._parent.send(ChildReady(os.getpid()))

    async def _receive_all(self) -> None:
        """Handle the parent's messages, and stop the node once the last attempt has ended."""
        task_caller.set(self._main_thread.call)
        async with trio.open_nursery() as attempts:
            while True:
                # `receive` blocks, so wait for data first. Otherwise, the node would stall.
                await trio.lowlevel.wait_readable(self._parent.socket)
                match self._parent.receive():
                    case ChildAssignment(assignment, modules):
                        task_modules.update(modules)
                        attempts.start_soon(self._run_attempt, assignment)
                    case ChildLogLevels(overrides):
                        apply_overrides(overrides)
                    case ChildRegistered(seeds):
                        self._seeds = seeds
                        self._registered.set()
                    case None:
                        break
            # An interrupted task may need the node to clean up. The parent can't respond anymore,
            # but still records the boot IDs.
            self._registered.set()
        self._node_scope.cancel()
        self._node_wanted.set()  # This only wakes `_serve`.

    async def _forward_telemetry(self) -> None:
        """Send telemetry every second, so that a long attempt is observable before it ends.

        During an attempt, send even an empty report, as the response has any new log levels.
        """
        while True:
            await trio.sleep_until(next_second(trio.current_time()))
            telemetry = self._telemetry.take()
            if self._is_busy or telemetry.spans:
                self._parent.send(telemetry)
            if has_application_metrics():  # Only a node of our own can serve these.
                self._node_wanted.set()

    async def _run_attempt(self, assignment: Assignment) -> None:
        self._is_busy = True
        function = self._functions[assignment.name]
        attempt = LocalAttempt(self._host, function, assignment, self._parent, is_in_child=True)
        end = await attempt.run()
        if not self._is_node_usable and has_application_metrics():
            # The task has declared the first metric, which only a node can report.
            self._node_wanted.set()
            await trio.to_thread.run_sync(self._opening_ended.wait, CONNECT_TIMEOUT)
        await self._report(end)
        end.discard_exception()
        del end  # Its exception's traceback may lead back to this frame.
        self._is_busy = False

    async def _report(self, end: AttemptEnd) -> None:
        """Tell the parent how an attempt ended, once nothing of it is left in a buffer."""
        exception = b"" if end.exception is None else pack_exception(end.exception)
        if end.exception is not None:
            # Wait for the finalizers, since the parent may end this process once it has our report.
            await trio.to_thread.run_sync(release_frames, end.exception)
        flush_output()
        self._logs.relay_pending()
        if end.is_reported:
            # The next attempt may get this process killed, along with Sentry's queue.
            self._parent.send(ChildFlushing())
            await trio.to_thread.run_sync(sentry.flush)
        memory = platform.resident_memory()
        finished = ChildFinished(
            end.outcome, exception, end.retry_delay, end.is_reported, end.may_retry, memory
        )
        self._parent.send(self._telemetry.take(), finished)


def _run_with_front_end(
    front_end: str, serve: Callable[[AdapterFactory], Coroutine[Any, Any, None]]
) -> None:
    """Run `serve` with the parent's kind of front end, which its middleware and hooks expect."""
    # Only the first two need asyncio, so the others don't import it.
    if front_end == "asyncio":
        from microos._kernel.execution.portal.event_loop import run_beside_asyncio

        run_beside_asyncio(serve)
    elif front_end == "background":
        from microos._kernel.execution.portal.background_loop import (
            BackgroundFrontEnd,
            loop_in_thread,
        )

        with loop_in_thread() as loop:
            trio.run(serve, lambda portal, threads: BackgroundFrontEnd(portal, loop, threads))
    elif front_end == "trio":
        trio.run(serve, same_loop_adapter)
    else:
        trio.run(serve, lambda portal, threads: threads)


def _close_lazy_nodes() -> None:
    """Stop the application's other nodes, which would otherwise look as if they had crashed."""
    for node in list(lazy_nodes):
        node.close()


def load_application(
    application: ChildApplication, node_for_lazy: Callable[[], Any]
) -> LoadedApplication:
    """Import what the tasks need.

    Raises:
        CodeChanged: If that isn't the code that the worker has loaded.
    """
    if application.test_run is not None:
        join_test_run(application.test_run)
    # This must precede the imports. A lazy node that they use would otherwise open as a full
    # instance of the service, with child processes of its own.
    _substitute_lazy_nodes(application, node_for_lazy)
    share_log_files()
    with only_importing(application.code), appending_to_logs():
        instrument(application.trace)  # Imports may connect to a database.
        _prepare_imports(application)
        web_apps = [_create_app(origin) for origin in application.origins]
        services = _import_services(application)
        middleware = pickle.loads(application.middleware)
    pin_later_imports(application.code)
    return LoadedApplication(services, middleware, web_apps)


def _substitute_lazy_nodes(application: ChildApplication, node_for_lazy: Callable[[], Any]) -> None:
    for service in application.services:
        lazy_substitutes[service.name] = node_for_lazy


def _prepare_imports(application: ChildApplication) -> None:
    """Set up Django, and restore the worker's paths and `__main__` as `multiprocessing` does."""
    if application.uses_django:
        sys.argv = list(application.preparation["sys_argv"])  # type: ignore[call-overload]
        # A dedicated worker's runner is set up already, and would lose the log handlers that apps
        # have added.
        if not import_module("django.apps").apps.ready:
            import_module("django").setup()
        if project := sys.modules.get("microos.integrations.django._project"):
            project.import_project()
    if any(key.startswith("init_main") for key in application.preparation):
        require_unchanged("__main__", application.code)  # It is run rather than imported.
    spawn.prepare(application.preparation)


def _create_app(origin: AppOrigin) -> object:
    if not origin.factory:
        return import_module(origin.module)
    factory = _load(ImportPath(origin.module, origin.factory))
    positional, keywords = pickle.loads(origin.arguments)
    return factory(*positional, **keywords)


def _import_services(application: ChildApplication) -> list[Service]:
    services: list[Service] = []
    for service in application.services:
        tasks = [getattr(_load(path), DECLARATION) for path in service.tasks]
        resources = [_load(path) for path in service.lifespans]
        services.append(unannounced_service(service.name, service.version, tasks, resources))
    return services


def _load(path: ImportPath) -> Any:
    if path.module not in MAIN_MODULES:
        import_module(path.module)
    target = resolve(path)
    if target is None:
        raise ImportError(f"module {path.module!r} has no attribute {path.qualified_name!r}")
    return target
