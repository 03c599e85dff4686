"""Config documents, typed values, layers and secrets."""

from functools import partial
from typing import Any, cast

import pytest
from pydantic import BaseModel

from microos import ConflictError, LimitError, RejectedError, Service
from tests.support.app import App


class Limits(BaseModel):
    per_minute: int = 600
    burst: int = 1


async def test_a_typed_value_follows_changes_from_other_nodes(app: App) -> None:
    writer, reader = await app.open(), await app.open()
    limits = reader.config.value("orders.limits", Limits)

    async with limits.watch() as states:
        assert await anext(states) == limits.current == Limits()
        await writer.config.value("orders.limits", Limits).set(Limits(per_minute=5))
        assert await anext(states) == limits.current == Limits(per_minute=5)
        await writer.config.set("orders.limits.burst", 7)
        assert await anext(states) == Limits(per_minute=5, burst=7)
        await writer.config.delete("orders")
        assert await anext(states) == Limits()


async def test_a_namespace_overlays_the_default_one_and_takes_the_writes(app: App) -> None:
    live = (await app.open()).config
    staging = (await app.open(config={"namespace": "staging"})).config
    limits = staging.value("limits", Limits)

    async with limits.watch() as states:
        await anext(states)
        await live.set("limits", {"per_minute": 5, "burst": 2})
        assert await anext(states) == Limits(per_minute=5, burst=2)
        assert (staging.read("limits").version, staging.paths()) == (0, ("limits",))
        await limits.update(lambda old: old.model_copy(update={"burst": old.burst + 1}))
        assert await anext(states) == Limits(per_minute=5, burst=3)
        await live.set("limits.per_minute", 6)
        assert await anext(states) == Limits(per_minute=6, burst=3)
        assert staging.get("limits", namespace="staging") == {"burst": 3}
        layers = [(each.name, each.value) for each in staging.sources("limits.burst")]
        assert layers == [("", 2), ("staging", 3)]
        await staging.delete("limits.burst", if_version=staging.read("limits").version)
        assert await anext(states) == Limits(per_minute=6, burst=2)

    assert await live.check("limits", {"burst": "x"}, namespace="staging", timeout=30)
    assert not await live.check("limits", {"burst": "x"}, namespace="other")
    with pytest.raises(RejectedError, match="removes a field that the default namespace sets"):
        await staging.value("limits", dict[str, int]).update(lambda old: {})
    await staging.set("limits.burst", 9)
    await staging.rollback("limits", 1)
    assert (await live.read_latest("limits")).value == {"per_minute": 6, "burst": 2}
    assert live.namespaces() == ("default", "staging")


async def test_a_new_node_has_the_config_when_it_opens(app: App) -> None:
    await (await app.open()).config.set("limits", 5)

    async with app.opening() as node:
        assert node.config.get("limits") == 5


@pytest.mark.slow
async def test_concurrent_writes_to_different_paths_succeed_and_a_stale_write_conflicts(
    app: App,
) -> None:
    configs = [(await app.open()).config for _ in range(2)]
    config, paths = configs[0], ("rate", "burst", "window.seconds", "kept")
    await config.set("limits", {"rate": 1, "burst": 1})

    await app.gather(
        *(
            partial(configs[number % 2].set, f"limits.{path}", value)
            for number, path in enumerate(paths)
            for value in (2, 3)
        )
    )

    state = await config.read_latest("limits")
    assert state.version == 9
    assert state.value.keys() == {"rate", "burst", "window", "kept"}
    with pytest.raises(ConflictError) as stale:
        await config.set("limits.rate", 100, if_version=8)
    with pytest.raises(ConflictError):
        await config.set("limits", {}, if_version=0)
    with pytest.raises(ConflictError):
        await config.delete("limits", if_version=8)
    assert stale.value.reason == "version"
    for each in configs:
        assert await each.read_latest("limits") == state
    assert await config.set("limits.rate", 100, if_version=9) == 10


async def test_a_failed_update_changes_nothing_and_does_not_affect_others(app: App) -> None:
    config = (await app.open()).config
    value = config.value("tags", list[str])
    await value.set(["a"])

    def drop(tags: list[str]) -> list[str]:
        tags.clear()
        raise LookupError("no such tag")

    async def raises() -> None:
        with pytest.raises(LookupError):
            await value.update(drop)

    async def too_large() -> None:
        with pytest.raises(RejectedError):
            await value.update(lambda tags: [*tags, "x" * (1 << 20)])

    async def add(tag: str) -> None:
        await value.update(lambda tags: [*tags, tag])

    await app.gather(raises, too_large, raises, *(partial(add, tag) for tag in "bcd"))

    assert sorted((await config.read_latest("tags")).value) == ["a", "b", "c", "d"]


async def test_a_field_is_rolled_back_alone(app: App) -> None:
    node = await app.open()
    config = node.config
    await config.set("d", {"a": 1, "b": 1})
    await config.set("d", {"a": 2, "b": 2, "c": 2})

    await config.rollback("d.a", 1)
    await config.rollback("d.c", 1, reason="unused")

    assert config.get("d") == {"a": 1, "b": 2}
    assert [each.value for each in config.history("d.a")] == [1, 1, 2, 1]
    changes = config.audit("d")
    assert [change.node for change in changes] == [node.name] * 4
    assert "unused" in [change.details for change in changes]


async def test_overrides_win_and_are_never_stored(app: App) -> None:
    config = (await app.open()).config
    await config.set("orders", {"a": 1})
    config.override("orders.b", 2)

    await config.value("orders", dict[str, int]).update(lambda value: {**value, "c": 3})
    config.clear_override("orders.b")
    assert config.get("orders") == {"a": 1, "c": 3}

    config.override("bills.a", 1)
    config.override("bills", {"a": 2, "b": 2})
    config.override("bills.a", 3)
    assert config.get("bills") == {"a": 3, "b": 2}


async def test_a_document_for_a_service_or_node_changes_the_general_one(app: App) -> None:
    config = (await app.open(Service("billing"), name="gate-1")).config

    await config.set("orders", {"a": 1, "b": 1, "c": 1})
    await config.set("orders@gate-1.a", 3)
    await config.set("orders@billing", {"a": 2, "b": 2})
    await config.set("orders@other", {"c": 5})

    assert config.get("orders") == {"a": 3, "b": 2, "c": 1}


async def test_a_change_cannot_damage_a_secret_or_store_it_in_plaintext(app: App) -> None:
    config = (await app.open()).config
    await config.set("db", {"user": "ann"})
    await config.set("db.password", {"text": "hunter2"}, secret=True)

    with pytest.raises(RejectedError, match="placeholder for a masked secret"):
        await config.set("db", {**config.history("db")[0].value, "user": "bob"})
    read = config.get("db")
    for path, value, is_secret in (
        ("db", {**read, "user": "bob"}, False),
        ("db.password", "new", False),
        ("db.password.text", "new", False),
        ("db.password.text", "new", True),
    ):
        with pytest.raises(RejectedError, match=f"config '{path}' would overwrite .* a secret"):
            await config.set(path, value, secret=is_secret)
    with pytest.raises(RejectedError, match=r"config 'db' would overwrite .* a secret"):
        await config.value("db", dict[str, Any]).set({**read, "user": "bob"})
    assert config.get("db") == {"user": "ann", "password": {"text": "hunter2"}}
    await config.set("db.password", "new", secret=True)
    await config.set("db.user", "bob")
    assert config.get("db") == {"user": "bob", "password": "new"}

    await config.delete("db.password")
    clear = await config.set("db", {"password": "in clear"})
    await config.set("db", {"user": "eve"})
    await config.set("db.password", "new", secret=True)
    with pytest.raises(RejectedError, match=r"config 'db' would overwrite .* a secret"):
        await config.rollback("db", clear)
    await config.set("db", {"user": "eve"})
    await config.rollback("db", clear)


async def test_invalid_arguments_are_rejected(app: App) -> None:
    config, wrong = (await app.open()).config, cast(Any, "3")
    operations: list[Any] = [
        partial(config.set, "a", 1),
        partial(config.delete, "a"),
        partial(config.read_latest, "a"),
        partial(config.value("a", int).update, lambda value: value),
    ]

    with pytest.raises(TypeError, match="path must be a str, got int 5"):
        config.get(cast(Any, 5))
    for operation in operations:
        with pytest.raises(TypeError, match="timeout must be a number of seconds, got str '3'"):
            await operation(timeout=wrong)
    with pytest.raises(TypeError, match="if_version must be an int as returned by `set`"):
        await config.set("a", 1, if_version=wrong)
    with pytest.raises(LimitError, match=r"path 'a\.\.b': .*no empty segments; use dot-separated"):
        config.get("a..b")
