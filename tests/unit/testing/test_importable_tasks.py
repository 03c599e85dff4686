"""Test clusters run `def` tasks in threads, but hold them to the rules for child processes."""

from typing import Any
from unittest.mock import Mock

import pytest

from microos import Service, Settings, SettingsError, blocking, testing

mailer = Service("mailer")


@mailer.task
def send() -> None: ...


def test_a_closure_is_rejected_unless_production_uses_threads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reports = Service("reports")

    @reports.task
    def export() -> int:
        return 7

    with pytest.raises(SettingsError, match="inside another function"), testing.nodes(1, reports):
        pass
    with testing.nodes(1, reports, settings=Settings.local(task={"executor": "thread"})) as (node,):
        assert node.tasks.enqueue(export).result(timeout=60.0) == 7

    with testing.nodes(1) as cluster:
        for name, value in cluster.environment.items():
            monkeypatch.setenv(name, value)
        with pytest.raises(SettingsError, match="inside another function"), blocking.open(reports):
            pass


@pytest.mark.parametrize("double", [Mock(), lambda: None], ids=["mock", "function"])
def test_a_task_may_be_patched(double: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    original = send
    monkeypatch.setitem(globals(), "send", double)

    with testing.nodes(1, mailer) as (node,):
        assert node.tasks.enqueue(original).result(timeout=60.0) is None
