"""Invalid usage of `microos` exits with code 2, and valid usage works with older nodes."""

import io
import os
import sys
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from microos._cli.commands import run
from microos._cli.daemon import main
from microos._cli.derived import parse_json


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["fly"], "No such command 'fly'"),
        (["members", "--node", "here"], "'--node': expected HOST:PORT, got (not shown)"),
        (["members", "--timeout", "nan"], "'--timeout': expected a duration such as"),
        (["members", "--timeout", "soon"], "500ms, 5m or 1h, got (not shown)"),
        (["lock", "", "--", "true"], "'NAME': the value must not be empty"),
        (
            ["lock", "a", "--ttl", "-1", "--", "true"],
            "'--ttl': expected more than 0s, got (not shown)",
        ),
        (["lock", "a", "--wait", "nan", "--", "true"], "'--wait': expected a duration"),
        (["kv", "get", "", "k"], "'BUCKET': the value must not be empty"),
        (["kv", "get", "b", ""], "'KEY': the value must not be empty"),
        (["kv", "put", "b", "k", "1", "--ttl", "nan"], "'--ttl': expected a duration"),
        (["kv", "put", "b", "k", "1", "--if-absent", "--if-version", "3"], "mutually exclusive"),
        (["kv", "delete", "b", "k", "--if-version", "3", "--one"], "remove --one"),
        (["config", "get", "a..b"], "'PATH': expected dot-separated names, got (not shown)"),
        (["call", "shop"], "'SERVICE.FUNCTION': expected SERVICE.FUNCTION, got (not shown)"),
        (["services", ""], "the value must not be empty"),
        (["ring", "force-remove", "n3"], "will be permanently lost; pass --yes to confirm"),
    ],
)
def test_invalid_usage_exits_with_2_and_names_the_argument(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(arguments) == 2

    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        (["config", "set", "greeting"], "VALUE"),
        (["kv", "put", "b", "k"], "VALUE"),
        (["call", "orders.greet", "1"], "ARGUMENT 2"),
    ],
)
@pytest.mark.parametrize("value", ["tulip-7", '{"a": 1', "NaN", "x" * 1000])
def test_a_value_that_is_not_json_is_rejected_without_being_quoted(
    arguments: list[str], name: str, value: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run([*arguments, value]) == 2

    error = capsys.readouterr().err
    assert f"{name} is not valid JSON" in error
    assert "add --text" in error
    assert value[:7] not in error
    assert len(error) < 400


@pytest.mark.parametrize(("text", "value"), [(False, {"a": 1}), (True, '{"a": 1}')])
def test_a_dash_stands_for_standard_input(
    text: bool, value: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b'{"a": 1}\n')))

    assert parse_json("VALUE", "-", text=text) == value


def test_a_backup_that_cannot_be_written_names_its_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "missing" / "monday"

    assert run(["backup", str(file)]) == 1

    assert f"cannot write {file}: No such file" in capsys.readouterr().err


def test_an_incomplete_backup_is_saved_but_fails(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    client = MagicMock()
    stream = client.return_value.__enter__.return_value.stream.return_value
    stream.__enter__.return_value = [b"the rest", {"omissions": [], "lacks": ["the events"]}]
    monkeypatch.setattr("microos._cli.target.CommandTarget.client", client)

    assert run(["backup", str(tmp_path / "monday")]) == 5

    assert (tmp_path / "monday").read_bytes() == b"the rest"
    assert "lacks the events" in capsys.readouterr().err

    (tmp_path / "tuesday").write_bytes(b"whole")
    assert run(["backup", str(tmp_path / "tuesday")]) == 5

    assert (tmp_path / "tuesday").read_bytes() == b"whole"
    assert (tmp_path / "tuesday.incomplete").read_bytes() == b"the rest"
    assert "tuesday.incomplete" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("answer", "options", "code", "previews"),
    [
        (None, [], 2, [True]),
        ("n", [], 1, [True]),
        ("y", [], 0, [True, False]),
        (None, ["--yes"], 0, [False]),
    ],
)
def test_a_restore_says_what_the_file_lacks_before_it_is_confirmed(
    answer: str | None,
    options: list[str],
    code: int,
    previews: list[bool],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = MagicMock()
    upload = client.return_value.__enter__.return_value.upload
    upload.return_value = {"notices": ["the backup lacks the events"]}
    monkeypatch.setattr("microos._cli.target.CommandTarget.client", client)
    stdin = io.StringIO(f"{answer}\n")
    monkeypatch.setattr(stdin, "isatty", lambda: answer is not None)
    monkeypatch.setattr(sys, "stdin", stdin)
    (tmp_path / "monday").write_bytes(b"backup")

    assert run(["restore", str(tmp_path / "monday"), *options]) == code

    assert [call.kwargs["is_preview"] for call in upload.call_args_list] == previews
    assert ("lacks the events" in capsys.readouterr().err) is not bool(options)


def test_a_backup_refuses_to_replace_a_pipe_or_a_link(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    link = tmp_path / "latest"
    link.symlink_to("monday")

    for name in (str(pipe), str(link), "-"):
        assert run(["backup", name]) == 2
        assert "needs a regular file" in capsys.readouterr().err
    assert pipe.is_fifo()
    assert link.is_symlink()


@pytest.mark.parametrize("service", ["", "=1.2", "x" * 129])
def test_an_invalid_service_name_stops_the_node_before_it_starts(
    service: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--service", service])

    assert caught.value.code == 2
    assert "a name of 1 to 128 characters" in capsys.readouterr().err


def test_binding_to_a_host_name_is_rejected_with_the_address_to_use(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--bind", "localhost:0"])

    assert caught.value.code == 2
    assert capsys.readouterr().err == (
        "microos-node: bind: expected an IP address, got the hostname (not shown); "
        "use 127.0.0.1:0\n"
    )
