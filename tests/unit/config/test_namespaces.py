"""Addressing a config namespace from commands, and the spelling `staging:orders`."""

import inspect
import json
import sys
from pathlib import Path
from typing import Any

import click
import pytest
import trio

from microos import LimitError, Settings, blocking
from microos._admin.operations import operations
from microos._base.encoding.codec import encode
from microos._cli import completion, target
from microos.config import Config
from microos.config._messages import PutDocument
from microos.config._state_machine import ConfigStateMachine
from microos.errors import SettingsError
from tests.support import terminal
from tests.support.processes import TIMEOUT
from tests.unit.config.one_node import OneNode

SECRET = "5f" * 16 + "0123456789abcdef" * 2


def test_every_config_operation_and_method_takes_a_namespace() -> None:
    without_values = ("config.list", "config.documents", "config.history")
    for name, operation in operations().items():
        is_config = name.startswith("config.") or operation.scope.startswith("microos:config:")
        if not is_config or name == "config.namespaces":
            continue
        assert operation.parameters["namespace"].default == "default", name
        if name not in without_values:
            assert operation.scope_for is not None, name
            assert operation.scope_for({"namespace": "microos"}) == "microos:admin", name

    methods = {name: each for name, each in vars(Config).items() if not name.startswith("_")}
    lacking = {
        name
        for name, each in methods.items()
        if "namespace" not in inspect.signature(each).parameters
    }
    assert lacking == {"namespaces", "override", "clear_override"}


@pytest.mark.parametrize("namespace", ["", "microos", "microos.a", "a:b", "a/b", "staging\n"])
def test_the_setting_rejects_names_that_rules_could_not_cover(namespace: str) -> None:
    with pytest.raises(SettingsError, match=r"config\.namespace"):
        Settings.local(config={"namespace": namespace})


@pytest.mark.slow
def test_commands_ignore_the_namespace_of_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings.local(
        bind="127.0.0.1:0", data_dir=tmp_path, secret=SECRET, config={"namespace": "own"}
    )

    def run(command: str, *, code: int = 0, **variables: Any) -> str:
        where = ("--node", str(tmp_path), "--timeout", str(TIMEOUT))
        ended = terminal.microos(*where, *command.split(), MICROOS_SECRET=SECRET, **variables)
        assert ended.returncode == code, ended.stderr
        return (ended.stderr if code else ended.stdout).strip()

    with blocking.open(settings=settings) as node:
        node.wait_ready(TIMEOUT)
        node.config.set("shop.fee", 99)
        node.config.set("mine", 99)
        for fee, option in ((10, ""), (20, "--namespace staging")):
            run(f"config set shop.fee {fee} --if-version 0 {option}")
            run(f"config set shop.fee 7 {option}")
            assert f"-{fee}\n+7" in run(f"config diff shop.fee 1 {option}")
            run(f"config rollback shop 1 {option}")
            assert len(json.loads(run(f"config history shop --json {option}"))) == 3
            for read in ("get", "get --latest", "watch --count 1"):
                assert run(f"config {read} shop.fee {option}") == str(fee)
            assert json.loads(run(f"config sources shop.fee --json {option}"))[-1]["value"] == fee
            run(f"config set key{fee} 1234 --secret {option}")
            assert run(f"config get key{fee} --reveal {option}") == "1234"
            assert run(f"config list {option}").split() == [f"key{fee}", "shop"]
            run(f"config delete shop --yes {option}")
            assert "not found" in run(f"config get shop {option}", code=1)

        assert node.config.get("shop.fee") == 99
        assert run("config namespaces").split() == ["default", "own", "staging"]
        assert "staging" in run("audit")
        assert "--namespace staging shop.fee" in run("config set staging:shop.fee 1", code=5)
        assert "--namespace default" in run("config set a 1", code=2, MICROOS_CONFIG__NAMESPACE="x")

        monkeypatch.setattr(completion, "TIMEOUT", TIMEOUT)
        context = click.Context(click.Command("get"))
        context.meta[target.SECRET] = None
        context.params = {"node": str(tmp_path), "namespace": "staging"}
        assert completion.documents(context, click.Argument(["path"]), "") == ["key20"]


def test_a_name_with_a_colon_can_only_be_read_and_deleted_if_it_is_stored() -> None:
    path = "staging:shop.fee"
    advice = "'shop.fee' with namespace='staging'"

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            config = OneNode(nursery).config
            for read in (config.get, config.history, config.sources):
                with pytest.raises(LimitError, match=advice):
                    read(path)
            with pytest.raises(LimitError, match=advice):
                await config.delete(path)

            old = PutDocument("default", "staging:shop", encode({"fee": 5}))
            await config._kernel.log.execute(ConfigStateMachine, old, timeout=1)
            with pytest.raises(LimitError, match=advice):
                await config.set(path, 6)
            assert config.get(path) == 5
            await config.delete("staging:shop")
            assert config.paths() == ()

    trio.run(main)


def test_a_document_never_vanishes_while_it_is_replaced() -> None:
    """Another thread may read at any moment, and would get the default namespace's value."""
    seen = set()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            config = OneNode(nursery).config
            await config.set("fee", 1, namespace="staging")

            def read(*_: Any) -> None:
                seen.add(config.get("fee", namespace="staging"))

            sys.setprofile(read)
            try:
                await config.set("fee", 2, namespace="staging")
            finally:
                sys.setprofile(None)

    trio.run(main)
    assert seen == {1, 2}
