"""No error quotes a secret that was given in the wrong place or in the wrong form."""

import io
import logging
import traceback
from collections.abc import Callable

import pytest

import microos
from microos._base.python.arguments import require_str
from microos._cli import daemon, dev, recover, run
from microos._cli.commands import run as run_command
from microos._kernel.net.http_client import parse_url
from microos.db._backends.address import parse_address
from microos.integrations._frameworks import public_response
from microos.log._escaping import escape_own_logs

SECRET = "tulip-7"


@pytest.mark.parametrize(
    "line",
    [
        "config set db.password - --secret",
        f"config set db.password {SECRET} --secret",
        f"config set db.password my {SECRET} --text",
        f"token issue ann {SECRET}",
        f"status --node redis://:{SECRET}@cache",
        f"status --node {SECRET}",
        f"status --timeout {SECRET}",
        f"config set a 1 --if-version={SECRET}",
        f"status --timeout redis://:{SECRET}@cache",
    ],
)
def test_a_command_does_not_quote_its_input(
    line: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{SECRET}\n".encode())))

    assert run_command(line.split()) == 2

    assert SECRET not in "".join(capsys.readouterr())


@pytest.mark.parametrize("parser", [daemon.parser, dev.parser, recover.parser, run.parser])
@pytest.mark.parametrize("option", [f"--secret {SECRET}", f"--password={SECRET}"])
def test_a_misspelled_option_is_named_without_its_value(
    parser: Callable[[], object], option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parser().parse_args(["shop:app", *option.split()])  # type: ignore[attr-defined]

    assert SECRET not in capsys.readouterr().err


@pytest.mark.parametrize("option", ["--preset", "--workers", "--front-end", "--http"])
def test_an_invalid_option_is_named_without_its_value(
    option: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        run.parser().parse_args(["shop:app", option, f"{SECRET}:x"])

    error = capsys.readouterr().err.splitlines()[-1]
    assert option in error
    assert SECRET not in error


@pytest.mark.parametrize(
    "attempt",
    [
        lambda: microos.Settings.load(seeds=[f"redis://:{SECRET}@cache"]),
        lambda: microos.Settings.load(bind=f"postgresql://ann:a/{SECRET}@db/shop"),
        lambda: microos.Settings.local(auth=SECRET),
        lambda: microos.Settings(rpc={"timeout": f"http://x.io?token={SECRET}"}),
        lambda: microos.Settings.load(raft={"voters": f"it's {SECRET}"}),
        lambda: microos.Settings.load(raft={"voters": ["a;b", SECRET.encode()]}),
        lambda: microos.Settings.load(raft={"voters": SECRET * 1000}),
        lambda: microos.Settings.load(preset=SECRET),
        lambda: microos.Settings.load(seeds=[SECRET]),
        lambda: microos.Settings.load(bind=f"{SECRET}:7946"),
        lambda: parse_url(f"https://ann:{SECRET}/a@us.example"),
        lambda: parse_url(f"ftp://us.example/?key={SECRET}"),
        lambda: parse_address(f"cassandra://ann:[{SECRET}]@db/shop", 9042, "cassandra+tls"),
        lambda: require_str("password", SECRET.encode()),
    ],
)
def test_a_traceback_does_not_quote_a_secret(attempt: Callable[[], object]) -> None:
    with pytest.raises((ValueError, TypeError)) as caught:
        attempt()

    assert SECRET not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("password", ["qx7", "904711", "9047.11", "qx.io:7"])
def test_a_short_or_numeric_password_is_not_quoted(
    password: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("RAFT__VOTERS", "PRESET", "CLIENT"):
        with pytest.raises(microos.SettingsError) as caught:
            microos.Settings.load(environment={f"MICROOS_{name}": password})
        assert password not in str(caught.value)
    with pytest.raises(SystemExit):
        run.parser().parse_args(["shop:app", "--workers", password])
    assert run_command(["event", "search", "--limit", password]) == 2

    assert password not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        ('"913"', "remove the quotes"),
        ("913\N{ZERO WIDTH SPACE}", "control character"),
        ("913x\r", "line endings of Windows"),
        ("913 sec", "a unit"),
        ("9,13", "a comma"),
    ],
)
def test_a_hidden_value_has_its_mistake_named(
    value: str, cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(microos.SettingsError) as caught:
        microos.Settings.load(environment={"MICROOS_RPC__TIMEOUT": value})
    assert run_command(["event", "search", "--limit", value]) == 2

    for message in (str(caught.value), capsys.readouterr().err):
        assert cause in message
        assert "13" not in message


@pytest.mark.parametrize("text", ["GET /reset/qx7 failed", "no answer from http://a/reset/qx7"])
def test_our_loggers_keep_no_short_token(text: str, caplog: pytest.LogCaptureFixture) -> None:
    escape_own_logs()

    logging.getLogger("microos.kv").warning("failed: %s", OSError(text))

    assert caplog.messages == ["failed: " + text.replace("reset/qx7", "*/*")]


def test_a_failed_request_is_logged_without_its_token(caplog: pytest.LogCaptureFixture) -> None:
    public_response(microos.UnavailableError("down"), "GET", f"/reset/{SECRET}")

    assert caplog.messages == ["GET '/*/*' failed with status 503"]
