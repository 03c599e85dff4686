"""The `app` fixture, which runs a test with every front end and in every role (see `app.py`)."""

from __future__ import annotations

from functools import wraps
from inspect import getsource
from typing import Any
from zlib import crc32

import pytest

from tests.behavior.app import App, make_app, run

FRONT_ENDS = ("asyncio", "threads", "trio")

ROLE_MEETS_FRONT_END = {"test_data_path", "test_kv", "test_lifespan", "test_near_cache"}
"""The modules about code that depends on both: a member's data path to its own replicas, and the
order in which a node starts and stops.
"""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test of `app` as a client with every front end, and as a member with at least one."""
    if "app" not in metafunc.fixturenames:
        return
    member_front_ends = front_ends_for_member(metafunc)
    cases = [
        pytest.param(
            (front_end, role),
            id=f"{front_end}-{role}",
            marks=() if (front_end, role) == ("asyncio", "client") else pytest.mark.matrix,
        )
        for front_end in FRONT_ENDS
        for role in ("client", "member")
        if role == "client" or front_end in member_front_ends
    ]
    metafunc.parametrize("app", cases, indirect=True)


def front_ends_for_member(metafunc: pytest.Metafunc) -> tuple[str, ...]:
    """Return the front ends with which a test runs as a member.

    A front end only carries operations to the node's thread, and the role only matters beyond that
    point. One front end is therefore enough for most tests, and it varies from test to test.
    """
    test = metafunc.function
    if (
        metafunc.config.getoption("scale") > 1
        or metafunc.definition.path.stem in ROLE_MEETS_FRONT_END
        or "app.front_end" in getsource(test)  # It might skip the chosen one.
    ):
        return FRONT_ENDS
    return (FRONT_ENDS[crc32(test.__name__.encode()) % len(FRONT_ENDS)],)


@pytest.fixture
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
