"""Lets the node of `runserver` shut down gracefully.

With its reloader, `runserver` is a parent process that runs the real server as a child. On Ctrl-C
or SIGTERM, Django's parent kills that child, which would lose the sessions and interrupt the tasks.
We replace the parent's loop with one that passes the request on, and waits.
"""

import os
import signal
import subprocess
import threading

from django.utils import autoreload

RELOAD = 3
"""The exit status with which the child asks to be started again."""


def wait_for_reloaded_server() -> None:
    """Make this process wait for its child, should it become the reloader's parent."""
    autoreload.restart_with_reloader = _run_children


def _run_children() -> int:
    environment = {**os.environ, autoreload.DJANGO_AUTORELOAD_ENV: "true"}
    command = autoreload.get_child_arguments()
    while True:
        with subprocess.Popen(command, env=environment, close_fds=False) as child:
            try:
                if child.wait() != RELOAD:
                    return child.returncode
            except KeyboardInterrupt, SystemExit:
                child.terminate()
                child.wait()
                raise


def ignore_repeated_stop() -> None:
    """In the child, keep the parent's SIGTERM from aborting a shutdown that Ctrl-C has started."""
    is_child = os.environ.get(autoreload.DJANGO_AUTORELOAD_ENV) == "true"
    if is_child and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGTERM, lambda *_: None)
