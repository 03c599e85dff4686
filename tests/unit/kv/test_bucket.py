"""Buckets on a single-node store that responds synchronously."""

import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from itertools import product
from math import inf
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple, TypedDict, cast
from uuid import UUID

import msgspec
import pytest
import trio
import trio.testing

from microos._base import limits
from microos._base.security.authorizer import Authorizer
from microos._base.timing.clock import SystemClock
from microos._base.types import Version
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.kernel import Kernel
from microos._kernel.writes.combiner import UpdateCombiner
from microos._kernel.writes.queue import WriteQueue
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    NoQuorumError,
    RejectedError,
)
from microos.kv._bucket import Bucket
from microos.kv._buckets import Buckets
from microos.kv._durable.state_machine import DurableNames
from microos.kv._kv import Kv
from microos.kv._memory.driver import StoreDriver
from microos.kv._memory.losses import DataLossStateMachine
from microos.ring.core import StoreCore
from microos.ring.effects import RingChanged
from microos.ring.version_clock import STAMP_MAX
from microos.settings import KvSettings
from tests.unit.ring.log import Log, owner

SETTINGS = KvSettings(
    memory=1 << 24,
    compare_interval=60.0,
    drop_grace=10.0,
    tombstone_window=3600.0,
    transfer_rate=1 << 25,
)


@cache
def formed_ring() -> RingChanged:
    state = Log().propose("a").state
    return RingChanged(state.ring())


class Local:
    """A KV driver for a single-node cluster."""

    mirror_reader = None

    def __init__(self, *, formed: bool = True) -> None:
        self.now = 100.0
        self.core = StoreCore(
            owner("a"), SETTINGS, random=random.Random(1), now=self.now, wall=1_700_000_000.0
        )
        if formed:
            self.core.receive(formed_ring(), self.now)
        self.scheduler = TrioScheduler(SystemClock())
        self.scheduler.nursery = cast(
            Any, SimpleNamespace(start_soon=trio.lowlevel.spawn_system_task)
        )
        self.updates: UpdateCombiner[bytes | None] = UpdateCombiner("kv.updates", random.Random(1))
        unused: Any = None  # No write has to wait, because each one completes immediately.
        self.writes = WriteQueue(
            "kv",
            self.scheduler,
            unused,
            unused,
            unused,
            large_max=limits.KV_WRITE_WINDOW_MAX,
        )

    def deadline_after(self, seconds: float) -> float:
        return self.now + seconds

    async def run(self, name: str, begin: Callable[[StoreCore, float], int], *_: float) -> object:
        number = begin(self.core, self.now)
        effects = self.core.take()
        if not effects.done:  # Without a ring it waits until its deadline.
            self.now += 60.0
            self.core.wake(self.now)
            effects = self.core.take()
        self.core.check()
        [(found, result)] = effects.done
        assert (found, effects.requests) == (number, ())
        if isinstance(result, MicroosError):
            raise result
        return result

    async def run_all(
        self, name: str, begin: Sequence[Callable[[StoreCore, float], int]], *_: float
    ) -> list[object]:
        results: list[object] = []
        for begin_one in begin:
            try:
                results.append(await self.run(name, begin_one))
            except MicroosError as error:
                results.append(error)
        return results

    def run_on_path(self, method: Callable[..., Any], *arguments: Any, **_: bool) -> Any:
        if method.__qualname__.startswith("StoreCoordinator."):
            return getattr(self, method.__name__)(*arguments)
        return method(self, *arguments)

    def kv(self) -> Kv:
        runtime = SimpleNamespace(clock=SimpleNamespace(now=lambda: self.now))
        kernel = SimpleNamespace(
            access=Authorizer("", lambda denial: None),
            runtime=runtime,
            log=SimpleNamespace(is_stale=False),
            declare_type=lambda kind, name, codec: None,
        )
        durable = cast(Any, SimpleNamespace(declared=DurableNames()))
        near_cache = cast(Any, SimpleNamespace(is_enabled=False))
        buckets = Buckets(cast(Kernel, kernel), cast(StoreDriver, self), durable, near_cache, 5.0)
        return Kv(cast(Kernel, kernel), buckets, DataLossStateMachine(), loaders=cast(Any, None))

    def bucket(self, type: Any = Any, name: str = "things", **options: Any) -> Bucket[Any]:
        return self.kv().bucket(name, type, **options)


class Cart(msgspec.Struct, frozen=True):
    books: tuple[str, ...]


async def test_at_most_a_hundred_buckets_are_listed() -> None:
    local = Local()
    for number in range(101):
        await local.bucket(name=f"b{number:03}").put("key", number)

    assert await local.kv().buckets() == [f"b{number:03}" for number in range(100)]


async def test_a_stored_value_of_another_type_is_reported_with_its_key() -> None:
    local = Local()
    await local.bucket().put("ann", {"books": [1]})

    with pytest.raises(
        RejectedError, match="bucket 'things', key 'ann': the stored value is not a valid Cart"
    ) as rejected:
        await local.bucket(Cart).get("ann")

    assert rejected.value.reason == "bad_request"
    assert await local.bucket(Cart).exists("ann")


class Color(Enum):
    RED = "red"


class Point(NamedTuple):
    x: int


class Named(TypedDict):
    name: str


@dataclass
class Order:
    count: int
    placed: datetime | None = None


class Paid(msgspec.Struct, tag=True):
    cents: int


class Refused(msgspec.Struct, tag=True):
    why: str


NOW = datetime(2026, 1, 2, tzinfo=UTC)
FITTING: list[tuple[Any, object]] = [
    (Any, {"a": [1, None]}),
    (int, 3),
    (int | None, None),
    (dict[int, str], {1: "a"}),
    (dict[tuple[int, int], str], {(1, 2): "a"}),
    (set[Color], {Color.RED}),
    (datetime, NOW),
    (date, date(2026, 1, 2)),
    (timedelta, timedelta(days=1)),
    (UUID, UUID(int=1)),
    (Decimal, Decimal("1.10")),
    (Point, Point(1)),
    (Named, {"name": "ann"}),
    (Order, Order(1, NOW)),
    (Paid | Refused, Refused("stolen")),
    (Annotated[int, msgspec.Meta(ge=0)], 0),
]
UNFIT: list[tuple[Any, object, str]] = [
    (list, None, "expected list, got None (a function passed to `update` must return"),
    (int, "3", "expected int, got str: "),
    (int, True, "expected int, got bool: "),
    (str, b"a", "expected str, got bytes: "),
    (Cart, Cart((1,)), "invalid Cart: "),  # type: ignore[arg-type]
    (Order, Order("1"), "invalid Order: "),  # type: ignore[arg-type]
    (Named, {"name": 1}, "expected Named, got dict: "),
    (Paid, Refused("stolen"), "expected Paid, got Refused: "),
    (list[int], ["1"], "expected list[int], got list: "),
    (Annotated[int, msgspec.Meta(ge=0)], -1, "invalid int: Expected `int` >= 0"),
    (Any, object(), "object objects cannot be encoded"),
    (Any, 2**70, "out of the 64-bit range"),
    (Any, "\ud800", "lone surrogate"),
]


@pytest.mark.parametrize(("type", "value"), FITTING)
async def test_every_supported_type_can_be_stored(type: Any, value: object) -> None:
    things = Local().bucket(type)

    await things.put("k", value)

    assert await things.get("k") == value


@pytest.mark.parametrize(("type", "value", "reason"), UNFIT)
async def test_a_value_of_the_wrong_type_is_rejected(type: Any, value: object, reason: str) -> None:
    things = Local().bucket(type)

    with pytest.raises(TypeError, match=re.escape(reason)) as rejected:
        await things.put("k", value)
    with pytest.raises(TypeError, match=r"^bucket 'things', key 'k': "):
        await things.update("k", lambda _: value, initial=None)

    assert str(rejected.value).startswith("bucket 'things', key 'k': ")
    assert not await things.exists("k")


async def test_a_value_that_is_too_long_is_rejected() -> None:
    things = Local().bucket(bytes)

    with pytest.raises(LimitError, match="bucket 'things', key 'k': value size") as rejected:
        await things.put("k", bytes(limits.KV_VALUE_MAX))

    assert rejected.value.reason == "size"
    await things.put("k", bytes(limits.KV_VALUE_MAX - 5))


async def test_versions_are_usable_after_a_faulty_node_has_advanced_the_clock() -> None:
    local = Local()
    local.core.stamps.observe(STAMP_MAX, 0.0)
    things = local.bucket()

    version = await things.put("k", 1)
    version = await things.put("k", 2, if_version=version)
    assert await things.put("k", 2, version=version) == version


@pytest.mark.guarantee("calls", "Calls during startup")
async def test_without_a_ring_operations_fail_for_lack_of_a_quorum() -> None:
    things = Local(formed=False).bucket()

    for attempt in (things.get("k"), things.put("k", 1), things.put("k", 1, if_absent=True)):
        with pytest.raises(NoQuorumError, match="hasn't formed yet") as rejected:
            await attempt
        assert rejected.value.reason == "replicas"


# All combinations of options.

STORED = (None, "forever", "expiring", "deleted")
TTL = (None, 0.3, inf)
IF_ABSENT = (False, True)
IF_VERSION = (None, "none", "known", "other")
LEVEL = (None, "one", "quorum")
REPEAT = (None, "newer", "older")


@pytest.mark.slow
@pytest.mark.parametrize("stored", STORED)
async def test_all_combinations_of_options_work(stored: str | None) -> None:
    local = Local()  # Each combination begins by overwriting the key.
    for ttl, if_absent, if_version, level, repeat in product(
        TTL, IF_ABSENT, IF_VERSION, LEVEL, REPEAT
    ):
        for bucket_ttl, bucket_level in ((None, "quorum"), (2.0, "one")):
            things = local.bucket(int, ttl=bucket_ttl, consistency=bucket_level)
            older = await things.put("k", 0)
            local.now += 0.01
            known = Version(0)
            if stored is not None:
                known = await things.put("k", 1, ttl=1.0 if stored == "expiring" else inf)
            if stored in (None, "deleted"):
                await things.delete("k")
                known = Version(0)
            local.now += 0.01
            options: dict[str, Any] = {"ttl": ttl, "if_absent": if_absent, "consistency": level}
            expected_version: int | None = None
            if if_version is not None:
                expected_version = {"none": 0, "known": known, "other": older}[if_version]
                options["if_version"] = expected_version
            if repeat is not None:
                newest = local.core.stamps.next(local.now) << 64
                options["version"] = newest if repeat == "newer" else older - 1

            expected = expect(if_absent, expected_version, known, level, repeat)
            try:
                version = await things.put("k", 2, **options)
            except (TypeError, ConflictError) as error:
                found = error.reason if isinstance(error, ConflictError) else "contradiction"
                assert found == expected, options
                continue

            assert expected == ""
            item = await things.read("k")
            if repeat == "older":
                assert item is None or item.version > version
                continue
            assert item is not None
            assert (item.value, item.version) == (2, version)
            assert version == options.get("version", version)
            lifetime = ttl if ttl is not None else bucket_ttl
            assert item.expires == (None if lifetime in (None, inf) else pytest.approx(lifetime))
            local.now += 0.31
            assert await things.get("k") == (None if ttl == 0.3 else 2)


def expect(
    if_absent: bool, expected_version: int | None, known: int, level: str | None, repeat: str | None
) -> str:
    """Return the reason that a put is rejected, or "" if it succeeds."""
    if if_absent and expected_version:
        return "contradiction"
    condition = 0 if if_absent else expected_version
    if condition is None:
        return ""
    if repeat is not None or level == "one":
        return "contradiction"
    if condition == known:
        return ""
    return "exists" if condition == 0 else "version" if known else "absent"


async def test_update_keeps_the_remaining_ttl_of_the_value() -> None:
    local = Local()
    things = local.bucket(int, ttl=60.0)
    await things.put("k", 1, ttl=10.0)
    local.now += 4.0

    assert await things.update("k", lambda value: value + 1, initial=0) == 2

    item = await things.read("k")
    assert item is not None
    assert item.value == 2
    assert item.expires == pytest.approx(6.0)


async def test_update_starts_with_the_initial_value_if_the_key_has_none() -> None:
    things = Local().bucket(int, ttl=60.0)

    assert await things.update("k", lambda value: value + 1, initial=10) == 11
    assert await things.update("k", lambda value: value + 1, initial=10, ttl=5.0) == 12

    item = await things.read("k")
    assert item is not None
    assert item.expires == pytest.approx(5.0)


async def test_each_attempt_of_an_update_gets_a_fresh_initial_value(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    local = Local()
    things = local.bucket(list)
    run, operations = local.run, 0

    async def with_rival(name: str, begin: Callable[[StoreCore, float], int], *_: float) -> object:
        """Create the key while the first attempt writes, so that this write conflicts."""
        nonlocal operations
        operations += 1
        if operations != 2:
            return await run(name, begin)
        await things.put("k", [], if_absent=True)
        try:
            return await run(name, begin)
        finally:
            await things.delete("k")

    def change(value: list[int]) -> list[int]:
        value.append(1)
        return value

    monkeypatch.setattr(local, "run", with_rival)

    assert await things.update("k", change, initial=[]) == [1]
    assert operations == 6


@pytest.mark.guarantee("ttls-durability-and-memory", "Memory")
async def test_a_full_store_rejects_growth_but_accepts_deletes() -> None:
    local = Local()
    local.core.replica.store.size_max = 3000
    things = local.bucket(bytes)
    await things.put("a", bytes(1000))
    await things.put("b", bytes(1000))

    with pytest.raises(LimitError) as rejected:
        await things.put("c", bytes(1000))
    assert rejected.value.reason == "quota"
    await things.put("a", bytes(900))
    await things.delete("b")
    await things.put("c", bytes(1000))


@pytest.mark.guarantee("multi-key-operations", "Batches, scans and watches")
async def test_put_many_reports_the_values_that_were_not_written() -> None:
    local = Local()
    local.core.replica.store.size_max = 3000
    things = local.bucket(bytes)

    with pytest.raises(LimitError, match=r"1 of 3 values were not written.*kv\.memory") as failed:
        await things.put_many({"a": bytes(1000), "b": bytes(1000), "c": bytes(1000)})
    assert failed.value.facts["keys"] == ("c",)
    with pytest.raises(LimitError):
        await things.put_many({"c": bytes(1000), "d": bytes(1000)})
    with pytest.raises(TypeError, match="key 'd'"):
        await things.put_many({"a": b"", "d": cast(Any, 1)})

    assert await things.get_many(["a", "b", "c", "d"]) == {"a": bytes(1000), "b": bytes(1000)}


async def test_expire_changes_the_ttl_and_keeps_the_value() -> None:
    local = Local()
    things = local.bucket(int)
    await things.put("k", 7)

    assert await things.expire("k", 5.0)
    assert not await things.expire("missing", 5.0)

    item = await things.read("k")
    assert item is not None
    assert item.value == 7
    assert item.expires == pytest.approx(5.0)
    assert await things.get("missing") is None
