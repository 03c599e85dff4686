"""Which changes to the files keep a task process from importing them."""

import sys
from importlib import import_module
from pathlib import Path

import pytest

from microos.task._functions.loaded_code import (
    CodeChanged,
    loaded_code,
    only_importing,
    remember_code,
)

NAME = "released_module"


def test_only_other_contents_count_when_a_release_is_switched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    current = tmp_path / "current"

    def release(name: str, text: str) -> None:
        (tmp_path / name).mkdir()
        (tmp_path / name / f"{NAME}.py").write_text(text)
        current.unlink(missing_ok=True)
        current.symlink_to(name)
        sys.modules.pop(NAME, None)

    release("first", "VALUE = 1")
    monkeypatch.syspath_prepend(current)
    import_module(NAME)
    remember_code()
    code = {NAME: loaded_code()[NAME]}

    release("same", "VALUE = 1")
    with only_importing(code):
        assert import_module(NAME).VALUE == 1

    release("other", "raise AssertionError('the new code has run')")
    with pytest.raises(CodeChanged, match=NAME), only_importing(code):
        import_module(NAME)
