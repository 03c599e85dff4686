"""Trace headers, with cases from the W3C test suite for Trace Context Level 2."""

from contextvars import copy_context

import pytest
from hypothesis import given
from hypothesis import strategies as st

import microos
from microos import trace
from microos._base.telemetry.trace_context import extract_parent

ID, SPAN = "12345678901234567890123456789012", "1234567890123456"
VALID = f"00-{ID}-{SPAN}-01"


@pytest.mark.parametrize(
    "text",
    [
        VALID,
        f" \t{VALID}",
        f"{VALID} \t",
        f"cc-{ID}-{SPAN}-01",
        f"cc-{ID}-{SPAN}-01-what-the-future-will-be-like",
    ],
)
def test_a_valid_parent_is_continued(text: str) -> None:
    with microos.span("work", parent={"TraceParent": text}):
        continued = trace.headers()["traceparent"]

    assert continued[3:35] == ID
    assert continued[36:52] != SPAN
    assert continued.endswith("-01")


@pytest.mark.parametrize(
    "text",
    [
        "",
        f"{VALID},{VALID}",  # The header was sent twice.
        f"{VALID}.",
        f"{VALID}-what-the-future-will-be-like",
        f"cc-{ID}-{SPAN}-01.what-the-future-will-be-like",
        f"ff-{ID}-{SPAN}-01",
        *(f"{version}-{ID}-{SPAN}-01" for version in (".0", "0.", "000", "0000", "0")),
        *(f"00-{id}-{SPAN}-01" for id in ("0" * 32, f".{ID[1:]}", f"{ID[:-1]}.", f"{ID}3", ID[1:])),
        *(f"00-{ID}-{id}-01" for id in ("0" * 16, f".{SPAN[1:]}", f"{SPAN}7", SPAN[1:])),
        *(f"00-{ID}-{SPAN}-{flags}" for flags in (".0", "0.", "001", "1")),
        VALID.replace("1", "A"),
    ],
)
def test_an_invalid_parent_starts_a_new_trace(text: str) -> None:
    headers = {"traceparent": text, "tracestate": "foo=1"}
    with microos.span("work", parent=headers):
        continued = trace.headers()

    assert len(continued["traceparent"]) == len(VALID)
    assert continued["traceparent"][3:35] not in text
    assert "tracestate" not in continued
    assert headers == {"traceparent": text, "tracestate": "foo=1"}


ALLOWED = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) not in ",=")
KEY = "abcdefghijklmnopqrstuvwxyz0123456789_-*/"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("foo=1,bar=2", None),
        ("foo=1 \t , \t bar=2, \t baz=3", "foo=1,bar=2,baz=3"),
        ("foo=1,", "foo=1"),
        (",foo=1", "foo=1"),
        (f"{KEY}={ALLOWED}", None),
        (f"{KEY}@a-z0-9_-*/={ALLOWED}", None),
        (f"foo=1,{'z' * 256}=1", None),
        (f"foo=1,{'t' * 241}@{'v' * 14}=1", None),
        (",".join(f"bar{n}={n}" for n in range(32)), None),
        ("", ""),
        ("foo=1,foo=1", None),
        ("foo=1,foo=2", None),
        ("foo =1", ""),
        ("FOO=1", ""),
        ("foo.bar=1", ""),
        ("foo@=1,bar=2", None),
        ("@foo=1,bar=2", ""),
        ("foo@@bar=1,bar=2", None),
        ("foo@bar@baz=1,bar=2", None),
        (f"foo=1,{'z' * 257}=1", ""),
        (f"foo=1,{'t' * 242}@v=1", None),
        (f"foo=1,t@{'v' * 15}=1", None),
        ("foo=bar=baz", ""),
        ("foo=,bar=3", ""),
        (",".join(f"bar{n}={n}" for n in range(33)), ""),
    ],
)
def test_the_tracestate_of_other_vendors_is_propagated_if_it_is_valid(
    text: str, expected: str | None
) -> None:
    with microos.span("work", parent={"traceparent": VALID, "TRACESTATE": text, "baggage": "a=1"}):
        continued = trace.headers()

    assert continued.get("tracestate", "") == (text if expected is None else expected)
    assert continued["baggage"] == "a=1"


@pytest.mark.parametrize(
    ("text", "flags"),
    [(f"00-{ID}-{SPAN}-02", "02"), (f"00-{ID}-{SPAN}-ff", "03"), (f"cc-{ID}-{SPAN}-0a-x", "02")],
)
def test_known_flags_are_propagated_and_others_are_cleared(text: str, flags: str) -> None:
    with microos.span("work", parent={"traceparent": text}):
        continued = trace.headers()["traceparent"]

    assert (continued[:2], continued[-2:]) == ("00", flags)


def test_oversized_headers_lose_long_entries_first_and_outlive_their_request() -> None:
    long = [f"k{number}={'v' * 250}" for number in range(30)]
    state = ",".join(["a=1", *long, "z=1"])
    parent = {"traceparent": VALID, "tracestate": state, "baggage": "b=" + "1" * 5000}
    with microos.span("work", parent=parent):
        continued, background = trace.headers(), copy_context()

    assert continued["tracestate"].split(",") == ["a=1", *long[:16], "z=1"]
    assert "baggage" not in continued
    assert background.run(trace.headers)["tracestate"].split(",") == ["a=1", *long[:2], "z=1"]


@pytest.mark.parametrize(
    ("headers", "is_sampled"),
    [
        ({"b3": f"{ID}-{SPAN}-1-{SPAN}"}, True),
        ({"b3": f"{ID}-{SPAN}-d"}, True),
        ({"b3": f"{ID}-{SPAN}"}, False),
        ({"X-B3-TraceId": ID, "X-B3-SpanId": SPAN, "X-B3-Sampled": "1"}, True),
        ({"X-B3-TraceId": ID, "X-B3-SpanId": SPAN, "X-B3-Flags": "1"}, True),
        ({"X-B3-TraceId": ID, "X-B3-SpanId": SPAN, "X-B3-Sampled": "0"}, False),
    ],
)
def test_zipkin_headers_are_parsed(headers: dict[str, str], is_sampled: bool) -> None:
    with microos.span("work", parent=headers):
        continued = trace.headers()["traceparent"]

    assert continued[3:35] == ID
    assert continued.endswith("-01" if is_sampled else "-00")


@given(st.dictionaries(st.sampled_from(["traceparent", "tracestate", "b3", "baggage"]), st.text()))
def test_no_header_raises(headers: dict[str, str]) -> None:
    extract_parent(headers)
