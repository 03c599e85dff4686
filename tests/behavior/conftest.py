"""The `app` fixture, which runs a test with every front end and in every role (see `app.py`)."""

from __future__ import annotations

from functools import wraps
from typing import Any

import pytest

from tests.behavior.app import PATIENCE, App, make_app, run


@pytest.fixture(
    params=[
        pytest.param(
            (front_end, role),
            id=f"{front_end}-{role}",
            marks=() if (front_end, role) == ("asyncio", "client") else pytest.mark.matrix,
        )
        for front_end in ("asyncio", "threads", "trio")
        for role in ("client", "member")
    ]
)
def app(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> App:
    # These delays batch the rebalancing of large stores. They would add a second to each join and
    # each departure of a member.
    monkeypatch.setattr("microos.kv._driver.REPORT_GAP", 0.02)
    monkeypatch.setattr("microos.ring.planner.SETTLE_GAP", 0.02)
    # `open` stops waiting for the cluster after two seconds, which a busy machine can exceed.
    monkeypatch.setattr("microos._node.open.CONNECT_TIMEOUT", PATIENCE)
    return make_app(*request.param)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Make a test of `app` synchronous, because pytest-trio would claim any `async def` test."""
    if isinstance(item, pytest.Function) and "app" in item.fixturenames:
        test = item.obj

        @wraps(test)
        def run_test(**fixtures: Any) -> None:
            run(test, **fixtures)

        item.obj = run_test
