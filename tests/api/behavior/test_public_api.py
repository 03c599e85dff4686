"""Nothing but documented API is reachable from a running node without an underscore."""

import inspect
import pydoc
from collections.abc import AsyncIterator, Iterator, Mapping
from enum import Enum
from typing import Any

import pytest

import microos
from microos import auth, blocking, kv, log, metrics
from tests.support.app import App
from tests.support.public_api import classes, is_chosen_by_presets, is_ours, members


def undocumented(value: Any, path: str, seen: dict[int, object]) -> Iterator[str]:
    """Yield the paths of the undocumented attributes and classes that `value` leads to."""
    if id(value) in seen or inspect.isroutine(value):
        return
    seen[id(value)] = value
    if isinstance(value, Mapping | list | tuple | frozenset):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from undocumented(item, f"{path}[]", seen)
    if not is_ours(type(value)) or isinstance(value, Enum):
        return
    actual = type(getattr(value, "_handle", value))  # Other threads see a proxy.
    kind: type | None = next((public for public in classes() if public is actual), None)
    if issubclass(actual, kv.Bucket):  # Each kind of storage has a private subclass.
        kind = kv.Bucket
    if kind is None:
        yield f"{path}: {actual.__name__}"
        return
    inherited = {name for base in kind.__mro__ if not is_ours(base) for name in dir(base)}
    for name in dir(value):
        if name.startswith("_") or name in inherited:
            continue
        if is_chosen_by_presets(kind, name):
            continue  # The reference omits the fields that aren't settings.
        if name in members(kind):
            yield from undocumented(getattr(value, name), f"{path}.{name}", seen)
        elif not (name == "close" and "aclose" in members(kind)):
            yield f"{path}.{name}"


@pytest.mark.slow
async def test_every_reachable_attribute_is_documented(app: App) -> None:
    # Parse the sources first. Doing so while the lock is held would block the event loop for long
    # enough to lose the lease on a busy machine.
    for kind in classes():
        members(kind)

    shop = microos.Service("shop")
    reached: list[object] = [shop]

    @shop.rpc
    async def price() -> int:
        reached.append(microos.current_call())
        return 995

    @shop.rpc
    async def tail() -> AsyncIterator[int]:
        yield 1

    async def record(call: Any, proceed: Any) -> Any:
        reached.append(call)
        return await proceed(call)

    await app.open(shop)
    node = await app.open(middleware=[record])
    bucket, topic = node.kv.bucket("carts", int), node.events.topic("order.placed", int)
    await node.call(price)
    await bucket.put("ann", 1)
    await topic.publish(1)
    await node.config.set("shop.limit", 1)
    value, lock = node.config.value("shop.limit", int), node.sync.lock("ledger")
    registry = metrics.Registry()
    histogram = metrics.Histogram("size", "Size.", registry=registry)
    reached += [
        *(node, node.members(), node.statistics(), microos.Settings.local()),
        *(node.call(tail), node.subscribe("order.*"), microos.remote("shop.price", returns=int)),
        *(bucket, bucket.scan(), bucket.watch("ann"), await bucket.read("ann")),
        node.kv.bucket("totals", durable=True),
        *(topic, topic.subscribe(), await node.events.search("order.*")),
        *(value, value.watch(), node.config.read("shop.limit"), node.config.history("shop")),
        *(node.discovery.instances("shop"), node.discovery.subscribe("shop")),
        *(node.router.select("shop"), node.router.statistics(), node.monitor.services()),
        *(node.db.table("orders", database="shop"), node.metrics.collect()),
        *(registry, histogram, histogram.labels(), histogram.time(), log.get("shop")),
        metrics.registry,
        *(microos.UnavailableError(), auth.acting_as(None), lock),
    ]
    async with lock as lease:
        with microos.span("checkout") as span:
            assert list(undocumented([*reached, lease, span], "", {})) == []


async def test_reprs_show_no_private_names(app: App) -> None:
    node = await app.open()
    topic = node.events.topic("order.placed", int)

    assert (repr(node.kv), repr(topic)) == ("<Kv>", "<Topic order.placed>")
    assert repr(microos.span("checkout")) == "<OpenSpan checkout>"


def test_a_proxy_presents_itself_as_its_handle() -> None:
    with blocking.open(settings=microos.Settings.local()) as node:
        page = pydoc.plain(pydoc.render_doc(node.kv))

        assert "bucket(self, name" in page
        assert str(inspect.getdoc(kv.Kv.bucket)).splitlines()[0] in page
        with pytest.raises(TypeError, match="'Accounts' object is not callable"):
            node.auth.accounts()  # type: ignore[operator]
