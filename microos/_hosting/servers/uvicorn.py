"""What happens under uvicorn, and every use of its internals as the application's server.

uvicorn serves in one process, in workers that it starts with `multiprocessing` (`--workers` and
`--reload`), or inside gunicorn's workers (`gunicorn.py`). Nothing is forked after the import.

1. The node opens in the application's lifespan, or with Django when the middleware is loaded.
2. We recognize uvicorn by its frames on the main thread's stack (`detection.py`), and find its
   `Server` as the object that handles SIGTERM. With workers, the node is a client of the agent.
3. On SIGTERM, uvicorn stops listening and waits for the responses in progress, without telling the
   application. Endless responses therefore poll `has_stopped_listening` or `is_told_to_stop`. It
   closes WebSockets at once, which `delay_websocket_shutdown` prevents for those of peerings.
4. The node closes with the lifespan. Django has none, so it uses `call_when_stopped`.
5. The last worker waits for the companions if the whole server is stopping. uvicorn doesn't say,
   so `is_stopping` watches whether it starts another worker. Meanwhile, it has to `free_port`.

If the node fails, the worker exits (`begin_shutdown`), and uvicorn replaces it.

microos also runs uvicorn itself, for the HTTP API (`http/_server.py`) and for `microos dev`
(`_cli/dev_app.py`). Those modules import and subclass it. This one must not, because every process
imports it, whether or not uvicorn is installed.
"""

import os
import signal
import socket
import sys
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any

from microos._base.process import platform
from microos._base.python.internals import read_internal
from microos._hosting.servers.inspection import (
    function_of,
    is_not_replacing_workers,
    signal_receiver,
    socket_of_request_task,
)

NAME = "uvicorn"

SERVER_LOOP = ("uvicorn.server", "run")
"""The function that serves an application, possibly in a thread that the application started."""

SERVER_ATTRIBUTES = ("config", "should_exit", "server_state")
"""The undocumented attributes that we expect of a `Server`."""


def own_server() -> Any:
    """Return uvicorn's `Server`, or whatever else handles SIGTERM. Threads: any."""
    return signal_receiver(NAME, "Server", SERVER_ATTRIBUTES)


def is_serving() -> bool:
    """Return whether uvicorn serves this process's requests, on its own or under gunicorn."""
    return hasattr(own_server(), "server_state")


def is_loaded() -> bool:
    return NAME in sys.modules


def supervising_worker() -> Any:
    """Return the worker of another server inside which uvicorn runs, or None."""
    with suppress(AttributeError):
        return own_server().config.callback_notify.__self__
    return None


def asgi_socket(frame: FrameType, scope: Mapping[str, Any]) -> Any:
    """Return a request's socket if uvicorn has started the task with this outermost frame."""
    return socket_of_request_task(frame, scope, "uvicorn.protocols.http")


def is_told_to_stop(server: object = None) -> bool:
    """Return whether a `Server` has been told to stop. Defaults to this process's."""
    return getattr(server or own_server(), "should_exit", False)


def has_stopped_listening() -> bool:
    """Return whether uvicorn is shutting down, and only waits for the responses in progress."""
    listeners = getattr(own_server(), "servers", ())
    return bool(listeners) and not any(listener.is_serving() for listener in listeners)


def has_reached_request_limit() -> bool:
    """Return whether this worker is being recycled, so that another one will be started."""
    server = own_server()
    with suppress(AttributeError, TypeError):  # The limit may be None.
        return bool(server.server_state.total_requests >= server.config.limit_max_requests)
    return False


def is_stopping(pid: int, registered: Collection[int]) -> bool:
    """Return whether uvicorn as a whole is stopping, rather than replacing this worker."""
    with suppress(AttributeError):  # SIGTERM's handler may not belong to uvicorn's `Server`.
        server = own_server()
        if not server.should_exit:
            return False
        if server.config.should_reload:  # The reloader sends SIGTERM, so only Ctrl-C is a stop.
            effect = "Ctrl-C counts as a reload"
            seen = read_internal(server, "_captured_signals", (), project=NAME, effect=effect)
            return signal.SIGINT in seen
    return not has_reached_request_limit() and is_not_replacing_workers(pid, registered)


def _loop_variables(stack: list[FrameType]) -> Mapping[str, Any]:
    return next((each.f_locals for each in stack if function_of(each) == SERVER_LOOP), {})


def worker_count(stack: list[FrameType]) -> int | None:
    """Return `--workers`. A reload exceeds it, whereas a recycled worker exits first."""
    with suppress(KeyError, AttributeError):
        return int(_loop_variables(stack)["self"].config.workers)
    return None


def keep_listeners(stack: list[FrameType]) -> list[int]:
    """Duplicate the TCP sockets that a worker has from its master, before uvicorn closes them."""
    variables = _loop_variables(stack)
    # `--fd` names a socket of systemd or the like, on which the next server relies.
    with suppress(KeyError, AttributeError, OSError):
        config = variables["self"].config
        if config.fd is None and config.uds is None:
            return [os.dup(each.fileno()) for each in variables["sockets"] or ()]
    return []


def free_port(pid: int, listeners: list[int], registered: Collection[int]) -> None:
    """Stop the master's sockets from listening, unless a worker without a node still uses them.

    The master keeps them open until its last worker has exited. While that waits for tasks,
    visitors would hang in the listen queue, and the next server couldn't start. On Linux, shutting
    a socket down affects every process that has it. If the server isn't stopping after all, its
    next worker listens again.
    """
    others = [each for each in platform.child_processes(pid) if not each.is_zombie]
    stopping = {os.getpid(), *registered}
    files = [platform.open_files(each.pid) for each in others if each.pid not in stopping]
    for descriptor in listeners:
        name = platform.socket_name(descriptor)
        if not any(each is None or name in each for each in files):
            with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as listener:
                listener.shutdown(socket.SHUT_RD)


def can_begin_shutdown() -> bool:
    return hasattr(own_server(), "should_exit")


def begin_shutdown() -> None:
    """Make this process's `Server` stop gracefully, without a signal."""
    own_server().should_exit = True


def call_when_stopped(function: Callable[[], object]) -> None:
    """If uvicorn is loaded, call a function in a thread once its server has shut down."""
    uvicorn = sys.modules.get("uvicorn.server")
    if uvicorn is None:
        return
    shut_down = uvicorn.Server.shutdown

    async def shut_down_and_call(*arguments: Any, **options: Any) -> None:
        await shut_down(*arguments, **options)
        await sys.modules["asyncio"].to_thread(function)

    # We change the class, because uvicorn may load the application before it has a server.
    uvicorn.Server.shutdown = shut_down_and_call


def delay_websocket_shutdown(receive: object, end_gracefully: Callable[[], None]) -> None:
    """Make uvicorn wait for a peering's calls when it stops, as it waits for requests.

    It would close the socket at once, with the code 1012, so every deployment would fail the calls
    in flight. ASGI has no message that comes earlier, but `receive` is a method of uvicorn's
    connection, unless a middleware has wrapped it.
    """
    connection = getattr(receive, "__self__", None)
    if type(connection).__module__.startswith(("uvicorn.", "microos.")):
        effect = "stopping the server fails the calls from other clusters that are in flight"
        if read_internal(connection, "shutdown", None, project=NAME, effect=effect):
            connection.shutdown = end_gracefully  # type: ignore[union-attr]
