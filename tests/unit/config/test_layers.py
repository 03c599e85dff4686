"""Config layers, history, rollback and secrets on a single node."""

from collections.abc import Callable
from datetime import timedelta
from random import Random
from typing import Any

import msgspec
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

import microos
from microos._base import limits
from microos._base.security.keyring import Keyring
from microos.config._layers import LocalSource, encode_documents
from microos.errors import LimitError, RejectedError
from microos.settings import Settings
from tests.support.admin_messages import invoke
from tests.unit.config.one_node import OneNode

ABSENT = object()


def on_one_node(test: Callable[[OneNode], Any]) -> None:
    """Run an async function against a fresh node, which property tests need for each example."""

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            await test(OneNode(nursery))

    trio.run(run)


_leaves = st.none() | st.integers(0, 3) | st.lists(st.integers(0, 3), max_size=2)
_values = st.recursive(
    _leaves, lambda inner: st.dictionaries(st.sampled_from("abc"), inner, max_size=3), max_leaves=6
)


def merged(layers: list[Any]) -> Any:
    """Merge the layers field by field, lowest priority first."""
    maps: list[dict[str, Any]] = []
    for value in reversed(layers):
        if not isinstance(value, dict):
            break
        maps.insert(0, value)
    if not maps:
        return layers[-1]
    keys = {key for each in maps for key in each}
    return {key: merged([each[key] for each in maps if key in each]) for key in keys}


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(st.just(ABSENT) | _values, min_size=5, max_size=5), st.randoms())
def test_later_layers_win_field_by_field_regardless_of_load_order(
    layers: list[Any], random: Random
) -> None:
    async def test(node: OneNode) -> None:
        config = node.config
        file, url, environment = LocalSource("file"), LocalSource("url"), LocalSource("environment")
        config._resolver._below, config._resolver._above = [file, url], [environment]

        async def load(number: int, value: Any) -> None:
            if number == 2:
                await config.set("d", value)
            elif number == 4:
                config.override("d", value)
            else:
                source = (file, url, None, environment)[number]
                assert source is not None
                source.replace(encode_documents({"d": value}), 0.0)

        present = [(n, value) for n, value in enumerate(layers) if value is not ABSENT]
        for number, value in random.sample(present, len(present)):
            await load(number, value)

        values = [value for _, value in present]
        assert config.get("d") == (merged(values) if values else None)

    on_one_node(test)


_paths = st.sampled_from(["d", "d.a", "d.a.b", "d.c"])
_edits = st.one_of(
    st.tuples(st.just("set"), _paths, _values),
    st.tuples(st.just("delete"), _paths, st.none()),
    st.tuples(st.just("rollback"), st.just("d"), st.integers(1, 30)),
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(_edits, max_size=40))
def test_a_rollback_creates_a_new_version_with_the_same_bytes(edits: list[Any]) -> None:
    async def test(node: OneNode) -> None:
        config, versions = node.config, [b""]
        for edit, path, argument in edits:
            reason = f"{edit} {len(versions)}"
            kept = range(max(1, len(versions) - limits.HISTORY_VERSIONS), len(versions))
            try:
                if edit == "set":
                    version = await config.set(path, argument, reason=reason)
                elif edit == "delete":
                    version = await config.delete(path, reason=reason)
                else:
                    version = await config.rollback(path, argument, reason=reason)
            except RejectedError:
                assert edit != "rollback" or argument not in kept
                continue
            document = config._state_machine.get("default", "d")
            data = b"" if document is None else document.document
            if edit == "rollback":
                assert data == versions[argument]
            if version == len(versions):
                versions.append(data)
                assert config.history("d")[0].reason == reason
            assert data == versions[-1]

        history = config.history("d")
        assert [each.version for each in history] == [*range(1, len(versions))][::-1][:20]
        for each in history:
            data = versions[each.version]
            assert each.value == (msgspec.msgpack.decode(data) if data else None)
            assert (each.author, each.is_deleted) == ("a", not data)

    on_one_node(test)


@pytest.mark.guarantee("config-and-locks", "History")
async def test_earlier_versions_are_bounded_in_number_and_bytes(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = OneNode(nursery).config
    for n in range(25):
        await config.set("many", n)
    assert [each.value for each in config.history("many")] == [*range(24, 4, -1)]

    monkeypatch.setattr(limits, "HISTORY_BYTES_MAX", 2500)
    node = OneNode(nursery)
    for n in range(5):
        await node.config.set("large", f"{n}" * 1000)
        await node.config.set("small", n)

    assert [each.version for each in node.config.history("large")] == [5, 4, 3]
    assert len(node.config.history("small")) >= 3
    node.config._state_machine.check()


async def test_a_secret_is_decrypted_only_for_applications_with_the_cluster_secret(
    nursery: trio.Nursery,
) -> None:
    node = OneNode(nursery)
    config = node.config
    with pytest.raises(RejectedError, match="no cluster secret is configured"):
        await config.set("db.password", "hunter2", secret=True)
    old, new = b"a" * 32, b"b" * 32
    node.keyring = Keyring((old,), "shop")

    await config.set("db", {"user": "ann"})
    await config.set("db.password", {"text": "hunter2"}, secret=True)
    config.override("db.host", "x")

    assert config.get("db") == {"user": "ann", "password": {"text": "hunter2"}, "host": "x"}
    assert config.get("db.password.text") == "hunter2"
    assert config.read("db.password.text", secrets="masked").value == "(secret)"
    assert config.history("db")[0].value == {"user": "ann", "password": "(secret)"}
    seen = [
        config.audit(),
        config.history("db"),
        config.sources("db"),
        [*config._state_machine.audit],
    ]
    for operation, arguments in (
        ("config.get", {"path": "db", "sealed": False}),
        ("config.get", {"path": "db.password.text", "sealed": True}),
        ("config.history", {"name": "db"}),
        ("config.diff", {"path": "db", "first": 1, "second": 2}),
        ("config.sources", {"path": "db"}),
    ):
        seen.append(await invoke(node, operation, **dict[str, Any](arguments)))
    assert "hunter2" not in repr(seen)
    assert b"hunter2" not in config._state_machine.snapshot()
    assert b"hunter2" not in msgspec.msgpack.encode(config.read("db", secrets="encrypted"))
    with pytest.raises(RejectedError, match="would store as plaintext"):
        await config.value("db", dict[str, Any]).update(lambda value: value)
    await config.delete("db.password")
    await config.rollback("db", 2)
    node.keyring = Keyring((new, old), "shop")
    assert config.get("db.password.text") == "hunter2"
    node.keyring = Keyring((new,), "shop")
    with pytest.raises(RejectedError, match="not configured on this node"):
        config.get("db.password")
    assert config.get("db.user") == "ann"


async def test_a_secret_cannot_be_decrypted_at_another_location(nursery: trio.Nursery) -> None:
    node = OneNode(nursery)
    node.keyring, config = Keyring((b"a" * 32,), "shop"), node.config
    await config.set("db.admin.password", "hunter2", secret=True)
    ciphertext = config.read("db.admin.password", secrets="encrypted").value

    for namespace, path, value in (
        ("default", "public.admin.password", ciphertext),
        ("default", "db.guest.password", ciphertext),
        ("default", "db.copy", {"admin": {"password": ciphertext}}),
        ("default", "db", {"admin.password": ciphertext}),
        ("default", "db", {"admin": {"password": [ciphertext]}}),
        ("staging", "db.admin.password", ciphertext),
    ):
        await config.delete("db")
        await config.set(path, value, namespace=namespace)
        with pytest.raises(RejectedError, match="copied from another path"):
            config.get(path, namespace=namespace)

    await config.rollback("db", 1)
    await config.set("db@a.admin.pin", 1234, secret=True)
    assert config.get("db") == {"admin": {"password": "hunter2", "pin": 1234}}


class Window(msgspec.Struct):
    pause: timedelta = timedelta(0)


class Limits(msgspec.Struct):
    per_minute: int = 0
    windows: dict[str, Window] = {}


@pytest.mark.parametrize(
    ("of", "plain", "value"),
    [
        (timedelta, "1m30s", timedelta(seconds=90)),
        (timedelta, "250ms", timedelta(milliseconds=250)),
        (timedelta, "1.5h", timedelta(minutes=90)),
        (timedelta, "PT1M30S", timedelta(seconds=90)),
        (timedelta | None, 90, timedelta(seconds=90)),
        (list[timedelta], ["1s", "2m"], [timedelta(seconds=1), timedelta(minutes=2)]),
        (int, "100", 100),
        (float, "0.5", 0.5),
        (bool, "true", True),
        (str, "5m", "5m"),
        (list[str], ["5m", "x"], ["5m", "x"]),
        (dict[str, int], {"a": "1"}, {"a": 1}),
        (
            Limits,
            {"per_minute": "7", "windows": {"a": {"pause": "5m"}}},
            Limits(7, {"a": Window(timedelta(minutes=5))}),
        ),
    ],
)
async def test_strings_are_parsed_as_the_declared_type(
    nursery: trio.Nursery, of: Any, plain: Any, value: Any
) -> None:
    config = OneNode(nursery).config
    await config.set("orders.limits", plain)

    assert config.value("orders.limits", of).current == value


@pytest.mark.parametrize(
    ("plain", "message"),
    [
        ({"per_minute": "x"}, "Expected `int`, got `str` - at `orders.limits.per_minute`"),
        ({"windows": {"a": {"pause": "soon"}}}, "`orders.limits.windows[...].pause`"),
        ("x", "Expected `object`, got `str` - at `orders.limits`"),
    ],
)
async def test_a_value_of_another_type_is_reported_with_its_full_path(
    nursery: trio.Nursery, plain: Any, message: str
) -> None:
    config = OneNode(nursery).config
    await config.set("orders.limits", plain)

    with pytest.raises(RejectedError) as wrong:
        config.value("orders.limits", Limits).current

    assert message in str(wrong.value)


async def test_a_change_names_the_layer_that_overrides_it(nursery: trio.Nursery) -> None:
    node = OneNode(nursery)
    node.config.override("orders.limits", {"per_minute": 5})

    hidden = await invoke(node, "config.set", path="orders.limits.per_minute", value=7)
    used = await invoke(node, "config.set", path="orders.note", value=7)

    assert hidden["overridden_by"] == "override"
    assert "overridden_by" not in used


async def test_a_change_names_what_a_running_application_rejects() -> None:
    async with microos.open(settings=Settings.local()) as node:
        node.config.value("orders.limits", Limits)

        wrong = await invoke(
            node, "config.set", path="orders.limits.per_minute", value="x", force=True
        )
        right = await invoke(node, "config.set", path="orders.limits.per_minute", value=7)

    (problem,) = wrong["errors"]
    assert problem == {"path": "orders.limits.per_minute", "message": "Expected `int`, got `str`"}
    assert "errors" not in right


@pytest.mark.parametrize("path", ["orders", "orders.limit"])
async def test_deleting_a_required_value_must_be_forced(path: str) -> None:
    async with microos.open(settings=Settings.local()) as node:
        await node.config.set("orders.limit", 5)
        limit = node.config.value("orders.limit", int)

        with pytest.raises(RejectedError, match=r"orders\.limit: is missing.*--force"):
            await invoke(node, "config.delete", path=path)
        assert limit.current == 5

        assert "errors" in await invoke(node, "config.delete", path=path, force=True)
        assert "errors" not in await invoke(node, "config.delete", path=path)


async def test_a_value_can_be_deleted_if_a_lower_layer_provides_it() -> None:
    settings = Settings.local(secret=bytes(range(32)).hex(), config={"namespace": "staging"})
    async with microos.open(settings=settings) as node:
        await node.config.set("pin", 1, namespace="default")
        await node.config.set("pin", 2, secret=True)
        pin = node.config.value("pin", int)

        await invoke(node, "config.delete", path="pin", namespace="staging")

        assert pin.current == 1


def test_environment_variables_set_document_values() -> None:
    environment = {
        "MICROOS_CONFIG__FILES": "a.toml,b.toml",
        "MICROOS_CONFIG__ORDERS__LIMITS__PER_MINUTE": "100",
        "MICROOS_CONFIG__ORDERS__NOTE": "a=b",
    }

    found = Settings.load(None, environment).config

    assert found.files == ("a.toml", "b.toml")
    assert found.values == ("orders.limits.per_minute=100", "orders.note=a=b")


async def test_overrides_are_bounded(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "CONFIG_OVERRIDES", 1)
    config = OneNode(nursery).config
    config.override("a", 1)
    config.override("a", 2)

    with pytest.raises(LimitError, match="clear unused overrides first"):
        config.override("b", 1)
    with pytest.raises(LimitError, match="exceeds the limit"):
        config.override("a", "x" * limits.DOCUMENT_MAX)
    assert config.get("a") == 2
