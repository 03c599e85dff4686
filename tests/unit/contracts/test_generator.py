"""A generated client talks to the real provider, passes type checkers, and runs no foreign code."""

import ast
import json
import re
import runpy
import subprocess
import sys
from collections.abc import AsyncIterator
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import microos.testing
from microos._contracts.document import format_contract
from microos._contracts.generator import generate_client
from microos._contracts.validation import parse_contract
from microos.service._contract import describe
from tests.support.environments import ROOT, environment_with
from tests.unit.contracts import zoo


async def test_every_type_crosses_in_both_directions_unchanged(client: Any) -> None:
    async with microos.testing.nodes(1, zoo.service) as (node,):
        for name in zoo.VALUES:
            received = await node.call(getattr(client, f"get_{name}"))

            assert await node.call(getattr(client, f"is_{name}"), received), (name, received)


async def test_the_provider_fills_in_the_defaults_that_only_it_knows(client: Any) -> None:
    async with microos.testing.nodes(1, zoo.service) as (node,):
        line = await node.call(client.add, client.Line(item="hay", id=None))
        owner = await node.call(client.register, client.Owner(full_name="Ann"))

    assert line.id is not None and line.price == Decimal("3.00")
    assert owner.password.get_secret_value() == "hunter2" and owner.until == zoo.TODAY
    assert (len(owner.id), owner.favorite.lives, owner.ceiling) == (32, 3, float("inf"))


async def test_errors_streams_tasks_and_events_have_the_clients_types(client: Any) -> None:
    async def numbers() -> AsyncIterator[int]:
        yield 1
        yield 2

    async with microos.testing.nodes(1, zoo.service) as (node,):
        with pytest.raises(client.ZooError) as caught:
            await node.call(client.add, client.Line(item="hay"), day=date(2030, 1, 1))
        scaled = [each async for each in node.call(client.scale, 10, numbers(), offset=1)]
        task = await node.tasks.enqueue(client.feed_all, client.Cat(lives=4))
        topic = node.events.topic(client.ZOO_LINE_ADDED, client.ZooLineAddedEvent)
        async with topic.subscribe() as events:
            line = await node.call(client.add, client.Line(item="hay"))
            assert (await anext(events)).value == line
        assert await task.result() == 4
        with pytest.raises(TypeError, match="it is a task"):
            await node.call(client.feed_all, client.Cat())
        with pytest.raises(TypeError, match="is not a task"):
            await node.tasks.enqueue(client.add, line)

    assert client.ZooClosed.gate == 1
    assert scaled == [11, 21]
    assert isinstance(caught.value, client.ZooClosed)
    assert isinstance(caught.value.line, client.Line) and caught.value.until == date(2030, 1, 1)


USAGE = """
import microos.aio
import microos.blocking
import zoo_client as zoo

async def use(node: microos.aio.Node, blocking: microos.blocking.Node) -> int:
    line: zoo.Line = await zoo.add(zoo.Line(item="hay"), count=3)
    line = blocking.call(zoo.add, line)
    await node.call(zoo.register, zoo.Owner(full_name="Ann", pets=[zoo.Dog()]))
    async for day in zoo.date_(1):
        raise zoo.ZooClosed(line=line, until=day)
    # Both checkers fail unless they need these comments.
    await zoo.add("hay")  # type: ignore
    zoo.Line()  # type: ignore
    return await (await node.tasks.enqueue(zoo.feed_all, zoo.Cat())).result()
"""


@pytest.mark.slow
@pytest.mark.proc
def test_a_client_passes_strict_type_checkers_without_the_providers_code(client: Any) -> None:
    folder = Path(client.__file__).parent
    (folder / "usage.py").write_text(USAGE)
    options = {"typeCheckingMode": "strict", "reportUnnecessaryTypeIgnoreComment": True}
    (folder / "pyrightconfig.json").write_text(json.dumps(options))
    python = environment_with("pydantic").python

    commands: list[list[str | Path]] = [
        [python, "usage.py"],
        [sys.executable, "-m", "mypy", "--strict", "--python-executable", python, "."],
        [sys.executable, "-m", "pyright", "--pythonpath", python],
    ]
    for command in commands:
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def hostile_contract(text: str) -> bytes:
    """Return a contract that has some text wherever text is allowed."""
    code = dict.fromkeys(
        ("x-python-type", "customTypePath", "customBasePath", "default_factory", "$id"), text
    )
    string = {"type": "string", "default": text, "description": text, "format": text, **code}
    fields = {
        text: string | {"pattern": re.escape(text), "x-python-import": {"module": text}},
        "choice": {"$ref": "#/$defs/Choice", "default": text},
        "tag": {"const": text},
        "texts": {"type": "array", "items": {"enum": [text, 1]}, "default": [text]},
        "money": {"type": "string", "format": "decimal", "default": text},
        "tree": {"$ref": "#/$defs/Tree"},
    }
    record = {"$ref": "#/$defs/Record"}
    function = {
        "description": text,
        "arguments": {"prefixItems": [string | {"title": "a"}], "minItems": 0},
        "returns": record,
        "raises": ["Failure"],
        "scope": text,
    }
    error = {"bases": ["microos.RejectedError"], "description": text, "reason": text}
    document = {
        "contract": 1,
        "service": text,
        "endpoints": {text: function},
        "events": {text: {"value": record}},
        "errors": {"Failure": error | {"fields": {"properties": {"a": string}, "required": []}}},
        "$defs": {
            "Record": {"properties": fields, "title": text, "description": text, **code},
            "Choice": {"enum": [text], "x-enum-varnames": [text], "description": text},
            "Tree": {"anyOf": [{"const": text}, {"type": "array", "items": fields["tree"]}]},
        },
    }
    return json.dumps(document).encode()


def structure(source: str) -> list[str]:
    return [type(node).__name__ for node in ast.walk(ast.parse(source))]


@pytest.mark.repetitive
@pytest.mark.parametrize(
    "text",
    [
        "a\"\"\"\nexit(7)\n'''\nexit(7)\n\\",
        "a'+exit(7)+'\"+exit(7)+\"",
        "a\rexit(7) # coding: utf-7\x00\x1b\u202e",
        "a{exit(7)}{{ 7 * 7 }} # fmt: off",
        "a # isort: skip_file",
        "exit(7)",
    ],
)
def test_text_from_a_contract_never_becomes_code(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    harmless = generate_client(parse_contract(hostile_contract("a b"), "harmless"))

    source = generate_client(parse_contract(hostile_contract(text), "hostile"))

    assert structure(source) == structure(harmless)
    assert source.replace("\n", "").isprintable()
    module = ModuleType("hostile_client")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source.encode(), vars(module))
    assert module.Record(tree=[text]).model_dump(by_alias=True)[text] == text


def test_the_shops_contract_and_client_are_current() -> None:
    shop = ROOT / "examples" / "shop"
    contract = describe(runpy.run_path(str(shop / "payment" / "payment.py"))["service"])

    assert (shop / "payment" / "contract.json").read_text() == format_contract(contract) + "\n"
    assert (shop / "shop" / "payment_client.py").read_text() == generate_client(contract)


def test_a_service_that_offers_nothing_has_a_client() -> None:
    assert "idle" in generate_client(describe(microos.Service("idle")))
