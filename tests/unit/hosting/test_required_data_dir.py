"""Tests need no data directory, unless they say that they do."""

from pathlib import Path

import pytest

import microos
from microos import blocking
from microos._base.process import test_runs
from microos._hosting.isolation import without_application

REMIND = microos.remote("shop.remind", returns=None)


@pytest.mark.slow
def test_an_explicit_requirement_applies_in_a_test() -> None:
    settings = microos.Settings.local(bind="127.0.0.1:0")

    with blocking.open(settings=settings) as node:
        assert node.tasks.enqueue(REMIND).created
    with (
        blocking.open(settings=settings.replace(kv={"require_data_dir": True})) as node,
        pytest.raises(microos.RejectedError, match="no data directory"),
    ):
        node.tasks.enqueue(REMIND)


@pytest.mark.parametrize("is_inherited", [False, True])
def test_only_the_applications_requirement_goes_with_its_directory(
    is_inherited: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = {"MICROOS_DATA_DIR": str(tmp_path)}
    if is_inherited:
        environment["MICROOS_KV__REQUIRE_DATA_DIR"] = "true"
    origin = test_runs._OWN_ORIGIN._replace(environment=environment)
    monkeypatch.setattr(test_runs, "_OWN_ORIGIN", origin)

    settings = without_application(
        microos.Settings.local(data_dir=tmp_path, kv={"require_data_dir": True})
    )

    assert settings.data_dir is None
    assert settings.kv.require_data_dir is not is_inherited
