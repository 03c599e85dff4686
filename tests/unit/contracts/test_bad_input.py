"""A malformed or excessive contract or schema fails alone, and with a clear error."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from starlette.testclient import TestClient

import microos.http
from microos._contracts import alternatives
from microos._contracts.changes import find_changes
from microos._contracts.document import ServiceContract
from microos._contracts.generator import generate_client
from microos._contracts.validation import parse_contract
from microos.errors import SettingsError
from microos.testing import nodes
from tests.unit.contracts import zoo

INTEGER = {"type": "integer"}
ARGUMENTS = {"arguments": {"prefixItems": [], "minItems": 0}}


def nested(wrap: Callable[[Any], Any], depth: int = 25) -> Any:
    return wrap(nested(wrap, depth - 1)) if depth else INTEGER


def contract_of(*definitions: Any, endpoints: int = 1) -> ServiceContract:
    """Return a contract with the types `T0`, `T1` and so on, whose endpoints return the first."""
    endpoint = {**ARGUMENTS, "returns": {"$ref": "#/$defs/T0"}}
    document = {
        "contract": 1,
        "service": "partner",
        "endpoints": {f"get{number}": endpoint for number in range(endpoints)},
        "$defs": {f"T{number}": each for number, each in enumerate(definitions)},
    }
    return parse_contract(json.dumps(document).encode(), "the file")


@pytest.mark.parametrize(
    ("definitions", "problem"),
    [
        ([nested(lambda inner: {"type": ["array", "array"], "items": inner})], "repeats a name"),
        ([{"default": nested(lambda inner: [inner], 200)}], "nested too deeply"),
        ([{"enum": list(range(30_000))}], "more than 20000"),
        ([{"anyOf": [INTEGER] * 2000}], "more than 1000"),
        ([{"description": "a" * 5_000_000}], "larger than"),
        ([{"pattern": "(?i)" + "[a-\uffff]" * 1000}], "patterns are too"),
        (
            [*({"prefixItems": [{"$ref": f"#/$defs/T{n + 1}"}] * 2} for n in range(30)), INTEGER],
            "aliases are too large",
        ),
    ],
)
def test_an_excessive_contract_is_rejected(definitions: list[Any], problem: str) -> None:
    with pytest.raises(SettingsError, match=problem):
        generate_client(contract_of(*definitions))


@pytest.mark.slow
@pytest.mark.repetitive
@pytest.mark.parametrize("keyword", ["anyOf", "prefixItems"])
def test_a_list_of_types_does_not_multiply_what_is_nested_in_it(keyword: str) -> None:
    schema = nested(lambda inner: {"type": ["array", "null"], keyword: [inner]})

    assert len(generate_client(contract_of(schema))) < 20_000


def test_all_endpoints_share_the_budget_of_a_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alternatives, "STEPS_MAX", 20_000)
    union = {"anyOf": [{**INTEGER, "minimum": number} for number in range(20)]}

    assert find_changes(contract_of(union), contract_of(INTEGER))
    with pytest.raises(SettingsError, match="too complex to compare"):
        find_changes(contract_of(union, endpoints=100), contract_of(INTEGER, endpoints=100))


def test_a_malformed_schema_affects_no_other_endpoint() -> None:
    malformed: list[dict[str, Any]] = [
        {"arguments": None},
        {"arguments": {"prefixItems": [{}], "minItems": 0}},
        {"keywords": {"properties": {}}},
        {"returns": None},
        {"returns": {"$ref": 1}},
        {"returns": {"$ref": "#/$defs/Absent"}},
        {"returns": {"$ref": "https://example.org/schema"}},
        {"returns": {"discriminator": {"mapping": {"a": 1}}}},
        {"raises": ["Absent"]},
        {"raises": ["Empty"], "errors": {"Empty": {}}},
        {"$defs": []},
        {"$defs": {"Loop": {"$ref": "#/$defs/Loop"}}},
    ]
    unusual = [
        {"returns": nested(lambda inner: {"items": inner}, 400)},
        {"returns": {"maximum": 10**30}},
    ]
    schemas = {
        f"f{number}": json.dumps(ARGUMENTS | each).encode()
        for number, each in enumerate(malformed + unusual)
    }
    with nodes(1, zoo.service, accounts={}) as (node,):
        node.discovery.announce("bad", endpoints=tuple(schemas), schemas=schemas)
        secret = node.auth.accounts.create("admin", scopes=["microos:admin"])
        headers = {"Authorization": f"Bearer {node.auth.issue('admin', secret).access_token}"}
        http = TestClient(
            microos.http.create_app(), "http://127.0.0.1", client=("127.0.0.1", 1), headers=headers
        )

        paths = http.get("/api/v1/openapi.json").json()["paths"]
        assert http.get("/api/v1/services/bad").status_code == 200
        assert "zoo" in node.call(microos.remote("microos.describe", returns=dict[str, Any]))

    invalid = {path for path, methods in paths.items() if "schema is invalid" in str(methods)}
    assert invalid == {f"/calls/bad.f{number}" for number in range(len(malformed))}
    assert "/calls/zoo.add" in paths
