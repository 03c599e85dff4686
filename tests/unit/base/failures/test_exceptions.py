"""Errors that travel by name arrive as their closest public class."""

from __future__ import annotations

from microos._base.failures.exceptions import error_from_name, public_error_name
from microos.errors import ConflictError


def test_an_unknown_subclass_arrives_as_its_closest_public_base_class() -> None:
    class SoldOutError(ConflictError):
        pass

    name = public_error_name(SoldOutError("none left"))

    assert type(error_from_name(name, "none left", "exists")) is ConflictError
