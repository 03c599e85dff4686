"""The application's logging, in the real child processes that run its tasks."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.proc, pytest.mark.slow]

APPLICATION = """
import contextvars, fcntl, logging, logging.config, multiprocessing, os, queue, signal, time
from contextlib import suppress
from logging.handlers import *
import microos.blocking, microos.log

order = contextvars.ContextVar("order", default="-")
logger = logging.getLogger("shop")
logger.setLevel(logging.INFO)
service = microos.Service("shop")
importer = os.getpid()

def add_order(record):
    record.order = order.get()
    return True

def attach(handler):
    handler.addFilter(add_order)
    handler.setFormatter(logging.Formatter("%(order)s %(message)s"))
    logger.addHandler(handler)

def attach_queue():
    records = queue.Queue()
    attach(QueueHandler(records))
    listener = QueueListener(records, logging.FileHandler("out"))
    listener.start()
    return listener

def on_import(): pass
def in_main(): pass
def in_task(): pass
def at_end(): pass

{setup}

def write(name):
    order.set(name)
    for number in range({lines}):
        logger.info("line %d", number)

@service.task(at_most_once=True)
def work(name: str) -> bool:
    in_task()
    if name == "forked":
        process = multiprocessing.get_context("fork").Process(target=write, args=[name])
        process.start()
        process.join()
    else:
        write(name)
    if name == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    return importer not in (os.getpid(), os.getppid())

on_import()
if __name__ == "__main__":
    in_main()
    settings = microos.Settings.local(
        kv=dict(require_data_dir=False), task=dict(processes=3, max_tasks_per_child=1)
    )
    with microos.blocking.open(service, settings=settings) as node:
        handles = [node.tasks.enqueue(work, name) for name in {names}]
        contextvars.copy_context().run(write, "worker")
        with suppress(microos.MicroosError):
            handles.pop().result(timeout=60)
        print("forked:", all([each.result(timeout=60) for each in handles]))
        found = node.logs.read(text="line 0").lines
        print("searchable:", len([each for each in found if each.logger == "shop"]))
    at_end()
"""

NAMES = ["first", "forked", "second", "killed"]

LOCKING = """
class Locking(logging.Handler):
    def __init__(self):
        super().__init__()
        self.file = open("lock", "a+")

    def emit(self, record):
        fcntl.flock(self.file, fcntl.LOCK_EX)
        with open("out", "a+") as out:  # This loses lines unless the lock excludes the others.
            out.seek(0)
            text = out.read()
            time.sleep(0.001)
            out.truncate(0)
            out.write(text + self.format(record) + "\\n")
        fcntl.flock(self.file, fcntl.LOCK_UN)

attach(Locking())
"""

BUFFERING = """
class Buffering(logging.StreamHandler):
    def emit(self, record):
        print(self.format(record), file=self.stream)

attach(Buffering(open("out", "a")))
logger.info("imported in %d", importer)
"""

ROTATING = "attach(RotatingFileHandler('out', maxBytes=300, backupCount=99))"

# The delay spreads the lines over several intervals.
TIMED = """
attach(TimedRotatingFileHandler("out", when="S"))
logger.addFilter(lambda record: time.sleep(0.03) or True)
"""

DICT_CONFIG = """
def configure():
    logging.config.dictConfig(dict(
        version=1,
        disable_existing_loggers=False,
        filters=dict(order={"()": lambda: add_order}),
        formatters=dict(order=dict(format="%(order)s %(message)s")),
        handlers=dict(out={
            "class": "logging.FileHandler", "filename": "out", "filters": ["order"],
            "formatter": "order",
        }),
        root=dict(handlers=["out"]),
    ))
"""

FACTORY = """
def configure():
    def factory(*args, **kwargs):
        record = logging.LogRecord(*args, **kwargs)
        add_order(record)
        return record
    logging.setLogRecordFactory(factory)
    logging.basicConfig(filename="out", format="%(order)s %(message)s")
"""

QUEUE_IN_TASK = """
in_task = attach_queue
def in_main():
    global at_end
    at_end = attach_queue().stop
"""

LISTENER_IN_MAIN = """
records = queue.Queue()
attach(QueueHandler(records))
listener = QueueListener(records, logging.FileHandler("out"))
in_main, at_end = listener.start, listener.stop
"""

SETUPS = {
    "file": "attach(logging.FileHandler('out'))",
    "file to overwrite": "attach(logging.FileHandler('out', 'w'))",
    "file in main": "def in_main(): attach(logging.FileHandler('out'))",
    "rotating": ROTATING,
    "rotating in task": f"def in_task(): {ROTATING}\nin_main = in_task",
    "timed": TIMED,
    "queue": "import atexit\natexit.register(attach_queue().stop)",
    "queue in task": QUEUE_IN_TASK,
    "listener in main": LISTENER_IN_MAIN,
    "lock file": LOCKING,
    "lock file by descriptor": LOCKING.replace('"lock"', 'os.open("lock", os.O_RDWR | os.O_CREAT)'),
    "dictConfig": f"{DICT_CONFIG}\non_import = in_task = configure",
    "factory": f"{FACTORY}\non_import = configure",
    "factory in main": f"{FACTORY}\nin_main = configure",
}


def run(folder: Path, setup: str, lines: int) -> subprocess.CompletedProcess[str]:
    code = APPLICATION.format(setup=setup, lines=lines, names=NAMES)
    (folder / "shop.py").write_text(code, encoding="utf-8")
    result = subprocess.run(
        [sys.executable, "shop.py"],
        cwd=folder,
        env={**os.environ, "PYTHONWARNINGS": "ignore"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert "Exception ignored" not in result.stderr, result.stderr
    assert "Logging error" not in result.stderr, result.stderr
    assert "failed in the worker" not in result.stderr, result.stderr
    return result


def expected(lines: int) -> list[str]:
    return sorted(f"{name} line {n}" for name in [*NAMES, "worker"] for n in range(lines))


def logged(text: str) -> list[str]:
    return sorted(line for line in text.splitlines() if line.split()[1:2] == ["line"])


@pytest.mark.parametrize("setup", SETUPS)
def test_each_line_is_written_once_with_its_context(tmp_path: Path, setup: str) -> None:
    result = run(tmp_path, SETUPS[setup], lines=50)

    text = "".join(each.read_text(encoding="utf-8") for each in tmp_path.glob("out*"))
    assert logged(text) == expected(50)
    assert f"searchable: {len(NAMES)}" in result.stdout
    assert "forked: True" in result.stdout or sys.platform != "linux"


LOGROTATE = """
attach(logging.FileHandler("out"))
def in_task():
    with suppress(FileExistsError):
        os.mkdir("rotated")
        os.rename("out", "rotated/out")
        logger.info("after the move")
"""


def test_a_running_task_follows_logrotate(tmp_path: Path) -> None:
    run(tmp_path, LOGROTATE, lines=1)

    assert "after the move" in (tmp_path / "out").read_text(encoding="utf-8")


def test_children_do_not_repeat_what_was_buffered_before_the_fork(tmp_path: Path) -> None:
    handler = "MemoryHandler(99, logging.WARNING, logging.FileHandler('out'))"
    setup = f"attach({handler})\nlogger.info('by %d', importer)\nin_task = lambda: logger.error('')"
    run(tmp_path, setup, lines=1)

    lines = (tmp_path / "out").read_text(encoding="utf-8").splitlines()
    imports = [line for line in lines if line.startswith("by ")]
    assert len(imports) == len(set(imports)) > 1


@pytest.mark.linux("a fork server")
def test_children_do_not_repeat_what_a_handler_has_buffered(tmp_path: Path) -> None:
    run(tmp_path, BUFFERING, lines=1)

    lines = (tmp_path / "out").read_text(encoding="utf-8").splitlines()
    imports = [line for line in lines if "imported" in line]
    assert len(imports) == len(set(imports)) == 2


def test_importing_again_does_not_truncate_a_log(tmp_path: Path) -> None:
    run(tmp_path, f"{SETUPS['file to overwrite']}\ndef in_main(): logger.info('begin')", lines=1)

    assert (tmp_path / "out").read_text(encoding="utf-8").startswith("- begin\n")


@pytest.mark.parametrize(
    "setup",
    [
        "logging.basicConfig()",
        "logging.basicConfig()\nin_main = microos.log.setup",
        "in_main = microos.log.setup\ndef in_task(): logging.info('hello')",
        "microos.log.setup()",
        "microos.log.setup()\nlogging.root.handlers[0].addFilter(add_order)",
        "logger.info = logger.warning",
    ],
    ids=["basic", "replaced", "implicit", "setup", "setup with a filter", "last resort"],
)
def test_each_line_is_printed_once(tmp_path: Path, setup: str) -> None:
    result = run(tmp_path, setup, lines=1)

    assert result.stderr.count("line 0") == len(NAMES) + 1, result.stderr


@pytest.mark.linux("a fork server")
@pytest.mark.parametrize(
    "handler",
    [
        "SocketHandler('127.0.0.1', {port})",
        "SysLogHandler(('127.0.0.1', {port}), socktype=socket.SOCK_STREAM)",
    ],
    ids=["socket", "syslog"],
)
def test_each_child_has_its_own_connection(tmp_path: Path, handler: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        created = handler.format(port=server.getsockname()[1])
        result = run(tmp_path, f"import socket\nattach({created})\nlogger.info('hi')", lines=1)

        server.setblocking(False)
        received: list[int] = []
        while len(received) < 20:
            try:
                connection, _ = server.accept()
            except BlockingIOError:
                break
            with connection, connection.makefile("rb") as stream:
                received.append(stream.read().count(b"line 0"))

    assert "forked: True" in result.stdout
    assert [count for count in received if count] == [1] * (len(NAMES) + 1)
