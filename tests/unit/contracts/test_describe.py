"""`microos schema` writes the same contract from code and from instances, or says what is wrong."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass, make_dataclass
from functools import cache, reduce
from operator import getitem
from pathlib import Path
from typing import Annotated, Any

import jsonschema
import pydantic
import pytest
from starlette.testclient import TestClient

import microos
import microos.blocking
import microos.http
from microos._cli.commands import run
from microos._contracts.document import format_contract
from microos._contracts.validation import parse_contract
from microos.service._contract import describe
from microos.testing import eventually, nodes
from tests.support.environments import ROOT
from tests.unit.contracts import zoo


@cache
def zoo_text() -> str:
    return format_contract(describe(zoo.service)) + "\n"


def test_a_contract_has_every_declaration_with_its_options() -> None:
    contract = describe(zoo.service)

    add = contract.endpoints["add"]
    assert (add.idempotent, add.timeout, add.raises) == (True, 7, ["ZooClosed"])
    assert (contract.endpoints["date"].scope, contract.endpoints["date"].rate) == ("zoo", 100)
    assert "hidden" not in contract.endpoints
    assert contract.tasks["feed-all"].at_most_once
    assert contract.subscriptions["greet"].topics == ["keeper.*"]
    assert contract.events["zoo.line-added"].value == add.returns
    assert contract.errors["ZooError"].bases == ["microos.ConflictError"]
    assert "hunter2" not in zoo_text() and "tests." not in zoo_text()


def test_what_http_clients_get_matches_the_schema() -> None:
    contract = describe(zoo.service)
    jsonschema.Draft202012Validator.check_schema({"$defs": contract.definitions})
    for name, (_, value) in zoo.VALUES.items():
        if name not in ("cells", "paths"):  # JSON has no tuples as keys.
            described = contract.endpoints[f"get_{name}"]
            schema = (described.rendered or described.result) | {"$defs": contract.definitions}
            rendered = zoo.service._endpoints[f"get_{name}"].result(value, is_json=True)

            jsonschema.Draft202012Validator(schema).validate(json.loads(rendered))


def test_the_openapi_document_describes_the_declared_errors() -> None:
    with nodes(1, zoo.service, accounts={}) as (node,):
        secret = node.auth.accounts.create("admin", scopes=["microos:admin"])
        headers = {"Authorization": f"Bearer {node.auth.issue('admin', secret).access_token}"}
        http = TestClient(
            microos.http.create_app(), "http://127.0.0.1", client=("127.0.0.1", 1), headers=headers
        )
        arguments = {"line": {"item": "hay"}, "day": "2030-01-01"}

        failure = http.post("/api/v1/calls/zoo.add", json={"arguments": arguments}).json()["error"]
        document = http.get("/api/v1/openapi.json").json()

    assert failure["fields"]["until"] == "2030-01-01"
    schema = document | {"$ref": "#/components/schemas/zoo.add.errors.ZooClosed"}
    jsonschema.Draft202012Validator(schema).validate(failure)


@pytest.mark.proc
@pytest.mark.slow
def test_moving_or_releasing_the_code_changes_no_byte(tmp_path: Path) -> None:
    code = Path(zoo.__file__).read_text().replace('"zoo")\n', '"zoo", version="9")\n', 1)
    code = code.replace("VALUES.items()", "reversed(VALUES.items())")
    (tmp_path / "moved.py").write_text(f"{code}\nprint('imported')")
    command = [str(Path(sys.executable).with_name("microos")), "schema", "moved:service"]

    for seed in "12":
        variables = os.environ | {"PYTHONHASHSEED": seed, "PYTHONPATH": str(ROOT)}
        printed = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
        assert printed == zoo_text()


def test_a_running_version_gives_the_contract_of_its_code(
    capsys: pytest.CaptureFixture[str],
) -> None:
    cluster = "zoo"
    settings = microos.Settings.local(cluster=cluster)
    with nodes(1, zoo.service, settings=settings) as (node,):
        canary = microos.Service("zoo", version="2")

        def schema(*arguments: str) -> tuple[int, str]:
            code = run(["schema", *arguments, "--node", node.address, "--cluster", cluster])
            printed = capsys.readouterr()
            return code, printed.err if code else printed.out

        assert schema("zoo") == (0, zoo_text())
        assert json.loads(schema("zoo.add")[1])["raises"] == ["ZooClosed"]
        with microos.blocking.open(canary, settings=settings, seeds=[node.address], client=True):
            eventually(lambda: len(node.discovery.instances("zoo")) == 2, "the canary is known")
            assert "choose one of 0, 2 with --version" in schema("zoo")[1]
            assert schema("zoo", "--version", "0") == (0, zoo_text())
            assert "endpoints" not in json.loads(schema("zoo", "--version", "2")[1])
            assert "only 0, 2" in schema("zoo", "--version", "3")[1]
            third = microos.Service("zoo")
            with microos.blocking.open(third, settings=settings, seeds=[node.address], client=True):
                eventually(lambda: len(node.discovery.instances("zoo")) == 3, "the third is known")
                assert "different contracts" in schema("zoo", "--version", "0")[1]
        assert "no instance of farm" in schema("farm")[1]


def test_classes_of_one_name_keep_their_own_definitions() -> None:
    def order_of(kind: type) -> Any:
        return pydantic.create_model("Order", line=(make_dataclass("Line", [("n", kind)]), ...))

    async def merge(a: Any, b: Any, c: Any) -> None: ...

    merge.__annotations__ |= {"a": order_of(int), "b": order_of(str), "c": order_of(int)}
    service = microos.Service("shop")

    async def split(b: Any) -> None: ...

    split.__annotations__["b"] = order_of(str)
    service.rpc(split)  # Being declared first must not give its class the first name.
    service.rpc(merge)

    contract = describe(service)

    references = [each.schema["$ref"] for each in contract.endpoints["merge"].parameters()]
    assert references == ["#/$defs/Order", "#/$defs/Order2", "#/$defs/Order"]
    assert contract.definitions["Order2"]["properties"] == {"line": {"$ref": "#/$defs/Line2"}}
    assert contract.definitions["Line2"]["properties"] == {"n": {"type": "string"}}


def test_an_error_that_no_caller_could_catch_cannot_be_declared() -> None:
    class Busy(microos.UnavailableError):
        pass

    async def work() -> None: ...

    with pytest.raises(TypeError, match="callers cannot catch Busy"):
        microos.Service("shop").rpc(raises=[Busy])(work)


class Grid:
    pass


class Map(pydantic.BaseModel, arbitrary_types_allowed=True):
    grids: list[Annotated[Grid, pydantic.PlainSerializer(lambda grid: "")]]


@dataclass
class Plan:
    grids: list[Grid]


def test_a_type_without_a_schema_is_reported_with_its_endpoint_and_field() -> None:
    service = microos.Service("maps")

    @service.rpc
    async def draw(area: Map) -> None: ...

    async def sketch(plan: Plan) -> None: ...

    with pytest.raises(microos.RejectedError, match=r"maps.draw: area.grids\[\]: Grid has no JSON"):
        describe(service)
    with pytest.raises(TypeError, match=r"maps.sketch: `plan`.*grids: Grid objects"):
        service.rpc(sketch)


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("contract", 2, r"Invalid enum value 2"),
        ("endpoints/add/idempotent", "yes", r"zoo.add: .*idempotent"),
        ("endpoints/add/idempotnet", True, r"zoo.add: .*unknown field"),
        ("endpoints/add/arguments", {}, r"zoo.add: arguments"),
        ("endpoints/add/returns", None, r"zoo.add: expected either"),
        ("endpoints/add/raises", ["Other"], r"zoo.add: `raises` lists 'Other'"),
        ("endpoints/add/keywords/properties/a=exit()", {}, r"zoo.add: .* not a Python identifier"),
        ("endpoints/add/keywords/properties/line", {}, r"zoo.add: .*two parameters named 'line'"),
        ("$defs/Line/properties/item/minLength", "1", r"zoo.add: line.item: `minLength`"),
        ("$defs/Line/properties/item/pattern", "(", r"zoo.add: line.item: `pattern`"),
        ("$defs/Line/properties/item/discriminator", {"mapping": {"a": 1}}, r"zoo.add: line.item"),
        ("$defs/Line/properties/item/$ref", "file:///etc/passwd", r"zoo.add: line.item: 'file:"),
        ("$defs/Line/properties/item/$ref", "#/$defs/Gone", r"zoo.add: line.item: .*Gone"),
        ("$defs/Line", {"anyOf": [{"$ref": "#/$defs/Line"}]}, r"Line is defined in terms of"),
        ("errors/ZooError/bases", ["ZooClosed"], r"defined in terms of itself"),
        ("errors/ZooError/bases", ["exit()"], r"ZooError: there is no base class"),
        ("errors/ZooError/fields/properties/a=exit()", {}, r"ZooError: .* not a Python identifier"),
        ("errors/ZooError/fields/properties/__class__", {}, r"ZooError: .* is private"),
    ],
)
def test_an_invalid_contract_is_reported_with_the_place(
    path: str, value: Any, message: str
) -> None:
    document = json.loads(zoo_text())
    *parents, key = path.split("/")
    reduce(getitem, parents, document)[key] = value

    with pytest.raises(microos.SettingsError, match=f"zoo.json is not a valid contract.*{message}"):
        parse_contract(json.dumps(document).encode(), "zoo.json")


def test_a_contract_with_a_repeated_key_is_refused() -> None:
    text = '{"endpoints": {},' + json.dumps(json.loads(zoo_text()))[1:]

    with pytest.raises(microos.SettingsError, match="line 1: duplicate key 'endpoints'"):
        parse_contract(text.encode(), "zoo.json")


@dataclass
class Sale:
    cents: int


@dataclass
class PrivateSale(Sale):
    card: str


def test_a_service_can_only_publish_what_it_declares() -> None:
    service = microos.Service("till")
    service.publishes("sale.made", Sale)

    with nodes(1, service) as (node,):
        node.events.topic("sale.made").publish(PrivateSale(5, "4711"))
        with pytest.raises(TypeError, match="expected Sale"):
            node.events.topic("sale.made", str).publish("five")
        with pytest.raises(TypeError, match="expected Sale"):
            node.publish("sale.made", "five")

        assert [each.value for each in node.events.search("sale.made")] == [{"cents": 5}]
