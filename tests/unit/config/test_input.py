"""What people write in files and variables takes effect as they meant it, or is refused by name."""

import json
import tracemalloc
from collections.abc import Callable
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any, Literal

import msgspec
import pytest
import trio
import yaml
from pydantic import BaseModel, RootModel, SecretStr

import microos
from microos import blocking
from microos._base import limits
from microos._base.security.keyring import Keyring
from microos.config import Config, _yaml
from microos.config._formats import parse
from microos.config._layers import LocalSource
from microos.errors import LimitError, RejectedError, SettingsError
from microos.settings import Settings
from tests.support import terminal
from tests.support.admin_messages import invoke
from tests.support.processes import TIMEOUT
from tests.support.saving import WAYS
from tests.unit.config.one_node import OneNode

Open = Callable[..., Config]


def read(name: str, text: str) -> dict[str, bytes]:
    return parse(name, Path(name).suffix, text.encode())


@pytest.fixture
async def config_with(nursery: trio.Nursery) -> Open:
    """Return a function that opens the config of the node `a`, given YAML files and variables."""

    def open_config(*files: str, **variables: str) -> Config:
        environment = {f"MICROOS_CONFIG__{name}": text for name, text in variables.items()}

        class Node(OneNode):
            settings = Settings.load(None, environment)
            keyring = Keyring((b"a" * 32,), "shop")

        config = Node(nursery).config
        for text in files:
            source = LocalSource("file", "shop.yaml")
            source.replace(read("shop.yaml", text), 0.0)
            config._resolver._below.append(source)
        return config

    return open_config


@pytest.fixture(params=["libyaml", "python"])
def either_parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "python":
        monkeypatch.setattr(_yaml, "_LOADER", yaml.SafeLoader)


# Files.


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", '# Größe\n[shop]\nnote = """ä\nb"""\n'),
        ("a.yaml", "# Größe\nshop:\n  note: |-\n    ä\n    b\n"),
        ("a.yml", "shop: {note: 'ä\n\n  b'}"),
        ("a.json", '{"shop":\n{"note": "ä\\nb"}}'),
    ],
)
def test_a_file_means_the_same_however_it_was_saved(name: str, text: str) -> None:
    for save in WAYS.values():
        for suffix in (Path(name).suffix, Path(name).suffix.upper()):
            documents = parse(name, suffix, save(text))
            assert msgspec.msgpack.decode(documents["shop"]) == {"note": "ä\nb"}
    for encoding in ("utf-16", "cp1252"):
        with pytest.raises(ValueError, match="save it as UTF-8"):
            parse(name, Path(name).suffix, text.encode(encoding))


@pytest.mark.usefixtures("either_parser")
@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("a.yaml", "shop: {a: hunter2}\nmail: 1\nshop: {b: 2}", "line 3: duplicate key 'shop'"),
        ("a.yaml", "shop:\n- {1: hunter2,\n  '1': b}", "line 3: duplicate key '1'"),
        ("a.yaml", "a: &a {x: 1}\nb:\n  <<: *a\n  <<: *a", "line 4: duplicate key '<<'"),
        ("a.json", '{"shop": {"a": "hunter2"},\n"shop": {}}', "line 2: duplicate key 'shop'"),
        ("a.json", '{"s": [{"a": 1,\n"\\u0061": "\\u003a"}]}', "line 2: duplicate key 'a'"),
        ("a.toml", "[shop]\na = 1\na = 'hunter2'\n", "line 3: duplicate key 'a'"),
        ("a.yaml", "shop: [{a: {b: hunter2}, a.b: 2}]", "duplicate key 'a.b'"),
        ("a.toml", "[shop]\n[shop]\n", "line 2: .*shop"),
        ("a.toml", "[shop]\na = hunter2\n", "line 2"),
        ("a.toml", "[shop]\na = 'hunter2", "line 2"),
        ("a.json", '{"shop":\n{"a": "hunter2",}}', "line 2: .*trailing comma"),
        ("a.json", '{"shop":\n{"a": "hunter2"\n', "line 2: .*truncated"),
        ("a.yaml", "shop:\n  a: hunter2: b", "line 2"),
        ("a.yaml", "shop:\n  a: 'hunter2\n", "line 2"),
        ("a.yaml", "shop:\n  a: *hunter2", "line 2: .*quote"),
        ("a.yaml", "shop:\n  a: !hunter2", "line 2: .*quote"),
        ("a.yaml", "shop:\n  a: !hunter2!x", "line 2"),
        ("a.yaml", "shop:\n  a: !!int hunter2", "line 2"),
        ("a.yaml", "shop:\n  a: {{ hunter2 }}", "line 2: .*quote"),
        ("a.yaml", "shop:\n  a: hunter2\x01", "line 2: control"),
        ("a.yaml", "shop:\n  a: " + "9" * 20, "line 2: .*64-bit"),
        ("a.yaml", "shop: &a\n  a: *a", "line 2: .*anchor"),
        ("a.yaml", "shop: 1\n---\nmail: hunter2", "line 2: .*second"),
        ("a.yaml", "shop: " + "[" * 100, "line 1: .*too deeply"),
        ("a.yaml", "hunter2", "expected a mapping"),
        ("a.toml", "['staging:shop']", "'staging:shop'.*--namespace"),
        ("a.toml", "['shop@']", "'shop@'"),
        ("a.toml", "['shop@web.example.com']", "'shop@web.example.com'"),
    ],
    ids=lambda value: value[:30],
)
def test_an_error_says_where_it_is_and_quotes_no_value(name: str, text: str, problem: str) -> None:
    with pytest.raises(ValueError, match=problem) as refused:
        read(name, text)

    assert "hunter2" not in f"{refused.value} {refused.value.__context__}"


def test_json_may_repeat_a_key_in_another_object_or_in_a_string() -> None:
    value = {"a": {"a": ':{"a": "a":'}, "b": [{"a": 1}, {"a": 2}]}

    documents = read("a.json", json.dumps({"a": value}).replace('":{', '"\\u003a{'))

    assert msgspec.msgpack.decode(documents["a"]) == value


@pytest.mark.parametrize("text", ["# shop: {closed: true}\n", "---\n# shop: 1\n", "\n# a\n\n"])
def test_a_yaml_file_that_is_commented_out_has_no_documents(text: str) -> None:
    assert read("a.yaml", text) == {}


class Shop(msgspec.Struct):
    country: str = ""
    is_open: bool = True
    limits: dict[str, int] = {}


async def test_a_section_that_is_commented_out_leaves_earlier_files_alone(
    config_with: Open,
) -> None:
    base = "shop: {limits: {a: 1}, note: x}"

    assert config_with(base, "shop:\n  # note: z").get("shop") == {"limits": {"a": 1}, "note": "x"}
    emptied = config_with(base, "shop:\n  note:\n  limits:\n    # a: 2")
    assert emptied.get("shop") == {"limits": {"a": 1}, "note": None}
    assert config_with(base, "shop: {limits: null}").get("shop.limits") is None
    for text in ("shop:\n  # country: x", "shop:\n  limits:\n    # a: 2"):
        assert config_with(text).value("shop", Shop).current == Shop()


@pytest.mark.usefixtures("either_parser")
async def test_yaml_that_both_versions_agree_on_needs_no_type(config_with: Open) -> None:
    config = config_with(
        "base: &base {a: 1, b: 1}\n"
        "shop:\n"
        "  plain: [True, FALSE, ~, -7, 007, 0x1F, 1.5, 1.0e+3, -.inf, 2030-01-01, 09:30, =, nope]\n"
        "  marked: ['no', \"01234\", !!str on, !!float 1, !!binary YQ==, !!set {a}]\n"
        "  keys: {no: 1, 01234: 2, 12:30: 3, on: 4, null: 5}\n"
        "  merged: {<<: [*base, {b: 2, c: 2}], a: 3}\n"
    )

    plain = [True, False, None, -7, 7, 31, 1.5, 1000.0, float("-inf"), "2030-01-01", "09:30"]
    assert config.get("shop") == {
        "plain": [*plain, "=", "nope"],
        "marked": ["no", "01234", "on", 1.0, b"a", ["a"]],
        "keys": {"no": 1, "01234": 2, "12:30": 3, "on": 4, "null": 5},
        "merged": {"a": 3, "b": 1, "c": 2},
    }


@pytest.mark.parametrize(
    ("text", "other", "of", "value"),
    [
        ("no", "false", bool, False),
        ("OFF", "false", bool | None, False),
        ("Yes", "true", RootModel[bool], RootModel[bool](True)),
        ("n", "false", bool, False),
        ("on", "true", Literal["on", "off"], "on"),
        ("01234", "668 or 1234", SecretStr, SecretStr("01234")),
        ("09", "9", int, 9),
        ("12:30", "750", int, 750),
        ("1_000", "1000", int, 1000),
        ("0o17", "15", int, 15),
        ("-0x1F", "-31", int, -31),
        ("1e-5", "1.0e-05", float, 0.00001),
        ("1_0.10", "10.1", Decimal, Decimal("10.10")),
        ("2030-01-01 12:00:00", '"2030-01-01T12:00:00"', datetime, datetime(2030, 1, 1, 12)),
    ],
)
async def test_only_a_type_settles_what_the_versions_of_yaml_disagree_on(
    config_with: Open, text: str, other: str, of: Any, value: Any
) -> None:
    config = config_with(f"shop:\n  fine: 1\n  it: {text}")

    assert config.value("shop.it", str).current == text
    assert config.value("shop.it", of).current == value
    assert config.get("shop.fine") == 1
    assert config.sources("shop.it")[0].value == text
    for path in ("shop", "shop.it"):
        with pytest.raises(RejectedError, match=r"shop\.it .*shop\.yaml, line 3") as refused:
            config.get(path)
        assert f'write "{text}" if it is text, or else {other}' in str(refused.value)
    await config.set("shop.it", 5)
    assert config.get("shop") == {"fine": 1, "it": 5}


class Extensible(BaseModel, extra="allow"): ...


async def test_a_type_that_allows_several_meanings_settles_nothing(config_with: Open) -> None:
    config = config_with("shop: {country: no, is_open: no, pair: [no, no], pin: 01234}")

    assert config.value("shop", Shop).current == Shop("no", False)
    assert config.value("shop.pair", tuple[str, bool]).current == ("no", False)
    undecided: list[tuple[str, Any]] = [
        ("shop.country", str | bool),
        ("shop.pair", list),
        ("shop", dict[str, Any]),
        ("shop", Extensible),
        ("shop.pin", int),
    ]
    for path, of in undecided:
        with pytest.raises(RejectedError, match="is ambiguous") as refused:
            config.value(path, of).current
        assert "1234" not in str(refused.value)


class Mail(msgspec.Struct, tag=True):
    tls: bool


class Post(msgspec.Struct, tag=True):
    tls: str


class MailModel(BaseModel):
    type: Literal["Mail"]
    tls: bool


class PostModel(BaseModel):
    type: Literal["Post"]
    tls: str


@pytest.mark.parametrize("of", [Mail | Post, MailModel | PostModel])
async def test_a_tag_selects_the_type_that_settles_a_value(config_with: Open, of: Any) -> None:
    config = config_with("a: {type: Mail, tls: no}\nb: {type: Post, tls: no}")

    assert [config.value(name, of).current.tls for name in "ab"] == [False, "no"]


async def test_an_alias_is_text_as_a_key_and_has_its_meaning_as_a_value(config_with: Open) -> None:
    config = config_with("a: {&key 5: &value 0x10, &word no: 1}\nb: {*value : *key}\nc: *word")

    assert config.get("b") == {"0x10": 5}
    with pytest.raises(RejectedError, match="ambiguous"):
        config.get("c")


def laughs(levels: int) -> str:
    lines = ["shop:", "  a0: &a0 [1, 1, 1, 1, 1, 1, 1, 1, 1, 1]"]
    lines += (f"  a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, levels))
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize(
    "text",
    [
        laughs(6),
        laughs(4) + "".join(f"copy{n}: *a3\n" for n in range(400)),
        f"a: &a {'x' * 50_000}\nshop: [{'*a, ' * 1000}]",
    ],
    ids=["nested", "many documents", "long text"],
)
def test_aliases_past_a_limit_are_refused_before_they_are_expanded(text: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=r"line \d+: .*exceeds the limit"):
            read("a.yaml", text)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < limits.MIB


@pytest.mark.parametrize("name", ["a.json", "a.yaml"])
def test_each_document_may_have_as_many_values_as_in_the_cluster(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DOCUMENT_VALUES_MAX", 10)

    assert len(read(name, json.dumps({"a": [1000] * 9, "b": {"c": [1000] * 8}}))) == 2
    with pytest.raises(ValueError, match="limit of 10 values"):
        read(name, json.dumps({"a": [1000] * 10}))


# Variables.


@pytest.mark.parametrize("text", ["false", "False", "FALSE", "fAlSe", "False\r"])
async def test_false_turns_a_flag_off_in_any_letter_case(config_with: Open, text: str) -> None:
    config = config_with(FEATURES__NEW=text, FEATURES__OLD="TRUE")

    assert config.get("features.new") is False
    assert config.value("features", dict[str, Any]).current == {"new": False, "old": True}
    assert config.value("features.new", str).current == text


async def test_off_is_a_boolean_or_text_like_what_it_replaces(config_with: Open) -> None:
    config = config_with("a: {flag: true, land: SE}", A__FLAG="Off", A__LAND="NO", A__NEW="off")

    assert (config.get("a.flag"), config.get("a.land")) == (False, "NO")
    with pytest.raises(RejectedError, match=r'MICROOS_CONFIG__A__NEW.*"off".*false'):
        config.get("a.new")
    assert (config.value("a.new", bool).current, config.value("a.new", str).current) == (
        False,
        "off",
    )


@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("EUR", "EUR"),
        ("maxSize", "MAXSIZE"),
        ("maxSize", "MAX_SIZE"),
        ("Content-Type", "CONTENT_TYPE"),
        ("api.example.com", "API_EXAMPLE_COM"),
        ("API.example.com", "API__EXAMPLE__COM"),
    ],
)
async def test_a_variable_overrides_the_key_that_it_names_and_no_other(
    config_with: Open, key: str, name: str
) -> None:
    config = config_with(**{f"MY_SHOP__LIMITS__{name}": "9"})
    limits = config.value("my-shop.Limits", dict[str, int])
    await config.set("my-shop", {"Limits": {"other": 1}})
    assert key not in config.get("my-shop.Limits")

    await config.set("my-shop", {"Limits": {key: 1, "other": 1}})

    assert limits.current == config.get("my-shop.Limits") == {key: 9, "other": 1}
    assert config.get(f"my-shop.Limits.{key}") == 9
    assert [source.value for source in config.sources(f"my-shop.Limits.{key}")] == [1, 9]
    assert config.paths() == ("my-shop",)


async def test_a_new_key_is_spelled_as_its_reader_spells_it(config_with: Open) -> None:
    config = config_with(SHOP__MAXSIZE="9")

    assert config.get("shop.maxSize") == config.value("Shop.maxSize", int).current == 9


async def test_a_variable_prefers_the_exact_name(config_with: Open) -> None:
    config = config_with("shop: {eur: 1, EUR: 1}\nShop: {eur: 1}", SHOP__EUR="9")

    assert (config.get("shop"), config.get("Shop")) == ({"eur": 9, "EUR": 1}, {"eur": 1})


@pytest.mark.parametrize(
    ("name", "text", "path"),
    [
        ("SHOP__EUR", "9", "shop.Eur"),
        ("SHOP__PORTS__0", "9", "shop.ports"),
        ("SHOP__LOGIN__USER", "9", "shop.login.password"),
        ("SHOP__NEW", '{"a": 1, "a": 2}', "shop.new.a"),
    ],
)
async def test_a_variable_that_would_lose_a_value_is_refused_by_name(
    config_with: Open, name: str, text: str, path: str
) -> None:
    config = config_with("shop: {EUR: 1, Eur: 2, ports: [80, 443], fine: 1}", **{name: text})
    await config.set("shop.login", {"user": "ann", "password": "x"}, secret=True)

    with pytest.raises(RejectedError, match=f"MICROOS_CONFIG__{name} "):
        config.get(path)
    assert config.get("shop.fine") == 1


async def test_config_values_of_all_sources_apply_path_by_path(tmp_path: Path) -> None:
    settings_file, file = tmp_path / "microos.toml", tmp_path / "shop.YAML"
    settings_file.write_text('[config]\nvalues = ["a.maxSize=1", "a.file=1", "a.map.x=1"]\n')
    file.write_text("orders: {limit: 600, zip: 01234}\norders@billing: {limit: 50}\n")
    variables = {
        "MICROOS_CONFIG__VALUES": "a.list=2",
        "MICROOS_CONFIG__A__MAXSIZE": "2",
        "MICROOS_CONFIG__A__MAP": '{"y": 2}',
    }
    config = {"values": ["a.argument=3"], "files": [str(file)]}
    settings = Settings.load(settings_file, variables, config=config)

    async with microos.open(microos.Service("billing"), settings=settings) as node:
        rest = {"list": 2, "map": {"x": 1, "y": 2}, "argument": 3}
        assert node.config.get("a") == {"maxSize": 2, "file": 1, **rest}
        assert node.config.get("orders.limit") == 50
        # The console still opens a document with an ambiguous value.
        assert len(await invoke(node, "config.documents")) == 3
        document = await invoke(node, "config.document", path="orders")
        assert document["effective"] == {"limit": 50, "zip": "01234"}


@pytest.mark.parametrize(
    ("text", "variables", "name"),
    [
        ('"rpc.timeout" = 1\n[rpc]\ntimeout = 2', [], r"rpc\.timeout .*twice"),
        ('config.values = ["a.b=1", "a.b=2"]', [], r"a\.b in config\.values .*twice"),
        ('config.values = "a.b=1"', ["MICROOS_CONFIG__A__C"], r"config\.values .*a list"),
        ("", ["MICROOS_NAME", "MICROOS_name"], "MICROOS_NAME: .*twice"),
        ("", ["MICROOS_CONFIG__A__EUR", "MICROOS_CONFIG__A__eur"], "A__EUR: .*twice"),
        ("", ["MICROOS_CONFIG__A____B"], "A____B: .*empty"),
    ],
)
def test_a_setting_that_would_be_lost_is_refused_by_name(
    tmp_path: Path, text: str, variables: list[str], name: str
) -> None:
    (tmp_path / "microos.toml").write_text(text)

    with pytest.raises(SettingsError, match=name):
        Settings.load(tmp_path / "microos.toml", dict.fromkeys(variables, "1"))


@pytest.mark.slow
def test_commands_follow_the_same_rules(tmp_path: Path) -> None:
    file, secret = tmp_path / "shop.yaml", bytes(range(32)).hex()
    file.write_text("shop:\n  country: no\n  hosts: {a.example.com: 1, b.example.com: null}\n")
    settings = Settings.local(
        bind="127.0.0.1:0", data_dir=tmp_path / "data", secret=secret, config={"files": [str(file)]}
    )

    def run(*words: str, fails: bool = False) -> str:
        where = ("--node", str(tmp_path / "data"), "--timeout", str(TIMEOUT))
        ended = terminal.microos(*where, "config", *words, MICROOS_SECRET=secret)
        assert bool(ended.returncode) == fails, ended.stderr
        return (ended.stderr if fails else ended.stdout).strip()

    with blocking.open(settings=settings) as node:
        node.wait_ready(TIMEOUT)
        findings = [each for each in node.monitor.findings() if each.check == "config_source"]
        assert "shop.country is ambiguous (shop.yaml, line 2)" in findings[0].problem
        assert "line 2" in run("get", "shop.country", fails=True)
        assert "duplicate key 'a'" in run("set", "mail", '{"a": 1, "a": 2}', fails=True)
        run("set", "shop.country", "SE", "--text")
        run("set", "shop.hosts.a.example.com", "1234", "--secret")
        assert run("get", "shop.hosts.a.example.com", "--reveal") == "1234"
        assert run("get", "shop.hosts.b.example.com") == "null"
        assert "not found" in run("get", "shop.hosts.c.example.com", fails=True)


@pytest.mark.slow
@pytest.mark.parametrize("conditions", [("a=1", "a=2"), ('b={"a": 1, "a": 2}',)])
def test_a_command_refuses_a_repeated_condition(tmp_path: Path, conditions: list[str]) -> None:
    ended = terminal.microos("--node", str(tmp_path), "db", "count", "shop", "orders", *conditions)

    assert (ended.returncode, "duplicate key 'a'" in ended.stderr) == (2, True)


# Scopes and paths.


async def test_a_scoped_document_applies_in_every_local_layer(config_with: Open) -> None:
    file = "shop: {a: 1, b: 1, c: 1, d: 1}\nshop@a: {a: 2, d: 2}\nshop@other: {b: 9}"
    config = config_with(file, "shop: {d: 3}", **{"SHOP@A__B": "2"})

    async with config.watch("shop") as states:
        assert (await anext(states)).value == {"a": 2, "b": 2, "c": 1, "d": 3}
        config.override("shop@a.c", 2)
        with trio.fail_after(30):
            assert (await anext(states)).value["c"] == 2


async def test_every_kind_of_write_reaches_a_dotted_key(config_with: Open) -> None:
    config, path = config_with("shop: {hosts: {a.example.com: 1}}"), "shop.hosts.a.example.com"

    first = await config.set(path, 2)
    assert await config.value(path, int).update(lambda old: old + 1) == 3
    assert config.get("shop.hosts") == {"a.example.com": 3}
    await config.set(path, {"b.c": "hunter2"}, secret=True)
    assert config.get(f"{path}.b.c") == "hunter2"
    with pytest.raises(RejectedError, match="plaintext"):
        await config.set(path, "x")
    await config.delete(path)
    assert config.get(path) == 1
    await config.rollback(path, first)
    await config.set("shop@a.hosts.a.example.com", 4)
    assert config.get("shop.hosts") == {"a.example.com": 4}
    config.override(path, 5)
    assert config.get("shop.hosts") == {"a.example.com": 5}


async def test_a_path_finds_the_higher_layer_however_that_nests_it(config_with: Open) -> None:
    nested, dotted = "shop: {a: {b: 1}}", "shop: {a.b: 2}"

    assert config_with(nested, dotted).get("shop.a.b") == 2
    assert config_with(dotted, nested).get("shop.a.b") == 1


async def test_a_value_that_two_layers_spell_differently_is_in_its_map_once(
    config_with: Open,
) -> None:
    config = config_with("shop: {hosts: {a.b.com: 1, a.c.com: 1, d.com: 1}}")
    # This is what a node without the file writes.
    await config.set("shop.hosts.a", {"b": {"com": 2}, "c": {}})
    await config.set("shop.hosts.a.c", {"com": 3})
    assert config.get("shop.hosts") == {"a.b.com": 2, "a.c.com": 3, "d.com": 1}
    assert config.get("shop.hosts.a.b") == {"com": 2}

    await config.set("shop.hosts.d", {"com": 0})
    await config.set("shop.hosts.d.com", 4, secret=True)
    assert config.get("shop.hosts.d.com") == config.get("shop")["hosts"]["d.com"] == 4

    config = config_with("shop: {limits: {a: 1, b: 1}}", "shop: {limits.a: 2}")
    assert config.get("shop") == {"limits": {"a": 2, "b": 1}}
    assert config.get("shop.limits") == {"a": 2, "b": 1}


@pytest.mark.parametrize("before", [{}, {"a": {"b": {}}}])
@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (lambda config, path: config.set(path, 2), {"a.b.com": 2}),
        (lambda config, path: config.set(path, 2, secret=True), {"a.b.com": 2}),
        (lambda config, path: config.set(path, 2, if_version=2), {"a.b.com": 2}),
        (lambda config, path: config.delete(path), {}),
    ],
)
async def test_a_write_reaches_a_dotted_key_that_is_added_just_before_it(
    before, write, expected, nursery: trio.Nursery
) -> None:
    rivals = []

    class Overtaken(OneNode):
        keyring = Keyring((b"a" * 32,), "shop")

        async def submit(self, *arguments, **options):
            if rivals:
                await self.config.set("shop.hosts", rivals.pop())
            return await super().submit(*arguments, **options)

    config = Overtaken(nursery).config
    await config.set("shop.hosts", before)
    rivals.append(before | {"a.b.com": 1})
    await write(config, "shop.hosts.a.b.com")

    assert config.get("shop.hosts") == before | expected
    with pytest.raises(microos.ConflictError, match="is at version 3"):
        await config.delete("shop.hosts.a.b.com", if_version=1)


class Retry(msgspec.Struct, forbid_unknown_fields=True):
    times: int = 0
    is_on: bool = True


class Orders(msgspec.Struct):
    retry: Retry = msgspec.field(default_factory=Retry)
    hosts: dict[str, int] = {}


async def test_a_type_reads_the_dotted_keys_that_name_its_fields(config_with: Open) -> None:
    config = config_with("a: {orders.retry.times: 3, orders: {retry.is_on: no, hosts.b.com: 1}}")

    assert config.value("a.orders", Orders).current == Orders(Retry(3, False), {"b.com": 1})
    assert config.value("a.orders.retry", Retry).current == Retry(3, False)
    assert config.value("a.orders.hosts", dict[str, int]).current == {"b.com": 1}
    await config.set("a.orders.retry", {"times": 4})
    assert config.value("a.orders.retry", Retry).current == Retry(4, False)
    assert config.value("a.orders", Orders).current.retry == Retry(4, False)

    await config.set("b", {"retry.times": 1})
    retry = config.value("b.retry", Retry)
    assert await retry.update(lambda old: Retry(old.times + 1)) == retry.current == Retry(2)


async def test_a_longer_host_name_is_no_part_of_a_shorter_one(config_with: Open) -> None:
    config = config_with("hosts: {b.com: {times: 1}, b.com.au: {times: 2}}")

    assert config.value("hosts.b.com", Retry).current == Retry(1)
    assert config.value("hosts.b.com", dict[str, int]).current == {"times": 1}
    assert config.get("hosts.b") is None


def random_paths(random: Random) -> dict[str, list[str]]:
    """Return paths with their keys. No path starts with another, so each names one value."""
    paths: dict[str, list[str]] = {}
    for _ in range(8):
        keys = [
            ".".join(random.choices(["a", "b", "Ü", "0", "x y"], k=random.randint(1, 3)))
            for _ in range(random.randint(1, 3))
        ]
        path = ".".join(["d", *keys])
        if not any(f"{a}.".startswith(f"{b}.") for p in paths for a, b in ((p, path), (path, p))):
            paths[path] = keys
    return paths


def document_of(paths: dict[str, list[str]], values: dict[str, int]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for path, (*outer, last) in paths.items():
        parent = document
        for key in outer:
            parent = parent.setdefault(key, {})
        if path in values:
            parent[last] = values[path]
    return document


async def test_a_path_reaches_its_own_value_and_no_other(config_with: Open, seed: int) -> None:
    random = Random(seed)
    for _ in range(20):
        paths = random_paths(random)
        values = {path: number for number, path in enumerate(paths)}
        config = config_with()
        first = await config.set("d", document_of(paths, values))
        assert {path: config.get(path) for path in paths} == values

        path = random.choice(list(paths))
        changed = document_of(paths, values | {path: -1})
        await config.set(path, -1)
        assert config.get("d") == changed
        await config.delete(path)
        assert config.get("d") == document_of(paths, {p: n for p, n in values.items() if p != path})
        await config.rollback(path, first)
        assert config.get("d") == document_of(paths, values)
        config.override(path, -1)
        assert config.get("d") == changed

        file = json.dumps({"d": document_of(paths, values)})
        assert config_with(file, **{path.upper().replace(".", "__"): "-1"}).get("d") == changed


async def test_any_path_is_stored_and_read_back_or_refused(config_with: Open, seed: int) -> None:
    random = Random(seed)
    pieces = [*"aB1é .:@=\"'\\[*\n\0", ".", ".", "x" * 100]
    config = config_with()
    for number in range(300):
        path = "".join(random.choices(pieces, k=random.randint(0, 8)))
        name = path.partition(".")[0]
        is_valid = all(path.split(".")) and len(path) <= limits.CONFIG_PATH_LENGTH
        if is_valid and ":" not in name.partition("@")[0]:
            await config.set(path, number)
            assert config.get(path) == number
            await config.delete(name)
        else:
            with pytest.raises(LimitError, match="invalid config path"):
                await config.set(path, number)
            with pytest.raises(LimitError, match="invalid config path"):
                config.get(path)
    assert config.paths() == ()
