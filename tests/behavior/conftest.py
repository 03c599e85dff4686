"""The `app` fixture, which runs a test with every front end and in every role (see `app.py`)."""

from __future__ import annotations

from collections.abc import Sequence
from functools import wraps
from itertools import product
from typing import Any, get_args
from zlib import crc32

import pytest

from tests.behavior.app import App, FrontEnd, Role, make_app, run

QUICK: tuple[FrontEnd, Role] = ("asyncio", "client")
"""The combination that `make test` runs. The others carry the marker `matrix`."""


@pytest.fixture
def app(request: pytest.FixtureRequest, short_delays: None) -> App:
    return make_app(*request.param)


def combinations_for(
    test_name: str,
    front_ends: Sequence[FrontEnd] = get_args(FrontEnd),
    roles: Sequence[Role] = get_args(Role),
    exhaustive: bool = False,
) -> list[tuple[FrontEnd, Role]]:
    """Return the combinations that a test runs with. Takes the arguments of the marker `app`.

    A member costs three times as much as a client, because the ring rebalances when it joins and
    when it leaves. So unless the test is `exhaustive`, one front end runs as a member and the
    others as clients. The test's name selects that front end, which spreads the members over all
    front ends and never changes between runs.
    """
    if exhaustive or len(roles) == 1:
        return list(product(front_ends, roles))
    as_member = front_ends[crc32(test_name.encode()) % len(front_ends)]
    chosen: list[tuple[FrontEnd, Role]] = []
    for front_end in front_ends:
        if front_end != as_member or (front_end, "client") == QUICK:
            chosen.append((front_end, "client"))
        if front_end == as_member:
            chosen.append((front_end, "member"))
    return chosen


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize `app`, with every combination if the test backs a guarantee or `SCALE` is set."""
    if "app" not in metafunc.fixturenames:
        return
    marker = metafunc.definition.get_closest_marker("app")
    options = dict(marker.kwargs) if marker else {}
    backs_guarantee = metafunc.definition.get_closest_marker("guarantee") is not None
    if backs_guarantee or metafunc.config.getoption("scale") > 1:
        options["exhaustive"] = True
    parameters = [
        pytest.param(each, id="-".join(each), marks=() if each == QUICK else pytest.mark.matrix)
        for each in combinations_for(metafunc.definition.name, **options)
    ]
    metafunc.parametrize("app", parameters, indirect=True)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Make a test of `app` synchronous, because pytest-trio would claim any `async def` test."""
    if isinstance(item, pytest.Function) and "app" in item.fixturenames:
        test = item.obj

        @wraps(test)
        def run_test(**fixtures: Any) -> None:
            run(test, **fixtures)

        item.obj = run_test
