"""The fork server: a process that has loaded the application, and only makes copies of itself.

A copy starts quickly, shares the server's memory, and has the code that was loaded, whatever has
happened to the files since. The pool can't fork by itself, because it has threads.

Each request is one byte with the new child's descriptors, and gets no response. From then on the
pool talks to the child and its keeper, so no task depends on the server.
"""

import gc
import os
import signal
import socket
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Collection

from microos._base.process import platform
from microos.task._children.main_thread import flush_output

FORK_TIMEOUT = 10.0
"""Seconds after which a trial fork is considered deadlocked."""

DESCRIPTORS_MAX = 3
"""The child's channel, its keeper's lifeline, and the worker's process record."""

OPENS_NODE = "importing the application opens a node"

FORK_SAFE_THREADS = {"jemalloc_bg_thd"}
"""jemalloc, which PyArrow and thus pandas load, has fork handlers that account for its threads."""


def obstacle_to_forking(own_descriptors: Collection[int]) -> str:
    """Return why copies of this process would be unsafe, or an empty string.

    Args:
        own_descriptors: The `stateful_descriptors` from before the application was imported.
    """
    if threading.active_count() > 1:
        names = [each.name for each in threading.enumerate()[1:]]
        others = [name for name in names if not name.startswith(("microos", "Trio thread"))]
        if not others:
            return OPENS_NODE
        return f"importing the application starts the thread {others[-1]!r}"
    if not _survives_fork():
        return "one of the application's `os.register_at_fork` hooks hangs"
    # We count after that fork, before which libraries such as NumPy's OpenBLAS stop their threads.
    if native := _lasting_native_threads():
        return (
            f"importing the application starts native threads ({', '.join(sorted(native))}); "
            "import their library, or create its client, in the task or in a lifespan hook"
        )

    if django := sys.modules.get("microos.integrations.django._connections"):
        django.disconnect()  # Django reconnects on demand, so its sockets needn't be an obstacle.
    for descriptor, name in platform.stateful_descriptors().items():
        if descriptor not in own_descriptors:
            return f"importing the application leaves {name} open, which children would share"
    return ""


def _lasting_native_threads() -> set[str]:
    """Name the threads that remain after a second. Even a joined one takes time to exit."""
    for _ in range(100):
        if not (names := set(platform.other_threads()) - FORK_SAFE_THREADS):
            break
        time.sleep(0.01)
    return names


def _survives_fork() -> bool:
    """Return whether a trial fork gets through the application's fork hooks without hanging."""
    ours, theirs = socket.socketpair()
    with warnings.catch_warnings(action="ignore"):  # Python warns about native threads.
        pid = os.fork()
    if pid == 0:
        os._exit(0)
    theirs.close()
    ours.settimeout(FORK_TIMEOUT)
    try:
        return ours.recv(1) == b""  # The copy's exit closes the other end.
    except TimeoutError:
        os.kill(pid, signal.SIGKILL)
        return False
    finally:
        ours.close()
        os.waitpid(pid, 0)


def serve_forks(requests: socket.socket) -> list[int] | None:
    """Fork once for each request from the pool.

    Each copy returns its request's descriptors. The server returns None once the pool is gone.
    """
    flush_output()
    gc.freeze()  # A collection would write to every object, and so unshare its page.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel then collects the keepers.
    requests.setblocking(True)  # The application may have set a default timeout.
    with requests:
        while True:
            try:
                request, descriptors, _, _ = socket.recv_fds(requests, 1, DESCRIPTORS_MAX)
            except ConnectionError:
                return None
            if not request:
                return None
            if os.fork() == 0:
                break
            for descriptor in descriptors:
                os.close(descriptor)

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()  # Python reseeds only its own generator.
    # The first child to exit would otherwise delete the temporary directories of all the others.
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    return descriptors
