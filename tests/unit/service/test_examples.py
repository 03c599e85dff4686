"""The introductory examples from the documentation, which must run and pass `mypy --strict`."""

from collections.abc import Callable, Coroutine
from typing import Any, assert_type, cast

import pytest

from microos._endpoints.remote import Remote, remote
from microos._kernel.execution.current_node import current_node as untyped_current_node
from microos.errors import RejectedError, UnavailableError, UncertainError
from microos.service._current import current_call
from microos.service._service import Service
from tests.unit.service import contract
from tests.unit.service.contract import Order, Receipt
from tests.unit.service.nodes import Node, open_now

orders = Service("orders", version="1.4.0")
payments = Service("payments", version="2.0.1")
callers: list[str] = []


def current_node() -> Node:
    """Return the current node, with the type that the public API gives it."""
    return cast(Node, untyped_current_node())


@orders.rpc
async def place(order: Order) -> Receipt:
    """Charge the card and confirm the order."""
    return await current_node().call(contract.charge, order.id, order.card, order.total_cents)


@payments.rpc(idempotent=True, timeout=2.0)
async def charge(order_id: str, card: str, amount_cents: int) -> Receipt:
    if amount_cents <= 0:
        raise RejectedError(f"amount_cents must be positive, got {amount_cents}")
    callers.append(current_call().caller)
    return Receipt(order_id, amount_cents)


async def pay(node: Node, order_id: str, card: str, amount_cents: int) -> Receipt | None:
    try:
        return await node.call(contract.charge, order_id, card, amount_cents, timeout=1.5)
    except UnavailableError:
        return None
    except UncertainError:
        return None


async def test_an_order_is_placed_by_one_service_and_charged_by_another() -> None:
    node = Node(orders, payments)
    callers.clear()

    receipt = assert_type(await node.call(place, Order("o1", "visa", 1200)), Receipt)

    assert receipt == Receipt("o1", 1200)
    assert await pay(node, "o2", "visa", 5) == Receipt("o2", 5)
    assert callers == ["shop"] * 2
    with pytest.raises(RejectedError, match="must be positive, got 0"):
        await pay(node, "o3", "visa", 0)


async def test_remotes_and_handlers_have_the_same_call_and_types() -> None:
    node = Node(payments)

    by_remote = assert_type(await node.call(contract.charge, "o1", "visa", 3), Receipt)
    by_handler = assert_type(await node.call(charge, "o1", "visa", 3), Receipt)
    with open_now(node):
        by_itself = assert_type(await contract.charge("o1", "visa", 3), Receipt)

    assert by_remote == by_handler == by_itself == Receipt("o1", 3)


async def test_a_declared_handler_is_still_an_ordinary_function() -> None:
    typed: Callable[[str, str, int], Coroutine[Any, Any, Receipt]] = charge

    with pytest.raises(RejectedError):
        await typed("o1", "visa", 0)
    with pytest.raises(RejectedError):
        await charge(order_id="o1", card="visa", amount_cents=0)
    assert charge.__name__ == "charge"
    assert place.__doc__ == "Charge the card and confirm the order."


async def test_mypy_and_the_callee_reject_a_wrong_argument() -> None:
    node = Node(payments)

    with pytest.raises(RejectedError, match="argument 'order_id' is not a valid str"):
        await node.call(charge, 1, "visa", 3)  # type: ignore[arg-type]


def test_mypy_infers_the_result_of_a_remote() -> None:
    assert_type(remote("a.b", returns=list[Receipt]), Remote[list[Receipt]])
    assert_type(remote("a.b", returns=None), Remote[None])
    assert_type(remote("a.b", returns=Receipt | None), Remote[Any])
