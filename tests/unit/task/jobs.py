"""Tasks that misbehave, for the tests of child processes. Each notes its process in a folder."""

import ctypes
import gc
import logging
import os
import signal
import subprocess
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import microos
import microos.blocking
from microos.metrics import Counter
from microos.service import HandlerCall

service = microos.Service("jobs")
node = microos.blocking.lazy(service)

leaked: list[bytes] = []


class OddError(Exception):
    """An exception that the default pickling can't restore."""

    def __init__(self, *, code: int) -> None:
        super().__init__(f"code {code}")


@service.lifespan
def owner() -> Iterator[int]:
    yield os.getpid()


@microos.middleware("handler")
def shout(call: HandlerCall, proceed: Any) -> object:
    result = proceed(call)
    if leaked == [b"returned"]:
        time.sleep(600)
    return result.upper() if isinstance(result, str) else result


def note_start(folder: str) -> None:
    """Start a subprocess, which must not outlive this one, and record both process IDs."""
    helper = subprocess.Popen(["sleep", "600"])
    leaked.append(helper)  # type: ignore[arg-type]
    with Path(folder, "pids").open("a", encoding="utf-8") as file:
        file.write(f"{os.getpid()} {helper.pid}\n")


@service.task
def use_node(key: str) -> str:
    assert owner.get() == os.getpid()
    node.kv.bucket("jobs").put(key, os.getpid())
    microos.blocking.current_node().kv.bucket("jobs").get(key)
    Counter("jobs_visits", "Visits.").inc()
    with microos.span("inside"):
        logging.getLogger("jobs").warning("stored %s", key)
    return microos.current_task().id


@service.task(attempts=1)
def raise_error() -> None:
    raise OddError(code=7)


@service.task(max_crashes=2, backoff=0)
def crash() -> None:
    os.abort()


@service.task(attempts=1, timeout=0.5)
def hold_gil(folder: str) -> None:
    note_start(folder)
    ctypes.PyDLL(None).sleep(600)


@service.task(backoff=0)
def hang_until(folder: str, attempt: int) -> int:
    note_start(folder)
    task = microos.current_task()
    if task.attempt < attempt:
        task.report_progress(0.5, "hanging", data={"rows": 3})
        # The progress can't leave this process once the GIL is held.
        while node.tasks.get(task.id, hang_until).status(timeout=60.0).progress != 0.5:
            time.sleep(0.05)
        ctypes.PyDLL(None).sleep(600)
    return task.attempt


@service.task(attempts=1)
def has_open(path: str) -> bool:
    for descriptor in os.listdir("/dev/fd"):
        with suppress(OSError):  # The listing includes the descriptor that it was read through.
            if os.path.samestat(os.fstat(int(descriptor)), os.stat(path)):
                return True
    return False


@service.task(attempts=1)
def session_and_terminal() -> tuple[int, bool]:
    """Return this process's session ID, and whether it has a controlling terminal."""
    with suppress(OSError), Path("/dev/tty").open("rb"):
        return os.getsid(0), True
    return os.getsid(0), False


@service.task
def leak(size: int) -> int:
    leaked.append(b"x" * size)
    return os.getpid()


@service.task(attempts=1)
def wait_for_another() -> int:
    return microos.blocking.current_node().tasks.enqueue(leak, 0).result()


@service.task(timeout=2.0)
def return_to_slow_middleware() -> None:
    leaked[:] = [b"returned"]


@service.task(attempts=1)
def clean_up(folder: str) -> None:
    signal.signal(signal.SIGALRM, signal.SIG_IGN)  # Only the main thread may do this.
    try:
        note_start(folder)
        with suppress(Exception):
            time.sleep(600)
    finally:
        Path(folder, "cleaned").touch()
        time.sleep(600)


def note_run(folder: str, name: str) -> int:
    with Path(folder, "runs").open("a", encoding="utf-8") as runs:
        runs.write(f"{name}\n")
    return os.getpid()


@service.task
def undo(folder: str) -> None:
    note_run(folder, "undo")


@service.task(backoff=0, max_crashes=2)
def crash_after_steps(folder: str) -> None:
    task = microos.blocking.current_task()
    task.on_failure("undo", undo, folder)
    with ThreadPoolExecutor() as pool:
        pids = set(pool.map(lambda name: task.step(name, note_run, folder, name), "ab"))
    if pids != {os.getpid()}:
        note_run(folder, "resumed")
    os._exit(1)


class NoSuite(microos.RejectedError):
    pass


def reserve_suite(folder: str) -> None:
    note_run(folder, "suite")
    raise NoSuite("sold out", floors=[1, 2])


@service.task(backoff=0, raises=[NoSuite])
def crash_after_rejection(folder: str) -> None:
    task = microos.blocking.current_task()
    try:
        task.step("suite", reserve_suite, folder)
    finally:
        if task.attempt == 1:
            os._exit(1)


@service.task(retry_on=OddError, attempts=3, backoff=0, timeout=2.0)
def fail_differently(hangs: bool) -> None:
    if microos.current_task().attempt == 1:
        raise OddError(code=1)
    if hangs:
        time.sleep(600)
    raise KeyError("unlisted")


@service.task(retry_on=TimeoutError, attempts=2, backoff=0, timeout=0.5)
def always_time_out() -> None:
    time.sleep(600)


documents: weakref.WeakSet[Any] = weakref.WeakSet()


@service.task(attempts=1)
def fail_with_a_document() -> None:
    gc.disable()
    document = OddError(code=0)  # Any object will do that can have a weak reference.
    documents.add(document)
    error = ValueError("a bad row")  # Its traceback leads back to this variable.
    raise error


@service.task
def count_documents() -> tuple[int, bool]:
    return len(documents), gc.isenabled()


@service.task(attempts=1)
def call_printer() -> Any:
    return microos.current_node().call(microos.remote("printer.render", returns=int))
