"""Errors keep their meaning when they travel by name, and when their frames are released."""

import traceback
from contextlib import suppress

from microos._base.failures.exceptions import error_from_name, public_error_name, release_frames
from microos.errors import ConflictError


def test_an_unknown_subclass_arrives_as_its_closest_public_base_class() -> None:
    class SoldOutError(ConflictError):
        pass

    name = public_error_name(SoldOutError("none left"))

    assert type(error_from_name(name, "none left", "exists")) is ConflictError


def test_a_late_release_leaves_a_shared_error_the_frame_of_its_handler() -> None:
    error = ValueError("no such row")

    def find() -> None:
        raise error

    def run_in_thread() -> None:
        with suppress(ValueError):
            find()

    def raise_in_node() -> None:
        with suppress(ValueError):
            raise error

    for _ in range(100):
        run_in_thread()
        release_frames(error)  # The thread that cleans up after the previous call is late.
        raise_in_node()
        release_frames(error)

        names = [frame.name for frame in traceback.extract_tb(error.__traceback__)]
        assert "find" in names
        assert len(names) < 50
