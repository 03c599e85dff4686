"""When gunicorn changes the internals on which we rely, we say so."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from microos._hosting.servers import detection, gunicorn, hooks


def gunicorn_function(module: str, name: str, variable: str) -> Any:
    """Return a function that seems to be gunicorn's, has one variable, and calls its argument."""
    namespace = {"__name__": f"gunicorn.{module}"}
    exec(f"def {name}(call, {variable}=None): call()", namespace)
    return namespace[name]


@pytest.mark.parametrize(("name", "variable"), [("spawn_worker", "child"), ("fork", "worker")])
@pytest.mark.parametrize(
    "application",
    [
        detection.current_server,
        partial(hooks.call_in_worker, print),
        partial(hooks.call_when_worker_has_loaded, print),
        partial(gunicorn.call_when_worker_exits, print),
    ],
)
def test_worker_fails_to_boot_if_gunicorn_has_moved_it(
    name: str, variable: str, application: Callable[[], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(detection, "_servers", {})
    fork = gunicorn_function("arbiter", name, variable)
    boot = gunicorn_function("workers.base", "init_process", "self")

    with pytest.raises(RuntimeError, match=r"gunicorn.*spawn_worker.*upgrade microos"):
        fork(partial(boot, application))
