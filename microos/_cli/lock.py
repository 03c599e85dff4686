"""Runs a command while holding a lock, and terminates it and its children if the lock is lost.

The fencing token is passed to the command in MICROOS_FENCING_TOKEN, and the cluster secret is
removed from the command's environment. The command may still be writing when the lock is lost, so
it should include the token in every write. This allows a storage system that checks fencing tokens
to reject writes from a stale lock holder.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM
from typing import Any

from microos._admin.control.client import ControlClient, ControlStream
from microos._admin.control.frames import HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT
from microos._admin.output import StderrNotice, json_text, local_time
from microos._cli import completion
from microos._cli.derived import custom, nonempty, word_type
from microos._cli.process_tree import TERMINATE_TIMEOUT, ProcessTree, guarded_tree
from microos._cli.signals import signal_handlers
from microos._cli.target import CommandTarget, Duration, click, write
from microos.errors import LeaseLostError, MicroosError

SIGNALS = (SIGTERM, SIGHUP, SIGQUIT, SIGINT)

REFRESH_INTERVAL = 1.0
"""Seconds between looks at which processes the command has started."""

# The exit codes that POSIX shells use for a command that can't be started.
NOT_FOUND = 127
NOT_EXECUTABLE = 126


command_argument = click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)


@custom("lock")
@command_argument
def lock(target: CommandTarget, **arguments: Any) -> int:
    with target.client() as client:
        return hold(client, as_json=target.as_json, **arguments)


@custom("leader")
@click.argument("name", type=word_type(nonempty), shell_complete=completion.leaders)
@command_argument
@click.option(
    "--ttl",
    type=Duration(min=0.0, max=1e9, min_open=True),
    help="How long leadership is retained if the leader stops responding. Default: the node's "
    "sync.ttl setting.",
)
def leader(target: CommandTarget, name: str, **arguments: Any) -> int:
    """Run a command as the leader of an election.

    `microos leader` waits indefinitely to win the election NAME, and reports the reason for the
    wait. In all other respects it behaves like `microos lock`. An election and a lock with the same
    name are independent of each other.

    Example:
        microos leader scheduler -- ./scheduler.sh
    """
    with target.client() as client:
        if not target.as_json:
            _show_wait(client, name)
        return hold(client, name, as_json=target.as_json, elect=True, **arguments)


def _show_wait(client: ControlClient, name: str) -> None:
    """Print the reason why leadership can't be acquired immediately, if there is one."""
    if reason := client.call("status")["reason"]:
        write([StderrNotice(f"waiting for the cluster: {reason}")])
    for owner in client.call("locks", name=name):
        if owner["namespace"] == completion.LEADERS:
            since = local_time(owner["since"])
            others = f"; {owner['waiters']} others waiting" if owner["waiters"] else ""
            notice = f"waiting: {owner['node']} has been the leader since {since}{others}"
            write([StderrNotice(notice)])


def hold(
    client: ControlClient,
    name: str,
    command: Sequence[str],
    *,
    as_json: bool = False,
    **options: Any,
) -> int:
    """Acquire a lock, run the command, release the lock, and return the command's exit code.

    Args:
        as_json: Whether to print the lock's name and fencing token as JSON to standard error before
            the command starts.
        options: Further arguments for the admin operation `lock`.

    Raises:
        UnavailableError: If the lock can't be acquired in time.
        LeaseLostError, UnavailableError: If the lock was lost and the command was terminated.
    """
    options |= {"host": os.uname().nodename, "pid": os.getpid()}
    with client.stream("lock", name=name, **options) as stream:
        # The stream's only item is the grant. The lock is then held until the stream ends.
        grant = next(iter(stream), None)
        if grant is not None:
            if ttl := options.get("ttl"):
                stream.heartbeat_timeout = _heartbeat_timeout(ttl)
            if as_json:
                write([StderrNotice(json_text(grant))])
            variables = {"MICROOS_FENCING_TOKEN": str(grant["token"])}
            return _run(command, variables, stream, client.fileno())
    raise MicroosError(f"lock {name!r} was not granted: the node closed the stream; try again")


def _heartbeat_timeout(ttl: float) -> float:
    """Return how many seconds the node may stay silent before the lock counts as lost."""
    # An unresponsive node can't report that the lock was lost, so give up on it well before the
    # lock expires. But always leave time for two heartbeats.
    timeout = max(2 * HEARTBEAT_INTERVAL, ttl / 2)
    return min(HEARTBEAT_TIMEOUT, timeout)


def _run(
    command: Sequence[str], variables: dict[str, str], stream: ControlStream, connection: int
) -> int:
    """Run the command while `stream` holds the lock, then release it and return the exit code.

    Args:
        connection: The stream's file descriptor. The node frees the lock when it is closed, so the
            guard keeps it open if we are killed.
    """
    # Don't leak the cluster secret to the child process.
    inherited = {name: value for name, value in os.environ.items() if name != "MICROOS_SECRET"}

    with guarded_tree(connection) as tree:
        handler = _SignalHandler(tree)
        # Install the signal handlers before spawning the child process, or an early signal would
        # kill this process and orphan the child.
        with signal_handlers(dict.fromkeys(SIGNALS, handler.on_signal)):
            try:
                process = tree.start(command, inherited | variables)
            except OSError as error:
                sys.stderr.write(f"microos: cannot run {command[0]}: {error.strerror}\n")
                return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
            handler.forward_to(process)

            # While we wait, another thread terminates the command if the lock is lost.
            watcher = _LockWatcher(stream, process, tree)
            watcher.start()
            code = _wait(process, tree)
            if handler.was_signaled:
                tree.terminate()  # A shell that a signal has killed leaves its children running.
        watcher.release()

    if watcher.loss is not None:
        raise watcher.loss
    # `Popen` reports death by signal N as -N, and a shell reports it as 128 + N.
    return 128 - code if code < 0 else code


def _wait(process: subprocess.Popen[bytes], tree: ProcessTree) -> int:
    """Return the command's exit code. Meanwhile, note its children, while they can be found."""
    while True:
        try:
            return process.wait(REFRESH_INTERVAL)
        except subprocess.TimeoutExpired:
            tree.refresh()


class _SignalHandler:
    """Passes signals on to the command, and holds back those that arrive before it has started."""

    def __init__(self, tree: ProcessTree) -> None:
        self._tree = tree
        self._process: subprocess.Popen[bytes] | None = None
        self._early_signals: list[int] = []
        self.was_signaled = False

    def on_signal(self, number: int, frame: object) -> None:
        self.was_signaled = True
        if number == SIGINT:
            return  # The terminal has already delivered this one to the command.
        if self._process is None:
            self._early_signals.append(number)
        else:
            self._tree.refresh()  # Once the command has exited, its children can't be found.
            self._process.send_signal(number)

    def forward_to(self, process: subprocess.Popen[bytes]) -> None:
        """Send the early signals to the command's process now, and later ones as they arrive."""
        self._process = process
        for number in self._early_signals:
            self.on_signal(number, frame=None)


class _LockWatcher(threading.Thread):
    """Terminates the command if the lock's stream ends while the command is still running."""

    def __init__(
        self, stream: ControlStream, process: subprocess.Popen[bytes], tree: ProcessTree
    ) -> None:
        super().__init__(daemon=True)
        self._stream = stream
        self._process = process
        self._tree = tree
        self._is_releasing = False
        self.loss: MicroosError | None = None
        """Why the command was terminated, if it was."""

    def release(self) -> None:
        """Release the lock after the command has exited, and wait for this thread to end."""
        self._is_releasing = True  # Cancelling ends the stream, which must not count as a loss.
        # The thread exits once the node confirms the release. If the node is down, the lock expires
        # after its TTL.
        with suppress(MicroosError):
            self._stream.cancel()
        self.join()

    def run(self) -> None:
        loss: MicroosError = LeaseLostError(
            "the lock was lost while the command was running, so the command was terminated",
            reason="revoked",
        )
        try:
            for _ in self._stream:
                pass
        except MicroosError as error:
            loss = error
        if self._is_releasing or self._process.poll() is not None:
            return
        self.loss = loss
        if self._tree.refresh():
            self._tree.terminate()
        else:  # The system hides its processes from us, so we can only reach the command itself.
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(TERMINATE_TIMEOUT)
        self._process.kill()
