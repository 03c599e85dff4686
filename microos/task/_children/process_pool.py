"""The child processes in which a worker runs its `def` tasks, one attempt at a time each.

    started on demand ─▶ busy ◀─▶ idle ─▶ retired: too old, too large, or idle for too long
                           └─▶ interrupted, then killed: at the timeout, or by `stop`

The worker limits how many attempts run at once (`task/_workers/permits.py`), so the pool doesn't
need a size of its own. `launcher.py` creates the children, whose program is
`_hosting/task_process.py`. Each has a keeper (`keeper.py`), which kills it with all of its
descendants, also if the parent dies.

A task may hold locks through its child's own node. The parent frees them when the child dies, and
lists them in its process record in case both die. The child keeps that record locked, so that
no sibling worker frees its task or its locks while it is still dying (`_hosting/workers/`).

The pools of the standard library, loky and pebble don't fit: they either can't kill a single task,
or have no channel through which a running task reports its logs and its progress.
"""

import os
import pickle
import signal
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial
from hashlib import sha256
from math import inf

import trio

from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.telemetry.durations import HANDLER_DURATIONS
from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import AwakeClock
from microos._base.types import Address, BootId, NodeId, PortRange
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError
from microos.log._forwarding import emit_forwarded, handler_keys, log_levels, unpack_exception
from microos.log._handlers import share_log_files
from microos.log._levels import current_overrides
from microos.settings import Settings
from microos.settings._settings import port_ranges
from microos.task._children.launcher import START_RETRY_DELAY, START_TIMEOUT, ChildLauncher
from microos.task._children.messages import (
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
    frame,
    take_frame,
)
from microos.task._client.assignments import Assignment
from microos.task._functions.function import BoundTask, task_modules
from microos.task._functions.loaded_code import CodeChanged
from microos.task._records.commands import AttemptOutcome
from microos.task._workers.attempt import AttemptEnd, AttemptListener, timed_out

CLEANUP_TIMEOUT = 2.0
"""Seconds for an interrupted task to run its `finally` blocks before it is killed."""

ENCODING_TIMEOUT = 60.0
"""Seconds beyond its timeout that a function that has ended gets for delivering its outcome."""

IDLE_TIMEOUT = 300.0
"""Seconds after which an idle child exits."""

EXIT_TIMEOUT = 10.0
"""Seconds for a retired child to finish its lifespan hooks and to leave the cluster."""

CLOSE_RETRY_DELAY = 1.0
"""Seconds between attempts to close the sessions of a child that has exited."""

SEEDS_MAX = 5

READ_SIZE = 65_536


class ProcessPool:
    """Starts, reuses and retires one node's child processes."""

    def __init__(self, kernel: Kernel, application: ChildApplication) -> None:
        self.kernel = kernel
        self.host = sha256(platform.network_id().encode()).hexdigest()[:16]
        self.cpus = platform.available_cpus()
        self.launcher = ChildLauncher(kernel, application)
        self._clock = kernel.runtime.clock
        self.application = application
        self.refresh_task_modules: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Brings `task_modules` up to date, if other processes declare the tasks."""
        self.has_lost_code = False
        """Whether a child has failed to start because the application's files had changed."""
        self._children: OrderedSet[_Child] = OrderedSet()
        self._idle: list[_Child] = []
        share_log_files()
        kernel.tasks.on_start(self._retire_unused)
        kernel.shutdown.leases.stopping.on_reached(self._retire_idle)
        kernel.shutdown.on_drained(self._wait_exited)

    def attempt(
        self, function: BoundTask, assignment: Assignment, listener: AttemptListener
    ) -> _ProcessAttempt:
        return _ProcessAttempt(self, function, assignment, listener)

    def latest_fences(self) -> dict[int, int]:
        """Return the fencing number of each child's latest attempt, by process ID."""
        return {child.pid: child.fence for child in self._children if child.pid}

    def acquire(self) -> _Child:
        """Return an idle child, or else one that is starting."""
        if self._idle:
            return self._idle.pop()  # Reusing the latest one lets the others time out.
        child = _Child(self.kernel)
        self._children.add(child)
        # The child outlives the attempt that it is started for, and must not inherit its trace.
        Context().run(self.kernel.tasks.spawn, partial(self._supervise, child))
        return child

    def release(self, child: _Child, memory: int) -> None:
        """Take back a child that has finished an attempt."""
        settings = self.kernel.settings.task
        child.attempts += 1
        reason = ""
        if child.attempts >= settings.max_tasks_per_child:
            reason = "task.max_tasks_per_child"
        elif memory > settings.max_memory_per_child:
            reason = "task.max_memory_per_child"
        if reason:
            observe = self.kernel.runtime.observe
            log_event(observe, "info", "task.child_recycled", reason=reason, memory=memory)
        is_stopping = self.kernel.shutdown.leases.stopping.is_reached
        if reason or child.is_ending or is_stopping:
            child.retire()
        else:
            child.idle_since = self._clock.now()
            self._idle.append(child)

    async def _retire_unused(self) -> None:
        while True:
            since = self._idle[0].idle_since if self._idle else self._clock.now()
            await self._clock.sleep_until(since + IDLE_TIMEOUT)
            while self._idle and self._idle[0].idle_since + IDLE_TIMEOUT <= self._clock.now():
                self._idle.pop(0).retire()

    def _retire_idle(self) -> None:
        while self._idle:
            self._idle.pop().retire()

    async def _wait_exited(self, deadline: float) -> None:
        """Keep the node in the cluster until its children have left."""
        for child in list(self._children):
            with self._clock.timeout(EXIT_TIMEOUT):
                await child.has_exited.wait()

    async def _supervise(self, child: _Child) -> None:
        """Run a child until it has exited, and then clean up what it left in the cluster."""
        try:
            await child.run(self.launcher, self.child_setup())
        except (OSError, MicroosError) as error:
            child.failure = ChildFailed(str(error), "")
        finally:
            self._children.remove(child)
            if child in self._idle:
                self._idle.remove(child)
            child.has_exited.set()
            child.wake()
        if child.failure is not None and child.failure.error.startswith(CodeChanged.__name__):
            self.has_lost_code = True
        has_died_in_cluster = bool(child.node_id) and child.status != 0
        if has_died_in_cluster:
            # It couldn't say goodbye, and the others would take it for a node that has failed.
            self.kernel.members.forget(NodeId(child.node_id))
        if child.boots:
            await self._free_locks(child)

    async def _free_locks(self, child: _Child) -> None:
        """Close the sessions of a child that has exited."""
        while True:
            try:
                await self.kernel.log.close_sessions(child.boots, timeout=EXIT_TIMEOUT)
                break
            except MicroosError:
                await self._clock.sleep(CLOSE_RETRY_DELAY)
        if workers := self.kernel.runtime.workers:
            with suppress(OSError):
                await workers.remove_boots(child.boots)

    def child_setup(self) -> ChildSetup:
        """Return the first message to a new child, which includes its way into the cluster."""
        kernel = self.kernel
        user = kernel.runtime.user_credential
        workers = kernel.runtime.workers
        has_agent = kernel.readiness.needs_directory_member
        return ChildSetup(
            application=self.application,
            settings=self._client_settings(),
            credential_dir=None if user is None else user.data_dir,
            agent_dir=workers.directory if workers and has_agent else None,
            inherited_config=kernel.runtime.kept_config,
            log_levels=log_levels(),
            log_handlers=handler_keys(),
            parent_id=kernel.node_id,
            parent_name=kernel.name,
        )

    def _client_settings(self) -> Settings:
        """Return this node's settings for a client that needs none of its ports."""
        kernel = self.kernel
        seeds = tuple(map(str, _seeds_for_child(kernel)))
        # The child keeps the hosts, but not the ports, which this node may be using.
        bind, advertise = port_ranges(kernel.settings)
        # A task may change the working directory before the child opens its node.
        directory = self.application.directory
        files = [os.path.join(directory, name) for name in kernel.settings.config.files]
        return kernel.settings.replace(
            client=True,
            config={"files": files},
            seeds=seeds or kernel.settings.seeds,
            bootstrap="join",
            data_dir=None,
            bind=str(PortRange(bind.host)),
            advertise=str(PortRange(advertise.host)) if advertise.host else "",
            raft={"observer": False},
        )


def _seeds_for_child(kernel: Kernel) -> list[Address]:
    """Return some nodes that store the Raft log, beginning with this one if it does."""
    with_log = kernel.members.with_log()
    addresses = [each.address for each in kernel.members.all() if each.node_id in with_log]
    if kernel.log.member_group is not None:
        addresses.insert(0, kernel.local.address)
    return list(dict.fromkeys(addresses))[:SEEDS_MAX]


class _Child:
    """One child process, and what it has said so far."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._workers = kernel.runtime.workers
        self.is_ready = False
        """Whether the child has finished starting. This stays true after it has exited."""
        self.pid = 0
        """Its process ID, once it is ready."""
        self.fence = 0
        """The fencing number of its latest attempt."""
        self.node_id = ""
        """The ID of the child's node, or empty until it has opened one."""
        self.boots: tuple[BootId, ...] = ()
        """The boot IDs of the child's nodes, whose sessions are closed once it has exited."""
        self.attempts = 0
        """The number of attempts that it has finished."""
        self.failure: ChildFailed | None = None
        """Why it failed to start, if that is known."""
        self.status: int | None = None
        """The exit status, which is the negated signal number if it was killed."""
        self.is_ending = False
        """Whether the child has been retired or killed."""
        self.has_exited = trio.Event()
        """Set once the process has exited, and all of its messages have been handled."""
        self.idle_since = 0.0
        """When it last became idle, on the monotonic clock."""
        self._changed = trio.lowlevel.ParkingLot()
        """Where an attempt waits for the child to become ready, to finish or to exit."""
        self._stream: trio.SocketStream | None = None
        self._sending = trio.Lock()
        self._overrides: dict[str, int] = {}
        """The overrides of log levels that the child has been told about."""
        self._lifeline: socket.socket | None = None
        """The socket that leads to the child's keeper."""
        self._launch_scope = trio.CancelScope()
        self._kill_scope = trio.CancelScope()
        """Cancelling this kills the child (see `_reap`)."""

        # The current attempt, and what the child has said about it.
        self.listener: AttemptListener | None = None
        self._timeout_scope = trio.CancelScope()
        self._cancel_timer: Callable[[], None] = do_nothing
        self.own_limit: float | None = None
        """The seconds with which the attempt has replaced its function's timeout, if it has."""
        self.has_returned = False
        """Whether the function has returned, although its result may not have arrived yet."""
        self.is_flushing = False
        """Whether the function has failed, and the child is reporting that to Sentry."""
        self.finished: ChildFinished | None = None

    def wake(self) -> None:
        self._changed.unpark_all()

    async def wait_ready(self) -> None:
        while not (self.is_ready or self.has_exited.is_set()):
            await self._changed.park()

    async def wait_finished(self) -> None:
        while self.finished is None and not self.has_exited.is_set():
            await self._changed.park()

    async def start_attempt(self, assignment: Assignment, listener: AttemptListener) -> None:
        self.fence = assignment.fence
        self.listener = listener
        self.own_limit = None
        self.has_returned = False
        self.is_flushing = False
        self.finished = None
        await self._update_log_levels()
        await self._send(ChildAssignment(assignment, frozenset(task_modules)))

    @contextmanager
    def time_limit(self, seconds: float) -> Iterator[None]:
        """Cancel the block after `seconds`, or after the limit that the attempt sets instead."""
        with trio.CancelScope() as self._timeout_scope:
            self._set_timer(seconds)
            try:
                yield
            finally:
                self._cancel_timer()

    def _set_timer(self, seconds: float) -> None:
        self._cancel_timer()
        clock = AwakeClock(self._kernel.runtime.clock, self._kernel.starvation.seconds_suspended)
        self._cancel_timer = clock.call_at(clock.now() + seconds, self._timeout_scope.cancel)

    async def _update_log_levels(self) -> None:
        """Pass on the cluster's overrides to a child that has no node to watch them with."""
        if not self.node_id and (overrides := current_overrides()) != self._overrides:
            self._overrides = overrides
            await self._send(ChildLogLevels(overrides))

    def retire(self, timeout: float = EXIT_TIMEOUT) -> None:
        """Have the child exit by itself, and kill it if it takes too long."""
        self.is_ending = True
        self._kill_scope.deadline = trio.current_time() + timeout
        if self._stream is not None:
            with suppress(OSError):
                self._stream.socket.shutdown(socket.SHUT_WR)

    def interrupt(self) -> None:
        """Raise `SystemExit` in the running task, and kill the child if it takes too long."""
        self.retire(CLEANUP_TIMEOUT)
        assert self._lifeline is not None
        with suppress(OSError):
            self._lifeline.send(b"i")

    def kill(self) -> None:
        self.is_ending = True
        self._launch_scope.cancel()
        self._kill_scope.cancel()

    def describe_exit(self) -> str:
        status = self.status or 0
        if status >= 0:
            cause = f" after {self.failure.error}" if self.failure else ""
            return f"its process exited with status {status}{cause}"
        hint = ", which may mean that memory ran out" if status == -signal.SIGKILL else ""
        return f"its process was killed by signal {-status} ({signal.strsignal(-status)}){hint}"

    async def run(self, launcher: ChildLauncher, setup: ChildSetup) -> None:
        """Start the process, and handle its messages until it has exited."""
        channel, child_channel = socket.socketpair()
        lifeline, child_lifeline = socket.socketpair()
        with channel, lifeline:
            # If a fork of this process kept these ends open, the child wouldn't notice our death.
            for end in (channel, lifeline):
                close_in_children(end, socket.socket.close)
            descriptors = [child_channel.fileno(), child_lifeline.fileno()]
            if self._workers and (lock := self._workers.lock_descriptor()) is not None:
                descriptors.append(lock)
            with child_channel, child_lifeline, self._launch_scope:
                self.failure = await launcher.launch(descriptors)
            if self.failure is not None or self._launch_scope.cancelled_caught:
                return
            lifeline.setblocking(False)
            self._lifeline = lifeline
            self._stream = trio.SocketStream(trio.socket.from_stdlib_socket(channel))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._reap, lifeline)
                await self._send(setup)
                await self._receive_all(self._stream)

    async def _reap(self, lifeline: socket.socket) -> None:
        """Wait until the child and its descendants are gone, and have them killed if need be."""
        try:
            with self._kill_scope:
                await trio.lowlevel.wait_readable(lifeline)
        finally:
            self.is_ending = True
            with suppress(OSError):
                lifeline.shutdown(socket.SHUT_WR)
            # The wait is short, and the node mustn't close while one of its tasks is still running.
            # Before the child is ready, there is no task, and perhaps no keeper to respond.
            deadline = inf if self.is_ready else trio.current_time() + EXIT_TIMEOUT
            with trio.CancelScope(deadline=deadline, shield=True):
                await trio.lowlevel.wait_readable(lifeline)
            self.status = -signal.SIGKILL  # This happens to a child whose keeper is killed.
            with suppress(OSError, ValueError):
                self.status = int(lifeline.recv(16))
            # A process that has escaped the keeper may still hold the other end. What the child has
            # sent remains readable.
            assert self._stream is not None
            with suppress(OSError):
                self._stream.socket.shutdown(socket.SHUT_RDWR)

    async def _send(self, message: object) -> None:
        assert self._stream is not None
        try:
            self._sending.acquire_nowait()  # This saves each task a turn of the event loop.
        except trio.WouldBlock:
            await self._sending.acquire()
        try:
            await self._stream.send_all(frame(message))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # If the child is gone, `_reap` finds out why.
        finally:
            self._sending.release()

    async def _receive_all(self, stream: trio.SocketStream) -> None:
        buffer = bytearray()
        chunk = memoryview(
            bytearray(READ_SIZE)
        )  # `_kernel/net/reading.py` explains why this is reused.
        with suppress(ConnectionError):
            while size := await stream.socket.recv_into(chunk):
                buffer += chunk[:size]
                while (data := take_frame(buffer)) is not None:
                    await self._handle(pickle.loads(data))

    async def _handle(self, message: object) -> None:
        """Record a message from the child, and wake the attempt if it is waiting for that."""
        match message:
            case ChildOpened(node_id, boots):
                self.node_id = node_id
                self.boots = boots
                if self._workers is not None:
                    with suppress(OSError):  # The child's locks would still expire.
                        await self._workers.add_boots(boots)
                # Only now may a task use the node. Any earlier, it could take locks that this
                # worker's process record doesn't list.
                await self._send(ChildRegistered(_seeds_for_child(self._kernel)))
            case ChildTelemetry(spans, durations):
                telemetry = self._kernel.telemetry
                telemetry.recorder.adopt(spans)
                for duration in durations:
                    telemetry.metrics.by_name[HANDLER_DURATIONS].add_labeled(*duration)
                await self._update_log_levels()
            case ChildReady(pid):
                self.pid = pid
                self.is_ready = True
                self.wake()
            case ChildPreparing(is_preparing):
                self.is_ready = not is_preparing
            case ChildFailed():
                # Nobody is woken yet, because `_supervise` does that once the child has exited.
                self.failure = message
            case ChildLog(record):
                # The application's handlers may block. Waiting for them slows down only the child.
                await trio.to_thread.run_sync(emit_forwarded, record, abandon_on_cancel=True)
            case ChildProgress(fraction, text, data):
                if self.listener is not None:  # There is none before the first attempt.
                    self.listener.on_progress(fraction, text, data)
            case ChildTimeLimit(seconds):
                if not self._timeout_scope.cancel_called:
                    self.own_limit = seconds
                    self._set_timer(seconds)
            case ChildReturned():
                self.has_returned = True
            case ChildFlushing():
                self.is_flushing = True
            case ChildFinished():
                self.finished = message
                self.wake()


class _ProcessAttempt:
    """An `Attempt` in a child process."""

    def __init__(
        self,
        pool: ProcessPool,
        function: BoundTask,
        assignment: Assignment,
        listener: AttemptListener,
    ) -> None:
        self._pool = pool
        self._clock = pool.kernel.runtime.clock
        self._function = function
        self._assignment = assignment
        self._listener = listener
        self._scope = trio.CancelScope()
        self._stop_reason = ""
        self._has_lease = True

    def stop(self, reason: str, *, has_lease: bool = True) -> None:
        self._has_lease = has_lease
        self._stop_reason = reason
        self._scope.cancel()

    async def run(self) -> AttemptEnd:
        """Run the function in a child, and return only once it is no longer running there."""
        known_modules = len(task_modules)
        end = await self._run_in_child()
        if end.outcome.kind == "undeclared":
            # A view may have imported the task's module only just before it enqueued the task.
            await self._pool.refresh_task_modules()
            if len(task_modules) > known_modules:
                return AttemptEnd(AttemptOutcome("unstarted"))
        return end

    async def _run_in_child(self) -> AttemptEnd:
        if self._stop_reason:
            return AttemptEnd(AttemptOutcome("unstarted"))

        child = self._pool.acquire()
        has_started = False
        with self._scope:  # `stop` cancels this, either before or after the function has started.
            if not child.is_ready:
                # The child's startup doesn't count toward the task's own timeout.
                with self._clock.timeout(START_TIMEOUT):
                    await child.wait_ready()
            # The child may have died or timed out instead of becoming ready.
            if child.is_ready and not child.is_ending:
                has_started = True
                await self._run_within_timeout(child)

        if not has_started:
            child.kill()
            return self._failure_to_start(child)
        if child.finished is not None or child.has_exited.is_set():
            return await self._conclude(child, was_killed=False)

        # The attempt has timed out or been stopped. Wait for the child to exit, because its result
        # may be on the way, and its capacity isn't free before then.
        if self._has_lease:
            child.interrupt()
        else:
            child.kill()  # Its cleanup could undo the work of the attempt that has replaced it.
        await child.has_exited.wait()
        return await self._conclude(child, was_killed=True)

    async def _run_within_timeout(self, child: _Child) -> None:
        with child.time_limit(self._function.endpoint.options.timeout):
            await child.start_attempt(self._assignment, self._listener)
            await child.wait_finished()
        # The function itself has ended in time, so killing the child now would only lose its
        # outcome.
        if child.finished is None and (child.has_returned or child.is_flushing):
            with child.time_limit(ENCODING_TIMEOUT):
                await child.wait_finished()

    async def _conclude(self, child: _Child, *, was_killed: bool) -> AttemptEnd:
        """Work out how the attempt ended, once the child has either reported that or exited."""
        if (finished := child.finished) is not None:
            self._pool.release(child, finished.memory)
            exception = None
            if finished.exception:  # Unpickling runs the application's code.
                exception = await trio.to_thread.run_sync(unpack_exception, finished.exception)
            return AttemptEnd(
                finished.outcome,
                exception,
                finished.retry_delay,
                finished.is_reported,
                finished.may_retry,
            )
        if child.has_returned:
            problem = f"the function returned, but {child.describe_exit()}"
            return AttemptEnd(AttemptOutcome("succeeded", problem))
        if not child.is_ready:
            return self._failure_to_start(child)
        if not was_killed:
            return AttemptEnd(AttemptOutcome("crashed", child.describe_exit()))
        if self._stop_reason:
            return AttemptEnd(AttemptOutcome("interrupted", self._stop_reason))
        return timed_out(self._function, "killed", child.own_limit)

    def _failure_to_start(self, child: _Child) -> AttemptEnd:
        """Hand the task back at no cost, because the fault is the worker's."""
        if self._stop_reason or child.is_ready:  # The latter was killed while it was idle.
            return AttemptEnd(AttemptOutcome("unstarted"))
        if child.failure is not None:
            cause = child.failure.error
        elif child.has_exited.is_set():
            cause = child.describe_exit()
        else:
            cause = f"it wasn't ready after {START_TIMEOUT:g} s"
        outcome = AttemptOutcome(
            "unstarted",
            f"{self._pool.kernel.name} cannot start a child process: {cause}"[:1000],
            traceback=child.failure.traceback if child.failure else "",
            retry_at=self._clock.wall() + START_RETRY_DELAY,
        )
        return AttemptEnd(outcome)
