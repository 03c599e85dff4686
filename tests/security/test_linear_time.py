"""Text from a request costs time in proportion to its length.

The work that `re` and `str` do can't be counted, so these tests compare the CPU time of one thread
for two sizes of the same input. Neither a slow machine nor a busy one changes that ratio.
"""

import ast
import gc
import logging
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, field_validator
from starlette.testclient import TestClient

import microos
from microos import blocking
from microos._base.security.policy import _pattern
from microos._base.telemetry.log_record import REDACTION_MARGIN, safe_excerpt
from microos.http import create_app
from microos.log._formats import EcsFormatter
from microos.trace import AsgiTracingMiddleware, WsgiTracingMiddleware
from tests.support.modules import namespace_of

PACKAGE = Path(microos.__file__).parent
TRACEPARENT = f"00-{'a' * 32}-{'b' * 16}-01"

GROWTH = 16
"""Four doublings, which multiply linear work by 16 and quadratic work by 256."""

NOISE = 2.5
"""The allowance for CPU caches and the resolution of the clock."""

Work = Callable[[], object]


def cpu_time(work: Work, clock: Callable[[], float]) -> float:
    gc.disable()
    try:
        start = clock()
        work()
        return clock() - start
    finally:
        gc.enable()


def is_linear(
    prepare: Callable[[int], Work], size: int, clock: Callable[[], float] = time.thread_time
) -> bool:
    """Return whether the work for `GROWTH * size` takes at most `GROWTH` times that for `size`."""
    small = prepare(size)
    large = prepare(GROWTH * size)
    small()  # The first run fills caches and imports modules.
    # Noise can spoil one measurement, whereas quadratic work exceeds the bound every time.
    return any(
        cpu_time(large, clock) <= NOISE * GROWTH * min(cpu_time(small, clock) for _ in range(2))
        for _ in range(5)
    )


def regular_expressions() -> Iterator[tuple[str, str, Callable[[str], object]]]:
    """Yield the location and text of each constant pattern, and a function that applies it."""
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        if "\nimport re\n" not in source:
            continue
        name = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        namespace = namespace_of(name)
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(ast.Attribute(ast.Name("re"), method), [argument, *_]):
                    try:
                        text = eval(ast.unparse(argument), dict(namespace))
                    except NameError:  # The pattern is built at run time.
                        continue
                    if isinstance(text, str):
                        pattern = re.compile(text)
                        is_anchored = method in ("match", "fullmatch")
                        apply = getattr(pattern, method if is_anchored else "findall")
                        yield f"{name}:{node.lineno}", text, apply


def is_linear_pattern(text: str, apply: Callable[[str], object]) -> bool:
    """Attack a pattern with repetitions of each character and each literal that occurs in it."""
    literals = re.findall(r"[\w=:/, `$-]{2,}", text)
    units = {*re.sub(r"\w", "", text), *literals, "a", "0", " ", "1s", "a=", "?a"}

    def prepare(unit: str, size: int) -> Work:
        return partial(apply, unit * (size // len(unit)) + "\0")

    return all(is_linear(partial(prepare, unit), 250) for unit in sorted(units))


@pytest.mark.slow
def test_every_regular_expression_is_linear() -> None:
    found = list(regular_expressions())

    slow = [where for where, text, apply in found if not is_linear_pattern(text, apply)]

    assert len(found) > 50
    assert slow == []


@pytest.mark.repetitive
@pytest.mark.parametrize("text", [r"input_value=.*, input_type=", r"[\w@./+-]*\w", r"\s+$"])
def test_the_check_notices_a_quadratic_pattern(text: str) -> None:
    assert not is_linear_pattern(text, re.compile(text).findall)


def fail_in_span(message: str) -> None:
    with suppress(LookupError), microos.span("request"):
        raise LookupError(message)


def log(message: str = "", **fields: str) -> Work:
    record = logging.makeLogRecord({"msg": message, "levelname": "INFO", **fields})
    return partial(EcsFormatter({}).format, record)


def asgi_request(headers: list[tuple[bytes, bytes]]) -> Work:
    async def nothing(*arguments: Any) -> None: ...

    scope = {"type": "http", "method": "GET", "path": "/", "headers": headers}
    return partial(trio.run, AsgiTracingMiddleware(nothing), scope, nothing, nothing)


def wsgi_request(path: str = "/", **headers: str) -> Work:
    environment = {"REQUEST_METHOD": "GET", "PATH_INFO": path, **headers}
    return partial(WsgiTracingMiddleware(lambda *arguments: []), environment, print)


def colliding_keys(count: int) -> dict[str, str]:
    """Return different keys that all have the same name as a label."""
    return {f"{number:016b}".replace("0", ".").replace("1", "_"): "" for number in range(count)}


ATTACKS: dict[str, Callable[[int], Work]] = {
    "pydantic's marker in an error": lambda n: partial(fail_in_span, "input_value=" * n),
    "URLs in an error": lambda n: partial(fail_in_span, "://a?token" * n),
    "a repeated header": lambda n: asgi_request([(b"accept", b"a" * 200)] * 2 * n),
    "a repeated trace header": lambda n: asgi_request([(b"baggage", b"a" * 200)] * 2 * n),
    "a long tracestate": lambda n: wsgi_request(
        HTTP_TRACEPARENT=TRACEPARENT, HTTP_TRACESTATE="a=b," * n
    ),
    "a long path": lambda n: wsgi_request("/?key=" * n),
    "a long log message": lambda n: log("://a&code" * n),
    "many long log fields": lambda n: log(**{f"k{i}": "a" * 3000 for i in range(n // 10)}),
    "colliding log fields": lambda n: log(**colliding_keys(n // 5)),
    "a name against a rule": lambda n: partial(_pattern("*-*-*.x").fullmatch, "-" * (n // 10)),
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_doubling_the_input_at_most_doubles_the_work(attack: str) -> None:
    assert is_linear(ATTACKS[attack], 300)


class Order(BaseModel):
    item: str

    @field_validator("item")
    @classmethod
    def reject(cls, item: str) -> str:
        raise ValueError(f"unknown item {item}")


def test_requests_to_a_node_cost_linear_time() -> None:
    shop = microos.Service("shop")

    @shop.rpc
    def take(order: Order) -> None: ...

    @shop.rpc
    def find(item: str) -> None:
        raise LookupError(item)

    with blocking.open(shop) as node, TestClient(create_app(node)) as client:

        def call(endpoint: Any, argument: Any) -> None:
            with pytest.raises((microos.RejectedError, microos.RemoteError)):
                node.call(endpoint, argument, timeout=60.0)

        def words(count: int) -> str:
            return " ".join(f"item{number}" for number in range(count))

        def cookie(size: int) -> dict[str, str]:
            return {"cookie": 'a="' + '\\"' * size + '"'}

        attacks: dict[str, Callable[[int], Work]] = {
            "hyphens": lambda n: partial(call, take, {"item": "-" * n}),
            "words": lambda n: partial(call, take, {"item": words(2 * n)}),
            "markers": lambda n: partial(call, find, "input_value=" * n),
            "cookie": lambda n: partial(client.get, "/oauth/authorize", headers=cookie(n)),
        }

        # The work is spread over several threads.
        slow = [
            name for name, each in attacks.items() if not is_linear(each, 1000, time.process_time)
        ]

    assert slow == []


@given(st.text("ab*/", max_size=7), st.text("ab/", max_size=7))
def test_a_rule_matches_like_a_shell_pattern(rule: str, name: str) -> None:
    expected = rule.count("/") == name.count("/") and fnmatchcase(name, rule)

    assert bool(_pattern(rule).fullmatch(name)) == expected


@pytest.mark.parametrize(
    "text", ["redis://ann:hunter2@host", "input_value='hunter2', input_type=str"]
)
def test_an_excerpt_never_ends_inside_a_secret(text: str) -> None:
    # Redaction removes the padding, which moves the end of what was processed to the front.
    for size in range(2 * REDACTION_MARGIN, 2 * REDACTION_MARGIN + 100):
        assert "hunt" not in safe_excerpt(f"/?key={'a' * size} {text} and so on", 100)
