import sys
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos import errors
from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Address
from microos.errors import (
    LimitError,
    MicroosError,
    OverloadedError,
    RejectedError,
    RemoteError,
    SettingsError,
)
from microos.router._calls.error_classes import capture, restore
from microos.rpc.failure import error_to_frame, frame_to_error, load_of
from microos.rpc.messages import (
    CAUSES_MAX,
    FACT_BYTES,
    ErrorSubclass,
    FailureFrame,
    LoadReport,
    decode_frame,
)


def sent_and_decoded(error: MicroosError) -> MicroosError:
    capture(error)
    frame = decode_frame(encode(error_to_frame(7, error, LoadReport(1, 2))))
    assert isinstance(frame, FailureFrame)
    assert (frame.id, frame.load) == (7, LoadReport(1, 2))
    return restore(frame_to_error(frame))


def test_an_error_arrives_as_its_class_with_reason_message_and_facts() -> None:
    facts: dict[str, Any] = {
        "text": "é",
        "whole": 3,
        "broken": 0.5,
        "yes": True,
        "none": None,
        "raw": b"\xff",
    }

    arrived = sent_and_decoded(LimitError("too much", reason="quota", **facts))

    assert type(arrived) is LimitError
    assert (str(arrived), arrived.reason, arrived.facts) == ("too much", "quota", facts)


def test_a_remote_error_keeps_type_id_and_traceback() -> None:
    facts = {"type": "KeyError", "id": "4f1c", "traceback": "Traceback…\n" * 99}

    assert sent_and_decoded(RemoteError("'x'", **facts)).facts == facts


def test_an_error_whose_str_raises_is_sent_by_its_class_name() -> None:
    class Odd(RejectedError):
        def __str__(self) -> str:
            raise ValueError("no text")

    class Secret:
        def __repr__(self) -> str:
            raise ValueError("no text")

    arrived = sent_and_decoded(Odd("", reason="quota", owner=Secret()))

    assert type(arrived) is Odd
    assert (arrived.reason, arrived.facts) == ("quota", {"owner": "Secret"})
    assert error_to_frame(1, arrived, None).message == "Odd"


def test_retry_after_is_kept_as_a_fact() -> None:
    assert sent_and_decoded(OverloadedError("slow down", retry_after=0.25)).facts == {
        "retry_after": 0.25
    }
    assert sent_and_decoded(OverloadedError("slow down")).facts == {}
    assert sent_and_decoded(OverloadedError("slow down", retry_after=float("inf"))).facts == {}
    assert sent_and_decoded(OverloadedError("slow down", retry_after="soon")).facts == {}


class EmptyShelf(RejectedError):
    """An application-defined error."""


def test_an_application_subclass_arrives_as_itself() -> None:
    assert type(sent_and_decoded(EmptyShelf("none left", reason="stock"))) is EmptyShelf


def naming(*names: str) -> FailureFrame:
    subclass = ErrorSubclass(
        list(names), {"shelf": b"u\x07", "_load": b"u\x01", "add_note": b"u\x01"}, shown={}
    )
    return FailureFrame(1, None, "RejectedError", "stock", "none left", subclass=subclass)


def test_a_class_that_is_not_imported_arrives_as_its_nearest_base_and_is_forwarded() -> None:
    sent = naming("Discontinued", "EmptyShelf")

    arrived = restore(frame_to_error(sent))

    assert (arrived.error_name, arrived.error_fields) == ("Discontinued", {"shelf": 7})
    assert type(arrived) is EmptyShelf
    assert (str(arrived), vars(arrived)["shelf"], load_of(arrived)) == ("none left", 7, None)
    assert callable(arrived.add_note)
    capture(arrived)
    assert error_to_frame(1, arrived, None).subclass == sent.subclass


@pytest.mark.parametrize("name", ["this:Zen", "SystemExit", "UnavailableError"])
def test_a_peer_cannot_choose_an_unrelated_class(name: str) -> None:
    assert type(restore(frame_to_error(naming(name)))) is RejectedError
    assert "this" not in sys.modules


def test_a_long_chain_of_large_causes_fits_into_a_frame_and_keeps_its_root() -> None:
    error: MicroosError = EmptyShelf("none left")
    vars(error).update(small=1, huge="x" * 99_999)
    for _ in range(3 * CAUSES_MAX):
        cause, error = error, RemoteError("é" * 9999, traceback="x" * 99_999, id="x" * 3000)
        error.__cause__ = cause

    *outer, root = errors._causes(sent_and_decoded(error))

    assert len(encode(error_to_frame(1, error, None))) <= limits.RPC_FRAME_MAX
    assert len(outer) == CAUSES_MAX
    assert (type(root), vars(root)["small"]) == (EmptyShelf, 1)
    assert "'huge' was not transmitted" in root.__notes__[0]


def test_an_unknown_class_arrives_as_microos_error() -> None:
    arrived = frame_to_error(FailureFrame(1, None, "NewerError", "new", "what we do not know yet"))

    assert type(arrived) is MicroosError
    assert arrived.reason == "new"


def test_facts_of_unsupported_types_arrive_as_strings() -> None:
    facts: dict[str, Any] = {"address": Address("h", 1), "huge": 2**64, "many": (1, 2)}

    assert sent_and_decoded(MicroosError("x", **facts)).facts == {
        "address": "h:1",
        "huge": str(2**64),
        "many": "(1, 2)",
    }
    assert "two" in str(sent_and_decoded(SettingsError(["one", "two"])).facts["errors"])


def test_long_strings_are_truncated_and_excess_facts_dropped() -> None:
    many: dict[str, Any] = {f"f{n}": n for n in range(99)}
    error = MicroosError("é" * 9999, traceback="x" * 99_999, **many)

    arrived = sent_and_decoded(error)

    assert str(arrived) == "é" * 2048
    assert arrived.facts["traceback"] == "x" * FACT_BYTES
    assert arrived.facts["f0"] == 0
    assert len(arrived.facts) == 32


anything = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.binary(max_size=99)
    | st.text(st.characters(), max_size=99)  # surrogates included
    | st.lists(st.integers())
    | st.integers(0, 99_999).map(lambda size: "é" * size)
)
KINDS = [kind for kind in vars(errors).values() if isinstance(kind, type)]
MICROOS_ERRORS = [
    k for k in KINDS if issubclass(k, MicroosError) and not issubclass(k, SettingsError)
]


@pytest.mark.slow
@settings(max_examples=80)
@given(
    kind=st.sampled_from(MICROOS_ERRORS),
    message=st.text(st.characters()),
    reason=st.text(st.characters()),
    facts=st.dictionaries(st.text(st.characters(), max_size=99), anything, max_size=40),
)
def test_any_error_fits_into_one_frame(
    kind: type[MicroosError], message: str, reason: str, facts: dict[str, object]
) -> None:
    error = kind(message, reason=reason)
    error.facts.update(facts)

    packed = encode(error_to_frame(1, error, None))

    assert len(packed) <= limits.RPC_FRAME_MAX
    frame = decode_frame(packed)
    assert isinstance(frame, FailureFrame)
    assert type(frame_to_error(frame)) is kind
