"""Typed config values: everything that `set` accepts round-trips."""

from __future__ import annotations

from datetime import UTC, datetime
from enum import Enum
from os import urandom
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio

from microos._base.clock import SystemClock
from microos._base.types import Index, SessionId, Term
from microos._cluster.consensus.log import ReplicatedLog
from microos._cluster.kernel import Kernel
from microos._execution.handle import run_inline
from microos._execution.scheduler import TrioScheduler
from microos._security.access import Authorizer
from microos._security.keyring import Keyring
from microos.config._config import Config, ConfigItem
from microos.config._edits import ConfigEdits
from microos.config._resolver import ConfigResolver
from microos.config._state_machine import ConfigStateMachine
from microos.config._value import DeclaredValues
from microos.errors import RejectedError
from microos.raft.entry import CommandStamp
from microos.settings import Settings
from tests.spans import new_recorder


class Limits(msgspec.Struct):
    per_minute: int = 600


class Color(Enum):
    RED = "red"


class OneNode:
    """A kernel that applies commands immediately."""

    node = "a"
    settings = Settings(client=True)
    is_untrusted = False
    request_token = None
    keyring: Keyring | None = None
    has_leader = True
    is_stale = False

    def __init__(self, nursery: trio.Nursery) -> None:
        # Not shared by tests: a `SystemClock` is bound to the first event loop that reads it.
        self.runtime = SimpleNamespace(clock=SystemClock(), random=Random, entropy=urandom)
        self.recorder = new_recorder()
        self.access = Authorizer("", lambda denial: None)
        self.spawn = nursery.start_soon
        self.scheduler = TrioScheduler(self.runtime.clock)
        self.scheduler.nursery = nursery
        self._index = 0
        # This object stands in for every part of the kernel.
        self.members = self.calls = self.telemetry = self.tasks = self
        self.state_machines = self.log = self.shutdown = self.local = self
        self.reencryption = SimpleNamespace(register=lambda task: None)
        kernel = cast(Kernel, self)
        resolver = ConfigResolver(kernel, "a", ())
        values = DeclaredValues(kernel, resolver, run_inline)
        self.config = Config(kernel, resolver, values)
        self._features = SimpleNamespace(config_edits=ConfigEdits(kernel, resolver, values))

    def register(self, state_machine: ConfigStateMachine, on_event: Any) -> None:
        self._state_machine = state_machine

    def add_queues(self, queues: Any) -> None: ...
    def add_handover(self, name: str, backlog: Any) -> None: ...
    def all(self) -> tuple[()]:
        return ()

    def serve(self, endpoint: str, handler: Any) -> None: ...
    async def barrier(self, *, timeout: float) -> None: ...

    execute = ReplicatedLog.execute

    async def submit(
        self, state_machine: int, command: bytes, *, timeout: float, **options: Any
    ) -> bytes:
        self._index += 1
        stamp = CommandStamp(1, Index(self._index), Term(1), 0)
        return self._state_machine.apply(SessionId(1), command, stamp).result


@pytest.mark.parametrize(
    ("of", "value"),
    [
        (Limits, Limits(3)),
        (int | None, None),
        (Limits | None, None),
        (dict[int, str], {404: "gone"}),
        (datetime, datetime(2026, 1, 2, tzinfo=UTC)),
        (set[Color], {Color.RED}),
        (bytes, b"\x00"),
    ],
)
async def test_a_value_round_trips(nursery: trio.Nursery, of: Any, value: object) -> None:
    node = OneNode(nursery)
    handle = node.config.value("orders.limits", of)

    await handle.set(value)

    assert handle.current == value


@pytest.mark.parametrize(
    ("of", "value", "found"),
    [
        (Limits, None, "expected Limits, got None"),
        (Limits, Limits("3"), "invalid Limits: Expected `int`, got `str`"),  # type: ignore[arg-type]
        (int | None, "3", r"expected int \| None, got str"),
        (Any, object(), "cannot encode the value: object objects"),
        (Any, "\ud800", "cannot encode the value: a string contains a lone surrogate"),
    ],
)
async def test_a_value_of_the_wrong_type_is_rejected(
    nursery: trio.Nursery, of: Any, value: object, found: str
) -> None:
    node = OneNode(nursery)
    handle = node.config.value("orders.limits", of)

    with pytest.raises(TypeError, match=f"config 'orders.limits': {found}"):
        await handle.set(value)
    with pytest.raises(TypeError, match=f"config 'orders.limits': {found}"):
        await handle.update(lambda _: value)

    assert node.config.read("orders.limits") == ConfigItem(None, 0, 0)


async def test_the_defaults_of_the_type_are_read_if_no_value_is_set(
    nursery: trio.Nursery,
) -> None:
    config = OneNode(nursery).config

    assert config.value("orders", Limits).current == Limits()
    assert config.value("orders", cast(Any, Limits | None)).current is None
    with pytest.raises(
        RejectedError, match="config 'orders' is not set, and int cannot be constructed"
    ):
        assert config.value("orders", int).current


async def test_a_stored_value_of_another_type_is_reported(nursery: trio.Nursery) -> None:
    config = OneNode(nursery).config
    await config.set("orders", "many")

    with pytest.raises(RejectedError, match="config 'orders' is not a valid int: Expected `int`"):
        assert config.value("orders", int).current


async def test_a_mistyped_value_is_reported_once_and_the_last_valid_one_stays_in_use(
    nursery: trio.Nursery,
) -> None:
    node, diagnostics = OneNode(nursery), []
    node.runtime.observe = lambda source, diagnostic: diagnostics.append(
        (diagnostic.fields["path"], diagnostic.fields["reason"])
    )
    path, field = "orders.limits", "orders.limits.per_minute"

    assert node.config.value(path, Limits).current == Limits(600)
    for value, found in (
        (True, 600),
        (3, 3),
        ("many", 3),
        ("more", 3),
        ([], 3),
        ("4", 4),
        ("many", 4),
        (None, 4),
    ):
        await node.config.set(field, value)
        for _ in range(2):
            assert node.config.value(path, Limits).current == Limits(found)
    await node.config.delete(path)
    assert node.config.value(path, Limits).current == Limits()

    kinds = ["bool", "str", "array", "str", "null"]
    assert diagnostics == [(path, f"Expected `int`, got `{kind}` - at `{field}`") for kind in kinds]
