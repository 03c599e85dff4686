"""The CLI's exit codes and error messages."""

import pytest

from microos._cli.exits import report_error
from microos.errors import (
    ConflictError,
    LeaseLostError,
    MicroosError,
    NoQuorumError,
    SettingsError,
    UncertainError,
)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NoQuorumError("a"), 3),
        (UncertainError("a"), 4),
        (ConflictError("a"), 5),
        (SettingsError(["a"]), 2),
        (LeaseLostError("a"), 1),
        (MicroosError("a"), 1),
    ],
)
def test_each_error_class_has_an_exit_code(
    error: MicroosError, code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert report_error("microos", error) == code
    assert capsys.readouterr().err == "microos: a\n"


def test_an_error_is_printed_on_one_line_and_invalid_settings_on_one_line_each(
    capsys: pytest.CaptureFixture[str],
) -> None:
    report_error("microos", MicroosError("a\nb"))
    report_error("microos", SettingsError(["c", "d"]))

    assert capsys.readouterr().err == "microos: a b\nmicroos: c\nmicroos: d\n"
