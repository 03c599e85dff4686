"""Whenever the check calls a random change compatible, real calls succeed and lose nothing.

Each call also goes to the caller's own version, which shows what the other one should receive.
"""

import dataclasses
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from enum import Enum
from random import Random
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

import microos
from microos._contracts import subschema
from microos._contracts.changes import ContractChange, find_changes
from microos._contracts.generator import generate_client
from microos.service._contract import describe
from microos.testing import Cluster
from tests.support.simulator.scenario import run_cluster
from tests.unit.contracts import versions

PAIRS_PER_CLUSTER = 15
CALLS = 4


class Provider:
    """One version of a service. Each has its own name, so that one node can host them all."""

    def __init__(self, name: str, version: versions.Version) -> None:
        self.version = version
        self.source = versions.source_of(version)
        self.module = versions.run_source(versions.PRELUDE + self.source)
        self.service = microos.Service(name)
        declare: Any = self.service.task if version.style == "task" else self.service.rpc
        declare(self.module.handle)
        self.contract = replace(describe(self.service), service="example")

    def stub_for(self, callee: Provider, is_generated: bool) -> Any:
        if not is_generated:
            return microos.remote(f"{callee.service.name}.handle")(self.module.handle)
        client = generate_client(replace(self.contract, service=callee.service.name))
        return versions.run_source(client).handle


class Pair(NamedTuple):
    old: Provider
    new: Provider
    changes: list[ContractChange]


def compatible_pairs(random: Random, seen: Counter[str]) -> Iterator[Pair]:
    for number in range(40 * PAIRS_PER_CLUSTER):
        first = versions.random_version(random)
        second = versions.changed(random, first)
        try:
            one, other = Provider(f"a{number}", first), Provider(f"b{number}", second)
        except SyntaxError, TypeError:  # For example, a required parameter follows a default.
            seen["invalid"] += 1
            continue
        for old, new in ((one, other), (other, one)):
            changes = find_changes(old.contract, new.contract)
            if any(each.verdict != "compatible" for each in changes):
                seen["rejected"] += 1
            elif old.source != new.source:
                yield Pair(old, new, changes)
                break


def plain(value: Any) -> Any:
    """Return a value without the classes that differ between versions."""
    if isinstance(value, msgspec.Struct):
        tag = value.__struct_config__.tag
        value = msgspec.structs.asdict(value) | ({"type": tag} if tag else {})
    elif isinstance(value, pydantic.RootModel):
        return plain(value.root)
    elif isinstance(value, pydantic.BaseModel):
        value = vars(value)
    elif dataclasses.is_dataclass(value):
        value = {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    match value:
        case dict():  # The name of a field with an alias ends in an underscore.
            return {str(plain(key)).rstrip("_"): plain(item) for key, item in value.items()}
        case list() | tuple():
            return [plain(each) for each in value]
        case set():
            return {plain(each) for each in value}
        case Enum():
            return value.value
        case str():
            return value.replace("+00:00", "Z")
    return msgspec.to_builtins(value)


def is_within(part: Any, whole: Any) -> bool:
    """Return whether two values are equal, except for the fields that only `whole` has."""
    match part, whole:
        case dict(), dict():
            return all(is_within(item, whole.get(key)) for key, item in part.items())
        case list(), list():
            return len(part) == len(whole) and all(map(is_within, part, whole))
        case set() | list(), set() | list():
            return Counter(part) == Counter(whole)
    return bool(part == whole)


async def call(cluster: Cluster, stub: Any, version: versions.Version, seed: float) -> Any:
    """Call a stub with the arguments that a seed selects, and return the result."""
    random = Random(seed)
    keywords = versions.values_of(random, version.parameters)
    arguments = []
    for parameter in version.parameters[: random.choice([0, version.positional])]:
        if parameter.name not in keywords:
            break
        arguments.append(keywords.pop(parameter.name))

    async def items() -> AsyncIterator[Any]:
        yield versions.value_of(random, version.item)

    node: Any = cluster[0]
    if isinstance(stub, str):  # JSON calls, as from HTTP, have no signature and omit defaults.
        sent = msgspec.to_builtins({"arguments": arguments, "keywords": keywords}, str_keys=True)
        return await cluster.ask(0, "call", endpoint=stub, **sent)
    match version.style:
        case "task":
            return await (await node.tasks.enqueue(stub, *arguments, **keywords)).result(timeout=9)
        case "yields":
            return [each async for each in node.call(stub, *arguments, **keywords)]
        case "takes":
            return await node.call(stub, items(), *arguments, **keywords)
    return await node.call(stub, *arguments, **keywords)


async def check_calls(
    cluster: Cluster, random: Random, caller: Provider, callee: Provider, stub: Any, is_old: bool
) -> None:
    routes = [(caller.module.handle, stub)]
    if is_old and caller.version.style == "call":
        routes.append((f"{caller.service.name}.handle", f"{callee.service.name}.handle"))
    # `Any` gets a value as it was sent, with no defaults filled in.
    is_untyped = callee.source.count("Any") > caller.source.count("Any")
    for to_own, to_other in routes * CALLS:
        seed = random.random()
        for each in (caller, callee):
            each.module.result = versions.value_of(random, each.version.result)

        await call(cluster, to_own, caller.version, seed)
        result = plain(await call(cluster, to_other, caller.version, seed))

        # An old instance may ignore a new field, but a new one must lose nothing.
        if is_old and not is_untyped:
            meant, received = plain(caller.module.received[-1]), plain(callee.module.received[-1])
            assert is_within(meant, received)
        if is_old and to_other is stub:
            returned = plain(await call(cluster, callee.module.handle, callee.version, seed))
            assert is_within(result, returned)


def check_random_changes(seed: int, seen: Counter[str], *, is_generated: bool = False) -> None:
    random = Random(seed)
    candidates = compatible_pairs(random, seen)
    pairs = [next(candidates) for _ in range(PAIRS_PER_CLUSTER)]

    async def check_pair(cluster: Cluster, old: Provider, new: Provider, changes: Any) -> None:
        seen["compatible"] += 1
        seen["listed"] += bool(changes)
        seen[old.version.style] += 1
        await check_calls(cluster, random, old, new, old.stub_for(new, is_generated), True)
        if all(not each.affects or "instances ignore it" in each.note for each in changes):
            seen["both ways"] += 1
            await check_calls(cluster, random, new, old, new.stub_for(old, is_generated), False)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for old, new, changes in pairs:
            try:
                await check_pair(cluster, old, new, changes)
            except (AssertionError, microos.MicroosError) as error:
                report = f"{error}\n\n{old.source}\n\n{new.source}\n\n{changes}"
                raise AssertionError(f"a compatible change broke a call: {report}") from error

    services = [provider.service for pair in pairs for provider in (pair.old, pair.new)]
    run_cluster(scenario, 1, services=lambda _: services)


@pytest.mark.parametrize(
    ("clusters", "is_generated"), [(5, False), pytest.param(3, True, marks=pytest.mark.slow)]
)
def test_calls_succeed_whenever_a_change_is_called_compatible(
    clusters: int, is_generated: bool, request: pytest.FixtureRequest
) -> None:
    seen: Counter[str] = Counter()

    # A seed can't be shrunk, so a failure prints the two versions instead.
    @settings(max_examples=clusters * request.config.getoption("scale"), phases=[Phase.generate])
    @given(st.integers(0, 2**32))
    def check(seed: int) -> None:
        check_random_changes(seed, seen, is_generated=is_generated)

    check()

    for kind in ("listed", "both ways", "rejected"):
        assert seen[kind] >= seen["compatible"] / 5, seen
    assert seen["invalid"] < seen["compatible"] / 2, seen
    assert all(seen[style] for style in versions.STYLES), seen


WRONG_RULES = {
    "ranges don't matter": (subschema, "_fits_range", lambda *_: True),
    "lengths don't matter": (subschema, "_fits_length", lambda *_: True),
    "all keys are strings": (subschema, "_keys", lambda _: True),
    "no model forbids fields": (subschema, "_fate_of_unknown_field", lambda _: "ignored"),
    "defaults don't matter": (subschema.SchemaComparison, "compare_defaults", lambda *_: ()),
}


@pytest.mark.slow
@pytest.mark.sampled("rule", list(WRONG_RULES), 3)
def test_the_calls_expose_a_wrong_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*WRONG_RULES[rule])

    with pytest.raises(AssertionError, match="a compatible change broke a call"):
        for seed in range(100):
            check_random_changes(seed, Counter())
