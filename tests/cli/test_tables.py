"""Table rendering of responses."""

from __future__ import annotations

import pytest

from microos._cli.tables import print_table
from microos._cli.target import CommandTarget


def test_names_of_other_nodes_cannot_inject_terminal_escapes(
    capsys: pytest.CaptureFixture[str],
) -> None:
    name = "x\x1b]0;owned\x07\x1b[2J\x9b31m\r"

    print_table(["NAME", "LABELS"], [[name, {"zone": name}]])
    CommandTarget("", "shop", 1.0, as_json=False).show({}, f"{name} has left\nthe cluster")

    printed = capsys.readouterr().out
    assert printed.count(r"x\x1b]0;owned\x07\x1b[2J\x9b31m\r") == 3
    assert printed.endswith("has left\nthe cluster\n")
    assert not {*printed} & {*"\x1b\x07\x9b\r"}
