"""The keeper: a small process above each child, which sees to it that nothing outlives the child.

    pool ── a byte: interrupt the task; the end of the stream: kill it ──▶ keeper ─▶ child
         ◀── the exit status, once the child and all of its descendants are gone

Killing a process group isn't enough, because a subprocess may start a group or a session of its
own. The keeper adopts orphans, so it can find them all, even if the child or the pool has crashed.

A spawned child forks here before it imports anything else, which is safe on macOS too.
"""

import os
import select
import signal
import socket
import sys
from contextlib import suppress

from microos._base.process import platform

INTERRUPT_SIGNAL = signal.SIGXCPU
"""Makes a child unwind its task. The usual signals control servers, and may reach every process."""


def fork_under_keeper(lifeline: int, application: str = "") -> None:
    """Turn this process into a keeper, and return only in its child, with all signals blocked.

    Args:
        lifeline: The descriptor of the socket that leads to the pool.
        application: The name that `ps` shows for both processes.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.setpgid(0, 0)
    platform.adopt_orphans()
    platform.set_process_title("keeper", application)
    # Nothing is sent on this pair. If the keeper dies, its end closes, which kills the child.
    keeper_end, child_end = socket.socketpair()
    child_pid = os.fork()
    if child_pid == 0:
        keeper_end.close()
        platform.set_process_title("task", application)
        # A session would do as well as a group, but Linux may share the CPU equally among sessions
        # (see "autogroup" in sched(7)), so that each child would get as much as a whole web server.
        os.setpgid(0, 0)
        platform.die_with_parent(child_end.detach())
        return

    try:
        _keep(child_pid, lifeline)
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(0)  # The keeper must never return into the child's code.


def _keep(child_pid: int, lifeline: int) -> None:
    status = _watch(child_pid, lifeline)
    _kill_descendants()
    # Where orphans can't be adopted, this finds those that have stayed in the child's group.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(child_pid, signal.SIGKILL)
    if status is None:
        _, status = os.waitpid(child_pid, 0)
    # A process may have forked just before it was killed.
    while killed := _kill_descendants():
        for pid in killed:
            with suppress(ChildProcessError):  # Its own parent has collected it.
                os.waitpid(pid, 0)
    with suppress(OSError):  # The pool has died.
        os.write(lifeline, b"%d" % os.waitstatus_to_exitcode(status))


def _watch(child_pid: int, lifeline: int) -> int | None:
    """Return the child's wait status once it has exited, or None once it has to be killed."""
    exits, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    poll = select.poll()
    poll.register(exits, select.POLLIN)
    poll.register(lifeline, select.POLLIN)

    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == child_pid:
            return status
        if pid:
            continue  # That was an orphan, and more may have exited.
        for descriptor, _ in poll.poll():
            if not os.read(descriptor, 1):
                return None
            if descriptor == lifeline:
                os.kill(child_pid, INTERRUPT_SIGNAL)


def _kill_descendants() -> list[int]:
    """Kill every process below this one, and return their IDs, with parents before children."""
    killed = []
    for pid in platform.descendants(os.getpid()):
        with suppress(ProcessLookupError, PermissionError):  # It is gone, or has used `sudo`.
            os.kill(pid, signal.SIGKILL)
            killed.append(pid)
    return killed
