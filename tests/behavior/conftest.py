"""The `app` fixture, which runs a test with every front end and in every role (see `app.py`)."""

from __future__ import annotations

from functools import wraps
from typing import Any

import pytest

from tests.behavior.app import App, make_app, run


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
def app(request: pytest.FixtureRequest, short_delays: None) -> App:
    return make_app(*request.param)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Make a test of `app` synchronous, because pytest-trio would claim any `async def` test."""
    if isinstance(item, pytest.Function) and "app" in item.fixturenames:
        test = item.obj

        @wraps(test)
        def run_test(**fixtures: Any) -> None:
            run(test, **fixtures)

        item.obj = run_test
