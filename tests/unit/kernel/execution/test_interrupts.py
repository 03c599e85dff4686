"""A signal handler may raise at any point of an operation that runs in the main thread."""

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import count
from types import FrameType
from typing import Any

import pytest

import microos
from microos import blocking
from microos._base.concurrency import shared_state
from microos._base.telemetry.recorded_span import current_span
from microos._kernel.execution.portal.proxy import handle_of
from tests.support.app import PATIENCE, SETTINGS
from tests.support.data_paths import data_connections
from tests.support.processes import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("short_delays"),
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]

shop = microos.Service("shop")
runs: Counter[int] = Counter()
ids = count()


@shop.rpc
def charge(id: int) -> int:
    runs[id] += 1
    return id


@pytest.fixture
def client() -> Iterator[Any]:
    with blocking.open(shop, settings=SETTINGS) as member:
        member.wait_ready(PATIENCE)
        with blocking.open(seeds=[member.address], settings=SETTINGS, client=True) as node:
            eventually(lambda: node.discovery.instances("shop"), "the client sees the service")
            yield node


def interrupt_at(step: int, error: BaseException, operation: Callable[[], object]) -> bool:
    """Raise `error` when an operation makes its nth call, and return whether it got that far."""
    calls = count(1)

    def trace(frame: FrameType, event: str, argument: object) -> None:
        if event == "call" and "microos" in frame.f_code.co_filename and next(calls) == step:
            raise error

    was_raised = False
    gc.disable()  # Python would ignore an exception in a finalizer or a collector callback.
    sys.setprofile(trace)
    try:
        operation()
    except BaseException as caught:
        was_raised = caught is error
        if not was_raised:
            raise
    finally:
        sys.setprofile(None)
        gc.enable()
    assert was_raised == (next(calls) > step), f"the exception at call {step} was swallowed"
    return was_raised


@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])
@pytest.mark.parametrize("name", ["call", "put"])
def test_an_interrupted_operation_raises_and_leaves_the_node_usable(
    client: Any, name: str, kind: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos._kernel.calls.data_path.DIAL_INTERVAL", 0.0)
    counts = client.kv.bucket("counts", int)

    def operation() -> None:
        id = next(ids)
        if name == "call":
            client.call(charge, id)
        else:
            counts.put("a", id)

    def is_connected() -> bool:
        before = sum(connection.reads for connection in data_connections(client))
        operation()
        return sum(connection.reads for connection in data_connections(client)) > before

    for step in count(1, 2):
        eventually(is_connected, "operations use a data connection")
        if not interrupt_at(step, kind(), operation):
            break

    assert step > 30
    assert current_span() is None
    assert max(runs.values(), default=1) == 1
    assert client.call(charge, id := next(ids)) == id
    counts.put("a", -1)
    assert counts.get("a") == -1
    eventually(lambda: len(data_connections(client)) <= 4, "discarded paths are disconnected")
    gc.collect()
    assert not any(each.in_flight for each in client.router.statistics().instances)
    pool = handle_of(client)._kernel.paths._threads
    counts.get("a")
    eventually(lambda: not any(each._claims for each in pool._pool), "no path is left claimed")


# An interruption while a path is being opened leaves its sockets to the garbage collector.
@pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")
@pytest.mark.parametrize("name", ["put", "publish"])
def test_an_interrupted_commit_leaves_nothing_in_the_queues(
    client: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos._kernel.calls.data_path.DIAL_INTERVAL", 0.0)
    stock = client.kv.bucket("stock", int, durable=True)
    placed = client.events.topic("order.placed", int)

    def operation() -> object:
        return stock.put("book", 1) if name == "put" else placed.publish(1)

    def waiting() -> dict[str, int]:
        queues = client.statistics().queues
        return {each.name: each.size for each in queues if each.size and each.name in watched}

    watched = ("client.commands", "event.publish")
    for step in count(1):
        operation()
        if not interrupt_at(step, KeyboardInterrupt(), operation):
            break

    assert step > 30
    operation()
    eventually(lambda: not waiting(), "the queues are empty")
    gc.collect()


def test_a_signal_handler_may_wait_for_the_node_while_it_holds_the_shared_lock(client: Any) -> None:
    client.call(charge, next(ids))

    with shared_state.lock:  # As if a signal had arrived while a call was being routed.
        assert client.router.statistics().instances
        assert client.call(charge, id := next(ids)) == id
        assert shared_state.is_held()
