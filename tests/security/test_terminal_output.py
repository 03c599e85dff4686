"""Stored text stays text in a terminal: it can't forge a line or send a control sequence."""

import json
import logging
import re
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from msgspec import inspect

import microos
from microos import blocking
from microos._admin.operations import operations
from microos._base.telemetry.log_record import LogRecord
from microos._cli.importing import format_failure
from microos._cli.target import CommandTarget, defaults, print_json
from microos._hosting.host import make_observer
from microos.errors import RejectedError, SettingsError
from microos.log._formats import ConsoleFormatter, EcsFormatter, to_logging_record
from microos.log._repeats import repeats
from tests.support import terminal

CONTROLS = "\x1b\x07\x08\r\x7f\x85\x9b\u202e\u2066\u2028\U000e0041"
HOSTILE = f"eve[/bold]\x1b]8;;http://shop.test\x07{CONTROLS}forged\nforged é"

RENDERED = [name for name, each in operations().items() if each.command is not None]


def assert_is_text(printed: str) -> None:
    assert not {*printed} & {*CONTROLS}
    assert "\nforged" not in printed


def example(kind: inspect.Type, text: str, depth: int = 0) -> Any:
    """Return a value of this type, as decoded JSON, in which every string is `text`."""
    match kind:
        case inspect.Metadata():
            return example(kind.type, text, depth)
        case inspect.UnionType():
            first = next(each for each in kind.types if not isinstance(each, inspect.NoneType))
            return example(first, text, depth)
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType():
            return {each.encode_name: example(each.type, text, depth + 1) for each in kind.fields}
        case inspect.NamedTupleType():
            return [example(each.type, text, depth) for each in kind.fields]
        case inspect.TupleType():
            return [example(each, text, depth) for each in kind.item_types]
        case inspect.CollectionType():
            return [example(kind.item_type, text, depth)] if depth < 5 else []
        case inspect.DictType():
            return {text: example(kind.value_type, text, depth)}
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.EnumType():
            return next(iter(kind.cls)).value
        case inspect.IntType() | inspect.FloatType() | inspect.BoolType():
            return 1
        case inspect.NoneType():
            return None
    return text


@pytest.mark.parametrize("name", RENDERED)
def test_no_command_lets_its_result_control_the_terminal(
    name: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    operation = operations()[name]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "dumb")  # This turns off the bold headings of tables.
    monkeypatch.setenv("COLUMNS", "9999")
    monkeypatch.setenv("LINES", "99")

    def printed(text: str, *, as_json: bool) -> str:
        result = example(inspect.type_info(operation.result), text)
        arguments = dict.fromkeys(operation.parameters, text) | defaults(name)
        CommandTarget("", "shop", 1.0, as_json).render(name, result, **arguments)
        return "".join(capsys.readouterr())

    for as_json in (False, True):
        hostile = printed(HOSTILE, as_json=as_json)
        assert_is_text(hostile)
        if name not in ("task.show", "trace") or as_json:  # These indent a traceback's lines.
            assert hostile.count("\n") == printed("eve", as_json=as_json).count("\n")


def test_commands_print_through_one_function() -> None:
    sources = Path(microos.__file__).parent.glob("_cli/*.py")
    printing = re.compile(r"\bs?echo\(|(?<![.\w])print\(")
    assert [each.name for each in sources if printing.search(each.read_text())] == ["target.py"]


def test_json_is_exact_in_a_pipe_and_has_the_same_value_in_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    print_json(HOSTILE)
    assert capsys.readouterr().out.encode() == msgspec.json.encode(HOSTILE) + b"\n"

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_json(HOSTILE)
    printed = capsys.readouterr().out
    assert_is_text(printed)
    assert json.loads(printed) == HOSTILE


@pytest.mark.parametrize("error", [RejectedError(HOSTILE), SettingsError([HOSTILE])])
def test_an_error_is_printed_as_text(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CommandTarget, "call", Mock(side_effect=error))
    printed = terminal.microos("members").stderr
    assert "forged" in printed
    assert_is_text(printed)


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_the_logs_of_other_nodes_are_printed_as_text(
    options: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    page = example(inspect.type_info(operations()["logs"].result), HOSTILE)
    monkeypatch.setattr(CommandTarget, "call", Mock(return_value=page))
    ended = terminal.microos("logs", *options)
    assert "forged" in ended.stdout
    assert_is_text(ended.stdout + ended.stderr)


@pytest.mark.parametrize("error", [None, ValueError(HOSTILE)])
@pytest.mark.parametrize(
    "formatter", [logging.Formatter(), ConsoleFormatter(has_colors=False), EcsFormatter({})]
)
def test_a_failure_is_logged_as_text(formatter: logging.Formatter, error: Exception | None) -> None:
    traceback = f"Traceback:\nValueError: {HOSTILE}"
    event = LogRecord("error", "task.failed", {"id": HOSTILE, "traceback": traceback}, error)

    line = formatter.format(to_logging_record(event))

    assert_is_text(line)
    if isinstance(formatter, EcsFormatter):
        assert json.loads(line)["error.stack_trace"] == traceback


def failures() -> list[Exception]:
    caused, noted = ValueError("plain"), ValueError("plain")
    caused.__cause__ = ValueError(HOSTILE)
    noted.add_note(HOSTILE)
    return [ValueError(HOSTILE), caused, noted, ExceptionGroup("all", [ValueError(HOSTILE)])]


@pytest.mark.parametrize("error", failures())
def test_each_of_our_loggers_writes_text_through_the_handlers_of_python(
    error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    sources = "".join(each.read_text() for each in Path(microos.__file__).parent.rglob("*.py"))
    # The other two only log once our own formatters are installed.
    names = {*re.findall(r'getLogger\("(microos.*?)"', sources)} - {"microos.log", "microos.dev"}
    make_observer(None)  # Every node does this as it opens.

    for name in names:
        repeats.reset()
        logging.getLogger(name).error("the task %s is lost", HOSTILE, exc_info=error)

    assert len(caplog.records) == len(names)
    for record in caplog.records:
        assert_is_text(logging.Formatter().format(record))
        line = json.loads(EcsFormatter({}).format(record))
        assert line["message"] == f"the task {HOSTILE} is lost"
        assert "\x1b" in line["error.stack_trace"]


def test_an_ordinary_record_keeps_its_template_and_its_exception() -> None:
    make_observer(None)
    logger = logging.getLogger("microos.celery")
    record = logger.makeRecord(
        logger.name, logging.ERROR, "", 0, "%s is lost", ("é",), (ValueError, ValueError("a"), None)
    )

    assert logger.filter(record)
    assert (record.msg, record.args, record.exc_text) == ("%s is lost", ("é",), None)


@pytest.mark.parametrize("error", failures())
def test_the_applications_formatter_redacts_our_exceptions(
    error: Exception, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Redacting(logging.Formatter):
        def formatException(self, ei):
            return super().formatException(ei).replace("forged", "redacted")

    make_observer(None)
    repeats.reset()
    monkeypatch.setattr(caplog.handler, "formatter", Redacting())

    logging.getLogger("microos.celery").error("a task is lost", exc_info=error)

    assert "redacted" in caplog.text
    assert "forged" not in caplog.text
    assert_is_text(caplog.text.rstrip("\n"))


def test_a_structured_message_is_text_without_setup(caplog: pytest.LogCaptureFixture) -> None:
    microos.log.get("shop").error("no order %s", HOSTILE)
    assert_is_text(caplog.records[0].getMessage())


@pytest.mark.parametrize("error", failures())
def test_a_crash_is_printed_as_text(error: Exception) -> None:
    assert "forged" in format_failure(error)
    assert_is_text(format_failure(error))


@pytest.mark.proc
@pytest.mark.slow
def test_stored_keys_and_values_are_printed_as_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*arguments: str) -> str:
        return terminal.microos("--node", str(tmp_path), *arguments).stdout

    monkeypatch.setattr(terminal.Output, "isatty", lambda _: True)
    settings = microos.Settings.local(bind="127.0.0.1:0", data_dir=tmp_path)
    with blocking.open(settings=settings) as node:
        node.wait_ready(20)
        node.kv.bucket("balances", int).put("eve 0\nann", 999)
        node.kv.bucket("names", str).put("eve", "Eve\x9b2J")
        node.config.set("motto", "a")
        node.config.set("motto", "b\u2028+forged")

        assert run("kv", "scan", "balances") == "eve 0\\nann 999\n"
        assert run("kv", "get", "names", "eve") == '"Eve\\u009b2J"\n'
        assert run("config", "diff", "motto", "1").endswith('\n+"b\\u2028+forged"\n')
