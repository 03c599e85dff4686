"""Makes a dedicated worker a server of its own, whose tasks share its copy of the application.

    worker ── template ── runner ── fork server ── keepers ── children

Like a web server's worker, it leaves its data to the agent and its `def` tasks to a task runner, so
that both survive a reload (`_hosting/servers/reloading.py`). That runner needn't import the
application again. The worker can't fork it, because its node has threads by the time it needs one,
or another after a crash. It therefore forks a *template* first, which does nothing but fork
runners.
"""

import gc
import io
import os
import pickle
import socket
import sys
import time
from collections.abc import Callable

from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.telemetry.tracebacks import print_traceback
from microos._hosting.companions.companion import run_companion
from microos._hosting.servers.app_server import AppServer
from microos._hosting.servers.detection import declare_server
from microos.log._handlers import share_log_files
from microos.log._output import pause_logging, resume_logging
from microos.task._children.fork_server import obstacle_to_forking, serve_forks
from microos.task._children.main_thread import flush_output
from microos.task._functions.loaded_code import remember_code


def declare_dedicated_worker(
    application: str, is_stopping: Callable[[], bool], *, has_process_tasks: bool
) -> None:
    """Call this once the application has been imported, and before the node opens.

    Args:
        application: Its name in `ps`.
        is_stopping: Returns false if the node is only closing for a reload.
    """
    template, obstacle = None, ""
    if has_process_tasks and platform.can_fork_application():
        share_log_files()  # The runner couldn't find the handlers behind a paused listener.
        pause_logging()
        obstacle = obstacle_to_forking(platform.inherited_descriptors())
        if not obstacle:
            template = _fork_template(application)
        resume_logging()
    server = AppServer(
        os.getpid(),
        is_stopping=lambda _: is_stopping(),
        generation=time.time_ns(),
        is_web=False,
        reloads_itself=True,
        template=template,
        obstacle=obstacle,
    )
    declare_server(server)


def _fork_template(application: str) -> socket.socket:
    remember_code()  # A later runner would otherwise hash the files of a later release.
    gc.freeze()  # A collection would write to every object, and so unshare its page.
    ours, theirs = socket.socketpair()
    close_in_children(ours, socket.socket.close)
    flush_output()
    if os.fork() == 0:
        try:
            platform.set_process_title("template", application)
            if descriptors := serve_forks(theirs):
                _become_runner(application, *descriptors)
        except BaseException as error:
            print_traceback(error)
        finally:
            os._exit(0)
    theirs.close()
    return ours


def _become_runner(application: str, channel: int, lock: int) -> None:
    """Do what `companion.BOOTSTRAP` does in a new interpreter."""
    os.dup2(channel, 0)
    os.close(channel)
    messages = open(0, "rb", closefd=False)  # noqa: SIM115
    sys.stdin = io.TextIOWrapper(messages)
    sys.path[:] = pickle.load(messages)
    run_companion("runner", application, lock)
