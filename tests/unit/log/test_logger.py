"""`microos.log`: fields, formats and outputs."""

import contextvars
import json
import logging
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.lowlevel
from hypothesis import given
from hypothesis import strategies as st

from microos import log
from microos._base import limits
from microos._base.telemetry.background_sender import flush
from microos._base.telemetry.identity import identity
from microos._base.telemetry.log_record import LogRecord
from microos.log import _file as log_file
from microos.log import _output as output
from microos.log._formats import ConsoleFormatter, EcsFormatter, message_of, to_logging_record
from microos.log._output import DAY
from tests.unit.log.golden import GOLDEN


@pytest.fixture
def records(caplog: pytest.LogCaptureFixture) -> Iterator[list[logging.LogRecord]]:
    """The records that arrive at the root logger."""
    identity.clear()
    found: list[logging.LogRecord] = []
    handler = logging.Handler()
    handler.emit = found.append  # type: ignore[method-assign, assignment]
    root = logging.getLogger()
    root.addHandler(handler)
    caplog.set_level("DEBUG")
    yield found
    root.removeHandler(handler)


@pytest.fixture
def restored() -> Iterator[None]:
    """Remove what `setup` has installed."""
    root = logging.getLogger()
    level = root.level
    yield
    log._logger.set_rate(log._logger.RATE)
    output.uninstall()
    root.setLevel(level)


def lines_of(file: Path) -> list[dict[str, Any]]:
    flush()
    return [json.loads(line) for line in file.read_text().splitlines()]


@pytest.mark.parametrize("level", ["debug", "info", "warning", "error"])
def test_each_level_and_type_produces_the_expected_line(
    level: str, records: list[logging.LogRecord]
) -> None:
    fields = {f"field_{number}": value for number, (value, _) in enumerate(GOLDEN)}
    getattr(log.get("shop"), level)("order placed", **fields)
    (record,) = records
    record.created, record.msecs, record.process = 1.767e9, 123.0, 7

    line = json.loads(EcsFormatter({"service.name": "shop"}).format(record))

    assert re.fullmatch(r"\d+", str(line.pop("log.origin.file.line")))
    assert line == {
        "@timestamp": "2025-12-29T09:20:00.123Z",
        "log.level": level,
        "message": "order placed",
        "ecs.version": "1.6.0",
        "service.name": "shop",
        "process.pid": 7,
        "log.logger": "shop",
        "log.origin.file.name": "test_logger.py",
        "log.origin.function": "test_each_level_and_type_produces_the_expected_line",
        **{f"labels.field_{number}": value for number, (_, value) in enumerate(GOLDEN)},
    }


@pytest.mark.slow
@given(
    st.text(),
    st.dictionaries(
        st.text(), st.recursive(st.text() | st.floats(), st.lists, max_leaves=5), max_size=4
    ),
)
def test_any_field_produces_one_line_of_json_and_of_text(text: str, fields: dict[str, Any]) -> None:
    record = logging.LogRecord(
        "shop", 20, "", 0, log._logger.StructuredMessage(text, fields), (), None
    )

    assert "\n" not in EcsFormatter({}).format(record)
    assert json.loads(EcsFormatter({}).format(record))["log.level"] == "info"
    assert len(ConsoleFormatter(has_colors=False).format(record).split("\n")) == 1 + text.count(
        "\n"
    )


def test_call_fields_override_logger_and_context_fields(
    records: list[logging.LogRecord], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("WARNING", logger="shop")
    logger = log.get("shop").bind(shop="berlin", kind="book").bind(kind="pen")

    with log.context(request="r-1", shop="paris"):
        logger.warning("order placed", order="o-1")
        logger.warning("order placed", kind="cup")
        logger.info("below the level")
    logger.warning("after the block")

    assert [str(record.msg) for record in records] == [
        "order placed request=r-1 shop=berlin kind=pen order=o-1",
        "order placed request=r-1 shop=berlin kind=cup",
        "after the block shop=berlin kind=pen",
    ]


async def test_tasks_inherit_the_context(records: list[logging.LogRecord]) -> None:
    async def work(number: int) -> None:
        with log.context(task=number):
            await trio.lowlevel.checkpoint()
            log.get("shop").info("working")

    with log.context(request="r-1"):
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(work, number)

    found = sorted(str(record.msg) for record in records)
    assert found == [f"working request=r-1 task={number}" for number in range(3)]


@pytest.mark.guarantee("context-and-cancellation", "Identity")
def test_fields_are_scoped_to_their_block_in_copied_contexts(
    records: list[logging.LogRecord],
) -> None:
    with log.context(shop="berlin"):
        with log.context(user="ann"):
            inherited = contextvars.copy_context()
        inherited.run(log.get("shop").info, "next request")

    assert [str(record.msg) for record in records] == ["next request shop=berlin"]


def test_human_readable_output_has_tracebacks_and_colors(records: list[logging.LogRecord]) -> None:
    try:
        raise ValueError("no stock")
    except ValueError:
        log.get("shop").exception("order failed", order="o 1")

    text = ConsoleFormatter(has_colors=True).format(records[0])

    assert re.match(
        r'\d\d:\d\d:\d\d\.\d{3} \x1b\[31merror  \x1b\[0m shop: order failed order="o 1"', text
    )
    assert text.endswith("ValueError: no stock")
    assert json.loads(EcsFormatter({}).format(records[0]))["error.type"] == "ValueError"


def test_records_of_logging_and_structlog_have_the_same_form(
    records: list[logging.LogRecord],
) -> None:
    logging.getLogger("library").warning("took %d ms", 7)
    logging.getLogger("library").warning({"event": "order placed", "order": "o-1"})
    logging.getLogger("library").warning("order placed", extra={"order": "o-2"})
    wrong = logging.LogRecord("library", 30, "", 0, "took %d ms", ("long",), None)

    events = [message_of(record) for record in (records[0], wrong, *records[1:])]

    assert events[0].text == "took 7 ms"
    assert events[1].text.startswith("took %d ms with ('long',): ")
    assert events[3].fields == {"order": "o-2"}
    assert (events[2].text, events[2].fields) == ("order placed", {"order": "o-1"})


@pytest.mark.linux("/dev/full")
def test_an_output_that_fails_does_not_stop_the_others(
    restored: None, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    log.setup(file=tmp_path / "shop.json")
    log.setup(file="/dev/full")
    for number in range(3):
        log.get("shop").info("order placed", number=number)
    flush()

    displayed = capfd.readouterr().err
    assert displayed.count("order placed") == 3
    assert displayed.count("cannot write the log to /dev/full: ") == 1


def test_rotation_keeps_every_line(restored: None, tmp_path: Path) -> None:
    file = tmp_path / "logs" / "shop.json"
    log.setup(console=False, file=file, size_max=10_000, fields={"service.name": "shop"})
    for number in range(150):
        log.get("shop").info("order placed", number=number)
    flush()

    files = sorted(file.parent.iterdir())
    found = [json.loads(line) for each in files for line in each.read_text().splitlines()]
    assert len(files) > 2
    assert all(each.stat().st_size <= 10_000 for each in files)
    assert sorted(int(line["labels.number"]) for line in found) == [*range(150)]


def test_seven_backups_are_kept(restored: None, tmp_path: Path) -> None:
    log.setup(console=False, file=tmp_path / "shop.json", size_max=1)
    for number in range(10):
        log.get("shop").info("order placed", number=number)
    flush()

    found = {
        file.name: int(json.loads(file.read_text())["labels.number"]) for file in tmp_path.iterdir()
    }
    assert found == {"shop.json": 9, **{f"shop.json.{age}": 9 - age for age in range(1, 8)}}


def test_logging_continues_after_a_library_has_closed_all_handlers(
    restored: None, tmp_path: Path
) -> None:
    file = tmp_path / "shop.json"
    log.setup(console=False, file=file)
    assert output._handler is not None
    output._handler.close()  # `logging.config.dictConfig` does this, and uvicorn calls it.
    output._handler.outputs[0].destination.close()

    log.get("shop").info("order placed")

    assert [line["message"] for line in lines_of(file)] == ["order placed"]


def test_a_handler_that_a_library_has_closed_still_writes_in_the_background(
    restored: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writers: list[str] = []
    monkeypatch.setattr(
        log_file.RotatingLogFile,
        "write",
        lambda *_: writers.append(threading.current_thread().name),
    )
    log.setup(console=False, file=tmp_path / "shop.json")
    assert output._handler is not None

    for count in (1, 2):
        log.get("shop").info("order placed")
        output._handler.flush()
        output._handler.close()
        assert writers == ["microos-log"] * count


def test_the_fatal_line_is_written_after_dict_config(tmp_path: Path) -> None:
    file = tmp_path / "shop.json"
    code = f"""
import logging.config
from microos import log
log.setup(console=False, file={str(file)!r})
logging.config.dictConfig({{"version": 1}})
log.get("shop").fatal("out of stock", exit_code=3)
"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 3
    assert json.loads(file.read_text())["message"] == "out of stock"


def test_a_file_that_is_too_old_is_rotated(restored: None, tmp_path: Path) -> None:
    file = tmp_path / "shop.json"
    log.setup(console=False, file=file, age_max=0.0)
    for number in range(3):
        log.get("shop").info("order placed", number=number)
    flush()
    assert len(list(tmp_path.iterdir())) >= 3


def test_a_hanging_output_does_not_delay_the_caller_and_drops_are_counted(
    restored: None, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(limits, "LOG_LINES_MAX", 10)
    release, began = threading.Event(), threading.Event()
    write = output.StandardStream.write

    def hang(console: output.StandardStream, data: bytes) -> None:
        began.set()
        release.wait(10.0)
        write(console, data)

    monkeypatch.setattr(output.StandardStream, "write", hang)
    log.setup()
    logger = log.get("shop")
    logger.info("first")
    assert began.wait(10.0)
    for number in range(50):
        logger.info("order placed", number=number)
    logger.critical("no stock")  # `fatal` writes such a line.
    release.set()
    assert output._handler is not None
    while output._handler.outputs[0].sender.queued:
        pass
    logger.info("last")
    flush()
    logger.info("at the end of the process")

    text = capfd.readouterr().err
    assert text.count("order placed") == 10
    assert "microos.log: log lines were dropped count=40" in text
    assert "no stock" in text
    assert text.endswith("at the end of the process\n")


def test_a_noisy_call_site_is_rate_limited(
    records: list[logging.LogRecord], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(log._logger, "monotonic", lambda: now)
    logger = log.get("shop")

    def write(count: int) -> list[str]:
        """Return the lines that one call site writes in a burst, and clear the list."""
        for _ in range(count):
            logger.error("no stock")
        strings = [str(record.msg) for record in records]
        records.clear()
        return strings

    assert write(5000) == ["no stock"] * 200
    logger.error("another place")
    now = 0.1
    assert write(100) == [
        "another place",
        "no stock suppressed=4800",
        *["no stock"] * 9,
    ]
    now = 1000.0
    assert write(300) == ["no stock suppressed=90", *["no stock"] * 199]


FATAL = """
import logging, logging.handlers, sys, threading
import microos, trio
from microos import log

folder, way = sys.argv[1:]
log.setup(console=False, file=f"{folder}/ours.json")
other = logging.FileHandler(f"{folder}/other")
logging.getLogger().addHandler(logging.handlers.MemoryHandler(1000, 99, other))
logger = log.get("shop")
shop = microos.Service("shop")

def end():
    for _ in range(100):
        logger.info("before")
    print("buffered", end="")
    logger.fatal("the license has expired", exit_code=7, customer="ann")

@shop.rpc
async def end_in_task() -> None:
    end()

@shop.rpc
def end_in_thread() -> None:
    end()

async def main():
    async with microos.open(shop, settings=microos.Settings.local()) as node:
        await node.call(end_in_task if way == "task" else end_in_thread)

if way == "main":
    end()
trio.run(main)
"""


@pytest.mark.proc
@pytest.mark.slow
@pytest.mark.parametrize("way", ["main", "task", "thread"])
def test_fatal_flushes_all_outputs_and_exits_the_process(way: str, tmp_path: Path) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", FATAL, tmp_path, way], capture_output=True, text=True, timeout=60.0
    )

    assert (ended.returncode, ended.stdout, ended.stderr) == (7, "buffered", "")
    last = json.loads((tmp_path / "ours.json").read_text().splitlines()[-1])
    assert (last["log.level"], last["message"]) == ("critical", "the license has expired")
    assert last["labels.customer"] == "ann"
    if way != "main":
        assert (last["service.name"], last["service.version"]) == ("shop", "0")
        assert last["service.node.name"]
    assert "the license has expired" in (tmp_path / "other").read_text().splitlines()[-1]


@pytest.mark.proc
def test_process_exit_flushes_everything_but_does_not_wait_forever(tmp_path: Path) -> None:
    """Neither the log reader nor the metrics collector ever responds."""
    code = f"""
import os, socket
from microos import log, metrics
from microos._base.telemetry.background_sender import flush
from microos.metrics._otlp import OtlpExporter
from microos.metrics._statsd import StatsdExporter
os.environ["OTEL_EXPORTER_OTLP_TIMEOUT"] = "1000"
silent = socket.create_server(("127.0.0.1", 0))
with OtlpExporter(f"http://127.0.0.1:{{silent.getsockname()[1]}}"): pass
os.mkfifo({str(tmp_path / "pipe")!r})
reader = os.open({str(tmp_path / "pipe")!r}, os.O_RDWR)  # Nothing is ever read.
daemon = socket.socket(type=socket.SOCK_DGRAM)
daemon.bind(("127.0.0.1", 0))
orders = metrics.Counter("orders", "Orders placed.")
sender = StatsdExporter(f"127.0.0.1:{{daemon.getsockname()[1]}}")
with sender:
    orders.inc(3)
sender.__exit__(None, None, None)
print(daemon.recv(1000).decode())
log.setup(console=False, file={str(tmp_path / "shop.json")!r})
for number in range(200): log.get("shop").info("order placed", number=number)
flush(); flush()
log.setup(console=False, file={str(tmp_path / "pipe")!r}, rate_max=1e9)
for number in range(5000): log.get("shop").info("order placed", number=number)
"""
    ended = subprocess.run(
        [sys.executable, "-c", code], check=True, capture_output=True, text=True, timeout=60.0
    )
    assert ended.stdout.startswith("orders:3|c\n")
    assert len((tmp_path / "shop.json").read_text().splitlines()) == 200


def test_lines_with_many_fields_are_truncated(records: list[logging.LogRecord]) -> None:
    log.get("shop").info("order placed", **{f"field_{number}": number for number in range(9000)})
    assert len(EcsFormatter({}).format(records[0])) <= limits.LOG_LINE_MAX


def test_long_lines_are_truncated(records: list[logging.LogRecord]) -> None:
    log.get("shop").info("order placed", note="x" * 10**6, order="o-1")
    line = EcsFormatter({}).format(records[0])
    assert len(line) <= limits.LOG_LINE_MAX
    assert json.loads(line)["labels.order"] == "o-1"


@pytest.mark.slow
def test_each_process_has_a_file_and_loses_no_line(tmp_path: Path) -> None:
    """Threads log continuously while the processes are forked."""
    code = f"""
import multiprocessing, os, threading
from microos import log
log.setup(
    console=False, file={str(tmp_path / "shop.json")!r}, size_max=5_000_000, rate_max=float("inf")
)
logger = log.get("shop")
stop = threading.Event()
def work(name):
    for number in range(200):
        logger.info("working", name=name, number=number)
def noise():
    while not stop.wait(0.0001): logger.debug("x"); logger.info("noise")
threads = [threading.Thread(target=noise) for _ in range(3)]
[thread.start() for thread in threads]
context = multiprocessing.get_context("fork")
children = [context.Process(target=work, args=(name,)) for name in "abcd"]
[child.start() for child in children]
[child.join(20) for child in children]
assert [child.exitcode for child in children] == [0] * 4
if os.fork() == 0:
    work("e")
    raise SystemExit
os.wait()
stop.set()
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60.0)

    found: dict[str, list[int]] = {}
    for file in tmp_path.iterdir():
        for line in map(json.loads, file.read_text().splitlines()):
            if line["message"] == "working":
                found.setdefault(line["labels.name"], []).append(int(line["labels.number"]))
    assert sorted(found) == ["a", "b", "c", "d", "e"]
    assert all(sorted(numbers) == [*range(200)] for numbers in found.values())


@pytest.mark.slow
def test_a_signal_handler_may_log_and_count() -> None:
    code = """
import signal
from microos import log, metrics
log.setup(console=False, file="/dev/null", rate_max=float("inf"))
logger, orders, took = log.get("shop"), metrics.Counter("a", "A."), metrics.Histogram("b", "B.")
def handle(*_):
    logger.info("signal"); orders.inc(); took.observe(1.0)
    signal.setitimer(signal.ITIMER_REAL, delay)  # A periodic timer could outrun a slow handler.
delay = 0.0001
signal.signal(signal.SIGALRM, handle)
signal.setitimer(signal.ITIMER_REAL, delay)
for _ in range(20_000):
    logger.info("order placed"); orders.inc(); took.observe(1.0)
delay = 0
signal.setitimer(signal.ITIMER_REAL, delay)
assert orders.labels().value == took.labels().read().count > 20_000
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60.0)


def test_a_deleted_directory_loses_lines_but_never_writes_to_another_file(
    restored: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_file, "WATCH_INTERVAL", 0.0)
    directory = tmp_path / "logs"
    log.setup(console=False, file=directory / "shop.json")
    (directory / "shop.json").unlink()
    directory.rmdir()
    log.get("shop").info("lost")
    while output._handler is not None and output._handler.outputs[0].sender.dropped == 0:
        pass
    with (tmp_path / "other").open("wb"):  # This file may reuse the descriptor.
        log.get("shop").info("lost as well")
        while output._handler is not None and output._handler.outputs[0].sender.dropped == 1:
            pass
        directory.mkdir()
        log.get("shop").info("written")
        flush()
    assert (tmp_path / "other").read_bytes() == b""
    lines = (directory / "shop.json").read_text().splitlines()
    assert [json.loads(line)["message"] for line in lines] == [
        "log lines were dropped",
        "written",
    ]


def test_the_log_file_of_a_node_is_opened_as_soon_as_possible(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "logs" / "node.json"
    destination = log_file.RotatingLogFile(file, 1_000_000, DAY)
    handler = output.BackgroundHandler([output.LogOutput(EcsFormatter({}), destination)])
    for number in range(3):
        handler.handle(to_logging_record(LogRecord("info", "node.ready", {"number": number})))
        while handler.outputs[0].sender.dropped == number:
            pass
    file.parent.mkdir()
    monkeypatch.setattr(log_file, "WATCH_INTERVAL", 0.0)
    handler.handle(to_logging_record(LogRecord("info", "node.left", {})))
    handler.stop()

    messages = [json.loads(line)["message"] for line in file.read_text().splitlines()]
    assert messages == ["log lines were dropped", "node.left"]


@pytest.mark.slow
def test_a_read_only_directory_and_a_pipe_lose_no_line(tmp_path: Path) -> None:
    code = f"""
import os
from microos import log
log.setup(console=False, file="/dev/stdout", size_max=100)
for number in range(5): log.get("shop").info("order placed", number=number)
log.setup(console=False, file={str(tmp_path / "shop.json")!r}, size_max=1000)
def refuse(*_): raise PermissionError(13, "read-only")
os.rename = refuse
for number in range(30): log.get("shop").info("order placed", number=number)
"""
    ended = subprocess.run(
        [sys.executable, "-c", code], check=True, timeout=30.0, capture_output=True, text=True
    )
    assert len(ended.stdout.splitlines()) == 5
    assert len((tmp_path / "shop.json").read_text().splitlines()) == 30


def test_a_file_that_was_moved_away_is_recreated(
    restored: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_file, "WATCH_INTERVAL", 0.0)
    file = tmp_path / "shop.json"
    log.setup(console=False, file=file)
    file.rename(tmp_path / "moved.json")
    log.get("shop").info("order placed")
    flush()
    assert "order placed" in file.read_text()


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda: log.setup(level="verbose"), "unknown level 'verbose'; use debug, info"),
        (lambda: log.setup(rate_max=0), "rate_max must be positive .* no limit., got 0"),
    ],
)
def test_invalid_settings_are_reported(use: Callable[[], None], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        use()


def test_a_value_is_logged_as_it_was_at_the_time_of_the_call(
    restored: None, tmp_path: Path
) -> None:
    file, items = tmp_path / "shop.json", ["a"]
    log.setup(console=False, file=file)
    log.get("shop").info("order placed", items=items)
    logging.getLogger("shop").info("order of %s placed", items)
    items.append("b")
    flush()

    first, second = [json.loads(line) for line in file.read_text().splitlines()]
    assert first["labels.items"] == '["a"]'
    assert second["message"] == "order of ['a'] placed"


def test_arguments_tracebacks_and_other_factories_work_as_in_logging(
    records: list[logging.LogRecord], monkeypatch: pytest.MonkeyPatch
) -> None:
    class Traced(logging.LogRecord):
        trace = "t-1"

    logger = log.get("shop")
    try:
        raise ValueError("no stock")
    except ValueError as error:
        logger.error("order %s failed", "o-1", exc_info=True)
        logger.critical("order %s failed", "o-1", exc_info=error, kind="book")
    monkeypatch.setattr(logging, "_logRecordFactory", Traced)
    logger.info("order placed")

    assert [record.getMessage() for record in records] == [
        "order o-1 failed",
        "order o-1 failed kind=book",
        "order placed",
    ]
    assert all(record.exc_info and record.exc_info[0] is ValueError for record in records[:2])
    assert records[2].trace == "t-1"  # type: ignore[attr-defined]


def test_setup_takes_over_the_logs_of_the_web_server(
    restored: None, capfd: pytest.CaptureFixture[str]
) -> None:
    server = logging.getLogger("uvicorn")
    server.addHandler(logging.StreamHandler(sys.stderr))
    server.propagate = False
    log.setup(level=logging.INFO)
    logging.getLogger("uvicorn.error").error("the application failed")
    flush()

    assert capfd.readouterr().err.count("uvicorn.error: the application failed") == 1


@pytest.mark.slow
def test_a_line_that_does_not_fit_on_the_disk_leaves_no_partial_output(tmp_path: Path) -> None:
    file = tmp_path / "shop.json"
    code = f"""
import resource, signal
from microos import log
from microos._base.telemetry.background_sender import flush
from microos.log import _output as output
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
log.setup(console=False, file={str(file)!r})
resource.setrlimit(resource.RLIMIT_FSIZE, (1000, resource.RLIM_INFINITY))
for number in range(20):
    log.get("shop").info("order placed", number=number)
while output._handler.outputs[0].sender.queued: pass
flush()
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
log.get("shop").info("last")
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=30.0, capture_output=True)
    found = [json.loads(line) for line in file.read_text().splitlines()]
    *written, notice, last = found
    assert last["message"] == "last"
    assert notice["labels.count"] == str(20 - len(written))


@pytest.mark.proc
@pytest.mark.parametrize("console", [True, False])
def test_an_uncaught_exception_is_logged(tmp_path: Path, console: bool) -> None:
    file = tmp_path / "shop.json"
    code = (
        f"from microos import log; log.setup(file={str(file)!r}, console={console}); {{}}['book']"
    )

    ended = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False
    )

    assert ended.returncode == 1
    assert ended.stderr.count("KeyError: 'book'") == 1
    (line,) = file.read_text().splitlines()
    assert "KeyError: 'book'" in json.loads(line)["error.stack_trace"]
