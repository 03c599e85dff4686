"""The directory in which the last good values of config sources outlive a process.

It is in the user's private runtime directory, and belongs to one run of a server, so that a restart
is a first start again. Without a server that replaces workers, it belongs to one node, and only
serves that node's task processes. `config/_last_good.py` reads and writes the files.

Each process that keeps its values there holds a shared lock on it. The last one removes it, unless
the server is about to start another. After a kill, the next server removes it as an orphan.
"""

import fcntl
import os
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import trio

from microos._base.telemetry.log_record import log_event
from microos._hosting.servers.app_server import AppServer
from microos._hosting.workers.siblings import UninheritedFile, directory_of_server


@asynccontextmanager
async def keeping_config(
    server: AppServer | None, observe: Callable[[str, object], None]
) -> AsyncIterator[Path | None]:
    """Yield the directory, or None if there can't be one.

    Args:
        server: The server, if it replaces its workers.
    """
    try:
        with trio.CancelScope(shield=True):
            directory, lock = await trio.to_thread.run_sync(_enter, server)
    except OSError as error:
        advice = "new workers won't start while a source is broken; set TMPDIR to a writable path"
        log_event(observe, "warning", "config.not_kept", reason=str(error), advice=advice)
    else:
        try:
            yield directory
        finally:
            lock.close()
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(_remove_if_unused, directory, server)
        return
    yield None


def _enter(server: AppServer | None) -> tuple[Path, UninheritedFile]:
    if server is None:
        directory = directory_of_server(os.getpid(), f"config-{os.urandom(8).hex()}")
    else:
        directory = directory_of_server(server.pid, "config")
    directory.mkdir(mode=0o700, exist_ok=True)
    lock = UninheritedFile(directory)
    fcntl.flock(lock.number, fcntl.LOCK_SH)
    return directory, lock


def _remove_if_unused(directory: Path, server: AppServer | None) -> None:
    def is_in_use() -> bool:
        with closing(UninheritedFile(directory)) as file:
            return file.is_locked(even_shared=True)

    with suppress(OSError):
        # Asking the server can take a moment, during which a new worker may arrive.
        if not is_in_use() and (server is None or server.is_stopping(())) and not is_in_use():
            shutil.rmtree(directory)
