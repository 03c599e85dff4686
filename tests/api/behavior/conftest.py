"""The `app` fixture runs a test with every front end and role (see `tests/support/app.py`)."""

from functools import wraps
from typing import Any

import pytest

from tests.api.behavior.combinations import QUICK, combinations_for
from tests.support.app import App, make_app, run


@pytest.fixture
def app(request: pytest.FixtureRequest, short_delays: None) -> App:
    return make_app(*request.param)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize `app`, with every combination if `SCALE` is set."""
    if "app" not in metafunc.fixturenames:
        return
    marker = metafunc.definition.get_closest_marker("app")
    options = dict(marker.kwargs) if marker else {}
    if metafunc.config.getoption("scale") > 1:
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
