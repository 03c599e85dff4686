"""Shell completion of names."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import click
import pytest

from microos._cli import completion
from microos._cli.completion import Complete
from microos.sync._messages import LEADERS


def suggestions(monkeypatch: pytest.MonkeyPatch, complete: Complete, response: Any) -> list[str]:
    """Return the shell's suggestions, given this response from the node."""
    node = SimpleNamespace(
        client=lambda: nullcontext(SimpleNamespace(call=lambda operation: response))
    )
    monkeypatch.setattr(completion, "CommandTarget", lambda *_, **__: node)
    return complete(click.Context(click.Command("get")), click.Argument(["name"]), "")


def test_locks_and_elections_are_suggested_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    owners = [
        {"namespace": "default", "name": "nightly"},
        {"namespace": LEADERS, "name": "scheduler"},
    ]

    assert suggestions(monkeypatch, completion.locks, owners) == ["nightly"]
    assert suggestions(monkeypatch, completion.leaders, owners) == ["scheduler"]


def test_no_suggestion_is_a_shell_command_or_an_option(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names = ["carts", "käse/1.2@a-b", "a b", "a\n", "$(reboot)", "`reboot`", "a;reboot", "--node=x"]

    assert suggestions(monkeypatch, completion.buckets, names) == ["carts", "käse/1.2@a-b"]
