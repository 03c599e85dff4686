"""What capturing a traceback does with the frames that it describes."""

import gc
import weakref

from microos._base.telemetry.tracebacks import capture_traceback


class Secret:
    def __repr__(self) -> str:
        return "the value of a local variable"


def test_a_captured_traceback_neither_shows_nor_keeps_local_variables() -> None:
    references = []

    def fail() -> None:
        secret = Secret()
        references.append(weakref.ref(secret))
        raise ValueError("declined")

    try:
        fail()
    except ValueError as error:
        parts = capture_traceback(error)
    gc.collect()

    assert "in fail" in "".join(parts)
    assert repr(Secret()) not in "".join(parts)
    assert references[0]() is None
