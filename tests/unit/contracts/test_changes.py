"""What the check says about each kind of change, and the command that prints it."""

import json
from pathlib import Path
from typing import Any

import pytest

from microos import blocking
from microos._contracts import subschema
from microos._contracts.changes import find_changes
from microos._contracts.document import DescribedEvent, ServiceContract, format_contract
from microos._endpoints.remote import OPTION_TYPES as CALL_OPTIONS
from microos.service._contract import describe
from microos.settings import Settings
from microos.task._requests import OPTION_TYPES as ENQUEUE_OPTIONS
from tests.support.processes import eventually
from tests.support.terminal import microos
from tests.unit.contracts.versions import PRELUDE, run_source


def service_of(source: str, version: str = "1") -> Any:
    return run_source(f"{PRELUDE}s = microos.Service('s', version={version!r})\n{source}").s


def changes(template: str, old: str, new: str) -> str:
    """Return lines such as `breaking CI a was removed`, with the initials of those affected."""
    initials = {"old callers": "C", "old instances": "I", "waiting tasks": "W"}
    before, after = (describe(service_of(template.replace("%", each))) for each in (old, new))
    assert find_changes(before, before) == []
    lines = []
    for each in find_changes(before, after):
        affected = "".join(initials[party] for party in each.affects)
        lines.append(" ".join(filter(None, [each.verdict, affected, each.location, each.change])))
    return "; ".join(lines)


def function(decorator: str = "rpc", parameters: str = "", returns: str = "None") -> str:
    return f"@s.{decorator}\nasync def f({parameters}) -> {returns}: ...\n"


MODEL = "class M(BaseModel):\n    id: int\n    %\n"
CLOSED = MODEL.replace("BaseModel", "BaseModel, extra='forbid'")
PUBLISHES = "s.publishes('t.a', M)\n"
ERRORS = "from microos import *\nclass Broad(RejectedError): ...\n"

# Each case is the old text, the new text and the verdict, on one line each.
CASES = {
    function(parameters="%"): """
        a: int
        a: int, b: int = 1
        compatible I b was added

        a: int
        a: int, b: int
        breaking CI b was added without a default

        a: int, b: int = 1
        a: int
        breaking C b was removed

        a: int
        b: int
        breaking CI a was renamed to b

        a: int = 1
        b: int = 1, a: int = 1
        breaking CI a moved from position 1 to 2; compatible I b was added

        a: int
        *, a: int
        breaking C a is now keyword-only

        a: int = 1
        a: int
        breaking C a is now required

        a: int = 1
        a: int = 2
        breaking C a changed from the default 1 to the default 2
    """,
    function(parameters="a: %"): """
        int
        int | None
        compatible I a can now be null

        Three
        Literal['a', 'b']
        breaking C a can no longer be "long"

        Annotated[int, Field(gt=0)]
        Annotated[int, Meta(ge=1)]

        datetime.date
        str
        breaking CI a changed from a date to a string

        datetime.date
        Annotated[datetime.date | str, Field()]
        breaking CI a can now be a string

        datetime.date
        pydantic.PastDate
        unknown CI a changed from no x-limits to x-limits={"now_op": "past"}

        int
        Literal[1] | float
        breaking CI a changed from an integer to 1 or a number

        list[int]
        set[int]
        breaking C a changed from a list to a list (without duplicates)

        dict[int, str]
        dict[str, str]
        breaking CI a{key} changed from an integer to a string

        Decimal
        Annotated[Decimal, Field(max_digits=5)]
        breaking C a changed from a decimal to a decimal (at most 5 digits)

        Annotated[str, Meta(pattern='a')]
        Annotated[str, Meta(pattern='b')]
        unknown CI a changed from a string (matching "a") to a string (matching "b")

        int
        Annotated[int, Meta(extra_json_schema={'x-unit': 'cent'})]
        unknown CI a changed from no x-unit to x-unit="cent"

        int
        AsyncIterator[int]
        breaking CI changed from a plain endpoint to an endpoint that takes a stream
    """,
    MODEL + function(parameters="a: list[M] | None"): """
        pass
        x: int = 1
        compatible I a[].x was added

        pass
        x: int
        breaking C a[].x was added

        x: int = 1
        x: int = Field(1, alias='y')
        breaking C a[].x was removed; compatible I a[].y was added

        x: int; parts: list['M']
        x: str; parts: list['M']
        breaking CI a[].x changed from an integer to a string
    """,
    MODEL + function(parameters="a: M = M(id=1)"): """
        pass
        x: int = 1
        compatible I a.x was added
    """,
    CLOSED + function(parameters="a: M", returns="M"): """
        pass
        x: int = 1
        breaking I a.x was added; breaking CI result.x was added
    """,
    MODEL + function(returns="M"): """
        pass
        x: int
        compatible I result.x was added

        x: int
        x: int = 1

        x: int
        x: int = None
        breaking C result.x is now optional

        x: int = 1
        pass
        breaking C result.x was removed

        x: Two
        x: Three
        breaking C result.x can now be "long"

        x: int
        x: int = Field(serialization_alias='y')
        breaking C result.x was removed

        x: str
        x: pydantic.SecretStr
        breaking C result.x is now a secret
    """,
    "class M(%):\n    x: bytes\n" + function(parameters="a: M"): """
        Struct
        BaseModel
        breaking CI a.x changed from base64 to text
    """,
    MODEL + function("task", "a: M", "M"): """
        pass
        x: int
        breaking CW a.x was added; breaking IW result.x was added

        pass
        x: int = 1
        compatible I a.x was added; compatible I result.x was added
    """,
    function("%"): """
        rpc(idempotent=True, public=True)
        rpc(public=True)
        breaking C option idempotent changed from True to False

        rpc(public=True)
        rpc
        breaking C option public changed from True to False

        rpc
        rpc(scope='a')
        breaking C option scope changed from None to 'a'

        rpc
        rpc(timeout=1)
        breaking C option timeout changed from None to 1.0

        rpc
        rpc(timeout=60)
        compatible option timeout changed from None to 60.0

        rpc(rate=5)
        rpc(rate=2)
        breaking C option rate changed from 5.0 to 2.0

        rpc(rate=2)
        rpc(rate=5)
        compatible option rate changed from 2.0 to 5.0

        task(at_most_once=True)
        task(attempts=1)
        breaking CW option at_most_once changed from True to False

        task
        rpc
        breaking CIW changed from a task to a plain endpoint

        task
        task(name='g')
        breaking CW was removed; compatible I was added
    """,
    ERRORS + "class E%\n" + function("rpc(raises=[E])"): """
        (Broad): ...
        (Broad, name='F'): ...
        breaking C no longer raises E; compatible now raises F

        (Broad): ...
        (RejectedError): ...
        breaking C no longer derives from Broad

        (RejectedError): ...
        (Broad): ...
        compatible now derives from Broad

        (Broad): reason = 'a'
        (Broad): reason = 'b'
        breaking C reason changed from 'a' to 'b'

        (Broad): x: int
        (Broad): y: int
        breaking C x was removed; compatible I y was added
    """,
    MODEL + PUBLISHES: """
        x: Two
        x: Three; y: int
        breaking C value.x can now be "long"; breaking IW value.y was added
    """,
    MODEL + PUBLISHES + function("on('t.*')", "a: M"): """
        x: Two
        x: Three
        breaking CI value.x can now be "long"; compatible I value.x can now be "long"
    """,
    MODEL + function("on('t', group='g', durable=True)", "a: M"): """
        pass
        x: int
        breaking CW value.x was added
    """,
    "@s.on('t')\nasync def %(a: int) -> None: ...": """
        f
        g
    """,
    function("on(%)", "a: int"): """
        't.a', 'u'
        't.*'
        breaking C no longer lists u; compatible now lists t.*

        't', group='a', durable=True
        't', group='b', durable=True
        breaking IW option group changed from 'a' to 'b'
    """,
}


@pytest.mark.parametrize(
    ("template", "case"),
    [
        pytest.param(template, case, id=" ".join(case.split())[:60])
        for template, cases in CASES.items()
        for case in cases.strip().split("\n\n")
    ],
)
def test_a_change_is_named_along_with_whom_it_affects(template: str, case: str) -> None:
    old, new, *expected = map(str.strip, case.splitlines())

    assert changes(template, old, new) == "".join(expected)


@pytest.mark.parametrize("name", {**CALL_OPTIONS, **ENQUEUE_OPTIONS})
@pytest.mark.parametrize(("kind", "options"), [("rpc", CALL_OPTIONS), ("task", ENQUEUE_OPTIONS)])
def test_adding_a_parameter_with_the_name_of_an_option_is_breaking(
    kind: str, options: dict[str, Any], name: str
) -> None:
    verdict, *_ = changes(function(kind, "%"), "a: int", f"a: int, {name}: int = 0").split()

    assert verdict == ("breaking" if name in options else "compatible")


@pytest.mark.parametrize("header", ["class N(Struct, kw_only=True)", "class N(BaseModel)"])
def test_names_order_docstrings_and_the_library_make_no_difference(header: str) -> None:
    hints = ["Decimal", "UUID", "datetime.datetime", "Two", "set[int]", "tuple[int, str]", "Any"]
    hints += ["dict[int, str]", "dict[Two, int]", "dict", "list", "Literal[1, None]", "int | str"]
    hints += ["datetime.timedelta = datetime.timedelta(hours=1)", "Decimal = Decimal('1.5')"]
    fields = [f"x{number}: {hint}" for number, hint in enumerate(hints)]
    old = f"@dataclass\nclass M: {'; '.join(fields)}"
    new = f"{header}: 'Documented.'; {'; '.join(reversed(fields))}\nM = N"

    assert changes("%\n" + function("rpc", "a: M", "M"), old, new) == ""
    assert changes("%\n" + function("rpc", "a: M", "M"), new, old) == ""


def ring(length: int, last: str) -> ServiceContract:
    """Return a cycle of unions, with more than 2 ** length paths to its one scalar."""
    definitions: dict[str, Any] = {}
    for number in range(length):
        onward = {"$ref": f"#/$defs/{(number + 1) % length}"}
        fields = {"a": onward, "b": onward} | (
            {"c": {"type": last}} if number == length - 1 else {}
        )
        members = [{"type": "object", "properties": fields} for _ in range(2)]
        definitions[str(number)] = {"anyOf": members}
    events = {"t": DescribedEvent(value={"$ref": "#/$defs/0"})}
    return ServiceContract(contract=1, service="s", events=events, definitions=definitions)


@pytest.mark.slow
def test_recursive_unions_take_neither_exponential_time_nor_the_stack() -> None:
    (change,) = find_changes(ring(1100, "integer"), ring(1100, "string"))

    assert (change.verdict, change.change) == ("breaking", "changed from an integer to a string")


def test_a_type_that_is_too_complex_only_passes_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subschema, "CONDITIONS_MAX", 10)

    (change,) = find_changes(ring(5, "integer"), ring(5, "string"))

    assert change.verdict == "unknown"
    assert find_changes(ring(5, "integer"), ring(5, "integer")) == []


def write_contract(path: Path, parameters: str) -> str:
    path.write_text(format_contract(describe(service_of(function("rpc", parameters)))))
    return str(path)


@pytest.mark.parametrize(
    ("parameters", "code", "line"),
    [
        ("a: int", 0, ": none\n"),
        ("a: int, b: int = 1", 0, "compatible  s.f: b was added\n"),
        ("", 1, "s.f: a was removed\n            breaks old callers and old instances\n"),
        (r"a: Annotated[int, Meta(extra_json_schema={'\x1b\n': 1})]", 1, r"from no \x1b\n to"),
    ],
)
def test_the_command_compares_files(tmp_path: Path, parameters: str, code: int, line: str) -> None:
    old = write_contract(tmp_path / "old.json", "a: int")
    new = write_contract(tmp_path / "new.json", parameters)

    ended = microos("breaking", new, "--against", old)
    as_json = microos("breaking", new, "--against", old, "--json")

    assert ended.returncode == as_json.returncode == code
    assert line in ended.stdout
    assert json.loads(as_json.stdout)["compatible"] == (code == 0)
    assert microos("breaking", new, "--against", str(tmp_path / "absent.json")).returncode == 2


def test_an_accepted_change_passes_and_all_others_still_fail(tmp_path: Path) -> None:
    old = write_contract(tmp_path / "old.json", "a: int, b: int")
    new = write_contract(tmp_path / "new.json", "")
    command = "breaking", new, "--against", old, "--accept", "s.f: a was removed"

    one = microos(*command, "--accept", "s.f")
    both = microos(*command, "--accept", "s.f: b was removed", "--accept", "s.g was removed")

    assert (one.returncode, both.returncode) == (1, 0)
    assert "accepted    s.f: a was removed\nbreaking    s.f: b was removed" in one.stdout
    assert "'s.g was removed' matches no change" in both.stderr


def test_accepting_a_new_service_name_hides_no_other_change(tmp_path: Path) -> None:
    old = write_contract(tmp_path / "old.json", "a: int")
    new = tmp_path / "new.json"
    new.write_text('{"contract": 1, "service": "t"}')

    ended = microos("breaking", str(new), "--against", old, "--accept", "s was renamed to t")

    assert "1 accepted, 1 breaking" in ended.stdout


@pytest.mark.slow
def test_the_command_compares_with_every_running_version(tmp_path: Path) -> None:
    new = write_contract(tmp_path / "new.json", "a: int")
    first = service_of(function("rpc", "a: float").replace("async ", ""), "1")
    second = service_of(function("rpc", "a: int").replace("async ", ""), "2")
    settings = Settings.local(cluster="contracts")

    with blocking.open(first, settings=settings) as node:
        command = "breaking", new, "--node", node.address, "--cluster", node.cluster
        with blocking.open(second, seeds=[node.address], settings=settings, client=True):
            eventually(lambda: len(node.discovery.instances("s")) == 2, "both versions run")
            both = microos(*command)
            only_second = microos(*command, "--version", "2")
        absent = microos(*command, "--against", "absent")

    assert (both.returncode, only_second.returncode, absent.returncode) == (1, 0, 5)
    assert "running s 1: 1 breaking" in both.stdout
    assert "running s 2: none" in both.stdout
    assert "no instance of absent is running" in absent.stderr
