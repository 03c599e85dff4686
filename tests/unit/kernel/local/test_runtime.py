"""Exceptions from an application's `observe=` callback don't affect the node."""

import logging

import pytest

import microos
from microos.settings import Settings


async def test_errors_of_an_observer_are_counted_and_do_not_stop_the_node(
    caplog: pytest.LogCaptureFixture,
) -> None:
    seen: list[str] = []

    def observe(source: str, diagnostic: object) -> None:
        seen.append(type(diagnostic).__name__)
        raise AssertionError("a mistake of the user")

    async with microos.open(settings=Settings.local(), observe=observe) as node:
        await node.wait_ready(30.0)
        assert node.statistics().counters["observe.failures"] == len(seen) > 1

    (record,) = caplog.records
    assert (record.name, record.levelname) == ("microos", "ERROR")
    assert record.exc_info is not None


async def test_without_an_observer_events_go_to_standard_logging(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "microos")

    async with microos.open(settings=Settings.local()) as node:
        await node.wait_ready(30.0)

    assert "node.ready" in caplog.messages
