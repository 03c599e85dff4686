"""Table rendering of responses."""

import sys

import pytest

from microos._cli.tables import print_table
from microos._cli.target import CommandTarget


def test_names_of_other_nodes_cannot_inject_terminal_escapes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    name = "x\x1b]0;owned\x07\x1b[2J\x9b31m\r"

    print_table(["NAME", "LABELS"], [[name, {"zone": name}]])
    CommandTarget("", "shop", 1.0, as_json=False).show({}, f"{name} has left", "the cluster")

    printed = capsys.readouterr().out
    assert printed.count(r"x\x1b]0;owned\x07\x1b[2J\u009b31m\r") == 3
    assert printed.endswith("has left\nthe cluster\n")
    assert not {*printed} & {*"\x1b\x07\x9b\r"}


@pytest.mark.parametrize(
    ("is_terminal", "columns", "digits"), [(True, 60, 8), (True, 100, 32), (False, 60, 32)]
)
def test_node_ids_are_abbreviated_only_to_fit_a_terminal(
    is_terminal: bool,
    columns: int,
    digits: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("TERM", "xterm")

    print_table(["NAME", "NODE"], [["a" * 32, "f" * 32]])

    _, row = capsys.readouterr().out.splitlines()
    assert row.split() == ["a" * 32, "f" * digits]
